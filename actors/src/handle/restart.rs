//! Saves the blocks in a memory folder at a stop, and restores them at the next start.

use std::collections::BTreeMap;
use std::io;

use async_recursion::async_recursion as boxed;
use tokio::time::timeout;
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, ContractId, Pin};
use ultrakv_disk::memory_index::{IndexError, IndexReader};
use ultrakv_disk::{Deletion, Worth};

use super::CacheHandle;
use super::retain::STEP_BLOCKS;
use crate::clock::Deadline;
use crate::memory_folder::{NodeState, Phase};
use crate::shard::{BlockLease, ShardMsg, is_intact};
use crate::{DomainTag, Encoding, MemoryFolder, RequestError};
use crate::{LossReason, LostStore};

/// The bytes of an earlier run that one step of the shard clears, in a few milliseconds.
const CLEAR_STEP_BYTES: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error(transparent)]
    Shard(#[from] RequestError),
}

impl CacheHandle {
    /// The folder that holds the blocks in memory, if the node has one.
    #[must_use]
    pub fn memory_folder(&self) -> Option<&MemoryFolder> {
        self.inner.folder.as_ref()
    }

    /// Whether the disk tier or the memory folder is still to be loaded. Until then, the node does not know what it holds or retains.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        let awaits_disk = self.disk().is_some_and(|it| !it.is_loaded());
        let awaits_memory = self.memory_folder().is_some_and(|it| !it.is_restored());
        awaits_disk || awaits_memory
    }

    /// Waits until no blocks of the last run are left to restore. A deletion must do that first.
    ///
    /// # Errors
    /// At the deadline.
    pub async fn memory_restored(&self, deadline: Deadline) -> Result<(), RequestError> {
        let Some(folder) = self.memory_folder().filter(|it| !it.is_restored()) else {
            return Ok(());
        };
        let left = self.block_shard().clock.remaining(deadline);
        Box::pin(timeout(left, folder.restored()))
            .await
            .map_err(|_| RequestError::Deadline)
    }

    /// Restores the last run's blocks of these domains, except the deleted ones. It must not be cancelled.
    #[boxed]
    pub async fn restore_memory(
        &self,
        arenas: &BTreeMap<DomainTag, ArenaId>,
        deletions: &[Deletion],
    ) {
        let Some(folder) = self.memory_folder() else {
            return;
        };
        let Some(opened) = folder.begin_restore() else {
            return;
        };
        let watch = self.block_shard().clock.stopwatch();
        let restored = match opened {
            Ok((state, index)) => self.restore_blocks(state, index, arenas, deletions).await,
            Err(error) => Err(error.into()),
        };
        let kept = self.apply_budget_to_restored().await;
        let outcome = match restored.and(kept) {
            Ok(blocks) => {
                tracing::info!(
                    blocks,
                    seconds = watch.elapsed().as_secs_f64(),
                    "the memory is restored"
                );
                format!("restored {blocks} blocks")
            }
            Err(error) => {
                let outcome = format!("not all blocks are restored: {error}");
                self.note_lost_cache(LostStore::Memory, LossReason::Damaged(outcome.clone()));
                outcome
            }
        };
        self.end_restore(folder, Phase::InUse(outcome)).await;
    }

    /// Starts without the last run's blocks. That counts as a lost cache, unless the caller has noted one.
    pub async fn discard_memory(&self, reason: &str) {
        let Some(folder) = self.memory_folder() else {
            return;
        };
        if folder.begin_restore().is_some() {
            let losses = self.lost_caches();
            if losses.iter().all(|it| it.store != LostStore::Memory) {
                self.note_lost_cache(LostStore::Memory, LossReason::Discarded(reason.to_owned()));
            }
            self.end_restore(folder, Phase::empty(reason)).await;
        }
    }

    /// Opens the folder to writers, and clears the pages of the blocks that were left out in the background.
    async fn end_restore(&self, folder: &MemoryFolder, next: Phase) {
        folder.end_restore(next).await;
        tokio::spawn(self.clone().clear_old_pages());
    }

    /// Begins a run whose folder has no blocks to restore.
    pub(crate) fn start_empty(&self, folder: &MemoryFolder) {
        folder.touch_all();
        if let Some(reason) = folder.loss() {
            self.note_lost_cache(LostStore::Memory, reason);
            tokio::spawn(self.clone().clear_old_pages());
        }
    }

    /// Clears what earlier runs left in free pages. That can be all the memory, so the steps are shorter than an erasure's.
    async fn clear_old_pages(self) -> Result<(), RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let clear = |bytes| shard.call(&permit, bytes, Deadline::NEVER, ShardMsg::DiscardFree);
        let free_bytes = clear(Some(0)).await??;
        for _ in 0..free_bytes / CLEAR_STEP_BYTES {
            clear(Some(CLEAR_STEP_BYTES)).await??;
        }
        self.scrub_memory().await
    }

    /// Evicts the restored blocks that do not fit, and returns the number of the others.
    async fn apply_budget_to_restored(&self) -> Result<u64, RestoreError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let kept = shard.call(&permit, (), Deadline::NEVER, ShardMsg::EndRestore);
        Ok(kept.await?)
    }

    /// Writes retained blocks to a disk tier that the last run did not have.
    async fn move_to_disk(self, keys: Vec<BlockKey>) -> Result<(), RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(());
        };
        disk.loaded(Deadline::NEVER).await?;
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        for keys in keys.chunks(STEP_BLOCKS) {
            shard
                .call(
                    &permit,
                    (keys.to_vec(), Worth::Owed),
                    Deadline::NEVER,
                    ShardMsg::PersistKeys,
                )
                .await?;
            shard
                .call(
                    &permit,
                    (keys.to_vec(), Pin::None),
                    Deadline::NEVER,
                    ShardMsg::Pin,
                )
                .await?;
        }
        Ok(())
    }

    async fn restore_blocks(
        &self,
        state: NodeState,
        mut index: IndexReader,
        arenas: &BTreeMap<DomainTag, ArenaId>,
        deletions: &[Deletion],
    ) -> Result<(), RestoreError> {
        // A prompt that expired meanwhile would keep the pins of its later blocks.
        let _changing = self.inner.retention.changing.lock().await;
        self.inner.retention.restore(&state.retained);
        let mut contract_ids = vec![ContractId::NONE];
        for packed in state.contracts {
            contract_ids.push(
                self.coder()
                    .contract_id(Encoding::unpack(packed).unwrap_or_default()),
            );
        }
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let mut for_disk = Vec::new();
        // The index is in memory, so reading a frame does not wait.
        while let Some(mut blocks) = index.next_blocks(arenas, deletions, self.unix_ms())? {
            for block in &mut blocks {
                let contract_id = contract_ids.get(usize::from(block.contract_id.number()));
                block.contract_id = *contract_id.ok_or(IndexError::Damaged)?;
                let key = &block.listed.key;
                match block.listed.pin {
                    // The cluster applies its own pins again, unless they have ended.
                    Pin::Hard if !self.is_retained(key) => block.listed.pin = Pin::None,
                    Pin::Hard if !self.is_retained_by_pin(key) => for_disk.push(*key),
                    Pin::Hard | Pin::Soft | Pin::None => {}
                }
            }
            shard
                .call(&permit, blocks, Deadline::NEVER, ShardMsg::Restore)
                .await?;
        }
        if !for_disk.is_empty() {
            tokio::spawn(self.clone().move_to_disk(for_disk));
        }
        Ok(())
    }

    /// Verifies the leases at these positions. A damaged block becomes a miss, and leaves memory.
    #[boxed]
    pub(super) async fn verify_restored(
        &self,
        addresses: &[BlockAddress],
        leases: &mut [Option<BlockLease>],
        positions: &[usize],
        deadline: Deadline,
    ) {
        let mut results = Vec::new();
        for &at in positions {
            if let Some((address, slot)) = addresses.get(at).zip(leases.get_mut(at))
                && let Some(lease) = slot
            {
                // Before the hash, which so covers the sampled bytes.
                let sample = lease.sample();
                let is_intact = is_intact(&address.key, &lease.header, &lease.extents).await;
                if !is_intact {
                    metrics::counter!("ultrakv_blocks_corrupt_total").increment(1);
                    tracing::error!(code = "block_damaged", key = ?address.key, "a restored block fails its checksum, and is removed");
                    *slot = None;
                }
                results.push((address.key, is_intact.then_some(sample)));
            }
        }
        // If this fails, the next reader verifies them again.
        let _busy = self
            .call_block_shard(results, deadline, ShardMsg::Verified)
            .await;
    }

    /// Seals the memory folder with the blocks of these domains. The next start gets `state` back. A node that still runs then fails all
    /// requests for blocks. It waits for no disk, and a second call changes nothing.
    ///
    /// # Errors
    /// If the shard has failed or is still busy at the deadline, or the index cannot be written.
    pub async fn save_memory(
        &self,
        domains: BTreeMap<ArenaId, DomainTag>,
        state: Vec<u8>,
        deadline: Deadline,
    ) -> io::Result<()> {
        let Some(folder) = self.memory_folder().filter(|it| it.is_in_use()).cloned() else {
            return Ok(());
        };
        let shard = self.block_shard();
        let clock = shard.clock.clone();
        let watch = clock.stopwatch();
        let paused = timeout(clock.remaining(deadline), shard.pause()).await?;
        let state = NodeState {
            contracts: self
                .coder()
                .contracts()
                .iter()
                .map(Encoding::pack)
                .collect(),
            retained: self.inner.retention.encode().unwrap_or_default(),
            owner: state,
        };
        let seal = move || paused.seal(&folder, state, &domains, &clock);
        let Some(blocks) = tokio::task::spawn_blocking(seal).await?? else {
            return Ok(());
        };
        tracing::info!(
            blocks,
            seconds = watch.elapsed().as_secs_f64(),
            "the memory is saved for the next start"
        );
        Ok(())
    }
}
