//! The transports between nodes: QUIC for small messages and TCP or RDMA for block bytes.
//!
//! This crate handles peer identity, connections, limits and deadlines. Higher crates define the meaning of headers and choose
//! which node to call.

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
#[path = "../../src/tests/golden.rs"]
mod golden;
#[cfg(test)]
mod tests;

pub use address_book::{
    AddressBook, ConnectionChange, ConnectionEvent, Direction, Duplicate, PeerState, TransportError,
};
pub use bulk::rdma::{RdmaDevice, RdmaLink, RdmaOptions, RdmaReport};
pub use bulk::{BulkLimits, BulkPeer, BulkPlan, BulkSecurity, BulkTransport, EntryLink};
pub use quic::{Incarnations, QuicLimits, QuicPlan, QuicTransport};
