//! How the shards of a node share its budget and its quotas.
//!
//! The first shard holds every block, so that the node has one prefix forest and one eviction order however many shards it has. It
//! never touches a payload, so it is no bottleneck. Entries are spread over all shards. Each other shard publishes what its entries
//! take, with some bytes to spare, and the first shard leaves that much of the budget and of each quota unused.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ultrakv_cache::{ArenaId, Budget, Demotion, Event, Quota, Shrink};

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

/// The memory used by one shard's entries.
#[derive(Debug, Default)]
pub(super) struct EntryShare {
    used_bytes: AtomicU64,
    /// The bytes that the shard reserves for its entries: those in use plus a spare margin.
    reserved_bytes: AtomicU64,
    /// The bytes that the shard's entries use in each domain that has a byte quota.
    domains: Mutex<Vec<(ArenaId, u64)>>,
}

impl EntryShare {
    fn spare_bytes(&self) -> u64 {
        let reserved = self.reserved_bytes.load(Ordering::Relaxed);
        reserved.saturating_sub(self.used_bytes.load(Ordering::Relaxed))
    }

    fn of_domain(&self, arena: ArenaId) -> u64 {
        let domains = self.domains.lock();
        let own = domains.iter().find(|(at, _)| *at == arena);
        own.map_or(0, |(_, bytes)| *bytes)
    }
}

impl ShardState {
    fn holds_blocks(&self) -> bool {
        self.link.port.index == BLOCK_SHARD
    }

    fn entry_shards(&self) -> impl Iterator<Item = &ShardPort> {
        let others = self.link.shards.iter().map(AsRef::as_ref);
        others.filter(|port: &&ShardPort| port.index != BLOCK_SHARD)
    }

    fn shard_count(&self) -> u64 {
        u64::try_from(self.link.shards.len()).unwrap_or(u64::MAX)
    }

    /// Returns the part of `budget` that this shard may use.
    pub(super) fn budget_left(&self, budget: Budget) -> Budget {
        let mut taken = self.link.port.residue_bytes();
        if self.holds_blocks() {
            let reserved = self.entry_shards().map(|port| &port.entries.reserved_bytes);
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
        let spare = self.entry_shards().map(|port| port.entries.spare_bytes());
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
        match self.holds_blocks() {
            true => self.budget,
            false => Budget {
                bytes_max: reserved,
                ..self.budget
            },
        }
    }

    /// This shard's part of the node's quotas.
    pub(super) fn quotas_left(&self) -> ShardQuotas {
        let part = |arena: ArenaId, quota: &Quota| match quota.bytes_max {
            u64::MAX => u64::MAX,
            bytes if self.holds_blocks() => {
                let taken = self
                    .entry_shards()
                    .map(|port| port.entries.of_domain(arena));
                bytes.saturating_sub(taken.sum())
            }
            bytes => bytes / self.shard_count(),
        };
        let quotas = self.quotas.iter().map(|(domain, quota)| {
            let bytes_max = part(domain.arena, quota);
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

    /// Publishes the entries' memory use once half of the spare bytes are used or freed, or always with `is_exact`.
    pub(super) fn publish_entries(&self, is_exact: bool) {
        if self.holds_blocks() {
            return;
        }
        let (port, used) = (&self.link.port, self.shard.stats().usage.bytes);
        let published = port.entries.used_bytes.load(Ordering::Relaxed);
        let reserved = port.entries.reserved_bytes.load(Ordering::Relaxed);
        if !is_exact && used.abs_diff(published) <= port.entries.spare_bytes() / 2 {
            return;
        }
        let limited = || self.quotas.iter().filter(|(_, it)| it.bytes_max < u64::MAX);
        let block_shard = self.link.block_shard();
        let spare = limited().map(|(_, quota)| quota.bytes_max / SPARE_OF_QUOTA);
        let spare = spare.fold(
            block_shard.settings().budget.bytes_max / SPARE_OF_BUDGET,
            u64::min,
        );
        let wanted = (used + spare / self.shard_count()).min(self.budget.bytes_max);
        port.entries.used_bytes.store(used, Ordering::Relaxed);
        port.entries.reserved_bytes.store(wanted, Ordering::Relaxed);
        let domains =
            limited().map(|(domain, _)| (domain.arena, self.shard.use_of(domain).entry_bytes));
        let domains: Vec<_> = domains.collect();
        if std::mem::replace(&mut *port.entries.domains.lock(), domains.clone()) != domains {
            block_shard.are_quotas_stale.store(true, Ordering::SeqCst);
        }
        if wanted > reserved
            && !block_shard
                .is_pressure_signaled
                .swap(true, Ordering::SeqCst)
        {
            self.link.eviction.pressure(BLOCK_SHARD);
        }
    }
}
