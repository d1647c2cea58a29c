//! Changes the node's budget and eviction policy at run time.
//!
//! These commands are admitted even when clients hold all permits, and they survive shard restarts. They do not survive the
//! process: the next one starts from the settings.

use futures::future::try_join_all;
use parking_lot::Mutex;
use ultrakv_cache::{Budget, Fit, PolicyKind};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::plan::{BLOCK_BYTES_MAX, GROWTH_MAX, budgets};
use crate::shard::ShardMsg;

/// The whole node's limits, and how they are cut over its shards.
#[derive(Debug)]
pub(crate) struct NodeLimits {
    budget: Mutex<Budget>,
    weights: Vec<u32>,
    page_bytes: u32,
    bytes_at_start: u64,
    /// Locked while a change is under way, so that two of them do not mix.
    changing: tokio::sync::Mutex<()>,
}

impl NodeLimits {
    pub(crate) fn new(budget: Budget, weights: Vec<u32>, page_bytes: u32) -> Self {
        Self {
            budget: Mutex::new(budget),
            weights,
            page_bytes,
            bytes_at_start: budget.bytes_max,
            changing: tokio::sync::Mutex::default(),
        }
    }
}

/// The node's limits stay as they were.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BudgetError {
    /// Less than a page for each shard.
    #[error("a budget of {bytes} bytes is below the minimum of {bytes_min}, one page per shard")]
    TooSmall {
        /// What was asked for.
        bytes: u64,
        /// The least there can be.
        bytes_min: u64,
    },
    /// More than the arenas that were made at the start can take.
    #[error(
        "a budget of {bytes} bytes exceeds {bytes_max}, the most this node can grow to without a restart"
    )]
    TooLarge {
        /// What was asked for.
        bytes: u64,
        /// The most there can be.
        bytes_max: u64,
    },
    /// Entries are a part of all bytes.
    #[error("an entry budget of {entry_bytes} bytes exceeds the total budget of {bytes}")]
    Entries {
        /// What was asked for entries.
        entry_bytes: u64,
        /// What was asked for in all.
        bytes: u64,
    },
    /// What never goes to make room would have to.
    #[error(
        "hard-pinned blocks, their ancestors or kept entries exceed the requested budget on shard {shard}"
    )]
    Pinned {
        /// The first shard that has too many.
        shard: usize,
    },
    /// No answer came; the limits follow all the same if they were taken.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl BudgetError {
    /// A stable name for machines.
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

    /// What the caller can do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::TooSmall { .. } => {
                "request a larger budget, or start the node with fewer shards (cache.devices)"
            }
            Self::TooLarge { .. } => "set cache.bytes_max and restart the node",
            Self::Entries { .. } => "lower entry_bytes together with bytes",
            Self::Pinned { .. } => {
                "unpin blocks or delete entries first, or request a larger budget"
            }
            Self::Request(error) => error.hint(),
        }
    }
}

impl CacheHandle {
    /// The node's limits, as they were last ordered. Shards may be on their way there.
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
        BLOCK_BYTES_MAX.min(self.bytes_max() / 4)
    }

    /// The budget of the shard that holds the blocks, which is the node's.
    #[must_use]
    pub fn shard_bytes_min(&self) -> u64 {
        self.bytes_max()
    }

    /// The node's budget in tokens; none when bytes alone bind.
    #[must_use]
    pub fn tokens_max(&self) -> Option<u64> {
        self.budget().tokens_max
    }

    /// Gives the node other limits of bytes, tokens and entries, for as long as it runs. Each shard evicts what no longer fits, and
    /// no more; where readers hold more than that, it goes on as they leave. Gives whether all is done.
    ///
    /// # Errors
    /// When the limits cannot be had; nothing has changed then. When a shard did not answer in time, they follow all the same.
    pub async fn set_budget(
        &self,
        budget: Budget,
        deadline: Deadline,
    ) -> Result<bool, BudgetError> {
        let limits = &self.inner.limits;
        let _changing = limits.changing.lock().await;
        limits.check(&budget)?;
        let parts = budgets(&budget, &limits.weights, limits.page_bytes);
        let shards = || self.inner.shards.iter();
        // Asked of all before any of them lets a block go.
        let asks = shards().zip(&parts).map(|(shard, part)| async move {
            let permit = shard.gate.order()?;
            let may = shard.ask(&permit, *part, deadline, ShardMsg::MayShrinkTo);
            match may.await {
                Ok(true) | Err(RequestError::Stopped) => Ok(()),
                Ok(false) => Err(BudgetError::Pinned { shard: shard.index }),
                Err(error) => Err(error.into()),
            }
        });
        try_join_all(asks).await?;

        *limits.budget.lock() = budget;
        for (shard, part) in shards().zip(parts) {
            shard.order(|orders| orders.budget = part);
        }
        let mut is_done = true;
        // The block shard last, since it gets what the others leave.
        for shard in shards().rev() {
            let permit = shard.gate.order()?;
            match shard.ask(&permit, (), deadline, ShardMsg::Resize).await {
                Ok(fit) => is_done &= fit == Fit::Whole,
                // The next life begins with the new limits.
                Err(RequestError::Stopped) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(is_done)
    }

    /// The order of eviction, as it was last ordered.
    #[must_use]
    pub fn policy(&self) -> PolicyKind {
        let first = self.inner.shards.first();
        first.map_or(PolicyKind::LRU, |shard| shard.orders().policy)
    }

    /// Gives every shard another order of eviction, for as long as the node runs. The new policy is told of every block that is
    /// there, the one that would go first earliest; what the old one had counted is gone. Gives how many blocks it was told of.
    ///
    /// # Errors
    /// When a shard did not answer in time; it follows all the same.
    pub async fn set_policy(
        &self,
        policy: PolicyKind,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        let _changing = self.inner.limits.changing.lock().await;
        let shards = || self.inner.shards.iter();
        shards().for_each(|shard| shard.order(|orders| orders.policy = policy));
        let asks = shards().map(|shard| async move {
            let permit = shard.gate.order()?;
            match shard.ask(&permit, (), deadline, ShardMsg::Adopt).await {
                // The next life begins with it, and without a block.
                Err(RequestError::Stopped) => Ok(0),
                told => told,
            }
        });
        let told = try_join_all(asks).await?;
        Ok(told.into_iter().sum())
    }
}

impl NodeLimits {
    fn check(&self, budget: &Budget) -> Result<(), BudgetError> {
        let (bytes, entry_bytes) = (budget.bytes_max, budget.entry_bytes_max);
        let shards = u64::try_from(self.weights.len()).unwrap_or(u64::MAX);
        let bytes_min = shards.saturating_mul(u64::from(self.page_bytes));
        let bytes_max = self.bytes_at_start.saturating_mul(GROWTH_MAX);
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
