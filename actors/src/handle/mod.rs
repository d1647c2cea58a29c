//! The cache handle: the only way to reach this node's cache from outside the actors.
//!
//! It is cloneable and exposes no `ActorRef`. Each call takes a permit or returns `Busy`, carries a deadline, sends at most one
//! message per shard, and ends if the shard stops.

mod blocks;
mod budget;
mod capacity;
mod disk;
mod erase;
mod extensions;
mod flush;
mod gate;
mod gpu;
mod holds;
mod losses;
mod policy;
mod promote;
mod put;
mod quotas;
mod restart;
mod retain;
mod samples;
mod tiers;
mod writer;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use metrics::{Histogram, histogram};
use parking_lot::Mutex;
use ultrakv_base::to_micros;
use ultrakv_cache::{ArenaId, Tips};

pub use budget::BudgetError;
pub(crate) use budget::NodeLimits;
pub(crate) use disk::DiskTier;
pub(crate) use gate::{Gate, Permit};
pub use losses::{LossReason, LostCache, LostStore};
pub use policy::NEXT_MAX;
pub use put::{Admission, BlockPut, PutError, Stored};
pub use writer::{BlockWriter, LentPages};

use crate::clock::Deadline;
use crate::coder::Coder;
use crate::deletion_times::DeletionTimes;
use crate::extension::ExtensionFactory;
use crate::gpu::GpuTier;
use crate::placement::Placement;
use crate::prefetch::PrefetchHandle;
use crate::retention::Retention;
use crate::shard::{
    ArenaPurge, Arenas, BLOCK_SHARD, ShardMsg, ShardPort, ShardReport, ShardRequest,
};
use crate::telemetry;
use crate::{MemoryFolder, RequestError};

/// A handle to this node's cache, through which blocks are read and written.
#[derive(Clone)]
pub struct CacheHandle {
    inner: Arc<Inner>,
}

crate::impl_send_sync!(CacheHandle: inner);

/// The components that a [`CacheHandle`] is built from.
pub(crate) struct CacheParts {
    pub(crate) shards: Arc<[Arc<ShardPort>]>,
    pub(crate) placement: Placement,
    pub(crate) limits: NodeLimits,
    pub(crate) coder: Coder,
    pub(crate) arenas: Arc<Arenas>,
    pub(crate) extensions: Arc<OnceLock<Arc<dyn ExtensionFactory>>>,
    pub(crate) prefetch: PrefetchHandle,
    pub(crate) disk: Option<DiskTier>,
    pub(crate) folder: Option<MemoryFolder>,
    pub(crate) gpus: Arc<GpuTier>,
}

struct Inner {
    shards: Arc<[Arc<ShardPort>]>,
    placement: Placement,
    limits: NodeLimits,
    coder: Coder,
    arenas: Arc<Arenas>,
    extensions: Arc<OnceLock<Arc<dyn ExtensionFactory>>>,
    prefetch: PrefetchHandle,
    disk: Option<DiskTier>,
    gpus: Arc<GpuTier>,
    folder: Option<MemoryFolder>,
    retention: Arc<Retention>,
    seconds: Seconds,
    /// The ends of the chains that are being written block by block, to find each next block's stored ancestor.
    tips: Mutex<Tips<()>>,
    deletion_times: Mutex<DeletionTimes>,
    losses: Mutex<Vec<LostCache>>,
}

/// Request latency histograms, by operation.
struct Seconds {
    match_prefix: Histogram,
    get: Histogram,
    put: Histogram,
}

impl CacheHandle {
    pub(crate) fn new(parts: CacheParts) -> Self {
        let seconds = |operation: &'static str| histogram!(telemetry::REQUEST_SECONDS, "operation" => operation);
        let seconds = Seconds {
            match_prefix: seconds("match_prefix"),
            get: seconds("get"),
            put: seconds("put"),
        };
        let disk = parts.disk.as_ref();
        Self {
            inner: Arc::new(Inner {
                retention: disk.map(DiskTier::retention).unwrap_or_default(),
                shards: parts.shards,
                placement: parts.placement,
                limits: parts.limits,
                coder: parts.coder,
                arenas: parts.arenas,
                extensions: parts.extensions,
                prefetch: parts.prefetch,
                disk: parts.disk,
                folder: parts.folder,
                gpus: parts.gpus,
                seconds,
                tips: Mutex::default(),
                deletion_times: Mutex::default(),
                losses: Mutex::default(),
            }),
        }
    }

    /// Refuses all further requests to the shards.
    pub(crate) fn close(&self) {
        self.inner.shards.iter().for_each(|shard| shard.close());
    }

