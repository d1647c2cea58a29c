//! The domains of a shard's entries: the first 32 bytes of their keys, stored once and with running totals.

use std::collections::BTreeMap;

use hashbrown::HashTable;
use ultrakv_base::{DebugUnwrap as _, to_usize};
use xxhash_rust::xxh3::xxh3_64;

use crate::quota::EntryOwner;

/// Length of the domain prefix with which every entry key begins.
const DOMAIN_BYTES: usize = 32;
/// The most domains of one owner whose removals are counted. Clients choose salts freely, and these counts outlast the entries.
const COUNTED_DOMAINS_MAX: usize = 64;

/// What a domain has, and has lost, in a shard's counted boxes. [Internal](super::INTERNAL_PREFIX) entries are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTotals {
    /// The number of entries.
    pub entries: u64,
    /// The number of entries that have a TTL.
    pub expiring: u64,
    /// The number of entries that were evicted.
    pub evicted: u64,
    /// The number of entries that were removed after they had expired.
    pub expired: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DomainId(u32);

impl DomainId {
    fn index(self) -> usize {
        to_usize(self.0)
    }
}

/// Splits a key into its domain and its name.
pub(super) fn split(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(key.len().min(DOMAIN_BYTES))
}

#[derive(Default)]
struct Domain {
    bytes: [u8; DOMAIN_BYTES],
    length: u8,
    /// The entries in all boxes, those in counted boxes, and those of the latter that have a TTL.
    entries: u32,
    counted: u32,
    expiring: u32,
}

impl Domain {
    fn prefix(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

#[derive(Default)]
pub(super) struct Domains {
    all: Vec<Domain>,
    vacant: Vec<DomainId>,
    index: HashTable<DomainId>,
    /// The numbers of evicted and of expired entries.
    removed: BTreeMap<EntryOwner, BTreeMap<Box<[u8]>, [u64; 2]>>,
}

impl Domains {
    pub(super) fn prefix(&self, id: DomainId) -> &[u8] {
        self.all.get(id.index()).map_or(&[], Domain::prefix)
    }

    pub(super) fn find(&self, prefix: &[u8]) -> Option<DomainId> {
        let is_match = |id: &DomainId| self.prefix(*id) == prefix;
        self.index.find(xxh3_64(prefix), is_match).copied()
    }

    /// Returns the domain for one more entry.
    pub(super) fn acquire(&mut self, prefix: &[u8]) -> DomainId {
        let id = self.find(prefix).unwrap_or_else(|| self.add(prefix));
        if let Some(domain) = self.all.get_mut(id.index()) {
            domain.entries += 1;
        }
        id
    }

    fn add(&mut self, prefix: &[u8]) -> DomainId {
        let id = self.vacant.pop().unwrap_or_else(|| {
            self.all.push(Domain::default());
            DomainId(u32::try_from(self.all.len() - 1).unwrap_or(u32::MAX))
        });
        if let Some(domain) = self.all.get_mut(id.index()) {
            let bytes = &mut domain.bytes[..prefix.len()];
            bytes.copy_from_slice(prefix);
            domain.length = u8::try_from(prefix.len()).debug_unwrap_or(0);
        }
        let hash = |id: &DomainId| xxh3_64(self.all.get(id.index()).map_or(&[], Domain::prefix));
        self.index.insert_unique(xxh3_64(prefix), id, hash);
        id
    }

    /// The inverse of [`Self::acquire`].
    pub(super) fn release(&mut self, id: DomainId) {
        let Some(domain) = self.all.get_mut(id.index()) else {
            return;
        };
        domain.entries -= 1;
        if domain.entries == 0
            && let Ok(indexed) = self
                .index
                .find_entry(xxh3_64(domain.prefix()), |it| *it == id)
        {
            indexed.remove();
            self.vacant.push(id);
        }
    }

    /// Adds to a domain's entries in counted boxes.
    pub(super) fn count(&mut self, id: DomainId, entries: i64, expiring: i64) {
        let add = |sum: u32, more: i64| u32::try_from(i64::from(sum) + more).debug_unwrap_or(0);
        if let Some(domain) = self.all.get_mut(id.index()) {
            domain.counted = add(domain.counted, entries);
            domain.expiring = add(domain.expiring, expiring);
        }
    }

    pub(super) fn count_removal(&mut self, id: DomainId, is_expired: bool) {
        let prefix = self.all.get(id.index()).map_or(&[][..], Domain::prefix);
        let counts = self.removed.entry(EntryOwner::of(prefix)).or_default();
        if !counts.contains_key(prefix) {
            let least = counts.iter().min_by_key(|(_, it)| it.iter().sum::<u64>());
            let least = least.filter(|_| counts.len() >= COUNTED_DOMAINS_MAX);
            if let Some(least) = least.map(|it| it.0.clone()) {
                counts.remove(&least);
            }
            counts.insert(prefix.into(), [0, 0]);
        }
        if let Some([evicted, expired]) = counts.get_mut(prefix) {
            *if is_expired { expired } else { evicted } += 1;
        }
    }

    pub(super) fn forget_removals(&mut self, owner: &EntryOwner) {
        self.removed.remove(owner);
    }

    pub(super) fn totals(&self, prefix: &[u8]) -> EntryTotals {
        let domain = self.find(prefix).and_then(|id| self.all.get(id.index()));
        let removed = self.removed.get(&EntryOwner::of(prefix));
        let removed = removed.and_then(|it| it.get(prefix)).copied();
        let [evicted, expired] = removed.unwrap_or_default();
        EntryTotals {
            entries: domain.map_or(0, |it| it.counted.into()),
            expiring: domain.map_or(0, |it| it.expiring.into()),
            evicted,
            expired,
        }
    }
}
