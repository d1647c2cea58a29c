//! Retaining blocks for clients: on disk if the node has one, where no reclamation drops them, and otherwise pinned in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_base::to_usize;
use ultrakv_cache::{BlockAddress, BlockKey, Listed, Pin, PinOutcome, UserMark};
use ultrakv_disk::Worth;

use super::CacheHandle;
use crate::clock::Deadline;
use crate::retention::{
    Account, Block, RetainError, RetainedChain, RetainedPrefix, RetainedPrompt,
};
use crate::shard::ShardMsg;
use crate::{Domain, DomainTag, RequestError};

/// The most blocks in one step of the shard.
pub(super) const STEP_BLOCKS: usize = 1_024;
/// A node retains one block for so many bytes of its memory budget. Each takes about 120 bytes outside the budget.
const BUDGET_BYTES_PER_BLOCK: u64 = 8 << 10;
/// The number of blocks that even a small node may retain.
const BLOCKS_MIN: u64 = 1 << 20;

impl From<RequestError> for RetainError {
    fn from(_: RequestError) -> Self {
        Self::Unavailable
    }
}

/// Addresses for operations that read only their keys.
fn addresses_of(keys: &[BlockKey]) -> Vec<BlockAddress> {
    let address = |key: &BlockKey| BlockAddress::after(&[], *key);
    keys.iter().map(address).collect()
}

impl CacheHandle {
    /// The most bytes that this node retains: half of its disk tier, or without one what it may pin.
    #[must_use]
    pub fn retained_bytes_max(&self) -> u64 {
        let on_disk = self.disk().map(|disk| disk.report().limit_bytes / 2);
        on_disk.unwrap_or_else(|| self.budget().pin_bytes_max)
    }

    /// Takes over chains of consecutive blocks that another node retains and this one holds, whatever its write budget. The prompt's
    /// service may retain `bytes_max` here.
    ///
    /// # Errors
    /// [`RetainError`]. Nothing is added unless all blocks are here and fit.
    pub async fn retain(
        &self,
        domain: &Domain,
        prompt: RetainedPrompt,
        chains: &[Vec<BlockKey>],
        bytes_max: u64,
        deadline: Deadline,
    ) -> Result<(), RetainError> {
        let mut blocks = Vec::new();
        for chain in chains {
            blocks.extend(self.sized(domain, chain, prompt.ttl_ms, deadline).await?);
        }
        if blocks.len() < chains.iter().map(Vec::len).sum() {
            // The other node sends them next, and memory may be too small to hold them until it asks again.
            self.inner
                .retention
                .expect(&chains.concat(), self.unix_ms());
            return Err(RetainError::NotCached);
        }
        let account = self.retention_account(domain, &prompt.service, bytes_max);
        let fitting = self
            .inner
            .retention
            .with(|table| table.fitting(&account, &blocks));
        fitting.limit.map_or(Ok(()), Err)?;
        let prompt = Arc::new(prompt);
        for chain in chains {
            let kept = self
                .retain_at(Worth::Owed, domain, &prompt, chain, bytes_max, deadline)
                .await;
            kept.limit.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Retains as much of a chain as is here and fits. Whatever the outcome, it renews the blocks that are retained already.
    pub async fn retain_prefix(
        &self,
        domain: &Domain,
        prompt: &Arc<RetainedPrompt>,
        keys: &[BlockKey],
        bytes_max: u64,
        deadline: Deadline,
    ) -> RetainedPrefix {
        self.retain_at(Worth::Kept, domain, prompt, keys, bytes_max, deadline)
            .await
    }

    async fn retain_at(
        &self,
        worth: Worth,
        domain: &Domain,
        prompt: &Arc<RetainedPrompt>,
        keys: &[BlockKey],
        bytes_max: u64,
        deadline: Deadline,
    ) -> RetainedPrefix {
        let retention = &self.inner.retention;
        retention.with(|table| table.renew(keys.iter().copied(), self.unix_ms()));
        let blocks = match self.sized(domain, keys, prompt.ttl_ms, deadline).await {
            Ok(blocks) => blocks,
            Err(error) => return RetainedPrefix::cut(0, error),
        };
        let _changing = retention.changing.lock().await;
        // The reservation comes first, so that the disk does not reclaim what is written.
        let mut kept = self.reserve_quota(
            &self.retention_account(domain, &prompt.service, bytes_max),
            &blocks,
        );
        if kept.limit.is_none() && kept.blocks < keys.len() {
            kept.limit = Some(RetainError::NotCached);
        }
        for (step, keys) in keys[..kept.blocks].chunks(STEP_BLOCKS).enumerate() {
            let protected = self.protect(domain, keys, worth, deadline).await;
            let protected = protected.unwrap_or_else(|error| RetainedPrefix::cut(0, error.into()));
            if let Some(limit) = protected.limit {
                kept = RetainedPrefix::cut(step * STEP_BLOCKS + protected.blocks, limit);
                break;
            }
        }
        retention.with(|table| table.promise(prompt, &blocks[..kept.blocks], self.unix_ms()));
        kept
    }

    /// Sets a service's quota aside for a chain that is about to be stored, so that [`Self::retain_prefix`] will take as much.
    pub fn reserve_retained(
        &self,
        domain: &Domain,
        service: &str,
        keys: &[BlockKey],
        block_bytes: u32,
        bytes_max: u64,
    ) -> RetainedPrefix {
        // Beside a disk, the table does not know how much can still be pinned.
        if self.disk().is_some() && keys.first().is_some_and(|key| self.is_retained_by_pin(key)) {
            return RetainedPrefix::cut(0, RetainError::Unavailable);
        }
        let bytes = u64::from(block_bytes).next_multiple_of(self.page_bytes().into());
        let blocks = Vec::from_iter(keys.iter().map(|key| Block { key: *key, bytes }));
        let writable = self.count_writable(&blocks);
        let account = self.retention_account(domain, service, bytes_max);
        let mut kept = self.reserve_quota(&account, &blocks[..writable]);
        if writable < blocks.len() {
            kept.limit.get_or_insert(RetainError::WriteBudget);
        }
        kept
    }

    /// How many leading blocks are on disk, or fit its write budget.
    fn count_writable(&self, blocks: &[Block]) -> usize {
        let Some(disk) = self.disk() else {
            return blocks.len();
        };
        let bytes_max = disk.store().keepable_bytes();
        let mut bytes = 0;
        let fits = |block: &&Block| {
            if disk.find(&block.key).is_none() {
                bytes += block.bytes;
            }
            bytes <= bytes_max
        };
        blocks.iter().take_while(fits).count()
    }

    /// Renews a block if it is retained.
    pub fn renew_retained(&self, key: BlockKey) {
        self.inner
            .retention
            .renew(&addresses_of(&[key]), || self.unix_ms());
    }

    fn reserve_quota(&self, account: &Account<'_>, blocks: &[Block]) -> RetainedPrefix {
        if self.disk().is_some_and(|disk| !disk.is_writable()) {
            return RetainedPrefix::cut(0, RetainError::Unavailable);
        }
        self.inner
            .retention
            .with(|table| table.reserve(account, blocks, self.unix_ms()))
    }

    fn retention_account<'a>(
        &self,
        domain: &Domain,
        service: &'a str,
        bytes_max: u64,
    ) -> Account<'a> {
        let blocks_max = BLOCKS_MIN.max(self.bytes_max() / BUDGET_BYTES_PER_BLOCK);
        Account {
            service,
            domain: domain.tag,
            service_bytes_max: bytes_max,
            node_bytes_max: self.retained_bytes_max(),
            node_blocks_max: to_usize(blocks_max),
        }
    }

