//! Retaining blocks for clients: on disk if the node has one, where no reclamation drops them, and otherwise pinned in memory.

use std::collections::BTreeMap;

use ultrakv_cache::{BlockAddress, BlockKey, Listed, Pin, PinOutcome};

use super::CacheHandle;
use crate::clock::Deadline;
use crate::retention::{Limits, RetainError, RetainedChain, RetainedPrompt};
use crate::shard::ShardMsg;
use crate::{Domain, DomainTag, RequestError};

/// The most blocks in one step of the shard.
const STEP_BLOCKS: usize = 1_024;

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

    /// Retains chains of consecutive blocks that this node holds, or renews them. The prompt's service may retain `bytes_max` here.
    ///
    /// # Errors
    /// [`RetainError`]; the prompt is then not retained on this node, unless it was before.
    pub async fn retain(
        &self,
        domain: &Domain,
        prompt: RetainedPrompt,
        chains: &[Vec<BlockKey>],
        bytes_max: u64,
        deadline: Deadline,
    ) -> Result<(), RetainError> {
        if self.disk().is_some_and(|disk| !disk.store().is_writable()) {
            return Err(RetainError::Unavailable);
        }
        let mut sized = Vec::with_capacity(chains.len());
        for chain in chains {
            sized.push(self.sized(domain, chain, prompt.ttl_ms, deadline).await?);
        }
        let limits = Limits {
            service: bytes_max,
            total: self.retained_bytes_max(),
        };
        let (retention, keys, now) = (&self.inner.retention, chains.concat(), self.unix_ms());
        let _changing = retention.changing.lock().await;
        let created =
            retention.with(|table| table.add((prompt, domain.tag), &sized, limits, now))?;
        let mut outcome = Ok(());
        for keys in keys.chunks(STEP_BLOCKS) {
            if outcome.is_ok() {
                outcome = self.protect(domain, keys, deadline).await;
            }
        }
        if outcome.is_err() {
            let mut freed = Vec::new();
            retention.with(|table| {
                created
                    .iter()
                    .for_each(|name| table.release(*name, &mut freed))
            });
            self.unprotect(&freed).await;
        }
        outcome
    }

    /// Pairs blocks with the bytes that they take, if all are here and outlast `ttl_ms`.
    async fn sized(
        &self,
        domain: &Domain,
        keys: &[BlockKey],
        ttl_ms: u64,
        deadline: Deadline,
    ) -> Result<Vec<(BlockKey, u64)>, RetainError> {
        let (now, mut sized) = (self.block_shard().clock.now(), Vec::new());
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
                let (bytes, _) = found.ok_or(RetainError::NotCached)?;
                sized.push((*key, bytes.next_multiple_of(self.page_bytes().into())));
            }
        }
        Ok(sized)
    }

    async fn protect(
        &self,
        domain: &Domain,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<(), RetainError> {
        let Some(disk) = self.disk() else {
            let addresses = addresses_of(keys);
            let outcomes = self.pin(domain, &addresses, Pin::Hard, deadline).await?;
            return outcomes.into_iter().try_for_each(|outcome| match outcome {
                PinOutcome::Done => Ok(()),
                PinOutcome::Absent => Err(RetainError::NotCached),
                PinOutcome::QuotaFull => Err(RetainError::Full),
            });
        };
        let absent = Vec::from_iter(keys.iter().copied().filter(|key| disk.find(key).is_none()));
        for block in absent.iter().filter_map(|key| self.on_gpu(domain, key)) {
            Box::pin(self.copy_to_host(&block, deadline)).await;
        }
        self.call_block_shard(absent, deadline, ShardMsg::PersistKeys)
            .await?;
        let is_on_disk = keys.iter().all(|key| disk.find(key).is_some());
        is_on_disk.then_some(()).ok_or(RetainError::NotCached)
    }

    /// Unpins blocks. It has no deadline, because nothing would repeat it.
    async fn unprotect(&self, keys: &[BlockKey]) {
        let shard = self.block_shard();
        for keys in keys.chunks(STEP_BLOCKS).filter(|_| self.disk().is_none()) {
            if let Ok(permit) = shard.gate.order() {
                let request = (keys.to_vec(), Pin::None);
                // A shard that has stopped has no pins.
                let _stopped = shard
                    .call(&permit, request, Deadline::NEVER, ShardMsg::Pin)
                    .await;
            }
        }
    }

    /// Releases the chains that match by their last block, prompt, domain and whether they are pinned. Returns their number.
    pub async fn release_retained(
        &self,
        is_match: impl Fn(&BlockKey, &RetainedPrompt, DomainTag, bool) -> bool,
    ) -> usize {
        let retention = &self.inner.retention;
        let _changing = retention.changing.lock().await;
        let (count, freed) = retention.with(|table| table.release_where(is_match));
        self.unprotect(&freed).await;
        count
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

    /// The pin for a copy of a block. That of a retained block ends with its hold, which a copy does not have.
    #[must_use]
    pub fn pin_of_copy(&self, block: &Listed) -> Pin {
        match block.pin {
            Pin::Hard if self.disk().is_none() && self.is_retained(&block.key) => Pin::None,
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
