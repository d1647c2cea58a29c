//! The block directory: a replicated map from each block to the shards that hold it.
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
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BatchBuilder, BatchError, Change, RECORD_BYTES, Section,
    decode,
};
pub use freeze::{Freeze, FreezeBusy};
use incarnation::Incarnations;
pub use incarnation::{LIVES_MAX, Life};
pub use key::{Accept, DirectoryKey, Form, Place, Tier};
use parking_lot::{Mutex, RwLock};
pub use partition::HOLDERS_MAX;
use partition::Partition;
pub use prefix::{BlockHolder, Listing, Prefix, PrefixRun, RunHolder};
pub use reporter::{Dropped, Reporter};
pub use snapshot::{Rebuild, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotError};
use ultrakv_cache::SLOT_COUNT;

/// Bytes that a listed block is charged with: its row at the lowest fill of a table (32 × 5 ÷ 2), and a partition's
/// share.
const RECORD_CHARGE_BYTES: u64 = 88;
/// Bytes of a holder beside its row, with its part of the list that it is in: a list of one costs most.
const BESIDE_CHARGE_BYTES: u64 = 128;

/// Neighbouring locks would share a cache line, and readers of one partition wait for the writer of the other.
#[derive(Debug)]
#[repr(align(64))]
struct Cell {
    partition: RwLock<Partition>,
}

/// One replica of the directory.
#[derive(Debug)]
pub struct Directory {
    cells: Box<[Cell]>,
    /// Read by every lookup; written only when a life begins or ends, never by an ordinary report.
    lives: RwLock<Incarnations>,
    writer: Mutex<Writer>,
}

/// How much the directory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct DirectoryStats {
    /// Blocks listed, those among them that only void lives hold and that no sweep has reached.
    pub records: u64,
    /// Holders named by living lives, over all blocks.
    pub holders: u64,
    /// Holders named by void lives that no sweep has reached.
    pub void_holders: u64,
    /// Lives that live.
    pub lives: u64,
    /// Bytes charged against the limit.
    pub charged_bytes: u64,
    /// The limit.
    pub bytes_max: u64,
    /// Additions refused for want of memory since this process began.
    pub refused: u64,
}

impl Directory {
    /// An empty directory that charges at most `bytes_max` bytes.
    ///
    /// A block is charged by what it costs when its table is at its emptiest, so the memory of the tables stays below
    /// the limit; the locks, about 1.5 MB, come on top, and while a snapshot is made, at worst one more copy of the
    /// rows. `bytes_max` decides what is refused, so every replica must be given the same: it belongs into the
    /// replicated configuration, not into a node's.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self::of(
            Incarnations::new(),
            Writer::new(bytes_max),
            |_| Partition::new(),
        ))
    }

    fn of(
        lives: Incarnations,
        writer: Writer,
        mut partition: impl FnMut(u16) -> Partition,
    ) -> Self {
        let cells = (0..SLOT_COUNT).map(|slot| Cell {
            partition: RwLock::new(partition(slot)),
        });
        Self {
            cells: cells.collect(),
            lives: RwLock::new(lives),
            writer: Mutex::new(writer),
        }
    }

    fn cell(&self, slot: u16) -> Option<&RwLock<Partition>> {
        self.cells
            .get(usize::from(slot))
            .map(|cell| &cell.partition)
    }

    /// How much it holds.
    #[must_use]
    pub fn stats(&self) -> DirectoryStats {
        let writer = self.writer.lock();
        let lives = self.lives.read();
        writer.stats(&lives)
    }

    /// Bytes of memory of the tables, counted one by one; for reports and tests, since it visits every partition.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        self.cells
            .iter()
            .map(|cell| cell.partition.read().bytes())
            .sum()
    }
}
