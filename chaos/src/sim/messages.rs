//! The simulated cluster's messages, and the mapping between node indexes and node ids.

use ultrakv_cluster::entry::{Message, Ownership, Request, SlotResponse};
use ultrakv_cluster::tenure::{TenureGrant, TenureRequest};
use ultrakv_cluster::{Incarnation, NodeId};

pub(super) use super::table::Shared;
use crate::consensus::ConsensusMsg;
use crate::network::NodeIndex;

/// A message or a timer.
#[derive(Clone, Debug)]
pub(super) enum Msg {
    /// A node's timer.
    Tick,
    /// A message between Raft members.
    Raft(ConsensusMsg<Shared>),
    /// Asks the leader to propose a command.
    Command(Shared),
    TenureRequest(TenureRequest),
    Grant(TenureGrant),
    /// A replication message between replicas of a slot.
    Entry {
        slot: u16,
        from: Incarnation,
        to: Incarnation,
        message: Message,
    },
    /// A client's requests for one slot.
    Ops {
        slot: u16,
        requests: Vec<Request>,
    },
    /// The response to one request.
    Response {
        ticket: u64,
        response: SlotResponse,
    },
    /// A client's query for a slot's owner.
    FindOwner {
        slot: u16,
    },
    /// The response to `FindOwner`: the slot's ownership, as the responding node knows it.
    Owner {
        slot: u16,
        record: Ownership,
    },
    /// A client's timer: send new requests.
    Next,
    /// A client's timer: retry a request.
    Retry {
        ticket: u64,
    },
    /// A client's timer: a request timed out.
    Timeout {
        ticket: u64,
    },
    /// A client's timer: from now on an entry may be gone.
    MayExpire {
        key: u32,
    },
    /// The scheduler's timer: a suspended node resumes.
    Awake {
        node_index: NodeIndex,
        sleep: u64,
    },
    /// The scheduler's timer: its next tick.
    SchedulerTick,
}

/// The id of the node with this index.
pub(super) fn node_at(node_index: NodeIndex) -> NodeId {
    NodeId::from_u128(u128::from(node_index) + 1)
}

/// The index of a node.
pub(super) fn index_of(node: NodeId) -> Option<NodeIndex> {
    NodeIndex::try_from(node.to_u128().checked_sub(1)?).ok()
}
