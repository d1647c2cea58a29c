//! All entries of a shard, with their indexes: by key, by box, by expiry and by last use.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use hashbrown::HashTable;
use ultrakv_base::{DebugUnwrap as _, to_usize};

use super::domains::{DomainId, Domains, EntryTotals, split};
use super::leaves::Leaves;
use super::listing::{EntryCount, Listing, position};
use super::recency::{List, Recency};
use super::records::{EntryId, Name, Record, Records, Value};
use super::sharing::{Charges, EntryUsage};
use super::{Entry, EntryBox, EntryClass, charge, hash};
use crate::near;
use crate::quota::EntryOwner;
use crate::time::Now;

/// Most entries that a box may have to be listed without a sorted index.
const UNORDERED_ENTRIES_MAX: usize = 64;
/// The number of counters of removals, which keys share by their hashes.
const REMOVAL_COUNTERS: u32 = 1 << 19;

/// Why an entry is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    Deleted,
    Evicted,
    Expired,
}

/// The entries of one box.
#[derive(Default)]
struct BoxIndex {
    leaves: Leaves,
    due: BTreeSet<(Now, EntryId)>,
    listing: Listing,
}

#[derive(Default)]
struct BoxState {
    /// `None` while the box is empty.
    index: Option<Box<BoxIndex>>,
    /// Whether the box's entries count towards their domains' totals.
    is_counted: bool,
}

/// The LRU order and charged bytes of one owner's entries.
#[derive(Default)]
struct OwnerUsage {
    cached: Recency,
    bytes: u64,
    kept_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Entries {
    records: Records,
    domains: Domains,
    /// Every entry with half of its hash, so that the index grows without reading keys.
    index: HashTable<(u32, EntryId)>,
    boxes: Vec<BoxState>,
    /// The evictable (`cached`) entries.
    cached: Recency,
    owned: BTreeMap<EntryOwner, OwnerUsage>,
    /// Boxes that have entries with a TTL, by earliest expiry.
    due: BTreeSet<(Now, EntryBox)>,
    /// Empty until the first removal.
    removals: Vec<u32>,
    bytes: u64,
    kept_bytes: u64,
}

fn half(hash: u64) -> u32 {
    u32::try_from(hash >> 32).debug_unwrap_or(0)
}

/// Spreads half a hash over 64 bits, since the index uses both ends.
fn spread(half: u32) -> u64 {
    u64::from(half).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn is_internal(name: &[u8]) -> bool {
    name.starts_with(super::INTERNAL_PREFIX)
}

fn removal_counter(half: u32) -> usize {
    to_usize(half % REMOVAL_COUNTERS)
}

fn parts_of<'a>(records: &'a Records, domains: &'a Domains, id: EntryId) -> (&'a [u8], &'a [u8]) {
    let parts = |it: &'a Record| (domains.prefix(it.domain), it.name.bytes());
    records.get(id).map(parts).unwrap_or_default()
}

impl Entries {
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether the entry ids are used up.
    pub(crate) fn is_full(&self) -> bool {
        self.records.is_full()
    }

    /// Bytes charged for entries that are never evicted.
    pub(crate) const fn kept_bytes(&self) -> u64 {
        self.kept_bytes
    }

    /// An entry's domain and name. They sort as its key does.
    fn parts(&self, id: EntryId) -> (&[u8], &[u8]) {
        parts_of(&self.records, &self.domains, id)
    }

    pub(crate) fn key(&self, id: EntryId) -> Vec<u8> {
        <[_; 2]>::from(self.parts(id)).concat()
    }

    fn content(&self, at: EntryBox) -> Option<&BoxIndex> {
        self.boxes.get(usize::from(at.0))?.index.as_deref()
    }

    pub(crate) fn find(&self, at: EntryBox, key: &[u8]) -> Option<EntryId> {
        let half = half(hash(at, key));
        let (domain, name) = split(key);
        let is_match = |it: &Record| {
            it.at == at && it.name.bytes() == name && self.domains.prefix(it.domain) == domain
        };
        let found = self.index.find(spread(half), |(known, id)| {
            *known == half && self.records.get(*id).is_some_and(is_match)
        });
        found.map(|(_, id)| *id)
    }

    /// Prefetches the entries with these hashes into the CPU cache. It works in passes, so that each pass's cache misses overlap.
    pub(crate) fn prefetch(&self, hashes: &[u64]) {
        let records = hashes.iter().copied().map(half).filter_map(|half| {
            let (_, id) = self.index.find(spread(half), |it| it.0 == half)?;
            self.records.cell(*id)
        });
        records.clone().for_each(near::prefetch_all);
        for record in records.flatten() {
            near::prefetch_all(record.name.bytes());
            near::prefetch_all(&**record.value.parts().0);
        }
    }

