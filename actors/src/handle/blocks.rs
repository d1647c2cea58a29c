//! Block operations on the handle: count, lease, pin and remove.

use ultrakv_cache::{BlockAddress, BlockKey, Pin, PinOutcome, Tips};

use super::CacheHandle;
use crate::clock::Deadline;
use crate::shard::{BlockLease, BlockPage, LeasedBlock, LentBlock, ShardMsg, ShardPort, Wanted};
use crate::{Domain, RequestError};

impl CacheHandle {
    /// How many leading blocks of a chain are here. A hint: without a lease they may go at once.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped; the caller computes the blocks as
    /// if none were here.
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
            .ask_blocks(keys(chain), deadline, ShardMsg::Match)
            .await?;
        self.inner.seconds.match_prefix.record(watch.elapsed());
        Ok(held)
    }

    /// Each of these blocks, where it is here, in order.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped; the caller treats all as missing.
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

    /// Those of these blocks that are in memory, for whoever only wants to know of them or to keep them: it counts as no use.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
    pub async fn hold(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        self.lend_resident(domain, addresses, false, deadline)
            .await
            .map(whole)
    }

    /// As [`CacheHandle::get`], for copying blocks elsewhere: it counts as no use, and promotes nothing.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
    pub async fn peek(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let (leases, _) = self
            .lend_anywhere(domain, addresses, false, deadline)
            .await?;
        Ok(whole(leases))
    }

    /// Which of these blocks are here, in any tier. It leases nothing and counts as no use.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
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

    /// Which of these blocks are in host memory. It counts as no use.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
    pub async fn are_resident(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        self.ask_blocks(keys(addresses), deadline, ShardMsg::Contains)
            .await
    }

    /// As [`CacheHandle::get`], without copying blocks that lie in several extents. Unless `is_use`, the policy in memory does not
    /// hear of it.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
    pub async fn lend(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let (leases, from_disk) = self
            .lend_anywhere(domain, addresses, is_use, deadline)
            .await?;
        self.promote_later(*domain, from_disk);
        if is_use {
            let found = addresses.iter().zip(&leases);
            let found = found.filter_map(|(address, lease)| lease.as_ref().and(Some(address)));
            self.promote_to_gpu(domain, found, None);
        }
        Ok(leases)
    }

    /// As [`CacheHandle::lend`], from host memory only.
    ///
    /// # Errors
    /// As [`CacheHandle::get`].
    pub async fn lend_resident(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let shard = self.block_shard();
        let watch = shard.clock.stopwatch();
        let wanted = Wanted {
            arena: domain.arena,
            keys: keys(addresses),
            is_use,
        };
        let lent = self.ask_blocks(wanted, deadline, ShardMsg::Get).await?;
        self.inner.seconds.get.record(watch.elapsed());
        Ok(lent.into_iter().map(|lent| open(shard, lent?)).collect())
    }

    /// Which of these blocks are here. Each that is stays for `ms` milliseconds, at most for as long as the node allows,
    /// whatever becomes of the caller.
    ///
    /// # Errors
    /// As [`CacheHandle::get`]; some blocks may stay all the same.
    pub async fn lease(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        ms: u32,
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let wanted = (domain.arena, keys(addresses), ms);
        let mut held = self.ask_blocks(wanted, deadline, ShardMsg::Lease).await?;
        if self.has_other_tiers() {
            for (is_held, address) in held.iter_mut().zip(addresses) {
                *is_held = *is_held || self.holds_outside(domain, &address.key, true);
            }
        }
        Ok(held)
    }

    /// Blocks that a shard holds, from a number on (0, then what the last page said), at most `blocks_max`. An order.
    /// [`CacheHandle::next_part`] gives the numbers of the other tiers.
    ///
    /// Whoever goes from the first page to the last sees every block that was there all the while, once.
    ///
    /// # Errors
    /// When the shard is busy, did not answer in time, or stopped.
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
        let page = shard.ask(&permit, (from, blocks_max), deadline, ShardMsg::List);
        page.await
    }

    /// Has a shard tell its watcher of the blocks that it holds, as [`CacheHandle::list_blocks`] would list them: in its
    /// turn, so that what the watcher hears of them before and after stays in order.
    ///
    /// # Errors
    /// As [`CacheHandle::list_blocks`].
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
        let page = shard.ask(&permit, (from, blocks_max), deadline, ShardMsg::Tell);
        page.await
    }

    /// Changes the pins of blocks. Gives what became of each, in order.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped; some pins may have changed.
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

    async fn pin_resident(
        &self,
        addresses: &[BlockAddress],
        pin: Pin,
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, RequestError> {
        self.ask_blocks((keys(addresses), pin), deadline, ShardMsg::Pin)
            .await
    }

    /// Says that a chain is expected to be used in about so many milliseconds. A hint: its last block that is here is
    /// remembered, and what leads to it stays with it.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped; some may have heard of it.
    pub async fn expect(
        &self,
        _domain: &Domain,
        addresses: &[BlockAddress],
        ms: u64,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        self.ask_blocks((keys(addresses), ms), deadline, ShardMsg::Expect)
            .await
    }

    /// Drops blocks, whatever their pins, from every tier. Gives how many there were.
    ///
    /// # Errors
    /// When a shard is busy, did not answer in time, or stopped; some blocks may be gone.
    pub async fn remove(
        &self,
        _domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.remove_anywhere(addresses, deadline).await
    }

    /// Drops these blocks from host memory, in order, and returns those that it dropped. Like a policy, it skips blocks that are
    /// hard-pinned, leased or have successors. Copies in other tiers stay.
    ///
    /// # Errors
    /// As [`CacheHandle::remove`].
    pub async fn evict_chosen(
        &self,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let shard = self.block_shard();
        let permit = shard.gate.order()?;
        shard
            .ask(&permit, keys.to_vec(), deadline, ShardMsg::EvictChosen)
            .await
    }

    /// As [`CacheHandle::remove`], for a caller that does not know their domains.
    ///
    /// # Errors
    /// As [`CacheHandle::remove`].
    pub async fn remove_anywhere(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        if let Some(disk) = self.disk() {
            disk.loaded(deadline).await?;
        }
        // A block that was removed must not look evicted to its successors.
        *self.inner.tips.lock() = Tips::default();
        let removed = self
            .ask_blocks(keys(addresses), deadline, ShardMsg::Remove)
            .await?;
        if let Some(disk) = self.disk() {
            disk.erase(keys(addresses), deadline).await?;
        }
        Ok(usize::try_from(removed).unwrap_or(0))
    }
}

fn keys(addresses: &[BlockAddress]) -> Vec<BlockKey> {
    addresses.iter().map(|address| address.key).collect()
}

/// Each block in one piece.
fn whole(leases: Vec<Option<BlockLease>>) -> Vec<Option<LeasedBlock>> {
    let leases = leases.into_iter();
    leases.map(|lease| lease.map(LeasedBlock::from)).collect()
}

/// A lent block as its reader sees it; a device that fails makes it a miss.
fn open(shard: &ShardPort, lent: LentBlock) -> Option<BlockLease> {
    match lent.open() {
        Ok(block) => block,
        Err(error) => {
            shard.tier_failed("failed to read a block", &error);
            None
        }
    }
}
