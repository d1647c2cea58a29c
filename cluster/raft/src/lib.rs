//! Agreement between nodes: the log, the votes, the snapshots, the machine that all of them feed, and the one handle
//! through which everything else changes and reads what was agreed on.
//!
//! Responsible for keeping what was agreed on disk, for finding a leader, and for handing what was agreed on to a
//! [`machine::Machine`] in order. It must never know a socket, nor what a command does.

mod batcher;
mod control;
mod forward;
mod handle;
pub mod log;
mod loops;
pub mod machine;
mod maintenance;
mod network;
mod registry;
mod responder;
mod rpc;
#[cfg(any(test, feature = "sabotage"))]
mod sabotage;
pub mod snapshot;
mod status;
pub mod tenure;
mod timing;
pub mod types;
mod voters;
mod votes;
mod watchdog;

#[cfg(test)]
pub(crate) mod tests;

pub use control::ControlError;
pub use forward::Joined;
pub use forward::Standing;
pub use handle::log_folder;
pub use handle::{Consensus, ConsensusError, ConsensusPlan, Storage};
pub(crate) use loops::Loops;
pub use registry::{Published, Registry};
pub use status::{RaftRole, RaftStatus};
pub(crate) use timing::micros;
pub use timing::{RaftTiming, SnapshotRules, VoterRules};
