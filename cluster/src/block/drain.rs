//! The state that a drain keeps from one round of the mover to the next. Rounds outside a drain track their copies only until they end.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_actors::BootId;
use ultrakv_cache::BlockKey;
use ultrakv_wire::NodeId;

/// Most keys of handed-over blocks remembered per receiver (8 MiB). Further blocks are sent again if the receiver evicts them.
const HANDED_OVER_MAX: usize = 1 << 18;

/// The state of one drain, in which this node hands its blocks over to other nodes.
#[derive(Debug, Default)]
pub(super) struct Drain {
    /// Whether the block mover's last round had blocks that were declined, or handed over and not listed.
    pub(super) had_unwanted: bool,
    /// Whether a round of the block mover has finished with no block left to copy, in any tier.
    pub(super) is_copied: bool,
    /// For each receiver, its shards' incarnations when it accepted the first block, and the keys that it accepted.
    handed_over: BTreeMap<NodeId, (Vec<BootId>, BTreeSet<BlockKey>)>,
}

impl Drain {
    /// Records that a node has accepted a block.
    pub(super) fn record(
        &mut self,
        node: NodeId,
        key: BlockKey,
        boots: impl FnOnce() -> Vec<BootId>,
    ) {
        let receiver = self.handed_over.entry(node);
        let (_, keys) = receiver.or_insert_with(|| (boots(), BTreeSet::new()));
        if keys.len() < HANDED_OVER_MAX {
            keys.insert(key);
        }
    }

    /// Returns the nodes that have accepted a block, even if they have evicted it since.
    pub(super) fn receivers_of(&self, key: &BlockKey) -> impl Iterator<Item = NodeId> {
        let receivers = self.handed_over.iter();
        receivers.filter_map(move |(node, (_, keys))| keys.contains(key).then_some(*node))
    }

    /// Drops the records of receivers that have restarted, or are unavailable and so have no incarnations.
    pub(super) fn forget(&mut self, boots: impl Fn(NodeId) -> Option<Vec<BootId>>) {
        self.handed_over
            .retain(|node, (known, _)| boots(*node).is_some_and(|it| it == *known));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_that_restarted_has_taken_nothing() {
        let (node, key) = (
            NodeId::from_u128(1),
            BlockKey::from_bytes(Default::default()),
        );
        let boots = |boot| vec![BootId::from_u128(boot)];
        let mut drain = Drain::default();
        drain.record(node, key, || boots(1));
        drain.forget(|_| Some(boots(1)));
        assert!(drain.receivers_of(&key).eq([node]));
        drain.forget(|_| Some(boots(2)));
        assert_eq!(drain.receivers_of(&key).count(), 0);
    }
}
