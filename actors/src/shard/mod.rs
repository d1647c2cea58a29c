//! A shard at run time: the actor that drives one [`ultrakv_cache::Shard`] on one device.
//!
//! ```text
//!   handle ──call─► ShardMsg ──► ShardActor ──event──► cache::Shard
//!     ▲                              │  ◄──effects──────────┘
//!     └── lent pages ◄── claims ─────┴── discard, open, close ──► Device
//! ```
//!
//! The actor must never wait or copy a payload, and leaves all caching decisions to the state machine.

mod actor;
mod ahead;
mod arenas;
mod budget;
mod capacity;
mod demote;
mod lease;
mod message;
mod meters;
mod moves;
mod pinning;
mod port;
mod report;
mod reserve;
mod restore;
mod samples;
mod seal;
mod share;
mod state;
mod timed;
mod writes;

pub(crate) use actor::{ShardActor, ShardLink};
pub(crate) use arenas::Arenas;
pub use capacity::Capacity;
pub(crate) use demote::WhenFull;
pub use lease::{BlockLease, LeasedBlock};
pub(crate) use lease::{LentBlock, Reservation, is_intact};
pub use message::{ArenaPurge, BlockPage};
pub(crate) use message::{
    Candidate, Committed, Condition, EvictionOutcome, EvictionStep, GetBlocks, Reserved, ShardMsg,
    ShardRequest,
};
pub(crate) use port::ShardPort;
pub use report::{PolicyReport, ShardReport};
pub(crate) use samples::Unhashed;
pub(crate) use share::BLOCK_SHARD;
pub use writes::WriteCounts;
