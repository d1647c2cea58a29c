//! Bounded records of recent block activity: which blocks were fetched once, so that a second fetch is detected, and where new
//! blocks were written, so that their writer finds them before the directory lists them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{ArenaId, BlockKey};
use ultrakv_wire::NodeId;

/// The most blocks that are remembered as fetched once: about half a megabyte, and some minutes of fetches.
const SEEN_MAX: usize = 4_096;

/// The blocks that were fetched once from other nodes, the oldest forgotten first.
#[derive(Debug, Default)]
pub(super) struct SeenOnce {
    seen: BTreeSet<(ArenaId, BlockKey)>,
    order: VecDeque<(ArenaId, BlockKey)>,
}

impl SeenOnce {
    /// Records a block, and returns whether it was seen before, in which case it is forgotten.
    pub(super) fn is_second(&mut self, arena: ArenaId, key: BlockKey) -> bool {
        let seen = (arena, key);
        if self.seen.remove(&seen) {
            return true;
        }
        self.seen.insert(seen);
        self.order.push_back(seen);
        // Blocks removed at their second fetch stay in `order`, which is bounded by the same limit.
        while self.order.len() > SEEN_MAX {
            if let Some(oldest) = self.order.pop_front() {
                self.seen.remove(&oldest);
            }
        }
        false
    }
}

/// The number of recent writes to other nodes that are remembered. Their directory records are committed within a few milliseconds.
const RECENT_WRITES_MAX: usize = 8_192;

/// The nodes that got the copies of a block, until the directory is sure to list them.
#[derive(Clone, Debug)]
pub(super) struct Copies {
    pub(super) nodes: Vec<NodeId>,
    pub(super) until: Deadline,
}

/// The nodes that new blocks were recently written to; the oldest are forgotten first. Like the directory, only a hint.
#[derive(Debug)]
pub(super) struct RecentWrites<N = NodeId> {
    nodes: BTreeMap<BlockKey, N>,
    order: VecDeque<BlockKey>,
}

impl<N> Default for RecentWrites<N> {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }
}

impl<N: Clone> RecentWrites<N> {
    /// Records that a block was written to a node.
    pub(super) fn record(&mut self, key: BlockKey, node: N) {
        if self.nodes.insert(key, node).is_none() {
            self.order.push_back(key);
        }
        while self.order.len() > RECENT_WRITES_MAX {
            if let Some(oldest) = self.order.pop_front() {
                self.nodes.remove(&oldest);
            }
        }
    }

    /// Returns where a block was recently written.
    pub(super) fn get(&self, key: &BlockKey) -> Option<N> {
        self.nodes.get(key).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> BlockKey {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        BlockKey::from_bytes(bytes)
    }

    #[test]
    fn the_second_time_counts_and_memory_is_bounded() {
        let mut seen = SeenOnce::default();
        assert!(!seen.is_second(ArenaId(1), key(7)));
        assert!(!seen.is_second(ArenaId(2), key(7)), "another domain's");
        assert!(seen.is_second(ArenaId(1), key(7)));
        assert!(!seen.is_second(ArenaId(1), key(7)), "counted again");
        (100..100 + SEEN_MAX).for_each(|number| assert!(!seen.is_second(ArenaId(1), key(number))));
        assert!(!seen.is_second(ArenaId(1), key(7)), "forgotten by now");
        assert!(seen.seen.len() <= SEEN_MAX && seen.order.len() <= SEEN_MAX);
    }

    #[test]
    fn last_write_of_a_block_is_remembered_for_a_while() {
        let mut writes = RecentWrites::default();
        let node = |id| NodeId::from_u128(id);
        writes.record(key(1), node(7));
        writes.record(key(1), node(8));
        assert_eq!(writes.get(&key(1)), Some(node(8)));
        assert_eq!(writes.get(&key(2)), None);
        (10..10 + RECENT_WRITES_MAX).for_each(|number| writes.record(key(number), node(9)));
        assert_eq!(writes.get(&key(1)), None);
        assert_eq!(
            (writes.nodes.len(), writes.order.len()),
            (RECENT_WRITES_MAX, RECENT_WRITES_MAX)
        );
    }
}
