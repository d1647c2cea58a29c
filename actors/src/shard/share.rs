//! How the shards of a node share its budget and its quotas.
//!
//! The first shard holds every block, so that the node has one prefix forest and one eviction order however many shards it has. It
//! never touches a payload, so it is no bottleneck. Entries are spread over all shards, and share one budget. Each shard
//! publishes what its entries take. The first leaves that much of the node's budget unused, with some bytes to spare, and likewise
//! of each quota.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ultrakv_base::to_u64;
use ultrakv_cache::{Budget, Demotion, EntryOwner, EntryUsage, Event, Quota, Shrink};

use super::arenas::ShardQuotas;
use super::budget::less_residue;
use super::port::ShardPort;
use super::state::ShardState;

/// The index of the shard that holds the blocks.
pub(crate) const BLOCK_SHARD: usize = 0;

/// The entry shards together reserve at most the budget divided by this as spare bytes, and at most the smallest quota divided by
/// `SPARE_OF_QUOTA`.
const SPARE_OF_BUDGET: u64 = 512;
const SPARE_OF_QUOTA: u64 = 64;
/// Between steps, the shards together leave at most the entry budget divided by this unpublished.
const UNPUBLISHED_OF_ENTRY_BUDGET: u64 = 128;

/// The memory used by one shard's entries.
#[derive(Debug, Default)]
pub(super) struct EntryShare {
    used_bytes: AtomicU64,
    /// The bytes that the shard reserves for its entries: those in use plus a spare margin.
    reserved_bytes: AtomicU64,
    usage: Mutex<EntryUsage>,
}

/// What a shard last published about its entries.
#[derive(Debug, Default)]
pub(super) struct Published {
    usage: EntryUsage,
    /// The change in bytes above which it publishes again.
    step_bytes: u64,
}

impl EntryShare {
    fn spare_bytes(&self) -> u64 {
        let reserved = self.reserved_bytes.load(Ordering::Relaxed);
        reserved.saturating_sub(self.used_bytes.load(Ordering::Relaxed))
    }
}

impl ShardState {
    pub(super) fn holds_blocks(&self) -> bool {
        self.link.port.index == BLOCK_SHARD
    }

    fn other_shards(&self) -> impl Iterator<Item = &ShardPort> {
        let all = self.link.shards.iter().map(AsRef::as_ref);
        all.filter(|port: &&ShardPort| port.index != self.link.port.index)
    }

    fn shard_count(&self) -> u64 {
        to_u64(self.link.shards.len())
    }

    /// Returns the part of `budget` that this shard may use.
    pub(super) fn budget_left(&self, budget: Budget) -> Budget {
        let mut taken = self.link.port.residue_bytes();
        if self.holds_blocks() {
            let reserved = self.other_shards().map(|port| &port.entries.reserved_bytes);
            taken += reserved
                .map(|bytes| bytes.load(Ordering::Relaxed))
                .sum::<u64>();
        } else if self
            .link
            .block_shard()
            .is_pinned_over
            .load(Ordering::Relaxed)
        {
            taken = budget
                .bytes_max
                .saturating_sub(self.shard.stats().usage.bytes);
        }
        less_residue(budget, taken)
    }

    /// Demotes to disk the blocks that occupy bytes which other shards have reserved for entries. Returns limits that still allow those
    /// blocks until they are written, since lower limits would drop them.
    pub(super) fn demote_from_spare(&mut self, budget: Budget) -> Budget {
        let used = self.shard.stats().usage.bytes;
        let spare = self.other_shards().map(|port| port.entries.spare_bytes());
        if !self.holds_blocks()
            || !(1..=spare.sum()).contains(&used.saturating_sub(budget.bytes_max))
            || self.set_demotion(Demotion::Background) == Demotion::Off
        {
            return budget;
        }
        let staying = self.shard.usage_after_demotion().bytes;
        self.call(|ticket| Event::Evict {
            ticket,
            bytes_goal: staying.saturating_sub(budget.bytes_max),
            tokens_goal: 0,
            batch_max: u32::MAX,
            shrink: Shrink::default(),
        });
        Budget {
            bytes_max: used,
            ..budget
        }
    }

