//! When domains were cleared, and which blocks were found damaged, so that no late save brings their blocks back. No request can
//! delete a single block of an engine's chain.
//!
//! It is bounded and kept only in memory. Whatever it cannot know counts as deleted: all that came before a domain's arena was opened,
//! as at a start or a purge, and before a record that was dropped.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cache::{ArenaId, BlockKey, Now};

/// The most damaged blocks that are remembered for one domain.
const DAMAGED_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct DeletionTimes(BTreeMap<ArenaId, Deletions>);

#[derive(Debug, Default)]
struct Deletions {
    /// The last time at which any block may have been deleted.
    cleared: Now,
    /// These have no time. An engine may have loaded them, and its later requests do not mend its copy.
    damaged: BTreeSet<BlockKey>,
}

impl DeletionTimes {
    pub(crate) fn open(&mut self, arena: ArenaId, now: Now) {
        self.0.entry(arena).or_default().cleared = now;
    }

    pub(crate) fn close(&mut self, arena: ArenaId) {
        self.0.remove(&arena);
    }

    pub(crate) fn clear(&mut self, arena: ArenaId, now: Now) {
        if let Some(deletions) = self.0.get_mut(&arena) {
            deletions.cleared = now.max(deletions.cleared);
        }
    }

    pub(crate) fn clear_all(&mut self, now: Now) {
        for deletions in self.0.values_mut() {
            deletions.cleared = now.max(deletions.cleared);
        }
    }

    pub(crate) fn damage(&mut self, arena: ArenaId, key: BlockKey, now: Now) {
        let Some(deletions) = self.0.get_mut(&arena) else {
            return;
        };
        if deletions.damaged.len() == DAMAGED_MAX {
            deletions.damaged.clear();
            deletions.cleared = now.max(deletions.cleared);
        }
        deletions.damaged.insert(key);
    }

    /// Whether a block was found damaged, or may have been deleted at `since` or later.
    pub(crate) fn is_deleted(&self, arena: ArenaId, key: &BlockKey, since: Now) -> bool {
        let deletions = self.0.get(&arena);
        deletions.is_none_or(|it| it.cleared >= since || it.damaged.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ArenaId = ArenaId(1);
    const THEIRS: ArenaId = ArenaId(2);

    fn key(number: usize) -> BlockKey {
        let mut bytes = [0; 32];
        bytes[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
        BlockKey::from_bytes(bytes)
    }

    fn opened_at_10() -> DeletionTimes {
        let mut times = DeletionTimes::default();
        times.open(OURS, Now(10));
        times.open(THEIRS, Now(10));
        times
    }

    #[test]
    fn what_came_before_a_clearing_counts_as_deleted_in_that_domain() {
        let mut times = opened_at_10();
        times.clear(OURS, Now(20));
        let deleted =
            |since| [OURS, THEIRS].map(|arena| times.is_deleted(arena, &key(0), Now(since)));
        assert_eq!(deleted(10), [true, true]);
        assert_eq!(deleted(20), [true, false]);
        assert_eq!(deleted(21), [false, false]);
        assert!(times.is_deleted(ArenaId(3), &key(0), Now(21)));
    }

    #[test]
    fn too_many_damaged_blocks_count_as_a_clearing() {
        let mut times = opened_at_10();
        for number in 0..=DAMAGED_MAX {
            times.damage(OURS, key(number), Now(20));
        }
        assert!(times.is_deleted(OURS, &key(0), Now(20)));
        assert!(!times.is_deleted(OURS, &key(0), Now(21)));
        assert!(times.is_deleted(OURS, &key(DAMAGED_MAX), Now(21)));
    }
}
