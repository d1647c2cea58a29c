//! Enforces each domain's quota without affecting other domains.
//!
//! If a new block or entry would exceed its domain's quota, the domain's own data is evicted: blocks first, by the domain's
//! policy or else LRU, then cached entries. If nothing can be evicted, the write is refused. The shard's overall limits apply
//! after that. When a quota is lowered, the excess is evicted as far as possible; the rest stays and blocks new writes.

use super::Shard;
use super::capacity::Need;
use super::store::Denied;
use crate::effect::PutRefusal;
use crate::entry::{EntryId, Removal};
use crate::event::ArenaId;
use crate::forest::BlockId;
use crate::policy::{Rank, victim_excluding};
use crate::quota::{DomainLocation, DomainUse, EntryOwner, Quota};
use crate::shard::rank_of;

impl Shard {
    /// Returns a domain's usage.
    pub fn use_of(&self, location: &DomainLocation) -> DomainUse {
        let entry_bytes = self.entries.bytes_owned(&location.owner);
        let slot = self.regions.slot(location.arena);
        slot.map_or(
            DomainUse {
                entry_bytes,
                ..DomainUse::default()
            },
            |slot| {
                let region = &self.regions[slot];
                let pages = u64::from(region.used_pages);
                DomainUse {
                    block_bytes: pages * u64::from(self.config.page_bytes),
                    tokens: region.tokens,
                    blocks: region.blocks,
                    entry_bytes,
                }
            },
        )
    }

    /// The bytes of a domain's `kept` entries.
    pub fn kept_bytes_of(&self, location: &DomainLocation) -> u64 {
        self.entries.kept_bytes_owned(&location.owner)
    }

    /// Replaces all quotas.
    pub(super) fn set_quotas(&mut self, quotas: &[(DomainLocation, Quota)]) {
        for (known, _) in self.quotas.all() {
            if quotas.iter().all(|(location, _)| *location != known) {
                self.rejoin(known.arena);
                self.quotas.remove(&known);
            }
        }
        let mut is_stale = false;
        for (location, quota) in quotas {
            is_stale |= self.update_account(*location, *quota);
        }
        if is_stale {
            self.rebuild_policy();
        }
        for (location, _) in quotas {
            while self.exceeds_quota(location.arena, 0, 0)
                && self.evict_own(location.arena, None, None)
            {}
        }
    }

    /// Evicts from a block's own domain until the block fits its quota.
    pub(super) fn make_quota_space(
        &mut self,
        arena: ArenaId,
        need: &Need,
        excluded: Option<BlockId>,
    ) -> Result<(), Denied> {
        let Some(account) = self.quotas.get(arena) else {
            return Ok(());
        };
        if DomainUse::default().exceeds(&account.quota, need.bytes, need.tokens) {
            return Err(PutRefusal::Quota.into());
        }
        while self.exceeds_quota(arena, need.bytes, need.tokens) {
            if !self.evict_own(arena, excluded, None) {
                return Err(PutRefusal::Quota.into());
            }
        }
        Ok(())
    }

    /// Evicts from an entry's own domain until the entry fits the quota in place of `replaced`. Returns whether it fits.
    pub(super) fn make_entry_quota_space(
        &mut self,
        key: &[u8],
        bytes: u64,
        replaced: Option<EntryId>,
    ) -> bool {
        let Some(arena) = self.quotas.owned_by(&EntryOwner::of(key)) else {
            return true;
        };
        let freed = replaced.map_or(0, |id| self.entries.bytes_of(id));
        let more = bytes.saturating_sub(freed);
        // An entry that does not grow needs no additional quota.
        while more > 0 && self.exceeds_quota(arena, more, 0) {
            if !self.evict_own(arena, None, replaced) {
                return false;
            }
        }
        true
    }

    /// Whether adding `bytes` and `tokens` would exceed a domain's quota.
    pub(super) fn exceeds_quota(&self, arena: ArenaId, bytes: u64, tokens: u64) -> bool {
        let account = self.quotas.get(arena);
        account.is_some_and(|account| {
            let used = self.use_of(&account.location);
            used.exceeds(&account.quota, bytes, tokens)
        })
    }

    /// The next victim among the blocks of a domain that has a quota.
    pub(super) fn own_victim(
        &mut self,
        arena: ArenaId,
        excluded: Option<BlockId>,
    ) -> Option<BlockId> {
        if let Some(held) = self.marked_victim(Some(arena), excluded) {
            return Some(held);
        }
        let pin = excluded.map(|id| self.table.records[id.0].pin());
        let rank = || pin.map_or(Rank::Normal, rank_of);
        let order = self.quotas.get_mut(arena)?.order.as_mut();
        victim_excluding(order, &self.forest, None, excluded, rank)
    }

    /// Evicts one block or cached entry of a domain. Returns whether any was evictable.
    fn evict_own(
        &mut self,
        arena: ArenaId,
        excluded: Option<BlockId>,
        excluded_entry: Option<EntryId>,
    ) -> bool {
        if let Some(victim) = self.own_victim(arena, excluded) {
            self.evict_victim(victim);
            return true;
        }
        let owner = self.quotas.get(arena).map(|account| account.location.owner);
        let entry = owner.and_then(|owner| self.entries.victim_of(&owner, excluded_entry));
        entry.is_some_and(|entry| {
            self.counters.entries_evicted += 1;
            self.drop_entry(entry, Removal::Evicted);
            true
        })
    }
}