    /// How many shards the node has.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.inner.shards.len()
    }

    /// Returns the node's block encoder and decoder.
    #[must_use]
    pub fn coder(&self) -> &Coder {
        &self.inner.coder
    }

    /// Records that `tokens` tokens after a prefix of `before` tokens took `elapsed` to compute. This calibrates the value of a
    /// cached block.
    pub fn computed(&self, tokens: u32, before: u64, elapsed: Duration) {
        self.inner.coder.computed(tokens, before, elapsed);
        let elapsed_us = to_micros(elapsed);
        // If the prefetch actor is busy, the sample is dropped; later ones replace it.
        let _busy = self.inner.prefetch.computed(tokens, before, elapsed_us);
    }

    /// Returns the handle of the prefetcher.
    #[must_use]
    pub fn prefetch(&self) -> &PrefetchHandle {
        &self.inner.prefetch
    }

    /// Returns the page size, which is the shards' allocation unit.
    #[must_use]
    pub fn page_bytes(&self) -> u32 {
        let first = self.inner.shards.first();
        first.map_or(1, |shard| shard.plan.config.page_bytes)
    }

    /// Opens an arena for a domain's blocks. It takes up nothing until it is used.
    #[must_use]
    pub fn open_arena(&self) -> ArenaId {
        let arena = self.inner.arenas.open();
        self.inner
            .deletion_times
            .lock()
            .open(arena, self.block_shard().clock.now());
        arena
    }

    /// Closes an arena permanently and frees its blocks; pages that are being read are freed when their readers finish. It is
    /// admitted even when clients fill the gate.
    ///
    /// # Errors
    /// If a shard did not confirm in time. The arena is still closed, and retrying is safe.
    pub async fn purge(
        &self,
        arena: ArenaId,
        deadline: Deadline,
    ) -> Result<ArenaPurge, RequestError> {
        self.inner.arenas.close(arena);
        self.inner.deletion_times.lock().close(arena);
        self.inner.prefetch.purged(arena);
        let on_gpus = self.inner.gpus.purge(arena);
        let purges = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            match shard.call(&permit, arena, deadline, ShardMsg::Purge).await {
                Ok(purged) => Ok(purged),
                // An incarnation that ended has lost its blocks, unless they are saved, and the next one finds the arena closed.
                Err(RequestError::Stopped)
                    if !self.memory_folder().is_some_and(MemoryFolder::is_saved) =>
                {
                    Ok(ArenaPurge::default())
                }
                Err(cause) => Err(cause),
            }
        });
        let mut sum = ArenaPurge { blocks: on_gpus };
        for purged in join_all(purges).await {
            let purged = purged?;
            sum.blocks += purged.blocks;
        }
        if let Some(disk) = self.disk() {
            sum.blocks += disk.purge(deadline).await?;
        }
        Ok(sum)
    }

    /// Returns every shard's statistics, in order. It is admitted even when clients fill the gate.
    ///
    /// # Errors
    /// If a shard did not reply.
    pub async fn stats(&self, deadline: Deadline) -> Result<Vec<ShardReport>, RequestError> {
        let mut reports = Vec::with_capacity(self.shards());
        // The block shard last, since its budget is what the others leave.
        for shard in self.inner.shards.iter().rev() {
            let permit = shard.gate.order()?;
            reports.push(shard.call(&permit, (), deadline, ShardMsg::Stats).await?);
        }
        reports.reverse();
        Ok(reports)
    }

    /// The shard that holds the blocks.
    fn block_shard(&self) -> &Arc<ShardPort> {
        let shard = self.inner.shards.get(BLOCK_SHARD);
        shard.unwrap_or_else(|| unreachable!("a node without a device does not start"))
    }

    /// Sends a client's request to the block shard.
    async fn call_block_shard<Q, A>(
        &self,
        request: Q,
        deadline: Deadline,
        message: impl FnOnce(ShardRequest<Q, A>) -> ShardMsg,
    ) -> Result<A, RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.enter()?;
        shard.call(&permit, request, deadline, message).await
    }

    pub(crate) fn shard(&self, index: usize) -> Result<&Arc<ShardPort>, RequestError> {
        self.inner.shards.get(index).ok_or(RequestError::Stopped)
    }
}

impl std::fmt::Debug for CacheHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CacheHandle")
            .field("shards", &self.shards())
            .finish_non_exhaustive()
    }
}

#[cfg(any(test, feature = "chaos"))]
impl CacheHandle {
    /// Stalls a shard from when this returns until the guard is dropped.
    ///
    /// # Errors
    /// When the shard is not running.
    pub async fn stall_shard(
        &self,
        index: usize,
    ) -> Result<tokio::sync::oneshot::Sender<()>, RequestError> {
        let (begun, begins) = tokio::sync::oneshot::channel();
        let (guard, until) = tokio::sync::oneshot::channel();
        self.shard(index)?
            .incarnation()?
            .send(ShardMsg::Stall(begun, until))?;
        begins.await.map_err(|_| RequestError::Stopped)?;
        Ok(guard)
    }
}
