//! Per-box state for listing and counting: the number of entries in each domain, and an order that a cursor can follow.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::EntryId;

/// Length of the domain prefix with which every entry key begins.
const DOMAIN_BYTES: usize = 32;

/// Entry counts of a domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntryCount {
    /// The number of all the domain's entries.
    pub entries: u64,
    /// The number of the domain's entries that have a TTL.
    pub expiring: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    /// Each domain's hash and entry counts, sorted by hash.
    counts: Vec<(u64, EntryCount)>,
    /// An index of the entries by domain hash and scan position. It is built when a large box is first listed.
    pub(super) order: Option<BTreeSet<(u64, u64, EntryId)>>,
}

/// The hash of a key's domain, and the key's position in that domain.
pub(super) fn position(key: &[u8]) -> (u64, u64) {
    let domain = domain_hash(key);
    let name = key.get(DOMAIN_BYTES..).unwrap_or_default();
    (domain, xxh3_64_with_seed(name, domain))
}

pub(super) fn domain_hash(key: &[u8]) -> u64 {
    xxh3_64(key.get(..DOMAIN_BYTES).unwrap_or(key))
}

impl Listing {
    pub(super) fn count(&self, domain: &[u8]) -> EntryCount {
        let found = self.find(domain_hash(domain)).ok();
        let found = found.and_then(|index| self.counts.get(index));
        found.map(|(_, count)| *count).unwrap_or_default()
    }

    pub(super) fn insert(&mut self, key: &[u8], id: EntryId, has_ttl: bool) {
        self.add(key, 1, i64::from(has_ttl));
        if let Some(order) = &mut self.order {
            let (domain, position) = position(key);
            order.insert((domain, position, id));
        }
    }

    pub(super) fn remove(&mut self, key: &[u8], id: EntryId, has_ttl: bool) {
        self.add(key, -1, -i64::from(has_ttl));
        if let Some(order) = &mut self.order {
            let (domain, position) = position(key);
            order.remove(&(domain, position, id));
        }
    }

    /// Adds to the entry counts of a key's domain.
    pub(super) fn add(&mut self, key: &[u8], entries: i64, expiring: i64) {
        let domain = domain_hash(key);
        let index = self.find(domain).unwrap_or_else(|index| {
            self.counts.reserve_exact(1);
            self.counts.insert(index, (domain, EntryCount::default()));
            index
        });
        if let Some((_, count)) = self.counts.get_mut(index) {
            count.entries = count.entries.saturating_add_signed(entries);
            count.expiring = count.expiring.saturating_add_signed(expiring);
            if count.entries == 0 {
                self.counts.remove(index);
            }
        }
    }

    fn find(&self, domain: u64) -> Result<usize, usize> {
        self.counts.binary_search_by_key(&domain, |count| count.0)
    }
}
