//! Per-box state for listing and counting: the number of entries in each domain, and an order that a cursor can follow.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::domains::DomainId;
use super::records::EntryId;

/// Entry counts of a domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryCount {
    /// The number of all the domain's entries.
    pub entries: u64,
    /// The number of the domain's entries that have a TTL.
    pub expiring: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    /// Each domain's counts of all entries and of those that are not internal, sorted by domain.
    pub(super) counts: Vec<(DomainId, [EntryCount; 2])>,
    /// An index of the entries by domain and scan position. It is built when a large box is first listed.
    pub(super) order: Option<BTreeSet<(DomainId, u64, EntryId)>>,
}

/// A name's position in its domain, which is the same on every node.
pub(super) fn position(domain: &[u8], name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(domain))
}

impl Listing {
    pub(super) fn count(&self, domain: DomainId) -> EntryCount {
        let found = self.find(domain).ok();
        let found = found.and_then(|index| self.counts.get(index));
        found.map(|(_, [all, _])| *all).unwrap_or_default()
    }

    /// Adds to the entry counts of a domain.
    pub(super) fn add(&mut self, domain: DomainId, is_internal: bool, entries: i64, expiring: i64) {
        let index = self.find(domain).unwrap_or_else(|index| {
            self.counts.reserve_exact(1);
            self.counts.insert(index, (domain, Default::default()));
            index
        });
        if let Some((_, counts)) = self.counts.get_mut(index) {
            for count in counts.iter_mut().take(if is_internal { 1 } else { 2 }) {
                count.entries = count.entries.saturating_add_signed(entries);
                count.expiring = count.expiring.saturating_add_signed(expiring);
            }
            if counts[0].entries == 0 {
                self.counts.remove(index);
            }
        }
    }

    fn find(&self, domain: DomainId) -> Result<usize, usize> {
        self.counts.binary_search_by_key(&domain, |count| count.0)
    }
}
