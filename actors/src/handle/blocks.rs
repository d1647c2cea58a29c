//! Block operations on the handle: count, lease, pin and remove.

use async_recursion::async_recursion as boxed;
use ultrakv_cache::{BlockAddress, BlockKey, Pin, PinOutcome};

use super::CacheHandle;
use super::disk::Reading;
use crate::clock::Deadline;
use crate::shard::{BlockLease, BlockPage, GetBlocks, LeasedBlock, LentBlock, ShardMsg, ShardPort};
use crate::{Domain, RequestError};

/// The most blocks whose presence one step of the shard checks.
const STEP_BLOCKS: usize = 8_192;

impl CacheHandle {
    /// Returns how many leading blocks of a chain are on this node. This is only a hint: without a lease they may be evicted at once.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped; the caller then computes the blocks as on a miss.
    pub async fn match_prefix(
        &self,
        _domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        if self.has_other_tiers() {
            let is_here = self.contains(chain, deadline).await?;
            return Ok(is_here.into_iter().take_while(|is| *is).count());
        }
        let watch = self.block_shard().clock.stopwatch();
        let held = self
            .call_block_shard(keys(chain), deadline, ShardMsg::Match)
            .await?;
        self.inner.seconds.match_prefix.record(watch.elapsed());
        Ok(held)
    }

    /// Leases these blocks, in order; `None` for each that is missing.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped; the caller then treats all as missing.
    pub async fn get(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        self.lend(domain, addresses, true, deadline)
            .await
            .map(whole)
    }

    /// Leases those of these blocks that are in memory, to inspect or retain them. It does not count as a use.
    pub async fn hold(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let leases = self
            .lend_resident(domain, addresses, false, deadline)
            .await?;
        Ok(leases
            .into_iter()
            .map(|it| it.map(BlockLease::into_held))
            .collect())
    }

    /// As [`CacheHandle::get`], for copying blocks elsewhere: it does not count as a use, and promotes nothing.
    pub async fn peek(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let leases = self
            .lend_anywhere(domain, addresses, Reading::Copy, deadline)
            .await?;
        Ok(whole(leases))
    }

    /// Returns which of these blocks are in any tier of this node. It leases nothing and does not count as a use.
    pub async fn contains(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        if !self.has_other_tiers() {
            return self.are_resident(addresses, deadline).await;
        }
        // From the top down: a block that is demoted in between is found below, and a promoted one stays there.
        let mut is_here = Vec::with_capacity(addresses.len());
        for address in addresses {
            is_here.push(self.inner.gpus.find(&address.key).is_some());
        }
        let resident = self.are_resident(addresses, deadline).await?;
        for ((is_here, is_resident), address) in is_here.iter_mut().zip(resident).zip(addresses) {
            *is_here =
                *is_here || is_resident || self.payload_bytes_outside(&address.key).is_some();
        }
        Ok(is_here)
    }

    /// Returns which of these blocks are in host memory. It does not count as a use.
    pub async fn are_resident(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let mut is_resident = Vec::with_capacity(addresses.len());
        for step in addresses.chunks(STEP_BLOCKS) {
            let found = self.call_block_shard(keys(step), deadline, ShardMsg::Contains);
            is_resident.extend(found.await?);
        }
        Ok(is_resident)
    }

    /// As [`CacheHandle::get`], without copying blocks that lie in several extents. Unless `is_use`, the read is not reported to
    /// the eviction policy.
    pub async fn lend(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let reading = if is_use {
            Reading::Use
        } else {
            Reading::Counted
        };
        let leases = self
            .lend_anywhere(domain, addresses, reading, deadline)
            .await?;
        if is_use {
            let found = addresses.iter().zip(&leases);
            let found = found.filter_map(|(address, lease)| lease.as_ref().and(Some(address)));
            self.promote_to_gpu(domain, found, None);
        }
        Ok(leases)
    }

    /// Counts one use of blocks that will be read in parts, and returns which of them are in host memory.
    pub async fn touch(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let is_resident = self.count_use(addresses, deadline).await?;
        self.promote_to_gpu(domain, addresses.iter(), None);
        Ok(is_resident)
    }

    /// As [`CacheHandle::touch`], but promotes nothing to a GPU.
    pub async fn count_use(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let is_resident = self
            .call_block_shard(keys(addresses), deadline, ShardMsg::Use)
            .await?;
        self.inner.retention.renew(addresses, || self.unix_ms());
        if let Some(disk) = self.disk() {
            disk.begin_load(addresses, &is_resident);
        }
        Ok(is_resident)
    }

    /// Like [`CacheHandle::lend`], but reads only blocks in host memory.
    pub async fn lend_resident(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let shard = self.block_shard();
        let watch = shard.clock.stopwatch();
        let wanted = GetBlocks {
            arena: domain.arena,
            keys: keys(addresses),
            is_use,
        };
        let lent = self
            .call_block_shard(wanted, deadline, ShardMsg::Get)
            .await?;
        self.inner.seconds.get.record(watch.elapsed());
        if is_use {
            self.inner.retention.renew(addresses, || self.unix_ms());
        }
        let mut leases = Vec::from_iter(lent.blocks.into_iter().map(|lent| open(shard, lent?)));
        if !lent.unverified.is_empty() {
            self.verify_restored(addresses, &mut leases, &lent.unverified, deadline)
                .await;
        }
        Ok(leases)
    }

