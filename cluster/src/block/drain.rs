//! What a drain remembers from one round of the mover to the next.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cache::BlockKey;
use ultrakv_wire::NodeId;

/// Keys remembered for each receiver, 8 MiB of them. Further blocks are sent again if the receiver evicts them.
const HANDED_OVER_MAX: usize = 1 << 18;

/// The state of one drain.
#[derive(Debug, Default)]
pub(super) struct Drain {
    /// Whether the last round had blocks that were declined, or handed over and not listed.
    pub(super) had_unwanted: bool,
    /// Whether a round has left no block behind, in any tier.
    pub(super) is_copied: bool,
    handed_over: BTreeMap<NodeId, BTreeSet<BlockKey>>,
}

impl Drain {
    /// Notes that a node has taken a block.
    pub(super) fn note(&mut self, node: NodeId, key: BlockKey) {
        let keys = self.handed_over.entry(node).or_default();
        if keys.len() < HANDED_OVER_MAX {
            keys.insert(key);
        }
    }

    /// Whether a node has taken a block, even if it has evicted it since.
    pub(super) fn was_taken(&self, node: NodeId, key: &BlockKey) -> bool {
        let keys = self.handed_over.get(&node);
        keys.is_some_and(|keys| keys.contains(key))
    }

    /// Forgets what the nodes that are away have taken, since they may come back empty.
    pub(super) fn forget(&mut self, is_away: impl Fn(NodeId) -> bool) {
        self.handed_over.retain(|node, _| !is_away(*node));
    }
}
