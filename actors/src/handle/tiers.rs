//! Combined access to the tiers outside the host shards: GPUs and disk.
//!
//! Blocks move from a GPU to the host, and from there to disk. A lookup that must not miss a moving block checks the tiers in that
//! order.

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use ultrakv_cache::{BlockAddress, BlockKey};

use super::CacheHandle;
use super::disk::Reading;
use crate::clock::Deadline;
use crate::gpu::GpuBlock;
use crate::shard::BlockLease;
use crate::{Domain, RequestError};

impl CacheHandle {
    /// Whether the node has a tier outside its host shards.
    #[must_use]
    pub fn has_other_tiers(&self) -> bool {
        self.disk().is_some() || !self.inner.gpus.shards.is_empty()
    }

    /// Whether a GPU or the disk has this block of this domain. With `is_use`, they keep it longer.
    #[must_use]
    pub fn holds_outside(&self, domain: &Domain, key: &BlockKey, is_use: bool) -> bool {
        let on_gpu = self.on_gpu(domain, key);
        if is_use
            && let Some(shard) = on_gpu
                .as_ref()
                .and_then(|block| self.inner.gpus.numbered(block.part))
        {
            shard.touch(key);
        }
        let on_disk = self
            .disk()
            .is_some_and(|disk| disk.holds(domain, key, is_use));
        on_disk || on_gpu.is_some()
    }

    /// The length of a block's payload, if a GPU or the disk has it.
    #[must_use]
    pub fn payload_bytes_outside(&self, key: &BlockKey) -> Option<u64> {
        let on_gpu = self.inner.gpus.find(key);
        let on_gpu = on_gpu.map(|block| block.header.payload_bytes);
        on_gpu.or_else(|| self.disk()?.payload_bytes(key))
    }

    /// The number to pass to [`CacheHandle::list_blocks`] after `part`, starting from 0: the host shards, and with
    /// `with_other_tiers` the GPUs and then the disk.
    #[must_use]
    pub fn next_part(&self, part: usize, with_other_tiers: bool) -> Option<usize> {
        let gpus = self.inner.gpus.shards.iter().map(|shard| shard.part);
        let disk = self.disk().map(|_| self.shards());
        let others = gpus.chain(disk).filter(|_| with_other_tiers);
        let parts = (0..self.shards()).chain(others);
        parts.skip_while(|earlier| *earlier != part).nth(1)
    }

    pub(super) fn on_gpu(&self, domain: &Domain, key: &BlockKey) -> Option<GpuBlock> {
        let found = self.inner.gpus.find(key);
        found.filter(|block| block.domain.arena == domain.arena)
    }

    /// Leases each block from host memory, else a GPU, else disk.
    pub(super) async fn lend_anywhere(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        reading: Reading,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let mut on_gpus = Vec::new();
        if !self.inner.gpus.shards.is_empty() {
            for address in addresses {
                on_gpus.push(self.on_gpu(domain, &address.key));
            }
        }
        let mut leases = self
            .lend_resident(domain, addresses, reading == Reading::Use, deadline)
            .await?;
        if !on_gpus.is_empty() {
            Box::pin(self.read_from_gpus(on_gpus, &mut leases, deadline)).await;
        }
        if leases.iter().any(Option::is_none) {
            self.read_missing(domain, addresses, &mut leases, reading, deadline)
                .await?;
        }
        Ok(leases)
    }

    /// Reads the blocks that are `None` in `leases` from the GPUs. It waits for half of the remaining time, leaving the rest for the disk.
    async fn read_from_gpus(
        &self,
        blocks: Vec<Option<GpuBlock>>,
        leases: &mut [Option<BlockLease>],
        deadline: Deadline,
    ) {
        let gpus = &*self.inner.gpus;
        let Some(first) = gpus.shards.first() else {
            return;
        };
        let mut reads = Vec::new();
        for (block, lease) in blocks.into_iter().zip(leases) {
            if lease.is_none()
                && let Some(block) = block
            {
                reads.push(async move { *lease = gpus.read(&block).await });
            }
        }
        let within = first.clock.remaining(deadline) / 2;
        let _missed = tokio::time::timeout(within, join_all(reads)).await;
    }

    /// Copies a block from the disk or a GPU to its host shard, and returns whether either has it.
    #[boxed]
    pub async fn bring_to_host(
        &self,
        domain: &Domain,
        address: BlockAddress,
        deadline: Deadline,
    ) -> Result<bool, RequestError> {
        if self.promote_now(domain, address, deadline).await? {
            return Ok(true);
        }
        let Some(block) = self.on_gpu(domain, &address.key) else {
            return Ok(false);
        };
        Box::pin(self.copy_to_host(&block, deadline)).await;
        Ok(true)
    }
}
