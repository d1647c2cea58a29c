//! The slot map as reported to operators, and the version of a slot's record.

use serde::Serialize;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::{SlotRecord, Slots};
use ultrakv_wire::NodeId;

use crate::handle::ClusterHandle;

/// A range of consecutive slots with the same owner, replicas and epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SlotRange {
    /// The first slot of the range.
    pub first: u16,
    /// The last slot of the range, inclusive.
    pub last: u16,
    /// The node that orders writes to the range's entries; `None` if the range has no owner.
    pub owner: Option<NodeId>,
    /// Nodes that hold every acknowledged write, the owner first.
    pub in_sync: Vec<NodeId>,
    /// The epoch of the range's slots, which rises with each change of their owner or replicas.
    pub epoch: Epoch,
}

/// The holders of every slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SlotMap {
    /// The slot ranges, which cover every slot exactly once, in order.
    pub ranges: Vec<SlotRange>,
}

impl SlotMap {
    fn of(slots: &Slots) -> Self {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for (slot, SlotRecord { ownership, .. }) in slots.iter() {
            let in_sync: Vec<NodeId> = ownership.in_sync.iter().map(|held| held.node).collect();
            match ranges.last_mut() {
                Some(range) if range.epoch == ownership.epoch && range.in_sync == in_sync => {
                    range.last = slot;
                }
                _ => ranges.push(SlotRange {
                    first: slot,
                    last: slot,
                    owner: in_sync.first().copied(),
                    in_sync,
                    epoch: ownership.epoch,
                }),
            }
        }
        debug_assert_eq!(ranges.last().map(|range| range.last), Some(SLOT_COUNT - 1));
        Self { ranges }
    }
}

impl ClusterHandle {
    /// Returns the holders of every slot, from this node's metadata. While slots move, the map can have thousands of ranges.
    #[must_use]
    pub fn slots(&self) -> SlotMap {
        SlotMap::of(self.inner.local.consensus.view().slots())
    }
}
