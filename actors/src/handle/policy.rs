//! Eviction diagnostics for operators: a block's status, and the next victims.
//!
//! These queries are read-only, and are admitted even when clients hold all permits.

use futures::future::try_join_all;
use ultrakv_cache::{BlockKey, BlockStatus, Paging};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::{PolicyReport, ShardMsg, WriteCounts};

/// Most upcoming victims that are reported per shard: as many as an operator can read, and a few tens of kilobytes.
pub const NEXT_MAX: usize = 256;

impl CacheHandle {
    /// Returns the shard that holds a block and the block's rank in the eviction order; `None` if no shard of this node holds it.
    ///
    /// It does not count as a use of the block.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped.
    pub async fn explain(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<(usize, BlockStatus)>, RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        let found = shard
            .call(&permit, key, deadline, ShardMsg::Explain)
            .await?;
        Ok(found.map(|status| (shard.index, status)))
    }

    /// Returns each shard's page usage and sharing between sequences, in order.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped.
    pub async fn pagings(&self, deadline: Deadline) -> Result<Vec<Paging>, RequestError> {
        let requests = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            shard.call(&permit, (), deadline, ShardMsg::Paging).await
        });
        try_join_all(requests).await
    }

    /// The writes of every shard, in order, and how many were the first of their key.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped.
    pub async fn write_counts(&self, deadline: Deadline) -> Result<Vec<WriteCounts>, RequestError> {
        let counts = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            shard.call(&permit, (), deadline, ShardMsg::Writes).await
        });
        try_join_all(counts).await
    }

    /// Returns each shard's policy report, in order, with its next `next_max` victims (at most [`NEXT_MAX`]).
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped.
    pub async fn policies(
        &self,
        next_max: usize,
        deadline: Deadline,
    ) -> Result<Vec<PolicyReport>, RequestError> {
        let next_max = next_max.min(NEXT_MAX);
        let reports = self.inner.shards.iter().map(|shard| async move {
            let permit = shard.gate.order()?;
            let report = shard.call(&permit, next_max, deadline, ShardMsg::Policy);
            report.await
        });
        try_join_all(reports).await
    }
}
