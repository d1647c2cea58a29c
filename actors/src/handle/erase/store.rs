//! One interface to the stores that a deletion must reach: GPU memory, host memory with its folder, and the disk tier.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ultrakv_cache::{ArenaId, BlockKey};
use ultrakv_disk::Deletion;

use crate::clock::Deadline;
use crate::shard::ShardMsg;
use crate::{CacheHandle, Disk, RequestError};

/// The most blocks that one step of the shard lists or removes.
pub(super) const STEP_BLOCKS: u16 = 4_096;
/// The free pages that one step of the shard discards, in some tens of milliseconds.
const STEP_BYTES: u64 = 256 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The blocks to forget: those whose keys match, and all of some arenas.
#[derive(Clone)]
pub(super) struct Selection<F> {
    pub(super) is_match: F,
    pub(super) arenas: BTreeSet<ArenaId>,
    /// What a block folder gets that cannot be searched. It covers at least those blocks.
    pub(super) deletions: Arc<[Deletion]>,
}

#[derive(Clone, Copy)]
pub(super) enum Store<'a> {
    /// A GPU's shard, with its number in listings.
    Gpu(&'a CacheHandle, usize),
    Memory(&'a CacheHandle),
    Disk(&'a Disk),
}

impl<'a> Store<'a> {
    /// A node's stores, in the order in which blocks are demoted. A search in that order misses no block that moves.
    pub(super) fn all(cache: &'a CacheHandle) -> Vec<Self> {
        let gpus = cache.inner.gpus.shards.iter();
        let mut stores = Vec::from_iter(gpus.map(|gpu| Self::Gpu(cache, gpu.part)));
        stores.push(Self::Memory(cache));
        stores.extend(cache.disk().map(Self::Disk));
        stores
    }

    /// Waits until the store has the blocks of the node's last run.
    pub(super) async fn loaded(self, deadline: Deadline) -> Result<(), RequestError> {
        match self {
            Self::Gpu(..) => Ok(()),
            Self::Memory(cache) => cache.memory_restored(deadline).await,
            Self::Disk(disk) => disk.loaded(deadline).await,
        }
    }

    /// The keys of the selected blocks.
    pub(super) async fn list(
        self,
        selection: Selection<impl Fn(&BlockKey) -> bool + Send + 'static>,
    ) -> Result<Vec<BlockKey>, RequestError> {
        match self {
            Self::Gpu(cache, part) => cache.list_selected(part, selection).await,
            Self::Memory(cache) => {
                cache
                    .list_selected(cache.block_shard().index, selection)
                    .await
            }
            Self::Disk(disk) => {
                for deletion in selection.deletions.iter() {
                    disk.store().begin_deletion(deletion);
                }
                let arenas = selection.arenas.iter();
                let domains = BTreeSet::from_iter(arenas.filter_map(|it| disk.domain_of(*it)));
                disk.keys_where(move |key, domain| {
                    (selection.is_match)(key) || domain.is_some_and(|it| domains.contains(&it))
                })
                .await
            }
        }
    }

    /// Removes the bytes of forgotten blocks. A block folder that this does not reach gets the `deletions` instead.
    pub(super) async fn scrub(self, deletions: &[Deletion]) -> Result<(), RequestError> {
        match self {
            // No client can read its free pages, and they end with the process.
            Self::Gpu(..) => Ok(()),
            Self::Memory(cache) => cache.discard_free_pages().await,
            Self::Disk(disk) => {
                disk.scrub(deletions).await?;
                disk.save_retained(Deadline::NEVER).await;
                Ok(())
            }
        }
    }
}

impl CacheHandle {
    pub(super) fn step_deadline(&self) -> Deadline {
        self.block_shard().clock.deadline(STEP_TIMEOUT)
    }

    async fn list_selected(
        &self,
        part: usize,
        selection: Selection<impl Fn(&BlockKey) -> bool>,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let mut keys = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let page = self.list_blocks(part, from, STEP_BLOCKS.into(), self.step_deadline());
            let page = page.await?;
            for block in &page.blocks {
                if selection.arenas.contains(&block.arena) || (selection.is_match)(&block.key) {
                    keys.push(block.key);
                }
            }
            next = page.next;
        }
        Ok(keys)
    }

    async fn discard_free_pages(&self) -> Result<(), RequestError> {
        let shard = self.block_shard();
        self.memory_restored(self.step_deadline()).await?;
        let permit = shard.gate.order()?;
        let discard =
            |bytes| shard.call(&permit, bytes, self.step_deadline(), ShardMsg::DiscardFree);
        // Evictions free more pages meanwhile, so the steps are counted at the start.
        let free_bytes = discard(Some(0)).await??;
        for _ in 0..free_bytes / STEP_BYTES {
            discard(Some(STEP_BYTES)).await??;
        }
        discard(None).await?.map(drop)
    }
}
