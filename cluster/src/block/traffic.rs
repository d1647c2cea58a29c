//! Counts the block reads and writes of this node's clients.

use std::sync::atomic::{AtomicU64, Ordering};

use ultrakv_base::to_u64;

/// The blocks that this node's clients read and wrote since it started. Unlike the shards' counters, these count a block once,
/// whichever tier or node holds it.
#[derive(Clone, Copy, Debug)]
pub struct BlockTraffic {
    /// The number of clients' block reads that found their block.
    pub found: u64,
    /// The number of clients' block reads that did not find their block.
    pub not_found: u64,
    /// Writes of blocks that were not cached.
    pub written: u64,
}

/// The counters behind [`BlockTraffic`].
#[derive(Debug, Default)]
pub struct TrafficCounters {
    found: AtomicU64,
    not_found: AtomicU64,
    written: AtomicU64,
}

impl TrafficCounters {
    /// Counts a client's read of `requested` blocks. A [`super::BlockReader`] counts its own.
    pub fn count_reads(&self, requested: usize, found: usize) {
        // Adding zero would still take the cache line from the other cores.
        if found > 0 {
            self.found.fetch_add(to_u64(found), Ordering::Relaxed);
        }
        if requested > found {
            let missing = to_u64(requested - found);
            self.not_found.fetch_add(missing, Ordering::Relaxed);
        }
    }

    pub(crate) fn count_write(&self) {
        self.written.fetch_add(1, Ordering::Relaxed);
    }

    /// The counts since the node started.
    #[must_use]
    pub fn totals(&self) -> BlockTraffic {
        BlockTraffic {
            found: self.found.load(Ordering::Relaxed),
            not_found: self.not_found.load(Ordering::Relaxed),
            written: self.written.load(Ordering::Relaxed),
        }
    }
}
