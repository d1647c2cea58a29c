//! Eviction diagnostics for operators: a block's status, and the next victims.
//!
//! These queries are read-only, and are admitted even when clients hold all permits.

use futures::future::try_join_all;
use ultrakv_cache::{BlockKey, Paging, Standing};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::{PolicyReport, ShardMsg, WriteCounts};

/// Blocks that would go next, of one shard, that anybody is told of: what an operator reads, and some tens of kilobytes.
pub const NEXT_MAX: usize = 256;

impl CacheHandle {
    /// How a block stands in the order of eviction, and which shard holds it; none where no shard of this node does.
    ///
    /// It counts as no use of the block.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped.
    pub async fn explain(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<(usize, Standing)>, RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let found = shard.ask(&permit, key, deadline, ShardMsg::Explain).await?;
        Ok(found.map(|standing| (shard.index, standing)))
    }

    /// How blocks lie in the pages of every shard, in order, and what sequences share there.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped.
    pub async fn pagings(&self, deadline: Deadline) -> Result<Vec<Paging>, RequestError> {
        let looks = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            shard.ask(&permit, (), deadline, ShardMsg::Paging).await
        });
        try_join_all(looks).await
    }

    /// The writes of every shard, in order, and how many were the first of their key.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped.
    pub async fn write_counts(&self, deadline: Deadline) -> Result<Vec<WriteCounts>, RequestError> {
        let counts = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            shard.ask(&permit, (), deadline, ShardMsg::Writes).await
        });
        try_join_all(counts).await
    }

    /// What the policy of every shard does, in order, and which blocks would go next: of each shard so many, [`NEXT_MAX`] at
    /// most.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped.
    pub async fn policies(
        &self,
        next_max: usize,
        deadline: Deadline,
    ) -> Result<Vec<PolicyReport>, RequestError> {
        let next_max = next_max.min(NEXT_MAX);
        let reports = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            let report = shard.ask(&permit, next_max, deadline, ShardMsg::Policy);
            report.await
        });
        try_join_all(reports).await
    }
}
