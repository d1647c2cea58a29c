//! The slot map as reported to operators and to Redis's cluster clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures::future::join_all;
use serde::Serialize;
use ultrakv_actors::Deadline;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::{SlotRecord, Slots};
use ultrakv_cluster_transport::AddressBook as _;
use ultrakv_wire::NodeId;

use super::Admin;
use crate::entry::SlotOwner;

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

impl Admin {
    /// Returns the holders of every slot, from this node's metadata. While slots move, the map can have thousands of ranges.
    #[must_use]
    pub fn slots(&self) -> SlotMap {
        SlotMap::of(self.local.consensus.view().slots())
    }

    /// Returns the owner of every slot, in order. Each other owner is queried for its RESP address, for at most a second.
    pub async fn slot_owners(&self, deadline: Deadline) -> Vec<SlotOwner> {
        let me = self.local.me;
        let mut owners: Vec<SlotOwner> = Vec::new();
        let mut nodes = BTreeSet::new();
        for range in self.slots().ranges {
            let node = range.owner.unwrap_or(me);
            nodes.insert(node);
            match owners.last_mut() {
                Some(previous) if previous.node == node => previous.last = range.last,
                _ => owners.push(SlotOwner {
                    first: range.first,
                    last: range.last,
                    node,
                    address: None,
                }),
            }
        }
        nodes.remove(&me);
        let mut queries = Vec::with_capacity(nodes.len());
        for node in nodes {
            queries.push(async move { (node, self.resp_address_of(node, deadline).await) });
        }
        let addresses: BTreeMap<_, _> = join_all(queries).await.into_iter().collect();
        for owner in &mut owners {
            owner.address = addresses.get(&owner.node).copied().flatten();
        }
        owners
    }

    async fn resp_address_of(&self, node: NodeId, deadline: Deadline) -> Option<SocketAddr> {
        let mut address = self.entries.resp_address_of(node, deadline).await?;
        if address.ip().is_unspecified() {
            let known = self.control_addresses.addresses(node);
            // A listener on 0.0.0.0 is not reachable over IPv6.
            let usable = known.iter().find(|it| it.is_ipv4() || address.is_ipv6())?;
            address.set_ip(usable.ip());
        }
        Some(address)
    }
}
