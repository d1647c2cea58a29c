//! One GPU as a shard: its index, its counters and the handle of its actor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::Semaphore;
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockHeader, BlockKey};
use ultrakv_gpu::{Gpu, GpuError, GpuInfo, PAGE_BYTES};

use super::actor::{GpuMsg, Promotion};
use super::index::{GpuBlock, Index};
use super::open::SelectedGpu;
use super::report::GpuShardReport;
use crate::clock::Clock;
use crate::shard::Arenas;
use crate::{BlockPage, BootId, NodePlan, RequestError};

/// Most queued promotion requests. The blocks of further requests stay on the host.
const PROMOTIONS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct GpuShard {
    pub(crate) gpu: SelectedGpu,
    /// The shard's number in the cluster's directory.
    pub(crate) part: usize,
    pub(crate) clock: Clock,
    arenas: Arc<Arenas>,
    index: Mutex<Index>,
    /// The shard's counters. The report's other fields are filled in only when a report is requested.
    counts: Mutex<GpuShardReport>,
    actor: ArcSwapOption<ActorRef<GpuMsg>>,
    promotions: Arc<Semaphore>,
    is_withdrawn: AtomicBool,
}

impl GpuShard {
    pub(super) fn new(gpu: SelectedGpu, part: usize, plan: &NodePlan, arenas: Arc<Arenas>) -> Self {
        Self {
            gpu,
            part,
            clock: plan.clock.clone(),
            arenas,
            index: Mutex::new(Index::new(plan.watcher.clone())),
            counts: Mutex::default(),
            actor: ArcSwapOption::empty(),
            promotions: Arc::new(Semaphore::new(PROMOTIONS_MAX)),
            is_withdrawn: AtomicBool::new(false),
        }
    }

    /// Starts a new incarnation of the GPU shard, which is empty like that of a host shard.
    pub(super) fn begin(&self, incarnation: BootId, actor: ActorRef<GpuMsg>) {
        let mut index = self.index.lock();
        index.remove_where(|_| true);
        index.epoch += 1;
        index.incarnation = Some(incarnation);
        if let Some(watcher) = &index.watcher {
            watcher.began(self.part, incarnation);
        }
        self.actor.store(Some(Arc::new(actor)));
    }

    pub(crate) const fn info(&self) -> &GpuInfo {
        &self.gpu.info
    }

    pub(crate) fn loss(&self) -> Option<GpuError> {
        self.gpu.get()?.loss()
    }

    /// Returns the bytes that the shard may hold; 0 once the GPU is lost.
    pub(crate) fn budget(&self) -> u64 {
        let planned = self.gpu.budget - self.gpu.budget % PAGE_BYTES;
        let budget = self.gpu.get().map_or(planned, Gpu::budget);
        self.loss().map_or(budget, |_| 0)
    }

    pub(crate) fn find(&self, key: &BlockKey) -> Option<GpuBlock> {
        let block = self.index.lock().get(key).cloned();
        block.filter(|block| !block.is_expired(self.clock.now()))
    }

    /// Counts a use of the block, and returns whether it is on this GPU.
    pub(crate) fn touch(&self, key: &BlockKey) -> bool {
        let now = self.clock.now();
        let mut index = self.index.lock();
        index.touch(key);
        index.get(key).is_some_and(|block| !block.is_expired(now))
    }

    /// Returns the deletion counter. A promotion reads it before taking its block from the host, and passes it to [`Self::commit`].
    pub(crate) fn epoch(&self) -> u64 {
        self.index.lock().epoch
    }

    /// Makes an uploaded block visible, unless it may have been deleted or purged meanwhile.
    pub(crate) fn commit(&self, block: GpuBlock, epoch: u64) {
        let mut index = self.index.lock();
        if index.epoch == epoch && self.arenas.is_open(block.domain.arena) {
            index.insert(block);
            drop(index);
            self.count(|counts| counts.promoted += 1);
        }
    }

    /// Runs `action` if the block is still on this GPU. A deletion waits until it has run.
    pub(crate) fn if_present(&self, key: &BlockKey, action: impl FnOnce()) {
        let index = self.index.lock();
        if index.get(key).is_some() {
            action();
        }
        drop(index);
    }

    /// Returns the next block to evict, or `None` if a new block of `bytes` already fits.
    pub(crate) fn victim(&self, bytes: u64) -> Option<GpuBlock> {
        let budget = self.budget();
        self.index.lock().victim(bytes, budget).cloned()
    }

    pub(crate) fn evict(&self, key: &BlockKey) {
        self.index.lock().remove(key);
    }

