//! The handle's use of the GPU tier: promotion, demotion, and copies to an engine's pages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_cache::{BlockAddress, BlockKey, Codec, Pin};
use ultrakv_disk::Worth;
use ultrakv_gpu::{Buffer, DeviceRanges, Gpu, GpuError, PAGE_BYTES, Uuid};

use super::{Admission, BlockPut, CacheHandle, Stored};
use crate::clock::Deadline;
use crate::gpu::{GpuBlock, GpuProblem, GpuReport, GpuShard, Promotion};
use crate::placement::Placement;
use crate::shard::{Condition, ShardMsg};
use crate::{Disk, Domain, Encoding, RequestError};

/// The most blocks that one use promotes to one GPU.
const PROMOTION_BLOCKS_MAX: usize = 4_096;
/// How long a host shard may take to lend or accept one block.
const HOST_WITHIN: Duration = Duration::from_secs(10);
/// Blocks that are written to disk at a time before a stop.
const PERSIST_BLOCKS: u32 = 16;

impl CacheHandle {
    /// The state of the GPU shards, or why there are none.
    #[must_use]
    pub fn gpu_report(&self) -> GpuReport {
        self.inner.gpus.report()
    }

    /// The GPUs that this node has opened, including lost ones.
    #[must_use]
    pub fn gpus(&self) -> Vec<Gpu> {
        let shards = self.inner.gpus.shards.iter();
        shards
            .filter_map(|shard| shard.gpu.get().cloned())
            .collect()
    }

    /// The GPUs that this node has opened or may open, without lost ones.
    #[must_use]
    pub fn usable_gpus(&self) -> Vec<Uuid> {
        let shards = self.inner.gpus.shards.iter();
        let usable = shards.filter(|shard| shard.loss().is_none());
        usable.map(|shard| shard.info().uuid).collect()
    }

    /// Opens a GPU for an engine that runs on it. `None` if the node does not use it.
    pub async fn open_gpu(&self, gpu: Uuid) -> Option<Result<Gpu, GpuProblem>> {
        let selected = &self.inner.gpus.named(gpu)?.gpu;
        let was_open = selected.get().is_some();
        let opened = selected.open().await.cloned();
        if opened.is_ok() && !was_open {
            let deadline = self.block_shard().clock.deadline(HOST_WITHIN);
            // This begins the pinning. If the shard is busy, its next tick does.
            let _busy = self.call_block_shard((), deadline, ShardMsg::Resize).await;
        }
        Some(opened)
    }

    /// Opens a GPU whose engine is about to size its cache, unless the GPU is in exclusive mode. Returns whether it is open, and the
    /// memory that the node may still take on it. `None` if the node does not use it.
    pub async fn prepare_gpu(&self, gpu: Uuid) -> Option<Result<(bool, u64), GpuProblem>> {
        let selected = &self.inner.gpus.named(gpu)?.gpu;
        if !selected.is_exclusive
            && let Err(problem) = self.open_gpu(gpu).await?
        {
            return Some(Err(problem));
        }
        if let Some(gpu) = selected.get() {
            // An earlier engine's claim has ended with it.
            gpu.leave_to_engine(0);
        }
        Some(Ok((selected.get().is_some(), selected.reserve_bytes())))
    }

    /// Returns the domain of a caller on this GPU. The blocks that it brings into host memory lie on the GPU's NUMA node if they can.
    /// They stay raw on every node, unless the service has asked for a codec.
    #[must_use]
    pub fn near_gpu(&self, mut domain: Domain, gpu: Uuid) -> Domain {
        domain.arena_part = self.inner.gpus.nearest_part(gpu);
        if domain.encoding() == Encoding::Late(None) {
            return domain.for_made(Encoding::Raw);
        }
        domain
    }

