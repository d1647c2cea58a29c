//! Entries in a running node: [`EntryHost`] runs the [`Replica`]s inside the node's shards, and [`EntryRouter`] sends each
//! request to the owner of its slot. The protocol itself is [`ultrakv_cluster_protocol::replica`].

mod host;
mod router;
pub(crate) mod ticks;
mod ttl;

#[cfg(test)]
mod tests;

pub(crate) use host::{CutId, CutStep, SlotCursor, SlotPage};
pub use host::{EntryCounts, EntryHost, HostLinks, HostPlan, Proposer, TenureCheck};
pub(crate) use host::{EntryLog, Marker};
pub(crate) use host::{LiveMembers, SlotState};
pub use router::{
    EntryAck, EntryCall, EntryChange, EntryError, EntryFound, EntryOptions, EntryPermit,
    EntryRefusal, EntryReply, EntryRouter, EntrySlots, EntryStep, ForwardHandler, NextOwner,
    SlotOwner,
};
#[cfg(feature = "sabotage")]
pub use ultrakv_cluster_protocol::replica::InjectedFaults;
pub use ultrakv_cluster_protocol::replica::{
    Append, COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, Change, CopyEntry, Delay, DiskWait, Effect, Event,
    Found, Full, GUARD_BYTES_MAX, GUARD_MARK, JOINERS_MAX, Key, Log, LogImage, LogRecord, Message,
    NAME_BYTES_MAX, OnlyIf, Op, Ownership, PARKED_MAX, PREPARED_BYTES_MAX, PREPARED_MAX, Page,
    PeerCapacities, PlanAction, Progress, Proposal, ProposalReason, RECORD_BYTES_MAX, RESERVE_MARK,
    Record, Refusal, Replica, Request, Seq, SlotResponse, SlotTarget, Step, Store, Stored, Tenure,
    Timing, Urgency, Value, Version, World, next_action,
};
