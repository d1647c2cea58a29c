//! Erasing blocks by their keys' marks, with the bytes that they leave in free pages and in files.

use std::time::Duration;

use ultrakv_cache::{ArenaId, BlockKey};
use ultrakv_disk::Deletion;

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::ShardMsg;

/// The most blocks that one step of the shard lists or removes.
const STEP_BLOCKS: u16 = 4_096;
/// The free pages that one step of the shard discards, in some tens of milliseconds.
const STEP_BYTES: u64 = 256 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl CacheHandle {
    /// Removes the blocks that match from every tier, even if pinned or retained, and returns how many there were. It reads the key of
    /// every block. Blocks that are stored meanwhile may remain, and a block folder that is absent returns empty.
    ///
    /// # Errors
    /// If a shard or the disk did not respond; retrying is safe.
    pub async fn erase_where(
        &self,
        is_match: impl Fn(&BlockKey) -> bool + Clone + Send + 'static,
    ) -> Result<usize, RequestError> {
        let count = self.forget_where(&Deletion::All, is_match).await?.len();
        self.scrub(&Deletion::All).await?;
        Ok(count)
    }

    /// The first half of an erasure: makes its blocks unreadable in every tier, without writing to a disk.
    ///
    /// # Errors
    /// As [`CacheHandle::erase_where`].
    pub async fn forget_all(&self, deletion: &Deletion) -> Result<usize, RequestError> {
        Ok(self.forget_listing(deletion).await?.len())
    }

    /// As [`CacheHandle::forget_all`], but returns the blocks' keys.
    ///
    /// # Errors
    /// As [`CacheHandle::erase_where`].
    pub async fn forget_listing(&self, deletion: &Deletion) -> Result<Vec<BlockKey>, RequestError> {
        let owned = deletion.clone();
        self.forget_where(deletion, move |key| owned.covers(key))
            .await
    }

    /// Makes an arena's blocks unreadable in every tier, and returns their number. A block folder that is out of use keeps its own.
    ///
    /// # Errors
    /// As [`CacheHandle::erase_where`].
    pub async fn forget_arena(&self, arena: ArenaId) -> Result<usize, RequestError> {
        let deadline = || self.block_shard().clock.deadline(STEP_TIMEOUT);
        self.inner
            .deletion_times
            .lock()
            .clear(arena, self.unix_ms());
        self.memory_restored(deadline()).await?;
        let mut count = 0;
        let mut next = Some((0, 0));
        while let Some((part, from)) = next {
            let page = self
                .list_blocks(part, from, STEP_BLOCKS.into(), deadline())
                .await?;
            let own = page.blocks.iter().filter(|block| block.arena == arena);
            let keys: Vec<BlockKey> = own.map(|block| block.key).collect();
            count += keys.len();
            self.forget_loaded(keys, deadline()).await?;
            next = match page.next {
                Some(from) => Some((part, from)),
                None => self.next_part(part, true).map(|part| (part, 0)),
            };
        }
        Ok(count)
    }

    /// Folders that cannot be searched get the `deletion` instead.
    async fn forget_where(
        &self,
        deletion: &Deletion,
        is_match: impl Fn(&BlockKey) -> bool + Clone + Send + 'static,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let shard = self.block_shard();
        let deadline = || shard.clock.deadline(STEP_TIMEOUT);
        self.memory_restored(deadline()).await?;
        // From the top down, the way that blocks are demoted.
        let mut keys = Vec::new();
        let gpus = self.inner.gpus.shards.iter();
        for part in Vec::from_iter(gpus.map(|gpu| gpu.part).chain([shard.index])) {
            let mut next = Some(0);
            while let Some(from) = next {
                let page = self.list_blocks(part, from, STEP_BLOCKS.into(), deadline());
                let page = page.await?;
                keys.extend(page.blocks.iter().map(|it| it.key).filter(&is_match));
                next = page.next;
            }
        }
        if let Some(disk) = self.disk() {
            disk.loaded(deadline()).await?;
            disk.store().begin_deletion(deletion);
            keys.extend(disk.keys_where(is_match.clone()).await?);
        }
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunks(STEP_BLOCKS.into()) {
            self.forget_loaded(keys.to_vec(), deadline()).await?;
        }
        self.release_retained(move |key, _, _, _| is_match(key))
            .await;
        Ok(keys)
    }

    /// The second half of an erasure: removes the bytes of forgotten blocks from the files and from free pages.
    ///
    /// # Errors
    /// As [`CacheHandle::erase_where`].
    pub async fn scrub(&self, deletion: &Deletion) -> Result<(), RequestError> {
        if let Some(disk) = self.disk() {
            disk.scrub(deletion).await?;
            disk.save_retained(Deadline::NEVER).await;
        }
        self.scrub_memory().await
    }

    /// Removes the bytes of former blocks from the free pages.
    pub(super) async fn scrub_memory(&self) -> Result<(), RequestError> {
        let shard = self.block_shard();
        let deadline = || shard.clock.deadline(STEP_TIMEOUT);
        self.memory_restored(deadline()).await?;
        let permit = shard.gate.order()?;
        let discard = |bytes| shard.call(&permit, bytes, deadline(), ShardMsg::DiscardFree);
        // Evictions free more pages meanwhile, so the steps are counted at the start.
        let free_bytes = discard(Some(0)).await??;
        for _ in 0..free_bytes / STEP_BYTES {
            discard(Some(STEP_BYTES)).await??;
        }
        discard(None).await?.map(drop)
    }
}