    /// Counts a read of these blocks, and copies those that were read before from host memory to a GPU in the background. The target
    /// is `gpu`; without one, runs are spread over the GPUs by their budgets.
    pub fn promote_to_gpu<'a>(
        &self,
        domain: &Domain,
        addresses: impl Iterator<Item = &'a BlockAddress>,
        gpu: Option<Uuid>,
    ) {
        if self.inner.gpus.shards.is_empty() {
            return;
        }
        let mut shards: Vec<&Arc<GpuShard>> = self.inner.gpus.shards.iter().collect();
        shards.retain(|shard| {
            shard.gpu.takes_blocks() && gpu.is_none_or(|uuid| uuid == shard.info().uuid)
        });
        let pages = shards.iter().map(|shard| shard.budget() / PAGE_BYTES);
        let weights: Vec<u32> = pages
            .map(|pages| u32::try_from(pages).unwrap_or(u32::MAX))
            .collect();
        if weights.iter().all(|weight| *weight == 0) {
            return;
        }
        let placement = Placement::new(&weights);
        let mut lists: Vec<Vec<BlockAddress>> = vec![Vec::new(); shards.len()];
        for address in addresses {
            if !shards.iter().any(|shard| shard.touch(&address.key))
                && self.inner.gpus.is_reused((address.key, gpu))
                && let Some(list) = lists.get_mut(placement.run(&address.run))
                && list.len() < PROMOTION_BLOCKS_MAX
            {
                list.push(*address);
            }
        }
        for (shard, addresses) in shards.into_iter().zip(lists) {
            if !addresses.is_empty() {
                shard.promote_later(Promotion {
                    cache: self.clone(),
                    domain: *domain,
                    addresses,
                });
            }
        }
    }

    /// Copies blocks from this GPU's shard to ranges on the same GPU, in one transfer. Returns for each whether the shard has it,
    /// unencoded and of that length.
    ///
    /// # Errors
    /// When the copy fails.
    pub async fn copy_all_on_gpu(
        &self,
        domain: &Domain,
        gpu: Uuid,
        blocks: Vec<(BlockKey, DeviceRanges)>,
    ) -> Result<Vec<bool>, GpuError> {
        let mut copied = vec![false; blocks.len()];
        let Some(shard) = self.inner.gpus.named(gpu) else {
            return Ok(copied);
        };
        let mut sources = DeviceRanges::new();
        let mut targets = DeviceRanges::new();
        let mut hits = 0;
        for ((key, to), is_copied) in blocks.into_iter().zip(&mut copied) {
            if let Some(block) = shard.find(&key)
                && block.domain.arena == domain.arena
                && block.header.codec == Codec::Raw
                && block.header.payload_bytes == to.len()
                && domain.encoding().takes(&block.header)
            {
                sources.append(block.buffer.place())?;
                targets.append(to)?;
                *is_copied = true;
                hits += 1;
            }
        }
        if hits > 0
            && let Some(gpu) = shard.gpu.get()
        {
            gpu.copy(sources, targets).await?;
            shard.count(|counts| counts.hits += hits);
        }
        Ok(copied)
    }

    /// Promotes blocks in order. It stops at the budget, because further blocks would evict the first ones, and at a block that the
    /// host's policy values less than the one that it would evict.
    pub(crate) async fn upload_all(
        &self,
        shard: &GpuShard,
        domain: &Domain,
        addresses: &[BlockAddress],
    ) {
        if !shard.gpu.takes_blocks() || shard.gpu.open().await.is_err() {
            return;
        }
        let mut left = shard.budget();
        for address in addresses {
            if left > 0 && !shard.touch(&address.key) {
                // A block that is not promoted is still on the host.
                let _skipped = self.upload(shard, domain, *address, &mut left).await;
            }
        }
    }

    async fn upload(
        &self,
        shard: &GpuShard,
        domain: &Domain,
        address: BlockAddress,
        left: &mut u64,
    ) -> Option<()> {
        let epoch = shard.epoch();
        let now = shard.clock.now();
        let key = address.key;
        let deadline = shard.clock.deadline(HOST_WITHIN);
        let leases = self
            .lend_resident(domain, &[address], false, deadline)
            .await;
        let lease = leases.ok()?.pop()??;
        let header = lease.header;
        let rest = left.checked_sub(header.payload_bytes.next_multiple_of(PAGE_BYTES));
        *left = rest.unwrap_or(0);
        rest?;
        if let Some(victim) = shard.victim(header.payload_bytes) {
            let score = async |key| {
                let status = self
                    .call_block_shard(key, deadline, ShardMsg::Explain)
                    .await;
                Some(status.ok()??.explanation.score)
            };
            // A victim that the host has evicted has no score.
            if score(victim.address.key).await > score(key).await {
                *left = 0;
                return None;
            }
        }
        let listed = self
            .call_block_shard(key, deadline, ShardMsg::Describe)
            .await;
        let (listed, _) = listed.ok()??;
        // A copy from the GPU to an engine cannot be verified, so its source is.
        if !shard.verify(&key, &header, &lease.extents).await {
            return None;
        }
        let buffer = self.allocate(shard, header.payload_bytes).await?;
        let expires = lease.ttl_ms.map(|ms| now.add_ms(ms));
        buffer
            .gpu()
            .upload(lease.extents, buffer.place())
            .await
            .ok()?;
        let block = GpuBlock {
            part: shard.part,
            address,
            parent: listed.parent,
            depth: listed.depth,
            // The reader may accept a greater loss than this block's key stands for.
            domain: domain.for_bytes(domain.encoding()),
            header,
            expires,
            buffer,
        };
        shard.commit(block, epoch);
        Some(())
    }

    /// Evicts blocks from the GPU until `bytes` fit, and allocates them. The first failure for lack of memory shrinks the budget, so it
    /// tries twice.
    async fn allocate(&self, shard: &GpuShard, bytes: u64) -> Option<Buffer> {
        for _ in 0..2 {
            if bytes > shard.budget() {
                return None;
            }
            while let Some(victim) = shard.victim(bytes) {
                let deadline = shard.clock.deadline(HOST_WITHIN);
                let is_demoted = self.copy_to_host(&victim, deadline).await;
                shard.evict(&victim.address.key);
                shard.count(|counts| {
                    counts.evicted += 1;
                    counts.demoted += u64::from(is_demoted);
                });
            }
            let allocated = shard.gpu.get()?.allocate(bytes).await;
            if !matches!(allocated, Err(GpuError::OutOfMemory)) {
                return allocated.ok();
            }
            shard.count(|counts| counts.out_of_memory += 1);
            let gpu = shard.info().uuid;
            let budget = shard.budget();
            tracing::warn!(code = "gpu_out_of_memory", %gpu, budget, "a GPU is out of memory; its budget shrinks to what it holds");
        }
        None
    }

    /// Copies a block to its host shard, unless that or the disk has it. Returns whether it did.
    pub(super) async fn copy_to_host(&self, block: &GpuBlock, deadline: Deadline) -> bool {
        let Some(shard) = self.inner.gpus.numbered(block.part) else {
            return false;
        };
        let mut put = BlockPut {
            address: block.address,
            parent: block.parent,
            depth: block.depth.into(),
            header: block.header,
            payload: Bytes::new(),
            pin: Pin::None,
            ttl_ms: block.ttl_ms(shard.clock.now()),
        };
        let condition = Condition::OnGpu(block.address.key, block.header.checksum);
        let reserved = self.reserve_if(&block.domain, &put, condition, deadline);
        let Ok(Admission::Pages(writer)) = reserved.await else {
            return false;
        };
        let Some(payload) = shard.download(block).await else {
            return false;
        };
        put.payload = payload;
        matches!(writer.put(&put, deadline).await, Ok(Stored::Copies(_)))
    }

    /// Writes the blocks that only a GPU has to disk.
    pub(super) async fn persist_gpus(
        &self,
        disk: &Disk,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let mut placed = BTreeSet::new();
        for shard in &self.inner.gpus.shards {
            let mut next = Some(0);
            while let Some(from) = next {
                let (mut blocks, after) = shard.page(from, PERSIST_BLOCKS);
                blocks.retain(|block| disk.find(&block.address.key).is_none());
                for block in blocks {
                    // A GPU that stalls leaves half of the time to the final sync.
                    let left = shard.clock.remaining(deadline) / 2;
                    let read = tokio::time::timeout(left, self.inner.gpus.read(&block)).await;
                    if let Some(lease) = read.map_err(|_| RequestError::Deadline)? {
                        let listed = block.listed(shard.clock.now());
                        let ancestors = self.gpu_ancestors(&block, &mut placed);
                        disk.place(&listed, ancestors.into_iter());
                        let demote = || _ = disk.demote(&listed, lease, Worth::Owed.into());
                        shard.if_present(&listed.key, demote);
                    }
                }
                disk.flush(false, deadline).await?;
                next = after;
            }
        }
        Ok(())
    }

    /// A block's ancestors, nearest first, up to one that was `seen` before or is on no GPU.
    fn gpu_ancestors(&self, block: &GpuBlock, seen: &mut BTreeSet<BlockKey>) -> Vec<BlockKey> {
        let parent_of = |key: &BlockKey| {
            seen.insert(*key)
                .then(|| self.inner.gpus.find(key))??
                .parent
        };
        std::iter::successors(block.parent, parent_of).collect()
    }
}
