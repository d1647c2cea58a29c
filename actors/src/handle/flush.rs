//! Writes memory to the disk tier before a stop: whole chains, the most valuable first, since there is seldom time for all.

use std::collections::VecDeque;
use std::time::Duration;

use ultrakv_cache::{BlockKey, RankedBlock, UserMark};
use ultrakv_disk::Worth;

use super::CacheHandle;
use crate::clock::Deadline;
use crate::shard::ShardMsg;
use crate::{Disk, RequestError};

/// The blocks that one step hands to the disk tier for each of its folders.
const STEP_BLOCKS: usize = 256;
/// The share of the disk tier that a flush fills. Beyond it, the disk would reclaim what was written first.
const DISK_PERCENT_MAX: u64 = 90;
/// What a block takes on disk beside its payload.
const ROW_BYTES: u64 = 176;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The blocks that are still to be written.
#[derive(Default)]
struct Backlog {
    /// The chains that are not begun.
    chains: VecDeque<Vec<RankedBlock>>,
    /// The rest of one begun chain for each folder. A chain stays in one folder, so one alone would leave the other disks idle.
    begun: Vec<VecDeque<RankedBlock>>,
    blocks: u64,
    bytes: u64,
    /// The blocks for which the disk tier has no space.
    excess_blocks: usize,
}

impl Backlog {
    fn take_step(&mut self) -> Vec<BlockKey> {
        let mut keys = Vec::new();
        for chain in &mut self.begun {
            for _ in 0..STEP_BLOCKS {
                if chain.is_empty() {
                    *chain = self.chains.pop_front().unwrap_or_default().into();
                }
                let Some(block) = chain.pop_front() else {
                    break;
                };
                keys.push(block.key);
                self.blocks -= 1;
                self.bytes -= block.payload_bytes;
            }
        }
        keys
    }
}

impl CacheHandle {
    /// Writes the blocks in host and GPU memory to disk and syncs it, as far as the time allows. Does nothing without a disk tier. Blocks
    /// in a memory folder stay there.
    ///
    /// # Errors
    /// If the writing did not finish. What was written is kept.
    pub async fn persist(&self, deadline: Deadline) -> Result<(), RequestError> {
        let Some(disk) = self.disk().filter(|disk| disk.is_writable()) else {
            return Ok(());
        };
        disk.save_retained(deadline).await;
        if self.memory_folder().is_some() {
            return disk.flush(true, deadline).await;
        }
        let mut backlog = self.backlog(disk, deadline).await?;
        if let Err(error) = self.write_backlog(disk, &mut backlog, deadline).await {
            tracing::warn!(
                code = "flush_incomplete",
                blocks_left = backlog.blocks + disk.report().queued_blocks,
                prompts_left =
                    backlog.chains.len() + backlog.begun.iter().filter(|it| !it.is_empty()).count(),
                bytes_left = backlog.bytes,
                "blocks in memory were not written to disk"
            );
            return Err(error);
        }
        let from_gpus = self.persist_gpus(disk, deadline).await;
        disk.flush(true, deadline).await.and(from_gpus)
    }

    async fn backlog(&self, disk: &Disk, deadline: Deadline) -> Result<Backlog, RequestError> {
        let shard = self.block_shard();
        let chains = shard
            .call(&shard.gate.order()?, (), deadline, ShardMsg::Rank)
            .await?;
        let bytes_max = disk.report().limit_bytes / 100 * DISK_PERCENT_MAX;
        let mut disk_bytes: u64 = self.retained_bytes().values().sum();
        let mut backlog = Backlog::default();
        backlog.begun.resize(disk.store().count(), VecDeque::new());
        for chain in chains {
            let mut unwritten = Vec::new();
            for block in chain
                .into_iter()
                .filter(|it| !UserMark::of(&it.key).is_in_memory())
            {
                if !self.is_retained(&block.key) {
                    disk_bytes += block.payload_bytes + ROW_BYTES;
                }
                if disk_bytes > bytes_max {
                    backlog.excess_blocks += 1;
                } else if disk.has_copy(&block) {
                    // It must outlast the blocks that are written now.
                    disk.store().refresh(&block.key);
                } else {
                    backlog.blocks += 1;
                    backlog.bytes += block.payload_bytes;
                    unwritten.push(block);
                }
            }
            if !unwritten.is_empty() {
                backlog.chains.push_back(unwritten);
            }
            tokio::task::consume_budget().await;
        }
        Ok(backlog)
    }

    async fn write_backlog(
        &self,
        disk: &Disk,
        backlog: &mut Backlog,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let blocks = backlog.blocks;
        if blocks == 0 {
            return Ok(());
        }
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let mut next_report = shard.clock.deadline(Duration::ZERO);
        while backlog.blocks > 0 {
            if next_report.passed(shard.clock.now()) {
                tracing::info!(
                    blocks_left = backlog.blocks,
                    bytes_left = backlog.bytes,
                    "writing memory to disk"
                );
                next_report = shard.clock.deadline(PROGRESS_INTERVAL);
            }
            shard
                .call(
                    &permit,
                    (backlog.take_step(), Worth::Owed),
                    deadline,
                    ShardMsg::PersistKeys,
                )
                .await?;
            disk.flush(false, deadline).await?;
        }
        tracing::info!(
            blocks,
            blocks_without_space = backlog.excess_blocks,
            "wrote memory to disk"
        );
        Ok(())
    }
}
