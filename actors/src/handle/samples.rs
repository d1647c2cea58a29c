//! The checks of blocks that GPUs load: a sample at once, and a full hash later.

use ultrakv_cache::Sample;
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::{ShardMsg, Unhashed, is_intact};

impl CacheHandle {
    /// Returns the samples of the blocks in host memory that have these keys and checksums, and queues them for [`Self::hash_loaded`].
    pub async fn samples(
        &self,
        blocks: Vec<(BlockKey, u64)>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Sample>>, RequestError> {
        self.call_block_shard(blocks, deadline, ShardMsg::Samples)
            .await
    }

    /// Hashes the next queued blocks in full, about `bytes_max` and at most `blocks_max`, and removes the damaged ones. Returns the
    /// length of each.
    pub async fn hash_loaded(
        &self,
        bytes_max: u64,
        blocks_max: usize,
        deadline: Deadline,
    ) -> Result<Vec<u64>, RequestError> {
        let blocks = self
            .call_block_shard((bytes_max, blocks_max), deadline, ShardMsg::Unhashed)
            .await?;
        let mut lengths = Vec::with_capacity(blocks.len());
        for Unhashed { key, arena, block } in blocks {
            let Ok(Some(lease)) = block.open() else {
                continue;
            };
            lengths.push(lease.header.payload_bytes);
            if !is_intact(&key, &lease.header, &lease.extents).await {
                metrics::counter!("ultrakv_blocks_corrupt_total").increment(1);
                tracing::error!(
                    code = "block_damaged",
                    ?key,
                    "a block that a GPU has loaded fails its checksum, and is removed"
                );
                self.remove_damaged(arena, key, deadline).await;
            }
        }
        Ok(lengths)
    }

    /// Removes a block that fails its checksum. While it stayed, no save could replace it.
    pub async fn remove_damaged(&self, arena: ArenaId, key: BlockKey, deadline: Deadline) {
        // An engine may hold the damaged bytes, and must not save them again.
        self.inner
            .deletion_times
            .lock()
            .damage(arena, key, self.block_shard().clock.now());
        // If this fails, the block's next load queues it again.
        let _busy = self
            .remove_anywhere(&[BlockAddress { key, run: key }], deadline)
            .await;
    }
}
