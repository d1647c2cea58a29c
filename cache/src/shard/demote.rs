//! Demotion: evicting a block by lending it to a lower tier.
//!
//! The block leaves every table at once, but its pages stay in use until the tier releases the lease. Eviction counts them as
//! free already, and a writer that needs them must retry.

use std::collections::BTreeMap;

use super::Shard;
use super::capacity::Need;
use crate::budget::Usage;
use crate::effect::{Lent, Listed};
use crate::event::{ArenaId, LeaseId};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::lease::{AllocationId, Claim, Claims};
use crate::quota::DomainUse;

/// Batch factor of demotion: a waiting writer demotes this many times its block's size, up to the byte limit divided by this.
const BATCH: u64 = 32;
/// A chain with this many turns is a conversation that has returned. Its first two may be a system prompt and a single question.
const RETURNED_TURN: u8 = 3;

/// Whether evicted blocks are dropped or moved to a slower tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Demotion {
    /// Evicted blocks are dropped.
    #[default]
    Off,
    /// Victims of [`crate::Event::Evict`] are demoted; those of a reservation are dropped.
    Background,
    /// A reservation demotes its victims too, and is refused with `NoRoom` until enough pages are free.
    Always,
}

/// An evicted block that is leased to the lower tier.
#[derive(Clone, Debug, PartialEq)]
pub struct Demoted {
    /// The demoted block's key, position in its chain and other metadata.
    pub block: Listed,
    /// The demoted block's leased pages.
    pub lent: Lent,
    /// Whether the block was hit, or continues a conversation that has returned before.
    pub is_reused: bool,
}

#[derive(Debug, Default)]
pub(super) struct Demoting {
    pub(super) mode: Demotion,
    untaken: Vec<Demoted>,
    /// The arena, bytes and tokens of each demoted block that is still leased, and their sums.
    leases: BTreeMap<LeaseId, (ArenaId, u64, u64)>,
    bytes: u64,
    tokens: u64,
    /// Victims that were dropped since the last call of `take_demoted`.
    pub(super) dropped: u64,
    /// The first key of the run of each block whose parent links do not reach it, because the lower tier has those blocks.
    pub(super) runs: BTreeMap<u32, BlockKey>,
    /// The parent of each block that was stored while its parent was not in this shard.
    pub(super) parents: BTreeMap<u32, BlockKey>,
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
    /// Sets what happens to evicted blocks from the next event on.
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
        if self.demoting.mode == Demotion::Off || self.is_replaced(id) {
            return self.evict_victim(id);
        }
        let block = self.listed(id);
        let uses = self.policy(self.order_of(id)).uses(id);
        let extents = self.table.extents(id, self.config.page_bytes);
        // Not `claim`, which would suspend the block in the policy that is about to evict it.
        let record = &mut self.table.records[id.0];
        record.leases += 1;
        let holding = AllocationId {
            arena: record.arena,
            first: record.first(),
        };
        let header = record.header();
        let tokens = u64::from(record.tokens());
        let lease = self.leases.open(
            Claims::One(Claim {
                block: id,
                allocation: holding,
            }),
            None,
        );
        let bytes = self.bytes_of(&extents);
        self.drop_block(id, true);
        self.counters.evicted += 1;
        let arena = block.arena;
        let ttl_ms = block.ttl_ms;
        let demoting = &mut self.demoting;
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
        demoting.untaken.push(Demoted {
            block,
            lent,
            is_reused: uses.hits > 0 || uses.turn >= RETURNED_TURN,
        });
        (bytes, tokens)
    }

    /// Returns whether a writer must wait for demotions, and starts as many as it needs. Skips the admission check, since a lower
    /// tier loses no victim. For the same reason the parent may be demoted, as a last resort, so that a chain can be longer than
    /// the shard.
    pub(super) fn awaits_demotion(
        &mut self,
        arena: ArenaId,
        need: &Need,
        parent: Option<BlockId>,
    ) -> bool {
        if self.demoting.mode != Demotion::Always {
            return false;
        }
        let is_over_quota = self.exceeds_quota(arena, need.bytes, need.tokens);
        let quota = self.quotas.get(arena).map(|account| account.quota);
        let can_never_fit = quota
            .is_some_and(|quota| DomainUse::default().exceeds(&quota, need.bytes, need.tokens));
        if can_never_fit || !is_over_quota && self.fits(need) {
            return false;
        }
        let mut bytes = self.demoting.bytes;
        let mut limit = self.budget.bytes_max;
        if is_over_quota && let Some(quota) = quota {
            limit = quota.bytes_max.min(limit);
            let own = self
                .demoting
                .leases
                .values()
                .filter(|lease| lease.0 == arena);
            bytes = own.map(|lease| lease.1).sum();
        }
        // Quotas and the block limit have no watermark, so a writer also frees space for its successors.
        let goal = need
            .bytes
            .saturating_mul(BATCH)
            .min(limit / BATCH)
            .max(need.bytes);
        let mut excluded = parent;
        while bytes < goal {
            let victim = if is_over_quota {
                self.own_victim(arena, excluded)
            } else {
                self.victim(None, excluded)
            };
            match victim {
                Some(victim) => bytes += self.demote(victim).0,
                None if bytes < need.bytes && excluded.take().is_some() => {}
                None => break,
            }
        }
        bytes > 0
    }
}
