//! Queries for chain placement: a domain's capacity on this node, and the metadata of single blocks.

use ultrakv_cache::{BlockKey, Listed};

use super::CacheHandle;
use crate::clock::Deadline;
use crate::shard::{Capacity, ShardMsg};
use crate::{Domain, RequestError};

impl CacheHandle {
    /// How much the node can hold of a domain's blocks.
    ///
    /// # Errors
    /// If the shard is busy, timed out or stopped.
    pub async fn capacity(
        &self,
        domain: &Domain,
        deadline: Deadline,
    ) -> Result<Capacity, RequestError> {
        self.call_block_shard(domain.arena, deadline, ShardMsg::Capacity)
            .await
    }

    /// Returns the number of a block's children in host memory. Unlike [`Self::describe`], it never waits for a disk.
    pub async fn children(&self, key: BlockKey, deadline: Deadline) -> Result<u32, RequestError> {
        let found = self.call_block_shard(key, deadline, ShardMsg::Describe);
        Ok(found.await?.map_or(0, |(_, children)| children))
    }

    /// Returns a block's position in its chain, if any tier holds it, and the number of its children in host memory. It does not
    /// count as a use.
    pub async fn describe(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<(Listed, u32)>, RequestError> {
        let on_gpu = self.inner.gpus.find(&key);
        if let Some(found) = self
            .call_block_shard(key, deadline, ShardMsg::Describe)
            .await?
        {
            return Ok(Some(found));
        }
        let listed = match (on_gpu, self.disk().filter(|disk| disk.find(&key).is_some())) {
            (Some(block), _) => Some(block.listed(self.block_shard().clock.now())),
            (None, Some(disk)) => disk.describe(key, deadline).await?,
            (None, None) => None,
        };
        Ok(listed.map(|listed| (listed, 0)))
    }
}