    /// Returns which of these blocks are present, and keeps each of those for `ms` milliseconds (at most the node's limit), even if
    /// the caller goes away.
    ///
    /// # Errors
    /// As [`CacheHandle::get`]; some blocks may still be leased.
    pub async fn lease(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        ms: u32,
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let wanted = (domain.arena, keys(addresses), ms);
        let mut held = self
            .call_block_shard(wanted, deadline, ShardMsg::Lease)
            .await?;
        if self.has_other_tiers() {
            for (is_held, address) in held.iter_mut().zip(addresses) {
                *is_held = *is_held || self.holds_outside(domain, &address.key, true);
            }
        }
        Ok(held)
    }

    /// Lists at most `blocks_max` of a shard's blocks from a cursor (0, then the previous page's). It is admitted even when clients
    /// hold all permits. [`CacheHandle::next_part`] returns the numbers of the other tiers.
    ///
    /// Paging from the first page to the last yields every block that was present throughout exactly once.
    ///
    /// # Errors
    /// If the shard is busy, timed out or stopped.
    pub async fn list_blocks(
        &self,
        shard: usize,
        from: u32,
        blocks_max: u32,
        deadline: Deadline,
    ) -> Result<BlockPage, RequestError> {
        if let Some(disk) = self.disk_at(shard) {
            return disk.list(from, blocks_max, deadline).await;
        }
        if let Some(gpu) = self.inner.gpus.numbered(shard) {
            return gpu.list(from, blocks_max, false);
        }
        let shard = self.shard(shard)?;
        let permit = shard.gate.order()?;
        let page = shard.call(&permit, (from, blocks_max), deadline, ShardMsg::List);
        page.await
    }

    /// Makes a shard report its blocks to its watcher, paged as in [`CacheHandle::list_blocks`]. This runs within a shard step, so
    /// it stays in order with the watcher's other events.
    pub async fn tell_blocks(
        &self,
        shard: usize,
        from: u32,
        blocks_max: u32,
        deadline: Deadline,
    ) -> Result<BlockPage, RequestError> {
        if let Some(disk) = self.disk_at(shard) {
            return disk.announce(from, blocks_max);
        }
        if let Some(gpu) = self.inner.gpus.numbered(shard) {
            return gpu.list(from, blocks_max, true);
        }
        let shard = self.shard(shard)?;
        let permit = shard.gate.order()?;
        let page = shard.call(&permit, (from, blocks_max), deadline, ShardMsg::Announce);
        page.await
    }

    /// Changes the pins of blocks, and returns each outcome in order.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped; some pins may have changed.
    pub async fn pin(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        pin: Pin,
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, RequestError> {
        let mut outcomes = self.pin_resident(addresses, pin, deadline).await?;
        for (outcome, address) in outcomes.iter_mut().zip(addresses) {
            // One at a time, or a promotion could evict the block before it.
            if *outcome == PinOutcome::Absent
                && pin != Pin::None
                && self.bring_to_host(domain, *address, deadline).await?
            {
                let pinned = self.pin_resident(&[*address], pin, deadline).await?;
                *outcome = pinned.first().copied().unwrap_or(PinOutcome::Absent);
            }
        }
        Ok(outcomes)
    }

    #[boxed]
    async fn pin_resident(
        &self,
        addresses: &[BlockAddress],
        pin: Pin,
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, RequestError> {
        self.call_block_shard((keys(addresses), pin), deadline, ShardMsg::Pin)
            .await
    }

    /// Hints that a chain will be used in about `ms` milliseconds. The hint is recorded on the chain's last present block, which
    /// also keeps its ancestors.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped; the hint may still have been recorded.
    pub async fn expect(
        &self,
        _domain: &Domain,
        addresses: &[BlockAddress],
        ms: u64,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        self.call_block_shard((keys(addresses), ms), deadline, ShardMsg::Expect)
            .await
    }

    /// Drops these blocks from host memory, in order, and returns those that it dropped. Like a policy, it skips blocks that are
    /// hard-pinned, leased or have successors. Copies in other tiers stay.
    pub async fn evict_chosen(
        &self,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        shard
            .call(&permit, keys.to_vec(), deadline, ShardMsg::EvictChosen)
            .await
    }
}

pub(super) fn keys(addresses: &[BlockAddress]) -> Vec<BlockKey> {
    addresses.iter().map(|address| address.key).collect()
}

/// Converts each lease to a block with a contiguous payload.
fn whole(leases: Vec<Option<BlockLease>>) -> Vec<Option<LeasedBlock>> {
    let leases = leases.into_iter();
    leases.map(|lease| lease.map(LeasedBlock::from)).collect()
}

/// Opens a lent block for its reader; a device failure makes it a miss.
fn open(shard: &ShardPort, lent: LentBlock) -> Option<BlockLease> {
    match lent.open() {
        Ok(block) => block,
        Err(error) => {
            shard.tier_failed("failed to read a block", &error);
            None
        }
    }
}