    /// The shard's limits for reporting. The bytes of all shards sum to the node's.
    pub(super) fn budget_reported(&self) -> Budget {
        let reserved = self
            .link
            .port
            .entries
            .reserved_bytes
            .load(Ordering::Relaxed);
        if self.holds_blocks() {
            self.budget
        } else {
            Budget {
                bytes_max: reserved,
                ..self.budget
            }
        }
    }

    /// This shard's part of the node's quotas.
    pub(super) fn quotas_left(&self) -> ShardQuotas {
        let part = |owner: &EntryOwner, quota: &Quota| match quota.bytes_max {
            u64::MAX => u64::MAX,
            bytes if self.holds_blocks() => {
                bytes.saturating_sub(self.shard.entry_bytes_elsewhere(owner))
            }
            bytes => self.shard.entry_quota_part(owner, bytes),
        };
        let quotas = self.quotas.iter().map(|(domain, quota)| {
            let bytes_max = part(&domain.owner, quota);
            (
                *domain,
                Quota {
                    bytes_max,
                    ..*quota
                },
            )
        });
        quotas.collect()
    }

    /// Tells the state machine what the other shards have published.
    pub(super) fn follow_other_shards(&mut self) {
        let mut others = EntryUsage::default();
        for port in self.other_shards() {
            others.merge(&port.entries.usage.lock());
        }
        let bytes_max = self.link.port.settings().budget.entry_bytes_max;
        let shards = self.shard_count();
        self.run(|shard, effects| shard.share_entry_budget(bytes_max, shards, others, effects));
    }

    /// Publishes the entries' memory use once it has changed by a step, or always with `is_exact`.
    pub(super) fn publish_entries(&mut self, is_exact: bool) {
        let changed_bytes = self.shard.entry_bytes_changed(&self.published.usage);
        if !is_exact && changed_bytes <= self.published.step_bytes {
            return;
        }
        let usage = self.shard.entry_usage();
        let previous = std::mem::replace(&mut *self.link.port.entries.usage.lock(), usage.clone());
        if previous != usage {
            for port in self.link.shards.iter() {
                port.are_shares_stale.store(true, Ordering::SeqCst);
            }
        }
        let budget = self.link.block_shard().settings().budget;
        let spare = self
            .quotas
            .iter()
            .map(|(_, it)| it.bytes_max / SPARE_OF_QUOTA);
        let spare = spare.fold(budget.bytes_max / SPARE_OF_BUDGET, u64::min);
        let unpublished = (spare / 2).min(budget.entry_bytes_max / UNPUBLISHED_OF_ENTRY_BUDGET);
        self.published = Published {
            usage,
            step_bytes: unpublished / self.shard_count(),
        };
        if !self.holds_blocks() {
            self.reserve_from_blocks(spare / self.shard_count());
        }
    }

    /// Has the block shard leave the bytes of this shard's entries unused, and `spare_bytes` more.
    fn reserve_from_blocks(&self, spare_bytes: u64) {
        let share = &self.link.port.entries;
        let used = self.shard.stats().usage.bytes;
        let wanted = (used + spare_bytes).min(self.budget.bytes_max);
        share.used_bytes.store(used, Ordering::Relaxed);
        let reserved = share.reserved_bytes.swap(wanted, Ordering::Relaxed);
        if wanted > reserved {
            self.link.eviction.check_again(self.link.block_shard());
        }
    }

    /// Whether the data that cannot be evicted fits these limits.
    pub(super) fn may_shrink_to(&mut self, budget: Budget) -> bool {
        self.follow_other_shards();
        self.shard.kept_bytes_on_node() <= budget.entry_bytes_max
            && self.shard.may_shrink_to(self.budget_left(budget))
    }
}
