//! How much a node can hold of one domain's blocks.

use ultrakv_cache::{ArenaId, DomainLocation, DomainUse, EntryOwner, Quota};
use ultrakv_disk::Share;

use super::budget::Excess;
use super::state::ShardState;

/// Margin below the low watermark, in thousandths of a limit, from which the shard reports itself as full.
const FULL_MARGIN: u16 = 50;

/// The limits on a domain's blocks at one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Bytes of the domain's blocks that fit in memory, by the tightest of the budget and the quota, in bytes, tokens and blocks.
    pub memory_bytes: u64,
    /// The domain's share of the disks that are healthy, and whose write budgets admit blocks.
    pub disk_bytes: u64,
    /// Whether the domain's quota is the tightest limit on its blocks.
    pub is_quota: bool,
    /// Whether new blocks evict others from memory.
    pub is_full: bool,
    /// The bytes that the domain can add before that is so.
    pub free_bytes: u64,
    /// The same in tokens.
    pub free_tokens: u64,
    /// The mean size of the domain's blocks; 0 while there are none.
    pub block_bytes: u64,
}

impl ShardState {
    fn quota_of(&self, arena: ArenaId) -> Option<(DomainLocation, Quota)> {
        let mut quotas = self.quotas.iter();
        quotas.find(|(domain, _)| domain.arena == arena).copied()
    }

    /// The bytes of a domain's blocks that its quota allows, and those that the budget does.
    fn limits(&self, used: &DomainUse, quota: &Quota) -> (u64, u64) {
        let token_bytes = used.block_bytes.checked_div(used.tokens);
        let in_bytes = |bytes: u64, tokens: Option<u64>| {
            let by_tokens = tokens
                .zip(token_bytes)
                .map(|(tokens, each)| tokens.saturating_mul(each));
            bytes.min(by_tokens.unwrap_or(u64::MAX))
        };
        let block_bytes = used.block_bytes.checked_div(used.blocks);
        let blocks_max = u64::from(self.budget.blocks_max);
        let by_blocks = block_bytes.map_or(u64::MAX, |each| each.saturating_mul(blocks_max));
        let by_budget = in_bytes(self.budget.bytes_max.min(by_blocks), self.budget.tokens_max);
        (in_bytes(quota.bytes_max, quota.tokens_max), by_budget)
    }

    /// A domain gets the share of the disk tier that its quota has of the memory.
    pub(super) fn disk_share(&self, arena: ArenaId) -> Option<Share> {
        let (domain, quota) = self.quota_of(arena)?;
        let (part, whole) = self.limits(&self.shard.use_of(&domain), &quota);
        (part < whole).then_some(Share { part, whole })
    }

    pub(super) fn capacity(&mut self, arena: ArenaId) -> Capacity {
        self.refresh_quotas();
        let unlimited = DomainLocation {
            arena,
            owner: EntryOwner::default(),
        };
        let (domain, quota) = self.quota_of(arena).unwrap_or((unlimited, Quota::NONE));
        let used = self.shard.use_of(&domain);
        let (by_quota, by_budget) = self.limits(&used, &quota);
        let block_bytes = used.block_bytes.checked_div(used.blocks).unwrap_or(0);
        let blocks_max = u64::from(self.budget.blocks_max);
        let usage = self.shard.stats().usage;
        let level = self.budget.watermark_low.saturating_sub(FULL_MARGIN);
        let is_quota_used =
            used.block_bytes + used.entry_bytes + block_bytes > by_quota - by_quota / 10;
        let free = |limit: u64, used: u64| (limit / 1000 * u64::from(level)).saturating_sub(used);
        let free_tokens = |limit: Option<u64>, used| free(limit.unwrap_or(u64::MAX), used);
        let disk = self.link.disk.as_ref();
        let disk_bytes = disk.map_or(0, |disk| disk.store().capacity_bytes());
        Capacity {
            memory_bytes: by_budget.min(by_quota),
            disk_bytes: self
                .disk_share(arena)
                .map_or(disk_bytes, |it| it.of(disk_bytes)),
            is_quota: by_quota < by_budget,
            is_full: is_quota_used
                || u64::from(usage.blocks) * 1000 > blocks_max * u64::from(level)
                || !Excess::above(&usage, &self.budget, level).is_none(),
            free_bytes: free(self.budget.bytes_max, usage.bytes)
                .min(free(quota.bytes_max, used.block_bytes + used.entry_bytes)),
            free_tokens: free_tokens(self.budget.tokens_max, usage.tokens)
                .min(free_tokens(quota.tokens_max, used.tokens)),
            block_bytes,
        }
    }
}
