//! Demotion: evicting a block by lending it to a lower tier.
//!
//! The block leaves every table at once, but its pages stay in use until the tier releases the lease. Eviction counts them as
//! free already, and a writer that needs them is told to come back.

use std::collections::BTreeMap;

use super::Shard;
use super::room::Need;
use crate::budget::Usage;
use crate::effect::{Lent, Listed};
use crate::event::{ArenaId, LeaseId};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::lease::{Claim, Claims, Holding};
use crate::quota::DomainUse;

/// A waiting writer demotes room for up to this many blocks like its own, and at most this fraction of the limit.
const BATCH: u64 = 32;

/// What becomes of victims.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Demotion {
    /// They are dropped.
    #[default]
    Off,
    /// Those of [`crate::Event::Evict`] are demoted; a reservation drops its own.
    Background,
    /// A reservation demotes its victims too, and is refused with `NoRoom` until enough pages are free.
    Always,
}

/// A block that was evicted and is lent to the lower tier.
#[derive(Clone, Debug, PartialEq)]
pub struct Demoted {
    /// What it was.
    pub block: Listed,
    /// Its pages.
    pub lent: Lent,
}

#[derive(Debug, Default)]
pub(super) struct Demoting {
    pub(super) mode: Demotion,
    untaken: Vec<Demoted>,
    /// The arena, bytes and tokens of each block that is still lent, and their sums.
    leases: BTreeMap<LeaseId, (ArenaId, u64, u64)>,
    bytes: u64,
    tokens: u64,
    /// Victims that were dropped since the last call of `take_demoted`.
    pub(super) dropped: u64,
    /// The runs of blocks whose parents do not lead to it, because the lower tier has them.
    pub(super) runs: BTreeMap<u32, BlockKey>,
}

impl Demoting {
    pub(super) fn release(&mut self, lease: LeaseId) {
        if let Some((_, bytes, tokens)) = self.leases.remove(&lease) {
            self.bytes -= bytes;
            self.tokens -= tokens;
        }
    }
}

impl Shard {
    /// Sets what becomes of victims from the next event on.
    pub const fn set_demotion(&mut self, mode: Demotion) {
        self.demoting.mode = mode;
    }

    /// The blocks that were demoted since the last call, and the number of victims that were dropped instead.
    pub fn take_demoted(&mut self) -> (Vec<Demoted>, u64) {
        let Demoting {
            untaken, dropped, ..
        } = &mut self.demoting;
        (std::mem::take(untaken), std::mem::take(dropped))
    }

    /// The bytes that the lower tier still has to release.
    pub const fn demoting_bytes(&self) -> u64 {
        self.demoting.bytes
    }

    /// The bytes and tokens that will be in use when the lower tier has released its blocks.
    pub const fn usage_after_demotion(&self) -> Usage {
        Usage {
            bytes: self.usage.bytes - self.demoting.bytes,
            tokens: self.usage.tokens - self.demoting.tokens,
            ..self.usage
        }
    }

    /// Evicts a victim, by demotion if that is on. Returns the bytes and tokens that it frees, now or later.
    pub(super) fn demote(&mut self, id: BlockId) -> (u64, u64) {
        if self.demoting.mode == Demotion::Off {
            return self.evict_victim(id);
        }
        let (block, extents) = (
            self.listed(id),
            self.table.extents(id, self.config.page_bytes),
        );
        // Not `claim`, which would suspend the block in the policy that is about to evict it.
        let record = &mut self.table.records[id.0];
        record.leases += 1;
        let holding = Holding {
            arena: record.arena,
            first: record.first(),
        };
        let (header, tokens) = (record.header(), u64::from(record.tokens()));
        let lease = self
            .leases
            .open(Claims::One(Claim { block: id, holding }), None);
        let bytes = self.bytes_of(&extents);
        self.drop_block(id, true);
        self.counted.evicted += 1;
        let (arena, ttl_ms, demoting) = (block.arena, block.ttl_ms, &mut self.demoting);
        demoting.leases.insert(lease, (arena, bytes, tokens));
        demoting.bytes += bytes;
        demoting.tokens += tokens;
        let lent = Lent {
            lease,
            header,
            arena,
            ttl_ms,
            extents,
        };
        demoting.untaken.push(Demoted { block, lent });
        (bytes, tokens)
    }

    /// Whether a writer has to wait for demotions; starts as many as it needs. Admission is not asked, since with a lower tier
    /// no victim is lost. For the same reason the parent may go, last, so that a chain can be longer than the shard.
    pub(super) fn awaits_demotion(
        &mut self,
        arena: ArenaId,
        need: &Need,
        parent: Option<BlockId>,
    ) -> bool {
        if self.demoting.mode != Demotion::Always {
            return false;
        }
        let is_over_quota = self.lacks_own_room(arena, need.bytes, need.tokens);
        let quota = self.quotas.get(arena).map(|account| account.quota);
        let is_hopeless = quota
            .is_some_and(|quota| DomainUse::default().exceeds(&quota, need.bytes, need.tokens));
        if is_hopeless || !is_over_quota && self.fits(need) {
            return false;
        }
        let (mut bytes, mut limit) = (self.demoting.bytes, self.budget.bytes_max);
        if let Some(quota) = quota.filter(|_| is_over_quota) {
            limit = quota.bytes_max.min(limit);
            let own = self
                .demoting
                .leases
                .values()
                .filter(|lease| lease.0 == arena);
            bytes = own.map(|lease| lease.1).sum();
        }
        // No watermark runs ahead of a quota or of the limit on blocks, so a writer makes room for its successors too.
        let goal = need
            .bytes
            .saturating_mul(BATCH)
            .min(limit / BATCH)
            .max(need.bytes);
        let mut spared = parent;
        while bytes < goal {
            let victim = match is_over_quota {
                true => self.own_victim(arena, spared),
                false => self.victim(None, spared),
            };
            match victim {
                Some(victim) => bytes += self.demote(victim).0,
                None if bytes < need.bytes && spared.take().is_some() => {}
                None => break,
            }
        }
        bytes > 0
    }
}
