//! Raft consensus, built on openraft: the log, votes, snapshots, and one handle to change and read the replicated state.
//!
//! This crate persists the log, elects a leader, and applies committed entries in order to a [`machine::Machine`]. It opens no
//! sockets itself, and the meaning of commands is defined in the protocol crate.

mod batcher;
mod control;
mod delays;
mod elections;
#[cfg(any(test, feature = "sabotage"))]
mod fault_injection;
mod forward;
mod handle;
pub mod log;
mod loops;
pub mod machine;
mod maintenance;
mod network;
mod recover;
mod registry;
mod responder;
mod rpc;
pub mod snapshot;
mod status;
pub mod tenure;
mod timing;
pub mod types;
mod voters;
mod watchdog;

#[cfg(test)]
#[path = "../../src/tests/golden.rs"]
mod golden;
#[cfg(test)]
pub(crate) mod tests;

pub use control::ControlError;
pub use forward::JoinStatus;
pub use forward::Joined;
pub use handle::log_folder;
pub use handle::{Consensus, ConsensusError, ConsensusPlan, Storage};
pub(crate) use loops::Loops;
pub use recover::force_new_cluster;
pub use registry::{Published, Registry};
pub use status::{RaftRole, RaftStatus};
pub use timing::{RaftTiming, SnapshotRules, VoterRules};
