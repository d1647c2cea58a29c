//! Lowers the limits of a node's buffers and threads where its memory is short.
//!
//! Uploads, disk reads, transfers between nodes and others each have a pool of their own, so that none waits for another. The memory limit
//! is that of the process, and so is this state. Until it is set, each pool has its full size.

use std::sync::OnceLock;

use ultrakv_base::to_usize;

use crate::plan::block_bytes_max;

/// A pool may take the spare memory divided by this. About four fill at once under load, and the other half is for code and indexes.
const POOL_DIVISOR: u64 = 8;
/// What a block takes in a pool beyond its payload: its frame, and the rounding of its buffer.
const BLOCK_OVERHEAD_BYTES: u64 = 4 << 20;
/// The spare memory for each thread of a pool. A busy thread keeps a stack, buffers and a heap of its own.
const SPARE_BYTES_PER_THREAD: u64 = 32 << 20;

static LIMITS: OnceLock<Limits> = OnceLock::new();

struct Limits {
    pool_bytes: usize,
    block_bytes: usize,
    threads: usize,
}

/// Sets the memory that the process has beside the cache's budget. Only the first call has an effect, and only on later pools.
pub fn set(spare_bytes: u64, budget_bytes: u64) {
    LIMITS.get_or_init(|| Limits {
        pool_bytes: to_usize(spare_bytes / POOL_DIVISOR),
        block_bytes: to_usize(block_bytes_max(budget_bytes) + BLOCK_OVERHEAD_BYTES),
        threads: to_usize(spare_bytes / SPARE_BYTES_PER_THREAD).max(2),
    });
}

/// The size of a pool that has `full_bytes` where memory is plentiful.
#[must_use]
pub fn pool_bytes(full_bytes: usize) -> usize {
    LIMITS
        .get()
        .map_or(full_bytes, |limits| full_bytes.min(limits.pool_bytes))
}

/// As [`pool_bytes`], for a pool through which the largest block must pass.
#[must_use]
pub fn block_pool_bytes(full_bytes: usize) -> usize {
    LIMITS.get().map_or(full_bytes, |limits| {
        full_bytes.min(limits.pool_bytes.max(limits.block_bytes))
    })
}

/// The size of a pool of threads, if the memory does not allow one for each core.
#[must_use]
pub fn threads_max() -> Option<usize> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Some(LIMITS.get()?.threads).filter(|threads| *threads < cores)
}
