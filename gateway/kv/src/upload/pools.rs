//! The memory that all uploads of a node share.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use ultrakv_actors::buffer_limit::block_pool_bytes;
use ultrakv_actors::device::{Buffer, BufferPool};
use ultrakv_base::to_usize;
use ultrakv_gateway_core::problem::Problem;

/// An upload waits for its share of the reservable memory for 1 ms per this many bytes, and for two seconds at most. Then it uses
/// the heap, where small blocks cost little.
const SHARE_WAIT_BYTES_PER_MS: u64 = 16 << 10;
const SHARE_WAIT_MS_MAX: u64 = 2_000;
/// The limit on heap bytes for all uploads and long frames together.
const HEAP_BYTES_MAX: usize = 512 << 20;
/// A smaller block is not worth a buffer, which is a mapping of its own.
const BUFFER_BYTES_MIN: usize = 64 << 10;
/// A buffer is freed after one to two of these intervals without use.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// The node-wide bounds on bytes that are being received.
#[derive(Clone)]
pub(crate) struct Pools {
    fast_kib: Arc<Semaphore>,
    fast_kib_max: u32,
    heap_bytes: Arc<Semaphore>,
    buffers: Arc<BufferPool>,
}

impl Pools {
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let fast_kib_max = kib(budget_bytes / 4).max(1);
        let permits = to_usize(fast_kib_max);
        let buffers = Arc::default();
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(release_unused(Arc::downgrade(&buffers)));
        }
        Self {
            fast_kib: Arc::new(Semaphore::new(permits)),
            fast_kib_max,
            heap_bytes: Arc::new(Semaphore::new(block_pool_bytes(HEAP_BYTES_MAX))),
            buffers,
        }
    }

    pub(super) async fn share(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let share =
            Arc::clone(&self.fast_kib).acquire_many_owned(kib(bytes).min(self.fast_kib_max));
        let wait = Duration::from_millis((bytes / SHARE_WAIT_BYTES_PER_MS).min(SHARE_WAIT_MS_MAX));
        timeout(wait, share).await.ok()?.ok()
    }

    pub(super) fn is_mostly_free(&self) -> bool {
        self.heap_bytes.available_permits() > block_pool_bytes(HEAP_BYTES_MAX) / 2
    }

    /// Takes a buffer for a large block, and counts it as [`Self::take_heap`] does.
    pub(super) fn take_buffer(
        &self,
        bytes: usize,
        held: &mut Option<OwnedSemaphorePermit>,
    ) -> Option<Buffer> {
        if bytes < BUFFER_BYTES_MIN {
            return None;
        }
        // A new buffer takes no memory until it is written.
        let buffer = self.buffers.take(bytes).ok()?;
        self.take_heap(buffer.capacity(), held).ok()?;
        Some(buffer)
    }

    /// Reserves `bytes` of the heap limit and adds them to the permit in `held`.
    pub(crate) fn take_heap(
        &self,
        bytes: usize,
        held: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<(), Problem> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.heap_bytes).try_acquire_many_owned(bytes) else {
            return Err(Problem::busy(
                "the memory for blocks in transit is exhausted",
            ));
        };
        match held {
            Some(held) => held.merge(more),
            None => *held = Some(more),
        }
        Ok(())
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX)
}

async fn release_unused(buffers: Weak<BufferPool>) {
    while let Some(buffers) = buffers.upgrade() {
        buffers.release_unused();
        tokio::time::sleep(RELEASE_INTERVAL).await;
    }
}
