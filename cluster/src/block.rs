//! The distributed block cache: locates, reads, writes and replicates blocks across nodes.
//!
//! It handles everything about a block beyond this node's own cache. The transport, the way to commit directory batches and the
//! slot layout are passed in as traits. Its interface is [`Blocks`]: locate, read, write, hint and remove.
//!
//! ```text
//!   shards ──changes──► BlockReports ──► DirectoryReporting ──RecordSink──► Raft log ──► Directory on every node
//!                           ▲ corrections                                                     │ holders
//!   API ──► Blocks ─────────┴─ local cache first ◄────────────────────────────────────────────┘
//!               └─ Fetcher: one fetch per block, hedged ──BlockRead──► BlockService of a holder
//!   ChainWriter: surveys a chain, chooses its nodes, copies its head ──Probe, BlockWrite──► BlockService of a peer
//!   BlockMover: compares own blocks with targets and holders ──BlockWrite──► BlockService of a target
//! ```
//!
//! A block's checksum is verified on arrival, so a corrupt block is never returned. Any doubt is a miss.

mod act;
mod choose;
mod deleted;
mod drain;
mod environment;
mod explain;
mod feed;
mod fetch;
mod hedge;
mod hint;
mod holders;
mod listed;
mod loads;
mod local;
mod locate;
mod message;
mod mover;
mod options;
mod peer_limits;
mod prefetch;
mod progress;
mod reader;
mod recent;
mod remove;
mod reporting;
mod router;
mod send;
mod serve;
mod shortfall;
mod slow;
mod survey;
mod telemetry;
mod traffic;
mod verify;
mod writer;

#[cfg(test)]
mod tests;

pub use deleted::{COPY_LIFETIME, CopyGate, RecentDeletions};
pub use environment::{
    BlockArenas, BlockLayout, DirectorySource, NodeAvailability, OtherStores, RecordSink, SinkError,
};
pub use explain::ChainPart;
pub use feed::BlockReports;
pub use hint::Hint;
pub use locate::{Intent, Locations, Lookup};
pub(crate) use mover::BlockMover;
pub use options::{Ack, BlockOptions};
pub use progress::Progress;
pub use reader::{
    BlockReader, CountUse, Destination, ReadBlock, ReadItem, ReadRequest, window_length,
};
pub use router::{BlockParts, Blocks};
pub use serve::BlockService;
pub(crate) use serve::domain_of;
pub use shortfall::Shortfall;
pub use traffic::{BlockTraffic, TrafficCounters};
pub use writer::{Branch, ChainWriter, Placement};