    pub(crate) fn get(&self, id: EntryId) -> Option<Entry> {
        self.records.get(id).map(Record::entry)
    }

    /// An entry without its appended bytes, and the number of those.
    pub(crate) fn head(&self, id: EntryId) -> Option<(Entry, usize)> {
        let record = self.records.get(id)?;
        Some((record.head(), record.value.parts().1.len()))
    }

    /// The length of an entry's value, if the entry is never evicted.
    pub(crate) fn kept_length(&self, id: EntryId) -> Option<usize> {
        let record = self.records.get(id)?;
        (record.class == EntryClass::Kept).then(|| record.value.len())
    }

    /// Bytes charged for one entry.
    pub(crate) fn bytes_of(&self, id: EntryId) -> u64 {
        self.records.get(id).map_or(0, |it| {
            let key_bytes = self.domains.prefix(it.domain).len() + it.name.bytes().len();
            charge(key_bytes, it.value.len())
        })
    }

    /// Records a read, for the LRU order.
    pub(crate) fn touch(&mut self, id: EntryId) {
        if self.kept_length(id).is_none()
            && let Some(owned) = self.owned.get_mut(&EntryOwner::of(
                parts_of(&self.records, &self.domains, id).0,
            ))
        {
            for (recency, list) in [
                (&mut self.cached, List::Shard),
                (&mut owned.cached, List::Owner),
            ] {
                recency.remove(&mut self.records, list, id);
                recency.push(&mut self.records, list, id);
            }
        }
    }

    /// Stores an entry under a key that holds none.
    pub(crate) fn insert(&mut self, at: EntryBox, key: &[u8], entry: Entry) {
        let (prefix, name) = split(key);
        let expires = entry.expires;
        let half = half(hash(at, key));
        let domain = self.domains.acquire(prefix);
        let id = self
            .records
            .insert(Record::new(at, domain, Name::new(name), entry));
        self.index
            .insert_unique(spread(half), (half, id), |it| spread(it.0));
        self.reach(at);
        if let Some(state) = self.boxes.get_mut(usize::from(at.0)) {
            let content = state.index.get_or_insert_default();
            let key_of = |id| <[_; 2]>::from(parts_of(&self.records, &self.domains, id)).concat();
            content.leaves.insert(key, id, key_of);
            if let Some(order) = &mut content.listing.order {
                order.insert((domain, position(prefix, name), id));
            }
        }
        self.count(at, domain, id, 1, 0);
        self.set_due((at, domain, id), None, expires);
        self.charge(id);
    }

    fn reach(&mut self, at: EntryBox) {
        let length = self.boxes.len().max(usize::from(at.0) + 1);
        self.boxes.resize_with(length, BoxState::default);
    }

    /// Replaces an entry, keeping its key and id.
    pub(crate) fn replace(&mut self, id: EntryId, entry: Entry) {
        self.rewrite(id, entry.version, entry.expires, |record| {
            record.value = Value::Whole(entry.value);
            record.class = entry.class;
        });
    }

    pub(crate) fn append(&mut self, id: EntryId, bytes: &[u8], version: u64, expires: Option<Now>) {
        self.rewrite(id, version, expires, |record| record.value.append(bytes));
    }

    fn rewrite(
        &mut self,
        id: EntryId,
        version: u64,
        expires: Option<Now>,
        change: impl FnOnce(&mut Record),
    ) {
        self.discharge(id);
        if let Some(record) = self.records.get_mut(id) {
            record.version = version;
            change(record);
        }
        self.set_expires(id, expires);
        self.charge(id);
    }

    /// Counts an entry's memory, and makes it the most recently used.
    fn charge(&mut self, id: EntryId) {
        let bytes = self.bytes_of(id);
        let owner = EntryOwner::of(self.parts(id).0);
        let is_kept = self.kept_length(id).is_some();
        let owned = self.owned.entry(owner).or_default();
        self.bytes += bytes;
        owned.bytes += bytes;
        if is_kept {
            self.kept_bytes += bytes;
            owned.kept_bytes += bytes;
        } else {
            self.cached.push(&mut self.records, List::Shard, id);
            owned.cached.push(&mut self.records, List::Owner, id);
        }
    }

