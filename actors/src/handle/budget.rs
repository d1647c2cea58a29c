//! Changes the node's budget and eviction policy at run time.
//!
//! These commands are admitted even when clients hold all permits, and they survive shard restarts. They do not survive the
//! process: the next one starts from the settings.

use futures::future::try_join_all;
use parking_lot::Mutex;
use ultrakv_base::to_u64;
use ultrakv_cache::{Budget, Fit, PolicyKind};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::plan::{NodePlan, block_bytes_max, budgets};
use crate::shard::ShardMsg;

/// The node's limits, and how they are divided among its shards.
#[derive(Debug)]
pub(crate) struct NodeLimits {
    budget: Mutex<Budget>,
    shards: usize,
    page_bytes: u32,
    /// The largest budget that the memory can hold.
    capacity_bytes: u64,
    /// A lock that serializes changes of the node's budget and eviction policy.
    changing: tokio::sync::Mutex<()>,
}

impl NodeLimits {
    /// The budget may grow to `growth` times that of the plan.
    pub(crate) fn new(plan: &NodePlan, growth: u64) -> Self {
        Self {
            budget: Mutex::new(plan.budget),
            shards: plan.devices.len(),
            page_bytes: plan.page_bytes,
            capacity_bytes: plan.budget.bytes_max.saturating_mul(growth),
            changing: tokio::sync::Mutex::default(),
        }
    }
}

/// Why a budget change failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BudgetError {
    /// The requested budget is less than a page for each shard.
    #[error("a budget of {bytes} bytes is below the minimum of {bytes_min}, one page per shard")]
    TooSmall {
        /// The requested cache budget, in bytes.
        bytes: u64,
        /// The smallest possible budget.
        bytes_min: u64,
    },
    /// The requested budget is more than the arenas that were created at startup can hold.
    #[error(
        "a budget of {bytes} bytes exceeds {bytes_max}, the most this node can grow to without a restart"
    )]
    TooLarge {
        /// The requested cache budget, in bytes.
        bytes: u64,
        /// The largest possible budget.
        bytes_max: u64,
    },
    /// The entry budget exceeds the total budget.
    #[error("an entry budget of {entry_bytes} bytes exceeds the total budget of {bytes}")]
    Entries {
        /// The requested entry budget.
        entry_bytes: u64,
        /// The requested total budget.
        bytes: u64,
    },
    /// Data that cannot be evicted exceeds the requested budget.
    #[error(
        "hard-pinned blocks, their ancestors or kept entries exceed the requested budget on shard {shard}"
    )]
    Pinned {
        /// The first shard whose unevictable data exceeds the budget.
        shard: usize,
    },
    /// A shard did not reply. If the new limits were already accepted, they still take effect.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl BudgetError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::TooSmall { .. } => "budget_too_small",
            Self::TooLarge { .. } => "budget_too_large",
            Self::Entries { .. } => "budget_contradiction",
            Self::Pinned { .. } => "budget_pinned",
            Self::Request(error) => error.code(),
        }
    }
}

impl CacheHandle {
    /// Returns the limits that were last set. Shards may still be converging to them.
    #[must_use]
    pub fn budget(&self) -> Budget {
        *self.inner.limits.budget.lock()
    }

    /// The node's budget in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.budget().bytes_max
    }

    /// The largest block that every API stores.
    #[must_use]
    pub fn block_bytes_max(&self) -> u64 {
        block_bytes_max(self.bytes_max())
    }

    /// Returns the byte budget of the shard that holds the blocks, which equals the node's budget.
    #[must_use]
    pub fn shard_bytes_min(&self) -> u64 {
        self.bytes_max()
    }

    /// Returns the node's token budget; `None` if only bytes are limited.
    #[must_use]
    pub fn tokens_max(&self) -> Option<u64> {
        self.budget().tokens_max
    }

    /// Sets the node's limits on bytes, tokens and entries until the process ends. Each shard evicts only what no longer fits; if
    /// readers hold too much, it continues as they release it. Returns whether all shards already fit.
    ///
    /// # Errors
    /// If the limits are not possible, in which case nothing has changed. If a shard times out after they were accepted, they still
    /// take effect.
    pub async fn set_budget(
        &self,
        budget: Budget,
        deadline: Deadline,
    ) -> Result<bool, BudgetError> {
        let limits = &self.inner.limits;
        let _changing = limits.changing.lock().await;
        limits.check(&budget)?;
        let parts = budgets(&budget, limits.shards, limits.page_bytes);
        let shards = || self.inner.shards.iter();
        // Check all shards before any of them evicts a block.
        let requests = shards().zip(&parts).map(|(shard, part)| async move {
            let permit = shard.gate.order()?;
            let may_shrink = shard.call(&permit, *part, deadline, ShardMsg::MayShrinkTo);
            match may_shrink.await {
                Ok(true) | Err(RequestError::Stopped) => Ok(()),
                Ok(false) => Err(BudgetError::Pinned { shard: shard.index }),
                Err(error) => Err(error.into()),
            }
        });
        try_join_all(requests).await?;

        *limits.budget.lock() = budget;
        for (shard, part) in shards().zip(parts) {
            shard.update_settings(|orders| orders.budget = part);
        }
        let mut is_done = true;
        // The block shard last, since it gets what the others leave.
        for shard in shards().rev() {
            let permit = shard.gate.order()?;
            match shard.call(&permit, (), deadline, ShardMsg::Resize).await {
                Ok(fit) => is_done &= fit == Fit::Whole,
                // The next incarnation starts with the new limits.
                Err(RequestError::Stopped) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(is_done)
    }

    /// Returns the eviction policy that was last set.
    #[must_use]
    pub fn policy(&self) -> PolicyKind {
        let first = self.inner.shards.first();
        first.map_or(PolicyKind::LRU, |shard| shard.settings().policy)
    }

    /// Sets every shard's eviction policy until the process ends. The new policy receives all cached blocks, next victim first; the
    /// old policy's statistics are discarded. Returns the number of blocks handed over.
    ///
    /// # Errors
    /// If a shard times out; it still switches.
    pub async fn set_policy(
        &self,
        policy: PolicyKind,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        let _changing = self.inner.limits.changing.lock().await;
        let shards = || self.inner.shards.iter();
        shards().for_each(|shard| shard.update_settings(|orders| orders.policy = policy));
        let requests = shards().map(|shard| async move {
            let permit = shard.gate.order()?;
            match shard.call(&permit, (), deadline, ShardMsg::Adopt).await {
                // The next incarnation starts empty, with the new policy.
                Err(RequestError::Stopped) => Ok(0),
                adopted => adopted,
            }
        });
        let adopted = try_join_all(requests).await?;
        Ok(adopted.into_iter().sum())
    }
}

impl NodeLimits {
    fn check(&self, budget: &Budget) -> Result<(), BudgetError> {
        let bytes = budget.bytes_max;
        let entry_bytes = budget.entry_bytes_max;
        let shards = to_u64(self.shards);
        let bytes_min = shards.saturating_mul(u64::from(self.page_bytes));
        let bytes_max = self.capacity_bytes;
        if bytes < bytes_min {
            return Err(BudgetError::TooSmall { bytes, bytes_min });
        }
        if bytes > bytes_max {
            return Err(BudgetError::TooLarge { bytes, bytes_max });
        }
        if entry_bytes > bytes {
            return Err(BudgetError::Entries { entry_bytes, bytes });
        }
        Ok(())
    }
}
