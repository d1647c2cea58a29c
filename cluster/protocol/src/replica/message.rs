//! The messages between replicas, and a replica's input events and output effects.

use serde::{Deserialize, Serialize};
use ultrakv_wire::Incarnation;

use super::request::{Request, SlotResponse};
use super::types::{CopyEntry, Key, Ownership, Record, Seq};
use crate::Epoch;

/// The replication progress of a follower or joiner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The sequence number of the replica's last prepared write.
    pub through: Seq,
    /// The replica's commit point.
    pub committed: Seq,
    /// The number of the request that began the joiner's copy, so that an abandoned copy is not mistaken for the current one. Zero
    /// for a follower.
    pub copy: u64,
    /// Whether the joiner's copy is complete, so it may be added.
    pub is_whole: bool,
    /// Bytes of entries that the replica's shard can still accept, over all slots. Unlimited for a build that does not send this field.
    #[serde(default = "unlimited")]
    pub room_bytes: u64,
}

const fn unlimited() -> u64 {
    u64::MAX
}

/// A message between the replicas of a slot. The transport adds the slot, the sender and the recipient's incarnation. Any message
/// may be lost, duplicated or reordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Owner to follower, first in each epoch: all of the owner's prepared but uncommitted writes. They replace the follower's list
    /// atomically, so that a follower promoted meanwhile has either the old or the new list.
    Sync {
        /// The slot's committed ownership under which the owner sends the message.
        ownership: Ownership,
        /// The owner's commit point.
        committed: Seq,
        /// The owner's prepared writes after its commit point.
        records: Vec<Record>,
    },
    /// Owner to follower or joiner: the next writes, possibly none.
    Append {
        /// The owner's epoch.
        epoch: Epoch,
        /// The owner's commit point.
        committed: Seq,
        /// Writes with consecutive sequence numbers.
        records: Vec<Record>,
    },
    /// Follower or joiner to owner: it has prepared all writes up to a sequence number, and they match the owner's in this epoch.
    Ack {
        /// The epoch that the sender shares with the owner.
        epoch: Epoch,
        /// The replication progress of the follower or joiner that acknowledges.
        progress: Progress,
    },
    /// The reply to a message of an older epoch.
    Stale {
        /// The slot's newer ownership record.
        ownership: Ownership,
    },
    /// Follower to owner: the follower lacks writes that were committed, and is no member.
    Void {
        /// The owner's epoch.
        epoch: Epoch,
    },
    /// Joiner to owner: requests the next part of the copy.
    CopyAsk {
        /// The owner's epoch.
        epoch: Epoch,
        /// The joiner's number for this request.
        ask: u64,
        /// The last key that the joiner has; `None` to begin the copy, which also starts the stream of writes.
        after: Option<Key>,
    },
    /// Owner to joiner: entries as they were when `as_of` was committed.
    Chunk {
        /// The owner's epoch.
        epoch: Epoch,
        /// The number of the joiner's request that this part of the copy answers.
        ask: u64,
        /// The sequence number of the last write that the entries reflect.
        as_of: Seq,
        /// The entries in this part of the copy, in key order.
        entries: Vec<CopyEntry>,
        /// Whether this is the last part of the copy.
        is_last: bool,
    },
    /// Owner to joiner: restart the copy, because it is unknown or needs writes that are no longer kept. The copy was not, and will
    /// not be, proposed to Raft.
    CopyVoid {
        /// The owner's epoch.
        epoch: Epoch,
        /// The number of the joiner's last request seen, or of the one that began the copy.
        ask: u64,
    },
}

/// An input event of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A committed ownership of the slot. Older ones are ignored.
    Ownership(Ownership),
    /// Client requests, one pipeline window at a time. They are handled in order.
    Requests(Vec<Request>),
    /// A message from another replica.
    Message {
        /// The sender, authenticated by the transport.
        from: Incarnation,
        /// The incarnation of this shard that the message is addressed to.
        to: Incarnation,
        /// The message that the other replica sent.
        message: Message,
    },
    /// The plan requires this replica to become a member: copy, follow the stream, and request admission.
    Join,
    /// Cancels a join. Once the copy is complete this is too late, and the owner has to dismiss the replica.
    Leave,
    /// The plan wants a member in sync to own the slot. Ignored unless this replica owns it.
    HandOver {
        /// The replica that is to become the slot's next owner.
        to: Incarnation,
    },
    /// The plan removes a member. Ignored unless this replica owns the slot and the member is another replica.
    Dismiss {
        /// The in-sync replica to remove from the slot.
        member: Incarnation,
    },
    /// Time has passed. Due whenever [`super::Replica::is_restless`], and now and then for expiry.
    Tick,
}

/// An action that a replica requests from its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Respond to a client.
    Answer {
        /// The ticket of the client request that is answered.
        ticket: u64,
        /// The response to send to the client.
        answer: SlotResponse,
    },
    /// Send a message to another replica.
    Send {
        /// The recipient replica. No other incarnation of its shard may receive the message.
        to: Incarnation,
        /// The message to send to the other replica.
        message: Message,
    },
    /// Propose a change to Raft. The decision arrives as [`Event::Ownership`], and the proposal is repeated until then.
    Propose(Proposal),
}

impl Effect {
    /// Creates the effect that responds to the request with this ticket.
    pub const fn response(ticket: u64, response: SlotResponse) -> Self {
        Self::Answer {
            ticket,
            answer: response,
        }
    }
}

/// A compare-and-set change of a slot, proposed to Raft. If the slot's epoch is still `epoch`, its members become `in_sync` and the
/// epoch is incremented. Every member that it adds must be alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The epoch that the slot is expected to be at.
    pub epoch: Epoch,
    /// The slot's new in-sync replicas; the first is the owner.
    pub in_sync: Vec<Incarnation>,
    /// The reason for the proposed change, for metrics and logs.
    pub why: ProposalReason,
}

/// The reason for a proposed change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalReason {
    /// A member is unresponsive or has failed.
    Remove(Incarnation),
    /// The plan no longer needs a member.
    Dismiss(Incarnation),
    /// A joiner's copy is complete.
    Add(Incarnation),
    /// Ownership moves to another member.
    HandOver(Incarnation),
    /// Raises only the epoch, which settles whether an earlier proposal of the same epoch took effect.
    Renew,
}
