//! Enforces each domain's quota without affecting other domains.
//!
//! If a new block or entry would exceed its domain's quota, the domain's own data is evicted: blocks first, by the domain's
//! policy or else LRU, then cached entries. If nothing can be evicted, the write is refused. The shard's overall limits apply
//! after that. When a quota is lowered, the excess is evicted as far as possible; the rest stays and blocks new writes.

use super::Shard;
use super::room::Need;
use super::store::Denied;
use crate::effect::PutRefusal;
use crate::entry::EntryId;
use crate::event::ArenaId;
use crate::forest::BlockId;
use crate::policy::{Rank, victim_sparing};
use crate::quota::{DomainPlace, DomainUse, EntryOwner, Quota};
use crate::shard::rank_of;

impl Shard {
    /// What a domain uses.
    pub fn use_of(&self, place: &DomainPlace) -> DomainUse {
        let entry_bytes = self.entries.bytes_owned(&place.owner);
        let slot = self.regions.slot(place.arena);
        slot.map_or(
            DomainUse {
                entry_bytes,
                ..DomainUse::default()
            },
            |slot| {
                let region = &self.regions[slot];
                let pages = u64::from(region.arena.used_pages());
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
    pub fn kept_bytes_of(&self, place: &DomainPlace) -> u64 {
        self.entries.kept_bytes_owned(&place.owner)
    }

    /// Puts these quotas in the place of all that were.
    pub(super) fn set_quotas(&mut self, quotas: &[(DomainPlace, Quota)]) {
        for (known, _) in self.quotas.all() {
            if quotas.iter().all(|(place, _)| *place != known) {
                self.rejoin(known.arena);
                self.quotas.remove(&known);
            }
        }
        let mut is_stale = false;
        for (place, quota) in quotas {
            is_stale |= self.keep_account(*place, *quota);
        }
        if is_stale {
            self.renew();
        }
        for (place, _) in quotas {
            while self.lacks_own_room(place.arena, 0, 0) && self.evict_own(place.arena, None, None)
            {
            }
        }
    }

    /// Evicts of a block's own domain until the block fits its quota.
    pub(super) fn make_own_room(
        &mut self,
        arena: ArenaId,
        need: &Need,
        spared: Option<BlockId>,
    ) -> Result<(), Denied> {
        let Some(account) = self.quotas.get(arena) else {
            return Ok(());
        };
        if DomainUse::default().exceeds(&account.quota, need.bytes, need.tokens) {
            return Err(PutRefusal::Quota.into());
        }
        while self.lacks_own_room(arena, need.bytes, need.tokens) {
            if !self.evict_own(arena, spared, None) {
                return Err(PutRefusal::Quota.into());
            }
        }
        Ok(())
    }

    /// Evicts of an entry's own domain until it fits the quota in the place of `replaced`; whether it does.
    pub(super) fn make_own_entry_room(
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
        // An entry that does not grow takes nothing that its domain does not have.
        while more > 0 && self.lacks_own_room(arena, more, 0) {
            if !self.evict_own(arena, None, replaced) {
                return false;
            }
        }
        true
    }

    /// Whether so much more would exceed a domain's quota.
    pub(super) fn lacks_own_room(&self, arena: ArenaId, bytes: u64, tokens: u64) -> bool {
        let account = self.quotas.get(arena);
        account.is_some_and(|account| {
            let used = self.use_of(&account.place);
            used.exceeds(&account.quota, bytes, tokens)
        })
    }

    /// The next victim among the blocks of a domain that has a quota.
    pub(super) fn own_victim(
        &mut self,
        arena: ArenaId,
        spared: Option<BlockId>,
    ) -> Option<BlockId> {
        let pin = spared.map(|id| self.table.records[id.0].pin());
        let rank = || pin.map_or(Rank::Normal, rank_of);
        let order = self.quotas.get_mut(arena)?.order.as_mut();
        victim_sparing(order, &self.forest, None, spared, rank)
    }

    /// Evicts one block or cached entry of a domain; whether there was one that may go.
    fn evict_own(
        &mut self,
        arena: ArenaId,
        spared: Option<BlockId>,
        spared_entry: Option<EntryId>,
    ) -> bool {
        if let Some(victim) = self.own_victim(arena, spared) {
            self.evict_victim(victim);
            return true;
        }
        let owner = self.quotas.get(arena).map(|account| account.place.owner);
        let entry = owner.and_then(|owner| self.entries.victim_of(&owner, spared_entry));
        entry.is_some_and(|entry| {
            self.counted.entries_evicted += 1;
            self.drop_entry(entry);
            true
        })
    }
}
