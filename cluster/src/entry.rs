//! Entries in a running node: [`EntryHost`] runs the [`Replica`]s inside the node's shards, and [`EntryRouter`] sends each
//! request to the owner of its slot. The protocol itself is [`ultrakv_cluster_protocol::replica`].

mod host;
mod router;
pub(crate) mod ticks;

#[cfg(test)]
mod live;

pub(crate) use host::EntryLog;
pub use host::{EntryCounts, EntryHost, HostLinks, HostPlan, Proposer, Roll, SlotWord, Tenured};
pub(crate) use host::{SlotCursor, SlotPage};
pub use router::{
    EntryAck, EntryCall, EntryChange, EntryError, EntryFound, EntryOptions, EntryRefusal,
    EntryReply, EntryRouter, EntrySlots, EntryStep, SlotOwner,
};
#[cfg(feature = "sabotage")]
pub use ultrakv_cluster_protocol::replica::Sabotage;
pub use ultrakv_cluster_protocol::replica::{
    Answer, COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, Change, CopyEntry, Delay, Effect, Event, Found,
    Full, GUARD_BYTES_MAX, GUARD_MARK, Haste, JOINERS_MAX, Key, Log, LogImage, LogRecord, Message,
    NAME_BYTES_MAX, OnlyIf, Op, Ownership, PARKED_MAX, PREPARED_BYTES_MAX, PREPARED_MAX, Page,
    Progress, Proposal, RECORD_BYTES_MAX, Record, Refusal, Replica, Request, Rooms, Seq, Step,
    Store, Stored, Tenure, Timing, Value, Version, Wanted, Why, Wish, World, wanted,
};
