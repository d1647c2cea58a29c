//! Applies the shard's budget to entries: quotas and eviction.

use std::sync::Arc;

use ultrakv_base::to_u64;

use super::Shard;
use crate::effect::Effect;
use crate::entry::{
    Entry, EntryBox, EntryCount, EntryFull, EntryId, EntryPage, EntryTotals, Removal, charge, hash,
};
use crate::quota::EntryOwner;
use crate::time::Now;

/// Access to a shard's entries during one actor step. Like every event, each write leaves the shard within its budget. Resulting
/// effects are appended to the step's effects, and must be applied before the next event.
#[derive(Debug)]
pub struct EntryTable<'a> {
    shard: &'a mut Shard,
    effects: &'a mut Vec<Effect>,
}

impl Shard {
    /// The shard's entries.
    pub const fn entries<'a>(&'a mut self, effects: &'a mut Vec<Effect>) -> EntryTable<'a> {
        EntryTable {
            shard: self,
            effects,
        }
    }
}

impl EntryTable<'_> {
    /// Returns the entry under a key. This counts as a use of a cached entry.
    pub fn get(&mut self, at: EntryBox, key: &[u8]) -> Option<Entry> {
        let entries = &mut self.shard.entries;
        let id = entries.find(at, key)?;
        entries.touch(id);
        entries.get(id)
    }

    /// As [`Self::get`], but leaves out the bytes that were appended to the value, and returns their number. It copies nothing.
    pub fn head(&mut self, at: EntryBox, key: &[u8]) -> Option<(Entry, usize)> {
        let entries = &mut self.shard.entries;
        let id = entries.find(at, key)?;
        entries.touch(id);
        entries.head(id)
    }

    /// A number that changes whenever this key's entry is removed or evicted. So does the removal of one other key in half a million.
    pub fn removals(&self, at: EntryBox, key: &[u8]) -> u32 {
        self.shard.entries.removals(at, key)
    }

    /// Returns a key's hash for [`Self::prefetch`].
    pub fn hash(at: EntryBox, key: &[u8]) -> u64 {
        hash(at, key)
    }

    /// Starts loading several entries into the processor's caches, which is faster than one after the other.
    pub fn prefetch(&self, hashes: &[u64]) {
        self.shard.entries.prefetch(hashes);
    }

    /// Stores an entry, replacing any under the same key. Evicts cached entries to meet the quota, then blocks to meet the total
    /// budget.
    ///
    /// # Errors
    /// If not enough can be evicted. The previous entry is then unchanged.
    ///
    /// # Panics
    /// If an internal invariant is broken, as for [`Shard::handle`].
    pub fn put(&mut self, at: EntryBox, key: &[u8], entry: Entry) -> Result<(), EntryFull> {
        let shard = &mut *self.shard;
        let replaced = shard.entries.find(at, key);
        shard.charge_entry(key, charge(key.len(), entry.value.len()), replaced)?;
        match replaced {
            Some(id) => shard.entries.replace(id, entry),
            None => shard.entries.insert(at, key, entry),
        }
        self.settle();
        Ok(())
    }

    /// Appends bytes to an entry's value, at the cost of those bytes, and sets its version and expiry time. Does nothing if the key
    /// holds no entry.
    pub fn append(
        &mut self,
        at: EntryBox,
        key: &[u8],
        bytes: &[u8],
        version: u64,
        expires: Option<Now>,
    ) -> Result<(), EntryFull> {
        let shard = &mut *self.shard;
        if let Some(id) = shard.entries.find(at, key) {
            let more = to_u64(bytes.len());
            shard.charge_entry(
                key,
                shard.entries.bytes_of(id).saturating_add(more),
                Some(id),
            )?;
            shard.entries.append(id, bytes, version, expires);
            self.settle();
        }
        Ok(())
    }

    /// Changes an entry's expiry time. Returns whether the entry exists.
    pub fn set_expires(&mut self, at: EntryBox, key: &[u8], expires: Option<Now>) -> bool {
        let found = self.shard.entries.find(at, key);
        if let Some(id) = found {
            self.shard.entries.set_expires(id, expires);
        }
        found.is_some()
    }

    /// Removes an entry. Returns whether it existed.
    pub fn remove(&mut self, at: EntryBox, key: &[u8]) -> bool {
        self.remove_at(at, key, None)
    }

    /// As [`Self::remove`], but counts the entry as expired if it has expired at `now`.
    pub fn remove_at(&mut self, at: EntryBox, key: &[u8], now: Option<Now>) -> bool {
        let Some(id) = self.shard.entries.find(at, key) else {
            return false;
        };
        let expires = self.shard.entries.head(id).and_then(|it| it.0.expires);
        let why = match expires.zip(now) {
            Some((expires, now)) if expires <= now => Removal::Expired,
            _ => Removal::Deleted,
        };
        self.shard.drop_entry(id, why);
        self.settle();
        true
    }

    /// Removes all entries of a box and returns their number.
    pub fn clear(&mut self, at: EntryBox) -> u64 {
        self.remove_beginning(at, &[], usize::MAX)
    }

    /// Removes up to `entries_max` entries of a box whose keys start with `prefix`, and returns their number.
    pub fn remove_beginning(&mut self, at: EntryBox, prefix: &[u8], entries_max: usize) -> u64 {
        let found = self.shard.entries.with_prefix(at, prefix).take(entries_max);
        self.remove_all(found.collect())
    }

    /// As [`Self::remove_beginning`], but leaves the kept entries.
    pub fn remove_cached(&mut self, at: EntryBox, prefix: &[u8], entries_max: usize) -> u64 {
        let entries = &self.shard.entries;
        let is_cached = |id: &EntryId| entries.kept_length(*id).is_none();
        let found = entries.with_prefix(at, prefix).filter(is_cached);
        self.remove_all(found.take(entries_max).collect())
    }

    fn remove_all(&mut self, found: Vec<EntryId>) -> u64 {
        let mut removed = 0;
        for id in found {
            self.shard.drop_entry(id, Removal::Deleted);
            removed += 1;
        }
        if removed > 0 {
            self.settle();
        }
        removed
    }

    /// Frees space for an entry in addition to already promised writes, within its domain's quota too. Returns whether it fits.
    /// Call it before promising a write, so that cached entries and blocks are evicted now and not when the write is applied.
    ///
    /// # Units
    /// `ahead_bytes` is the charge for the promised entries: key, value and [`crate::ENTRY_OVERHEAD_BYTES`] each.
    pub fn has_room(
        &mut self,
        at: EntryBox,
        key: &[u8],
        value_bytes: usize,
        ahead_bytes: u64,
    ) -> bool {
        let replaced = self.shard.entries.find(at, key);
        let bytes = charge(key.len(), value_bytes).saturating_add(ahead_bytes);
        let has_capacity = self.shard.make_entry_quota_space(key, bytes, replaced)
            && self.shard.admit_entry(bytes, replaced);
        if !has_capacity {
            self.shard.counters.refused += 1;
        }
        self.settle();
        has_capacity
    }

    /// As [`Self::has_room`], but regardless of the domain's quota.
    pub fn has_space(
        &mut self,
        at: EntryBox,
        key: &[u8],
        value_bytes: usize,
        ahead_bytes: u64,
    ) -> bool {
        let replaced = self.shard.entries.find(at, key);
        let bytes = charge(key.len(), value_bytes).saturating_add(ahead_bytes);
        let has_space = self.shard.admit_entry(bytes, replaced);
        self.settle();
        has_space
    }

    /// Whether a write stays within its domain's fair share. A domain may grow only while its kept bytes are below three times the
    /// free space, so a single domain gets three quarters and later ones still find space.
    ///
    /// # Source
    /// Choudhury, Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
    pub fn is_within_share(&self, at: EntryBox, key: &[u8], value_bytes: usize) -> bool {
        const TIMES_FREE: u64 = 3;
        let entries = &self.shard.entries;
        let replaced = entries.find(at, key).and_then(|id| entries.kept_length(id));
        let grows = replaced.is_none_or(|length| length < value_bytes);
        let owner = EntryOwner::of(key);
        let elsewhere = self.shard.shared.others.of(&owner).kept_bytes;
        let kept_bytes = entries.kept_bytes_owned(&owner) + elsewhere;
        !grows || kept_bytes < self.bytes_left().saturating_mul(TIMES_FREE)
    }

    /// Bytes that entries may take of the shard.
    pub const fn entry_bytes_max(&self) -> u64 {
        self.shard.budget.entry_bytes_max
    }

    /// Bytes still available to kept entries. Everything except kept entries and hard-pinned blocks counts as evictable.
    pub fn bytes_left(&self) -> u64 {
        let budget = &self.shard.budget;
        let usage = &self.shard.usage;
        let kept_bytes = self.shard.entries.kept_bytes();
        let of_all = budget.bytes_max.saturating_sub(usage.pin_bytes);
        let of_both = budget.entry_bytes_max.min(of_all);
        let of_node = self.shard.shared.kept_bytes_max();
        of_both.min(of_node).saturating_sub(kept_bytes)
    }

    /// Whether the kept entries of all shards exceed the budget that they share.
    pub fn is_overfull(&self) -> bool {
        self.shard.kept_bytes_on_node() > self.shard.shared.bytes_max
    }

    /// Returns a page of a box's entries after the key `after` (or from the start), in key order. The page is charged at most
    /// `bytes_max`, but has at least one entry if any is left.
    pub fn page(&self, at: EntryBox, after: Option<&[u8]>, bytes_max: usize) -> EntryPage {
        let bytes_max = to_u64(bytes_max);
        let table = &self.shard.entries;
        let mut entries = Vec::new();
        let mut bytes = 0_u64;
        let last = after.and_then(|key| table.find(at, key));
        let later = table.from(at, after.unwrap_or_default());
        for id in later.filter(|id| Some(*id) != last) {
            bytes = bytes.saturating_add(table.bytes_of(id));
            if bytes > bytes_max && !entries.is_empty() {
                return EntryPage {
                    entries,
                    is_last: false,
                };
            }
            if let Some(entry) = table.get(id) {
                entries.push((table.key(id).into(), entry));
            }
        }
        EntryPage {
            entries,
            is_last: true,
        }
    }

    /// Visits the entries of a box whose keys have a prefix, each with the rest of its key. This does not count as a use.
    pub fn visit(&self, at: EntryBox, prefix: &[u8], mut visit: impl FnMut(&[u8], &Entry)) {
        let table = &self.shard.entries;
        for id in table.with_prefix(at, prefix) {
            if let (Some(rest), Some(entry)) = (table.key(id).strip_prefix(prefix), table.get(id)) {
                visit(rest, &entry);
            }
        }
    }

    /// Visits the entries of a domain, the first 32 bytes of their keys, whose position is at least `from`. A position is a hash
    /// of the rest of the key. `visit` gets both, and returns false if it needs no higher position; a small box is visited whole,
    /// in any order. This does not count as a use, and values lack their appended bytes.
    pub fn list(
        &mut self,
        at: EntryBox,
        domain: &[u8],
        from: u64,
        visit: impl FnMut(u64, &[u8], &Entry) -> bool,
    ) {
        self.shard.entries.list(at, domain, from, visit);
    }

    /// The entries of each domain in a box; nothing for an empty box.
    pub fn count<'a>(
        &self,
        at: EntryBox,
        domains: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = EntryCount> {
        self.shard.entries.counts(at, domains)
    }

    /// Sets whether a box counts towards [`Self::totals`], which none does at first. Returns whether that is a change.
    pub fn set_counted(&mut self, at: EntryBox, is_counted: bool) -> bool {
        self.shard.entries.set_counted(at, is_counted)
    }

    /// A domain's totals over the counted boxes.
    pub fn totals(&self, domain: &[u8]) -> EntryTotals {
        self.shard.entries.totals(domain)
    }

    /// Drops the counts of evicted and expired entries of an owner that is gone.
    pub fn forget_removals(&mut self, owner: &EntryOwner) {
        self.shard.entries.forget_removals(owner);
    }

    /// Bytes charged for all entries of this key's owner.
    pub fn charged(&self, key: &[u8]) -> u64 {
        self.shard.entries.bytes_owned(&EntryOwner::of(key))
    }

    /// Returns up to `keys_max` expired keys of a box, earliest expiry first. They stay readable until their owner removes them.
    pub fn due(&self, at: EntryBox, now: Now, keys_max: usize) -> Vec<Arc<[u8]>> {
        self.shard.entries.due(at, now, keys_max)
    }

    /// Returns up to `boxes_max` boxes that have an expired entry, earliest expiry first.
    pub fn due_boxes(&self, now: Now, boxes_max: usize) -> Vec<EntryBox> {
        self.shard.entries.due_boxes(now, boxes_max)
    }

    /// Returns the first non-empty box after `after`, or from the start if that is `None`.
    pub fn box_after(&self, after: Option<EntryBox>) -> Option<EntryBox> {
        self.shard.entries.box_after(after)
    }

    /// Counts a client's lookup. Reads are not counted automatically, because deciding a write reads too.
    pub const fn count_lookup(&mut self, is_hit: bool) {
        let counters = &mut self.shard.counters;
        counters.entry_lookups += 1;
        if is_hit {
            counters.entry_hits += 1;
        }
    }

    fn settle(&mut self) {
        self.shard.settle(false, self.effects);
    }
}

