//! Primary-backup replication of one slot's entries. Every acknowledged write is held by every in-sync replica.
//!
//! The pure state machines follow PacificA (Lin, Yang, Zhang, Zhou, "PacificA: Replication in Log-Based Distributed Storage
//! Systems", 2008). The owner numbers writes and all in-sync replicas prepare them; only then are they committed, acknowledged
//! and visible. Raft alone decides the owner and the in-sync set, at an epoch that increases with every change. Replicas only
//! propose changes.
//!
//! There is one [`Replica`] per slot and shard incarnation. It is synchronous and does no I/O: it takes an [`Event`], the time, a
//! [`Store`] and a [`Tenure`], and produces [`Effect`]s.
//!
//! # Invariants
//! 1. *committed ≤ prepared* on every replica, and a follower's *committed* never passes its owner's.
//! 2. A write committed in an epoch is in the list of every in-sync replica of that epoch, at the same position.
//! 3. Except while it is joining, a replica's store is the result of exactly the writes up to its *committed*.
//! 4. A replica acknowledges in epoch E only once its list equals that of E's owner ([`Message::Sync`]).
//! 5. No two writes get the same [`Version`]: an epoch has one owner and a write has one number. A restarted shard is a different
//!    member, so it never owns a slot at an epoch of its previous incarnation.

mod append;
mod blob;
mod capacity;
mod commit;
mod durable;
mod environment;
mod fault_injection;
mod follower;
mod group;
mod guard;
mod join;
mod log;
mod logged;
mod machine;
mod message;
mod order;
mod owner;
mod plan;
mod prepared;
mod read;
mod request;
mod stream;
mod target;
mod types;

#[cfg(test)]
mod tests;

pub use append::Append;
pub use capacity::PeerCapacities;
pub use commit::{COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, Step};
pub use environment::{Full, Page, Store, Tenure, World};
#[cfg(feature = "sabotage")]
pub use fault_injection::InjectedFaults;
pub use guard::{GUARD_BYTES_MAX, GUARD_MARK, RESERVE_MARK};
pub use log::{DiskWait, Log, LogImage, LogRecord};
pub use machine::{Replica, Timing};
pub use message::{Effect, Event, Message, Progress, Proposal, ProposalReason};
pub use owner::{JOINERS_MAX, PARKED_MAX};
pub use plan::{PlanAction, Urgency, is_giving_up, is_moving, next_action, urgency};
pub use prepared::{PREPARED_BYTES_MAX, PREPARED_MAX};
pub use request::{Delay, Found, OnlyIf, Op, Refusal, Request, SlotResponse};
pub use target::SlotTarget;
pub use types::{
    Change, CopyEntry, Key, NAME_BYTES_MAX, Ownership, RECORD_BYTES_MAX, Record, Seq, Stored,
    Value, Version,
};
