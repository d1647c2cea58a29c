//! Durable storage of the Raft log and vote: keys, checksums, the layout version and the writer thread.
//!
//! Nothing is acknowledged before it is flushed.

mod disk;
mod error;
mod layout;
mod memory;
mod store;
mod tail;
mod writer;

pub use disk::{Disk, DiskError, Pair, SledDisk};
pub use error::LogError;
pub(crate) use memory::MemoryDisk;
pub use store::LogReader;
pub(crate) use store::LogStore;
pub(crate) use writer::FlushStats;