    /// The leading blocks that are here and outlast `ttl_ms`, with the bytes that they take.
    async fn sized(
        &self,
        domain: &Domain,
        keys: &[BlockKey],
        ttl_ms: u64,
        deadline: Deadline,
    ) -> Result<Vec<Block>, RetainError> {
        let now = self.block_shard().clock.now();
        let mut sized = Vec::new();
        for keys in keys.chunks(STEP_BLOCKS) {
            let addresses = addresses_of(keys);
            let resident = self.lend_resident(domain, &addresses, false, deadline);
            for (key, lease) in keys.iter().zip(resident.await?) {
                let on_gpu = || {
                    let block = self.on_gpu(domain, key)?;
                    Some((block.header.payload_bytes, block.ttl_ms(now)))
                };
                let on_disk = || {
                    let disk = self.disk()?;
                    let block = disk.find(key).filter(|it| it.is_in(&domain.tag))?;
                    Some((block.length.into(), disk.ttl_ms(block.expires_unix_ms)))
                };
                let found = lease.map(|it| (it.header.payload_bytes, it.ttl_ms));
                let found = found.or_else(on_disk).or_else(on_gpu);
                let found = found.filter(|(_, left)| left.is_none_or(|left| left >= ttl_ms));
                let Some((bytes, _)) = found else {
                    return Ok(sized);
                };
                sized.push(Block {
                    key: *key,
                    bytes: bytes.next_multiple_of(self.page_bytes().into()),
                });
            }
        }
        Ok(sized)
    }

    pub(super) fn is_retained_by_pin(&self, key: &BlockKey) -> bool {
        self.disk().is_none() || UserMark::of(key).is_in_memory()
    }

