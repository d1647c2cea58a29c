//! The lanes between two nodes: who is at the other end, and how frames get there.
//!
//! Responsible for identities, connections, bounds and deadlines. It must never know what a frame's header means, nor
//! which node should be asked.

mod address_book;
mod backoff;
mod bulk;
mod handshakes;
mod hello;
pub mod mesh;
pub mod peer;
mod permits;
mod quic;
mod respond;
mod telemetry;
pub mod tls;
pub mod trace;

#[cfg(test)]
mod tests;

pub use address_book::{AddressBook, Direction, LaneChange, LaneError, LaneEvent, PeerState};
pub use bulk::{BulkLane, BulkLimits, BulkPeer, BulkPlan, BulkSecurity};
pub use quic::{QuicLane, QuicLimits, QuicPlan};