    /// The inverse of [`Self::charge`].
    fn discharge(&mut self, id: EntryId) {
        let bytes = self.bytes_of(id);
        let owner = EntryOwner::of(self.parts(id).0);
        let is_kept = self.kept_length(id).is_some();
        let Some(owned) = self.owned.get_mut(&owner) else {
            return;
        };
        self.bytes -= bytes;
        owned.bytes -= bytes;
        if is_kept {
            self.kept_bytes -= bytes;
            owned.kept_bytes -= bytes;
        } else {
            self.cached.remove(&mut self.records, List::Shard, id);
            owned.cached.remove(&mut self.records, List::Owner, id);
        }
        if owned.bytes == 0 {
            self.owned.remove(&owner);
        }
    }

    /// Changes an entry's expiry time.
    pub(crate) fn set_expires(&mut self, id: EntryId, expires: Option<Now>) {
        if let Some(record) = self.records.get_mut(id) {
            let ids = (record.at, record.domain, id);
            let old = record.expires();
            record.set_expires(expires);
            self.set_due(ids, old, expires);
        }
    }

    fn count(&mut self, at: EntryBox, domain: DomainId, id: EntryId, entries: i64, expiring: i64) {
        let is_internal = is_internal(self.parts(id).1);
        let Some(state) = self.boxes.get_mut(usize::from(at.0)) else {
            return;
        };
        if let Some(content) = &mut state.index {
            content.listing.add(domain, is_internal, entries, expiring);
        }
        if state.is_counted && !is_internal {
            self.domains.count(domain, entries, expiring);
        }
    }

    pub(crate) fn remove(&mut self, id: EntryId, why: Removal) {
        let Some((at, domain)) = self.records.get(id).map(|it| (it.at, it.domain)) else {
            return;
        };
        let key = self.key(id);
        let half = half(hash(at, &key));
        let (prefix, name) = split(&key);
        self.discharge(id);
        self.set_expires(id, None);
        self.count(at, domain, id, -1, 0);
        if let Ok(indexed) = self.index.find_entry(spread(half), |it| it.1 == id) {
            indexed.remove();
        }
        if self.removals.is_empty() {
            self.removals = vec![0; removal_counter(u32::MAX) + 1];
        }
        if let Some(counter) = self.removals.get_mut(removal_counter(half)) {
            *counter = counter.wrapping_add(1);
        }
        if let Some(state) = self.boxes.get_mut(usize::from(at.0))
            && let Some(content) = &mut state.index
        {
            content.leaves.remove(&key, id);
            if let Some(order) = &mut content.listing.order {
                order.remove(&(domain, position(prefix, name), id));
            }
            state.index.take_if(|it| it.leaves.is_empty());
            if state.is_counted && why != Removal::Deleted && !is_internal(name) {
                self.domains.count_removal(domain, why == Removal::Expired);
            }
        }
        self.records.remove(id);
        self.domains.release(domain);
    }

    /// See [`crate::EntryTable::removals`].
    pub(crate) fn removals(&self, at: EntryBox, key: &[u8]) -> u32 {
        let counter = self.removals.get(removal_counter(half(hash(at, key))));
        counter.copied().unwrap_or(0)
    }

    /// Updates an entry in its box's expiry index and counts, and the box in the shard's expiry index.
    fn set_due(
        &mut self,
        (at, domain, id): (EntryBox, DomainId, EntryId),
        old: Option<Now>,
        new: Option<Now>,
    ) {
        if old == new {
            return;
        }
        let state = self.boxes.get_mut(usize::from(at.0));
        let Some(content) = state.and_then(|it| it.index.as_mut()) else {
            return;
        };
        let first = |content: &BoxIndex| content.due.first().map(|(expires, _)| (*expires, at));
        let before = first(content);
        if let Some(old) = old {
            content.due.remove(&(old, id));
        }
        content.due.extend(new.map(|new| (new, id)));
        let after = first(content);
        if before != after {
            if let Some(before) = before {
                self.due.remove(&before);
            }
            self.due.extend(after);
        }
        if old.is_some() != new.is_some() {
            self.count(at, domain, id, 0, if new.is_some() { 1 } else { -1 });
        }
    }

    /// Returns the least recently used cached entry, other than `excluded`.
    pub(crate) fn victim(&self, excluded: Option<EntryId>) -> Option<EntryId> {
        let mut cached = self.cached.iter(&self.records, List::Shard);
        cached.find(|id| Some(*id) != excluded)
    }

