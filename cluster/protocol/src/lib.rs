//! The cluster's protocols as pure state machines: no sockets, files, threads or clocks. Time and randomness are arguments.
//!
//! - [`metadata`]: the state that Raft replicates, including the block [`directory`].
//! - [`placement`] and [`rebalance`]: which nodes should hold each slot, and how the leader gets there.
//! - [`replica`]: replication of one slot's entries.
//! - [`tenure`]: until when a node may serve as an owner.

pub mod directory;
pub mod metadata;
pub mod placement;
pub mod rebalance;
pub mod replica;
pub mod tenure;

#[cfg(test)]
#[path = "../../src/tests/golden.rs"]
mod golden;

use serde::{Deserialize, Serialize};

/// A version of one slot's ownership; grows when the slot changes hands.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);