impl Shard {
    /// Makes space for an entry of `bytes` in place of `replaced`, and adds it to the usage.
    fn charge_entry(
        &mut self,
        key: &[u8],
        bytes: u64,
        replaced: Option<EntryId>,
    ) -> Result<(), EntryFull> {
        // The capacity check already promised this write. Evict what the domain can spare, but store the entry even if it is now
        // over quota.
        self.make_entry_quota_space(key, bytes, replaced);
        if !self.make_entry_space(bytes, replaced) {
            return Err(EntryFull);
        }
        let freed = replaced.map_or(0, |id| self.entries.bytes_of(id));
        self.usage.bytes = self.usage.bytes - freed + bytes;
        self.usage.entry_bytes = self.usage.entry_bytes - freed + bytes;
        Ok(())
    }

    /// The bytes of the kept entries if `bytes` more took the place of `replaced`.
    fn kept_bytes_with(&self, bytes: u64, replaced: Option<EntryId>) -> u64 {
        let kept = replaced.filter(|id| self.entries.kept_length(*id).is_some());
        let freed = kept.map_or(0, |id| self.entries.bytes_of(id));
        (self.entries.kept_bytes() - freed).saturating_add(bytes)
    }

    /// As [`Self::make_entry_space`], unless the entry would grow the node's kept entries beyond their budget.
    fn admit_entry(&mut self, bytes: u64, replaced: Option<EntryId>) -> bool {
        let limit = self.shared.kept_bytes_max().max(self.entries.kept_bytes());
        self.kept_bytes_with(bytes, replaced) <= limit && self.make_entry_space(bytes, replaced)
    }

    /// Evicts until `bytes` of entries fit in place of `replaced`: cached entries to meet the entry limit, then blocks to meet the
    /// total. Never evicts `replaced`, so a refused write leaves its key unchanged.
    fn make_entry_space(&mut self, bytes: u64, replaced: Option<EntryId>) -> bool {
        let freed = replaced.map_or(0, |id| self.entries.bytes_of(id));
        if replaced.is_none() && self.entries.is_full() {
            return false;
        }
        if self.kept_bytes_with(bytes, replaced) > self.budget.entry_bytes_max {
            return false; // Even evicting every cached entry would not be enough.
        }
        self.evict_to_entry_part(bytes.saturating_sub(freed), replaced);
        while (self.usage.entry_bytes - freed).saturating_add(bytes) > self.budget.entry_bytes_max {
            if self.evict_entry(replaced).is_none() {
                return false;
            }
        }
        while (self.usage.bytes - freed).saturating_add(bytes) > self.budget.bytes_max {
            if self.evict_block(None).is_none() && self.evict_entry(replaced).is_none() {
                return false;
            }
        }
        true
    }
}
