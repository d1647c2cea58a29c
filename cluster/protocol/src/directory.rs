//! The block directory: a replicated map from the blocks that shards report to the shards that hold them.
//!
//! Batches from the Raft log update it while many threads read it. It keeps the records in memory and in order, finds the longest
//! cached prefix of a chain, and makes snapshots. It is only a hint: a stale record costs one network hop and is then corrected.
//!
//! - There is one partition per slot ([`ultrakv_cache::SLOT_COUNT`] in all), so the blocks of a run are under one lock. The
//!   single writer builds a larger table while readers use the old one, so a resize blocks no reader.
//! - [`Directory::apply`] is deterministic: its result depends only on the batches, so all replicas agree. All other methods take
//!   `&self` and wait for at most one partition's lock.
//! - Memory is bounded by charging each record its size at the table's worst fill. Beyond the limit, additions are refused and
//!   counted, and removals still apply ([`Directory::new`]).

mod apply;
mod batch;
mod freeze;
mod incarnation;
mod key;
mod partition;
mod prefix;
mod reporter;
mod snapshot;
mod table;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use apply::Writer;
pub use apply::{Applied, ReportOutcome};
pub use batch::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BatchBuilder, BatchError, Change, Section, decode,
};
pub use freeze::{Freeze, FreezeBusy};
use incarnation::Incarnations;
pub use incarnation::{DirectoryIncarnation, INCARNATIONS_MAX};
pub use key::{Accept, DirectoryKey, Form, RecordLocation, Tier};
use parking_lot::{Mutex, RwLock};
#[cfg(test)]
pub(crate) use partition::HOLDERS_MAX;
use partition::Partition;
pub use prefix::{BlockHolder, Listing, Prefix, PrefixRun, RunHolder};
pub use reporter::{Dropped, Reporter};
pub(crate) use snapshot::SNAPSHOT_CHUNK_BYTES_MAX;
pub use snapshot::{Rebuild, SnapshotError};
use ultrakv_cache::SLOT_COUNT;

/// Bytes charged per listed block: its row at the table's lowest fill (32 × 5 ÷ 2), plus its share of a partition.
const RECORD_CHARGE_BYTES: u64 = 88;
/// Bytes charged per overflow holder (a holder that does not fit in its block's row), including its share of the overflow list. A list of
/// one is the worst case.
const OVERFLOW_CHARGE_BYTES: u64 = 128;

/// A directory partition aligned to a cache line. Otherwise neighbouring locks would share a line, and one partition's writer would slow
/// the other's readers.
#[derive(Debug)]
#[repr(align(64))]
struct Cell {
    partition: RwLock<Partition>,
}

/// One replica of the directory.
#[derive(Debug)]
pub struct Directory {
    cells: Box<[Cell]>,
    /// The known shard incarnations. Read by every lookup. Written only when an incarnation begins or ends, never by an ordinary report.
    incarnations: RwLock<Incarnations>,
    writer: Mutex<Writer>,
}

/// How much the directory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct DirectoryStats {
    /// The number of blocks that the directory lists, including those held only by invalidated incarnations and not yet swept.
    pub records: u64,
    /// Holders with a live incarnation, summed over all blocks.
    pub holders: u64,
    /// Holders with an invalidated incarnation that are not yet swept.
    pub void_holders: u64,
    /// The number of live shard incarnations that the directory knows.
    #[serde(rename = "lives")]
    pub incarnations: u64,
    /// The bytes charged against the directory's memory limit.
    pub charged_bytes: u64,
    /// The directory's memory limit.
    pub bytes_max: u64,
    /// Additions of blocks that the directory refused for lack of memory since this process started.
    pub refused: u64,
}

impl Directory {
    /// Creates an empty directory that charges at most `bytes_max` bytes.
    ///
    /// Each block is charged its cost at the table's lowest fill, so the tables stay below the limit. The locks add about 1.5 MB,
    /// and a snapshot in progress adds at worst one more copy of the rows. `bytes_max` decides which additions are refused, so it
    /// must be equal on all replicas: it belongs in the replicated configuration, not in a node's.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self::from_parts(
            Incarnations::new(),
            Writer::new(bytes_max),
            |_| Partition::new(),
        ))
    }

    /// Changes the limit. All replicas must do so at the same log entry. Records beyond a lower limit stay.
    pub(crate) fn set_bytes_max(&self, bytes_max: u64) {
        self.writer.lock().bytes_max = bytes_max;
    }

    fn from_parts(
        incarnations: Incarnations,
        writer: Writer,
        mut partition: impl FnMut(u16) -> Partition,
    ) -> Self {
        let cells = (0..SLOT_COUNT).map(|slot| Cell {
            partition: RwLock::new(partition(slot)),
        });
        Self {
            cells: cells.collect(),
            incarnations: RwLock::new(incarnations),
            writer: Mutex::new(writer),
        }
    }

    fn cell(&self, slot: u16) -> Option<&RwLock<Partition>> {
        self.cells
            .get(usize::from(slot))
            .map(|cell| &cell.partition)
    }

    /// Returns the directory's size statistics.
    #[must_use]
    pub fn stats(&self) -> DirectoryStats {
        let writer = self.writer.lock();
        let incarnations = self.incarnations.read();
        writer.stats(&incarnations)
    }

    /// The bytes of memory of the directory's tables, counted one by one; for reports and tests, since it visits every partition.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        self.cells
            .iter()
            .map(|cell| cell.partition.read().bytes())
            .sum()
    }
}
