//! Frames and identifiers of the node-to-node and client protocols.
//!
//! This crate does no I/O and needs no runtime, so clients can build on it.

#![warn(clippy::indexing_slicing)]

pub mod client;
mod entropy;
pub mod frame;
pub mod hex_id;
mod id;
pub mod resp;

pub use entropy::{BootId, Entropy, EntropyError};
pub use id::{DomainTag, Incarnation, NodeId};
