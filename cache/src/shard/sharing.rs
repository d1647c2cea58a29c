//! A shard's side of the entry budget that it shares with the other shards of its node.
//!
//! What the others use decides which writes are admitted. It never fails a write that was admitted, or that a log restores.

use super::Shard;
use crate::effect::Effect;
use crate::entry::{EntryId, EntryUsage, SharedBudget};
use crate::quota::EntryOwner;

impl Shard {
    /// What this shard's entries use.
    pub fn entry_usage(&self) -> EntryUsage {
        self.entries.usage()
    }

    /// By how many bytes all entries, or the kept ones, differ from an earlier [`Self::entry_usage`].
    pub fn entry_bytes_changed(&self, earlier: &EntryUsage) -> u64 {
        let all = self.usage.entry_bytes.abs_diff(earlier.total.bytes);
        let kept = self.entries.kept_bytes().abs_diff(earlier.total.kept_bytes);
        all.max(kept)
    }

    /// Sets the entry budget of the node's `shards` together, and what the `others` use of it. Evicts cached entries to match.
    pub fn share_entry_budget(
        &mut self,
        bytes_max: u64,
        shards: u64,
        others: EntryUsage,
        effects: &mut Vec<Effect>,
    ) {
        self.shared = SharedBudget {
            bytes_max,
            shards: shards.max(1),
            others,
        };
        self.evict_to_entry_part(0, None);
        self.settle(false, effects);
    }

    /// The bytes of the kept entries in all shards.
    pub fn kept_bytes_on_node(&self) -> u64 {
        self.entries.kept_bytes() + self.shared.others.total.kept_bytes
    }

    /// The bytes of an owner's entries in the other shards.
    pub fn entry_bytes_elsewhere(&self, owner: &EntryOwner) -> u64 {
        self.shared.others.of(owner).bytes
    }

    /// The part of an owner's quota that its entries may take in a shard without blocks. It leaves an equal part to the blocks.
    pub fn entry_quota_part(&self, owner: &EntryOwner, quota_bytes: u64) -> u64 {
        let kept_bytes = self.entries.kept_bytes_owned(owner);
        let mut others = self.shared.others.of(owner);
        others.bytes += self.shared.equal_part(quota_bytes, kept_bytes, others);
        self.shared.part_of(quota_bytes, kept_bytes, others)
    }

    /// Evicts cached entries other than `replaced`, until `more_bytes` fit in this shard's part or none is left.
    pub(super) fn evict_to_entry_part(&mut self, more_bytes: u64, replaced: Option<EntryId>) {
        let shared = &self.shared;
        let part = shared.part_of(
            shared.bytes_max,
            self.entries.kept_bytes(),
            shared.others.total,
        );
        while self.usage.entry_bytes.saturating_add(more_bytes) > part {
            if self.evict_entry(replaced).is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Budget, ENTRY_OVERHEAD_BYTES, Entry, EntryBox, EntryClass, ShardConfig};

    const BUDGET: u64 = 100_000;
    const KEY_BYTES: usize = 20;

    /// Shards that tell each other of every write.
    struct Node {
        shards: Vec<Shard>,
        writes: u32,
    }

    impl Node {
        fn new(shards: usize) -> Self {
            let shard = |_| Shard::new(ShardConfig::new(Budget::of_bytes(4 * BUDGET)));
            Self {
                shards: (0..shards).map(shard).collect(),
                writes: 0,
            }
        }

        fn publish(&mut self) {
            let count = self.shards.len();
            for index in 0..count {
                let mut others = EntryUsage::default();
                for other in (0..count).filter(|other| *other != index) {
                    others.merge(&self.shards[other].entry_usage());
                }
                let shards = count.try_into().unwrap();
                self.shards[index].share_entry_budget(BUDGET, shards, others, &mut Vec::new());
            }
        }

        /// Writes a new entry that is charged `bytes`, and returns whether it was admitted.
        fn write(&mut self, shard: usize, bytes: u64, class: EntryClass) -> bool {
            self.writes += 1;
            let key = [[1; 16].as_slice(), &self.writes.to_le_bytes()].concat();
            let length = usize::try_from(bytes - ENTRY_OVERHEAD_BYTES).unwrap() - KEY_BYTES;
            let mut effects = Vec::new();
            let mut table = self.shards[shard].entries(&mut effects);
            let at = EntryBox(0);
            if !table.is_within_share(at, &key, length) || !table.has_room(at, &key, length, 0) {
                return false;
            }
            let entry = Entry {
                value: vec![0; length].into(),
                version: 1,
                class,
                expires: None,
            };
            table.put(at, &key, entry).unwrap();
            self.publish();
            true
        }

        fn used(&self) -> Vec<u64> {
            self.shards.iter().map(|it| it.usage.entry_bytes).collect()
        }
    }

    #[test]
    fn as_many_kept_entries_fit_in_any_number_of_shards_however_they_are_spread() {
        for (shards, used) in [(1, 1), (2, 2), (16, 1), (16, 3), (16, 16)] {
            for (bytes, expected) in [(1_000, 75), (35_000, 2)] {
                let mut node = Node::new(shards);
                let admitted = (0..200).filter(|it| node.write(it % used, bytes, EntryClass::Kept));
                assert_eq!(admitted.count(), expected, "{used} of {shards} shards");
            }
        }
    }

    #[test]
    fn cached_entries_take_what_is_unused_and_make_way_for_other_shards() {
        let mut node = Node::new(4);
        assert!((0..200).all(|_| node.write(0, 1_000, EntryClass::Cached)));
        assert_eq!(node.used(), [BUDGET, 0, 0, 0]);
        assert!(node.write(1, 60_000, EntryClass::Kept));
        assert_eq!(node.used(), [40_000, 60_000, 0, 0]);
        assert!((0..200).all(|_| node.write(2, 1_000, EntryClass::Cached)));
        assert_eq!(node.used(), [30_000, 60_000, 10_000, 0]);
    }
}
