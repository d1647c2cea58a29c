//! Budget loans between shards, so that the maximum block size does not depend on the number of shards.
//!
//! A block is stored in the shard that its run hashes to. If it would take more than half of that shard, the shard borrows the
//! block's size from all shards, which evict what no longer fits. The loan ends when the block is gone, or when newer loans need
//! the capacity. The shards' budgets always sum to the node's.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ultrakv_cache::{ArenaId, BlockAddress, Budget, PutRefusal};

use super::{BlockPut, BudgetError, CacheHandle, Inner, PutError};
use crate::RequestError;
use crate::clock::{Clock, Deadline};
use crate::plan::{budgets, is_oversize};
use crate::shard::ShardPort;

/// How often a loan's block is looked for.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Keeps a loan while its block is being written.
pub(super) type LoanInUse = Arc<()>;

#[derive(Clone, Debug)]
struct Loan {
    shard: usize,
    address: BlockAddress,
    bytes: u64,
    writer: Weak<()>,
}

/// The loans of a node, oldest first. There are fewer than twice as many as shards, since each exceeds half a shard.
#[derive(Clone, Debug, Default)]
pub(super) struct Loans(VecDeque<Loan>);

impl Loans {
    fn bytes(&self) -> u64 {
        self.0.iter().map(|loan| loan.bytes).sum()
    }

    /// An eighth of the budget is never lent: entries and small blocks need some room.
    const fn bytes_max(budget: &Budget) -> u64 {
        budget.bytes_max / 8 * 7
    }

    /// The newest loans that fit a budget.
    pub(super) fn fitted(&self, budget: &Budget) -> Self {
        let mut fitted = self.clone();
        while fitted.bytes() > Self::bytes_max(budget) {
            fitted.0.pop_front();
        }
        fitted
    }

    /// The shards' limits. Those of tokens, entries and pins do not follow the loans.
    pub(super) fn budgets(&self, node: &Budget, weights: &[u32], page_bytes: u32) -> Vec<Budget> {
        let unlent = Budget {
            bytes_max: node.bytes_max - self.bytes(),
            ..*node
        };
        let mut parts = budgets(node, weights, page_bytes);
        let unlent = budgets(&unlent, weights, page_bytes);
        for (index, (part, unlent)) in parts.iter_mut().zip(unlent).enumerate() {
            let own = self.0.iter().filter(|loan| loan.shard == index);
            part.bytes_max = unlent.bytes_max + own.map(|loan| loan.bytes).sum::<u64>();
        }
        parts
    }
}

impl CacheHandle {
    /// Grows a shard's budget for a block, if it is oversize and new.
    pub(super) async fn borrow_for(
        &self,
        shard: &ShardPort,
        arena: ArenaId,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Option<LoanInUse>, PutError> {
        let (bytes, address) = (put.header.payload_bytes, put.address);
        if !is_oversize(bytes, self.shard_bytes_min())
            || bytes > self.block_bytes_max()
            || self.are_resident(&[address], deadline).await? == [true]
        {
            return Ok(None);
        }
        if bytes > self.inner.arenas.quota_bytes(arena) {
            return Err(PutRefusal::Quota.into());
        }
        let mut current = self.inner.limits.loans.lock().await;
        let budget = self.budget();
        // Enough that the block alone does not lift the shard above its low watermark.
        let paged = bytes.next_multiple_of(u64::from(self.page_bytes()));
        let bytes = paged * 1_000 / u64::from(budget.watermark_low.max(1));
        let in_use = LoanInUse::default();
        // Room that was borrowed for writes that came to nothing is used again, so that they cannot empty the cache.
        let mut loans = self.needed(&current, deadline).await?;
        loans.0.retain(|loan| loan.address != address);
        loans.0.push_back(Loan {
            shard: shard.index,
            address,
            bytes: bytes.min(Loans::bytes_max(&budget)),
            writer: Arc::downgrade(&in_use),
        });
        let loans = loans.fitted(&budget);
        let writer = Arc::downgrade(&in_use);
        tokio::spawn(return_loan(
            Arc::downgrade(&self.inner),
            writer,
            shard.clock.clone(),
        ));
        match self.distribute(budget, loans, &mut current, deadline).await {
            Ok(true) => Ok(Some(in_use)),
            Err(BudgetError::Request(error)) => Err(error.into()),
            // Other shards cannot give the room up: their blocks are leased or pinned.
            Ok(false) | Err(_) => Err(PutRefusal::NoRoom.into()),
        }
    }

    /// The loans whose blocks are here or being written.
    async fn needed(&self, loans: &Loans, deadline: Deadline) -> Result<Loans, RequestError> {
        // Writers first: one that ends in between has committed before its block is looked for.
        let is_written: Vec<bool> = loans
            .0
            .iter()
            .map(|loan| loan.writer.strong_count() > 0)
            .collect();
        let addresses: Vec<BlockAddress> = loans.0.iter().map(|loan| loan.address).collect();
        let is_here = self.are_resident(&addresses, deadline).await?;
        let mut is_needed = is_written.into_iter().zip(is_here);
        let mut needed = loans.clone();
        needed
            .0
            .retain(|_| is_needed.next() != Some((false, false)));
        Ok(needed)
    }
}

/// Ends loans that are no longer needed, until that of this writer or the node has ended.
async fn return_loan(inner: Weak<Inner>, writer: Weak<()>, clock: Clock) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some(cache) = inner.upgrade().map(|inner| CacheHandle { inner }) else {
            return;
        };
        let mut current = cache.inner.limits.loans.lock().await;
        if !current.0.iter().any(|loan| loan.writer.ptr_eq(&writer)) {
            return;
        }
        let deadline = clock.deadline(CHECK_EVERY);
        if let Ok(needed) = cache.needed(&current, deadline).await
            && needed.0.len() < current.0.len()
        {
            // If the loans stay, the next round tries again.
            let _ = cache
                .distribute(cache.budget(), needed, &mut current, deadline)
                .await;
        }
    }
}
