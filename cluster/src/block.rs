//! The distributed block cache: locates, reads, writes and replicates blocks across nodes.
//!
//! It handles everything about a block beyond this node's own cache. The transport, the way to commit directory batches and the
//! slot layout are passed in as traits. [`crate::ClusterHandle::blocks`] hands out its interface, [`Blocks`].
//!
//! ```text
//!   shards ──changes──► BlockReports ──► DirectoryReporting ──RecordSink──► Raft log ──► Directory on every node
//!                           ▲ corrections                                                     │ holders
//!   API ──► Blocks ────┴─ local cache first ◄────────────────────────────────────────────┘
//!               └─ Fetcher: one fetch per block, hedged ──BlockRead──► BlockService of a holder
//!   ChainWriter: surveys a chain, chooses its nodes, copies its head ──Probe, BlockWrite──► BlockService of a peer
//!   BlockMover: compares own blocks with targets and holders ──BlockWrite──► BlockService of a target
//! ```
//!
//! A block's checksum is verified on arrival, so a corrupt block is never returned. Any doubt is a miss.

mod branch;
mod chains;
mod choose;
mod deleted;
mod direct;
mod drain;
mod environment;
mod feed;
mod fetch;
mod hedge;
mod hold;
mod holders;
mod listed;
mod loads;
mod local;
mod message;
mod mover;
mod named;
mod options;
mod peer_limits;
mod prefetch;
mod progress;
mod reader;
mod recent;
mod remove;
mod reporting;
mod router;
mod serve;
mod shortfall;
mod slow;
mod survey;
mod telemetry;
pub(crate) mod traffic;
mod verify;
mod write;

#[cfg(test)]
mod tests;

pub use chains::{ChainLocation, ChainPart, ChainWriter};
pub use deleted::{COPY_LIFETIME, CopyGate, RecentDeletions};
pub use direct::{Endpoint, Location};
pub use environment::{
    BlockArenas, BlockLayout, DirectorySource, NodeAvailability, RecordSink, SinkError,
};
pub use feed::BlockReports;
pub(crate) use hold::Also;
pub use hold::Exists;
pub use mover::BlockMover;
pub use named::NamedChain;
pub use options::{Ack, BlockOptions};
pub use progress::Progress;
pub use reader::{
    BlockReader, CountUse, Destination, ReadBlock, ReadItem, ReadRequest, window_length,
};
pub use reporting::DirectoryReporting;
pub use router::{BlockParts, Blocks};
pub use serve::BlockService;
pub(crate) use serve::domain_of;
pub use shortfall::Shortfall;
