//! Erasing blocks by their keys' marks, with the bytes that they leave in free pages and in files.

use std::time::Duration;

use ultrakv_cache::BlockKey;

use super::CacheHandle;
use super::retain::addresses_of;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::ShardMsg;

/// The most blocks that one step of the shard lists or removes.
const STEP_BLOCKS: u16 = 4_096;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl CacheHandle {
    /// Removes the blocks that match from every tier, even if pinned or retained, and returns how many there were. It reads the key of
    /// every block. Blocks that are stored meanwhile may remain.
    ///
    /// # Errors
    /// If a shard or the disk did not respond; retrying is safe.
    pub async fn erase_where(
        &self,
        is_match: impl Fn(&BlockKey) -> bool + Clone + Send + 'static,
    ) -> Result<usize, RequestError> {
        let shard = self.block_shard();
        let deadline = || shard.clock.deadline(STEP_TIMEOUT);
        // From the top down, the way that blocks are demoted.
        let (mut keys, gpus) = (Vec::new(), self.inner.gpus.shards.iter());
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
            keys.extend(disk.keys_where(is_match.clone(), deadline()).await?);
        }
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunks(STEP_BLOCKS.into()) {
            self.remove_anywhere(&addresses_of(keys), deadline())
                .await?;
        }
        self.release_retained(move |key, _, _, _| is_match(key))
            .await;
        if let Some(disk) = self.disk() {
            disk.scrub().await?;
            disk.save_retained(Deadline::NEVER).await;
        }
        let permit = shard.gate.order()?;
        shard
            .call(&permit, (), deadline(), ShardMsg::DiscardFree)
            .await?;
        Ok(keys.len())
    }
}