    pub(super) fn forget(&self, key: &BlockKey) {
        let mut index = self.index.lock();
        index.epoch += 1;
        index.remove(key);
    }

    pub(super) fn remove_where(&self, should_remove: impl Fn(&GpuBlock) -> bool) -> u64 {
        self.index.lock().remove_where(should_remove)
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut GpuShardReport)) {
        change(&mut self.counts.lock());
    }

    /// Queues a promotion for the actor, unless too many are already queued.
    pub(crate) fn promote_later(&self, promotion: Promotion) {
        if let Ok(permit) = Arc::clone(&self.promotions).try_acquire_owned()
            && let Some(actor) = self.actor.load_full()
        {
            // Blocks that are not promoted stay on the host.
            let _ = actor.send_message(GpuMsg::Promote(Box::new(promotion), permit));
        }
    }

    /// Whether `extents` are the payload of `header`. A mismatch is counted.
    pub(crate) async fn verify(
        &self,
        key: &BlockKey,
        header: &BlockHeader,
        extents: &[Bytes],
    ) -> bool {
        let is_intact = crate::shard::is_intact(key, header, extents).await;
        if !is_intact {
            self.count(|counts| counts.damaged += 1);
            tracing::error!(
                code = "block_damaged",
                ?key,
                "block checksum mismatch in a copy to or from a GPU"
            );
        }
        is_intact
    }

    /// The block's verified payload. A damaged block is removed.
    #[boxed]
    pub(crate) async fn download(&self, block: &GpuBlock) -> Option<Bytes> {
        let Ok(payload) = block.buffer.gpu().download(block.buffer.place()).await else {
            self.withdraw_if_lost();
            return None;
        };
        let key = &block.address.key;
        let extents = std::slice::from_ref(&payload);
        if self.verify(key, &block.header, extents).await {
            return Some(payload);
        }
        self.evict(key);
        None
    }

    /// Turns the blocks of a lost GPU into misses.
    pub(super) fn withdraw_if_lost(&self) {
        let Some(error) = self.loss() else {
            return;
        };
        let blocks = self.remove_where(|_| true);
        if !self.is_withdrawn.swap(true, Ordering::SeqCst) {
            let gpu = self.info().uuid;
            tracing::error!(code = "gpu_lost", %gpu, %error, blocks, "a GPU is lost; the node does not use it until it restarts");
        }
    }

    /// Lists one page of the GPU's blocks, and returns it with the next cursor.
    pub(crate) fn page(&self, from: u32, blocks_max: u32) -> (Vec<GpuBlock>, Option<u32>) {
        self.index.lock().page(from, blocks_max)
    }

    /// Lists one page of blocks, as a host shard does. With `is_announced`, it also reports them to the watcher, in order with
    /// their changes.
    pub(crate) fn list(
        &self,
        from: u32,
        blocks_max: u32,
        is_announced: bool,
    ) -> Result<BlockPage, RequestError> {
        let now = self.clock.now();
        let index = self.index.lock();
        let (blocks, next) = index.page(from, blocks_max);
        let live = blocks.iter().filter(|block| !block.is_expired(now));
        let blocks: Vec<_> = live.map(|block| block.listed(now)).collect();
        if is_announced && let Some(watcher) = index.watcher.as_ref() {
            for block in &blocks {
                watcher.listed(self.part, &block.key, block.slot, block.codec);
            }
        }
        let incarnation = index.incarnation.ok_or(RequestError::Stopped)?;
        Ok(BlockPage {
            boot: incarnation,
            blocks,
            next,
        })
    }

    pub(super) fn report(&self) -> GpuShardReport {
        let info = self.info();
        let counts = self.counts.lock().clone();
        let problem = self.gpu.problem.lock().clone().map(|it| it.detail);
        let error = self.loss().map(|it| it.to_string()).or(problem);
        let limit_bytes = error.as_ref().map_or_else(|| self.budget(), |_| 0);
        let index = self.index.lock();
        GpuShardReport {
            ordinal: info.ordinal,
            uuid: info.uuid.to_string(),
            name: info.name.clone(),
            status: if error.is_some() { "lost" } else { "ready" },
            error,
            open: self.gpu.get().is_some(),
            pinned: self.gpu.get().is_some_and(Gpu::is_pinned),
            total_bytes: info.total_bytes,
            free_bytes: self.gpu.get().map_or(0, Gpu::free_bytes),
            staged_bytes: self.gpu.get().map_or(0, Gpu::staged_bytes),
            limit_bytes,
            used_bytes: index.bytes,
            blocks: to_u64(index.len()),
            ..counts
        }
    }
}
