//! A snapshot of one shard's statistics.

use std::ops::Deref;

use ultrakv_cache::{BlockStatus, Budget, PolicyKind, PolicyStats, ShardStats};

use crate::BootId;

/// A snapshot of one shard's statistics. Dereferences to the cache's [`ShardStats`].
#[derive(Clone, Copy, Debug)]
pub struct ShardReport {
    /// The shard's index.
    pub shard: usize,
    /// The tier of the shard's memory.
    pub tier: &'static str,
    /// The shard's current incarnation. The counters start at zero in each.
    pub boot_id: BootId,
    /// The shard's limits, minus the bytes that readers still hold from an earlier incarnation.
    pub budget: Budget,
    /// The counters of the shard's cache state machine.
    pub stats: ShardStats,
    /// The resident memory of the shard's arenas, as reported by the operating system.
    pub memory_bytes: u64,
    /// The bytes of the shard's memory that readers and writers hold at this moment.
    pub claimed_bytes: u64,
    /// The number of requests in flight at the shard.
    pub permits_used: usize,
}

/// A snapshot of one shard's eviction policy.
#[derive(Clone, Debug)]
pub struct PolicyReport {
    /// The shard's statistics.
    pub report: ShardReport,
    /// The shard's current eviction policy.
    pub policy: PolicyKind,
    /// The eviction policy's statistics.
    pub figures: PolicyStats,
    /// The next victims if nothing changes, in eviction order.
    pub next: Vec<BlockStatus>,
}

impl Deref for ShardReport {
    type Target = ShardStats;

    fn deref(&self) -> &ShardStats {
        &self.stats
    }
}
