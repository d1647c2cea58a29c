//! What engines report about their own caches: their hits, the chains that they hold, and whether a late save is still allowed.

use ultrakv_cache::Hold;
use ultrakv_cache::{BlockAddress, BlockKey, Now};

use super::CacheHandle;
use crate::clock::Deadline;
use crate::shard::ShardMsg;
use crate::{Domain, RequestError};

impl CacheHandle {
    /// Counts a use of blocks that an engine had in its own cache, and returns which of them are in any tier. It is no hit of this node,
    /// and promotes nothing.
    pub async fn count_engine_hit(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let keys = addresses.iter().map(|address| address.key).collect();
        let mut is_here = self
            .call_block_shard(keys, deadline, ShardMsg::Touch)
            .await?;
        self.inner.retention.renew(addresses, || self.unix_ms());
        if self.has_other_tiers() {
            for (is_here, address) in is_here.iter_mut().zip(addresses) {
                *is_here |= self.holds_outside(domain, &address.key, true);
            }
        }
        Ok(is_here)
    }

    /// Records that a turn resumes at a block, so that these earlier attachments of its chain may be evicted first.
    pub async fn replace_checkpoints(
        &self,
        resumed: BlockKey,
        earlier: Vec<BlockKey>,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        self.call_block_shard((resumed, earlier), deadline, ShardMsg::Replace)
            .await
    }

    /// Records how much of a chain an engine holds. Returns the chain's length up to its last block in host memory.
    pub async fn hold_chain(&self, hold: Hold, deadline: Deadline) -> Result<usize, RequestError> {
        self.call_block_shard(hold, deadline, ShardMsg::Hold).await
    }

    /// Remembers that any block may have been deleted without this node's knowledge.
    pub fn note_missed_deletions(&self) {
        self.inner
            .deletion_times
            .lock()
            .clear_all(self.block_shard().clock.now());
    }

    /// How many of these blocks precede the first that may have been deleted, cleared or found damaged since this time.
    #[must_use]
    pub fn count_undeleted(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        since: Now,
    ) -> usize {
        let times = self.inner.deletion_times.lock();
        let is_deleted = |it: &BlockAddress| times.is_deleted(domain.arena, &it.key, since);
        let first_deleted = addresses.iter().position(is_deleted);
        first_deleted.unwrap_or(addresses.len())
    }
}