    /// Returns the owner's least recently used cached entry, other than `excluded`.
    pub(crate) fn victim_of(
        &self,
        owner: &EntryOwner,
        excluded: Option<EntryId>,
    ) -> Option<EntryId> {
        let mut cached = self
            .owned
            .get(owner)?
            .cached
            .iter(&self.records, List::Owner);
        cached.find(|id| Some(*id) != excluded)
    }

    /// Bytes charged for one owner's entries.
    pub(crate) fn bytes_owned(&self, owner: &EntryOwner) -> u64 {
        self.owned.get(owner).map_or(0, |owned| owned.bytes)
    }

    /// Bytes charged for one owner's entries that are never evicted.
    pub(crate) fn kept_bytes_owned(&self, owner: &EntryOwner) -> u64 {
        self.owned.get(owner).map_or(0, |owned| owned.kept_bytes)
    }

    pub(crate) fn usage(&self) -> EntryUsage {
        let mut usage = EntryUsage::default();
        for (owner, owned) in &self.owned {
            let charges = Charges {
                bytes: owned.bytes,
                kept_bytes: owned.kept_bytes,
            };
            usage.total = usage.total + charges;
            usage.owners.insert(*owner, charges);
        }
        usage
    }

    /// Returns up to `keys_max` expired keys of a box, earliest expiry first.
    pub(crate) fn due(&self, at: EntryBox, now: Now, keys_max: usize) -> Vec<Arc<[u8]>> {
        let due = self.content(at).into_iter().flat_map(|it| &it.due);
        due.take_while(|(expires, _)| *expires <= now)
            .take(keys_max)
            .map(|(_, id)| self.key(*id).into())
            .collect()
    }

    /// Returns up to `boxes_max` boxes that have an expired entry, earliest expiry first.
    pub(crate) fn due_boxes(&self, now: Now, boxes_max: usize) -> Vec<EntryBox> {
        let due = self.due.iter();
        due.take_while(|(expires, _)| *expires <= now)
            .take(boxes_max)
            .map(|(_, at)| *at)
            .collect()
    }

    /// Returns the first non-empty box after `after`.
    pub(crate) fn box_after(&self, after: Option<EntryBox>) -> Option<EntryBox> {
        let first = after.map_or(Some(0), |at| at.0.checked_add(1))?;
        let mut later = (first..=u16::MAX).zip(self.boxes.get(usize::from(first)..)?);
        let found = later.find(|(_, state)| state.index.is_some());
        found.map(|(at, _)| EntryBox(at))
    }

    /// The entries of a box from a key on, in order.
    pub(crate) fn from<'a>(&'a self, at: EntryBox, key: &'a [u8]) -> impl Iterator<Item = EntryId> {
        let content = self.content(at).into_iter();
        let leaves = content.flat_map(|it| it.leaves.from(key));
        leaves.flat_map(move |leaf| {
            let keys = leaf.iter().map(|id| (self.parts(*id), *id));
            let mut keys = Vec::from_iter(keys.filter(|it| it.0 >= split(key)));
            keys.sort_unstable();
            keys.into_iter().map(|it| it.1)
        })
    }

    /// Returns the entries of a box whose keys start with `prefix`, in order.
    pub(crate) fn with_prefix<'a>(
        &'a self,
        at: EntryBox,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = EntryId> {
        let (domain, name) = split(prefix);
        let mut domains = self
            .content(at)
            .into_iter()
            .flat_map(|it| &it.listing.counts);
        // A purge visits every box, and must not sort those that it leaves alone.
        let has_any = domains.any(|it| self.domains.prefix(it.0).starts_with(domain));
        let found = has_any.then(|| self.from(at, prefix)).into_iter().flatten();
        found.take_while(move |id| {
            let parts = self.parts(*id);
            parts.0.starts_with(domain) && parts.1.starts_with(name)
        })
    }

    /// Returns the entry counts of these domains in a box; nothing if the box is empty.
    pub(crate) fn counts<'a>(
        &self,
        at: EntryBox,
        domains: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = EntryCount> {
        let content = self.content(at);
        domains.map_while(move |domain| {
            let listing = &content?.listing;
            let domain = self.domains.find(split(domain).0);
            Some(domain.map(|it| listing.count(it)).unwrap_or_default())
        })
    }

    /// See [`crate::EntryTable::set_counted`].
    pub(crate) fn set_counted(&mut self, at: EntryBox, is_counted: bool) -> bool {
        self.reach(at);
        let state = self.boxes.get_mut(usize::from(at.0));
        let Some(state) = state.filter(|it| it.is_counted != is_counted) else {
            return false;
        };
        state.is_counted = is_counted;
        let signed = |count: u64| count.cast_signed() * if is_counted { 1 } else { -1 };
        for (domain, [_, count]) in state.index.iter().flat_map(|it| &it.listing.counts) {
            self.domains
                .count(*domain, signed(count.entries), signed(count.expiring));
        }
        true
    }