    /// Writes blocks to disk or pins them.
    async fn protect(
        &self,
        domain: &Domain,
        keys: &[BlockKey],
        worth: Worth,
        deadline: Deadline,
    ) -> Result<RetainedPrefix, RequestError> {
        let Some(disk) = self
            .disk()
            .filter(|_| !keys.iter().all(|key| self.is_retained_by_pin(key)))
        else {
            let addresses = addresses_of(keys);
            let outcomes = self.pin(domain, &addresses, Pin::Hard, deadline).await?;
            let cut = outcomes
                .into_iter()
                .enumerate()
                .find_map(|(at, outcome)| match outcome {
                    PinOutcome::Done => None,
                    PinOutcome::Absent => Some(RetainedPrefix::cut(at, RetainError::NotCached)),
                    PinOutcome::QuotaFull => Some(RetainedPrefix::cut(at, RetainError::Full)),
                });
            return Ok(cut.unwrap_or(RetainedPrefix::whole(keys.len())));
        };
        let absent = Vec::from_iter(keys.iter().copied().filter(|key| disk.find(key).is_none()));
        if absent.is_empty() {
            return Ok(RetainedPrefix::whole(keys.len()));
        }
        for block in absent.iter().filter_map(|key| self.on_gpu(domain, key)) {
            Box::pin(self.copy_to_host(&block, deadline)).await;
        }
        let is_declined = self
            .call_block_shard((absent, worth), deadline, ShardMsg::PersistKeys)
            .await?;
        Ok(match keys.iter().position(|key| disk.find(key).is_none()) {
            Some(at) if is_declined => RetainedPrefix::cut(at, RetainError::WriteBudget),
            Some(at) => RetainedPrefix::cut(at, RetainError::NotCached),
            None => RetainedPrefix::whole(keys.len()),
        })
    }

    /// Unpins blocks. It has no deadline, because nothing would repeat it.
    async fn unprotect(&self, keys: &[BlockKey]) {
        let shard = self.block_shard();
        let pinned = Vec::from_iter(
            keys.iter()
                .copied()
                .filter(|key| self.is_retained_by_pin(key)),
        );
        for keys in pinned.chunks(STEP_BLOCKS) {
            if let Ok(permit) = shard.gate.order() {
                let request = (keys.to_vec(), Pin::None);
                // A shard that has stopped has no pins.
                let _stopped = shard
                    .call(&permit, request, Deadline::NEVER, ShardMsg::Pin)
                    .await;
            }
        }
    }

    /// Releases the chains that match by their last block, prompt, domain and pin, with their earlier turns. Returns their number.
    pub async fn release_retained(
        &self,
        is_match: impl Fn(&BlockKey, &RetainedPrompt, DomainTag, bool) -> bool,
    ) -> usize {
        let count = self
            .inner
            .retention
            .with(|table| table.release_where(is_match));
        self.expire_retained().await;
        count
    }

    /// Releases a prompt unless it is pinned, but not its earlier turns. Returns the number of its chains.
    pub async fn withdraw_retained(&self, id: u64) -> usize {
        let count = self.inner.retention.with(|table| table.withdraw(id));
        self.expire_retained().await;
        count
    }

    /// The bytes that each service retains.
    #[must_use]
    pub fn retained_bytes(&self) -> BTreeMap<String, u64> {
        self.inner
            .retention
            .with(|table| table.bytes_by_service.clone())
    }

    /// Retains a prompt until it is released, and returns the number of its chains on this node.
    #[must_use]
    pub fn pin_retained(&self, id: u64) -> usize {
        self.inner.retention.with(|table| table.pin(id))
    }

    /// Up to `chains_max` retained chains, those that end last first, and the bytes that each service retains.
    #[must_use]
    pub fn retained(&self, chains_max: usize) -> (Vec<RetainedChain>, BTreeMap<String, u64>) {
        self.inner.retention.with(|table| {
            let chains = table.chains().take(chains_max).collect();
            (chains, table.bytes_by_service.clone())
        })
    }

    /// Up to `chains_max` retained chains with their domains and their blocks, parents first.
    #[must_use]
    pub fn retained_paths(
        &self,
        chains_max: usize,
    ) -> Vec<(RetainedChain, DomainTag, Vec<BlockKey>)> {
        let retention = &self.inner.retention;
        retention.with(|table| table.paths().take(chains_max).collect())
    }

    /// Whether this node retains a block.
    #[must_use]
    pub fn is_retained(&self, key: &BlockKey) -> bool {
        self.inner.retention.contains(key)
    }

    /// The pin for a copy of a block. That of a retained block ends with its expiry, which a copy does not have.
    #[must_use]
    pub fn pin_of_copy(&self, block: &Listed) -> Pin {
        match block.pin {
            Pin::Hard if self.is_retained_by_pin(&block.key) && self.is_retained(&block.key) => {
                Pin::None
            }
            pin => pin,
        }
    }

    /// Releases the chains that have expired, and returns the size of the table that remains.
    pub async fn expire_retained(&self) -> usize {
        let retention = &self.inner.retention;
        let _changing = retention.changing.lock().await;
        self.unprotect(&retention.with(|table| table.expire(self.unix_ms())))
            .await;
        retention.with(|table| table.len())
    }

    pub(super) fn unix_ms(&self) -> u64 {
        self.block_shard().clock.unix().0
    }
}