    pub(crate) fn totals(&self, domain: &[u8]) -> EntryTotals {
        self.domains.totals(domain)
    }

    pub(crate) fn forget_removals(&mut self, owner: &EntryOwner) {
        self.domains.forget_removals(owner);
    }

    /// Lists entries, like [`crate::EntryTable::list`].
    pub(crate) fn list(
        &mut self,
        at: EntryBox,
        prefix: &[u8],
        from: u64,
        mut visit: impl FnMut(u64, &[u8], &Entry) -> bool,
    ) {
        let state = self.boxes.get_mut(usize::from(at.0));
        let content = state.and_then(|it| it.index.as_mut());
        let Some((content, domain)) = content.zip(self.domains.find(prefix)) else {
            return;
        };
        let placed = |id: &EntryId| {
            let record = self.records.get(*id)?;
            let prefix = self.domains.prefix(record.domain);
            Some((record.domain, position(prefix, record.name.bytes()), *id))
        };
        let all = || content.leaves.from(&[]).flatten().filter_map(placed);
        let mut visit = |&(_, position, id): &(DomainId, u64, EntryId)| {
            let record = self.records.get(id);
            record.is_none_or(|it| visit(position, it.name.bytes(), &it.head()))
        };
        let wanted = (domain, from, EntryId::MIN)..=(domain, u64::MAX, EntryId::NONE);
        if content.listing.order.is_none() && !content.leaves.has_more_than(UNORDERED_ENTRIES_MAX) {
            return all()
                .filter(|it| wanted.contains(it))
                .for_each(|it| _ = visit(&it));
        }
        let order = content.listing.order.get_or_insert_with(|| all().collect());
        order.range(wanted).find(|it| !visit(it));
    }
}

impl fmt::Debug for Entries {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Entries({}, {} bytes)", self.len(), self.bytes)
    }
}

#[cfg(test)]
impl Entries {
    /// Bytes charged for all entries.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Recomputes the totals and checks all indexes.
    pub(crate) fn recounted(&self) -> (usize, u64, u64) {
        let mut all = Vec::new();
        let mut due = BTreeSet::new();
        let mut totals = BTreeMap::new();
        for (at, state) in (0..=u16::MAX).map(EntryBox).zip(&self.boxes) {
            let Some(content) = &state.index else {
                continue;
            };
            let mut listing = Listing::default();
            let mut timed = BTreeSet::new();
            listing.order = content.listing.order.as_ref().map(|_| BTreeSet::new());
            for id in self.from(at, &[]) {
                let record = self.records.get(id).unwrap();
                let (prefix, name) = self.parts(id);
                assert_eq!(self.find(at, &self.key(id)), Some(id));
                listing.add(
                    record.domain,
                    is_internal(name),
                    1,
                    record.expires().is_some().into(),
                );
                if let Some(order) = &mut listing.order {
                    order.insert((record.domain, position(prefix, name), id));
                }
                timed.extend(record.expires().map(|expires| (expires, id)));
                *totals.entry(prefix).or_insert(0) +=
                    u64::from(state.is_counted && !is_internal(name));
                all.push(id);
            }
            assert_eq!(
                (&listing, &timed),
                (&content.listing, &content.due),
                "{at:?}"
            );
            due.extend(timed.first().map(|first| (first.0, at)));
        }
        assert_eq!((due, all.len()), (self.due.clone(), self.index.len()));
        assert!(totals.iter().all(|it| self.totals(it.0).entries == *it.1));
        let kept: Vec<_> = all
            .iter()
            .filter(|id| self.kept_length(**id).is_some())
            .copied()
            .collect();
        let cached: BTreeSet<_> = all
            .iter()
            .filter(|id| self.kept_length(**id).is_none())
            .copied()
            .collect();
        assert_eq!(
            cached,
            self.cached.iter(&self.records, List::Shard).collect()
        );
        let owned = self.owned.values();
        let listed = owned
            .clone()
            .flat_map(|it| it.cached.iter(&self.records, List::Owner));
        assert_eq!(cached, listed.collect());
        assert_eq!(owned.map(|it| it.bytes).sum::<u64>(), self.bytes);
        let bytes = |ids: &[EntryId]| ids.iter().map(|id| self.bytes_of(*id)).sum();
        (all.len(), bytes(&all), bytes(&kept))
    }
}
