//! Capacity management: usage accounting, eviction, and returning memory to the operating system.

use super::{Backing, Remains, Shard};
use crate::arena::Extents;
use crate::budget::Usage;
use crate::effect::{Effect, PutRefusal};
use crate::entry::{EntryId, Removal};
use crate::event::{Pin, Shrink, Ticket};
use crate::forest::BlockId;
use crate::lease::AllocationId;
use crate::policy::IncomingBlock;
use crate::shard::holds::Reason;
use crate::shard::orders::Order;
use crate::shard::store::Denied;
use crate::time::Now;

/// The resources that a new block needs.
#[derive(Clone, Copy, Default)]
pub(super) struct Need {
    pub(super) bytes: u64,
    pub(super) tokens: u64,
    pub(super) blocks: u32,
}

/// The amounts that an eviction should free.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    pub(super) bytes: u64,
    pub(super) tokens: u64,
}

impl Shard {
    /// Whether the resources that a new block needs fit beside those in use.
    pub(super) fn fits(&self, need: &Need) -> bool {
        self.fits_beside(&self.usage, need)
    }

    pub(super) fn fits_beside(&self, usage: &Usage, need: &Need) -> bool {
        let with = |used: u64, more: u64| used.saturating_add(more);
        with(usage.bytes, need.bytes) <= self.budget.bytes_max
            && self
                .budget
                .tokens_max
                .is_none_or(|max| with(usage.tokens, need.tokens) <= max)
            && usage
                .blocks
                .saturating_add(self.forest.ghosts())
                .saturating_add(need.blocks)
                <= self.budget.blocks_max
    }

    /// Evicts until `need` fits: blocks first, as long as the policy admits the incoming block over them, then cached entries. The
    /// incoming block's parent is never evicted.
    pub(super) fn make_space(
        &mut self,
        need: &Need,
        order: Order,
        incoming: &IncomingBlock<'_>,
        is_admitted: bool,
    ) -> Result<(), Denied> {
        while !self.fits(need) {
            if let Some(victim) = self.victim(Some((order, incoming)), incoming.parent) {
                if !is_admitted && !self.admits(order, incoming, victim) {
                    return Err(Denied::NotAdmitted);
                }
                self.evict_victim(victim);
                continue;
            }
            let lacks_bytes = self.usage.bytes.saturating_add(need.bytes) > self.budget.bytes_max;
            if !lacks_bytes || self.evict_entry(None).is_none() {
                return Err(Denied::Refused(PutRefusal::NoRoom));
            }
        }
        Ok(())
    }

    /// Evicts the next victim and returns the bytes and tokens freed.
    pub(super) fn evict_block(&mut self, excluded: Option<BlockId>) -> Option<(u64, u64)> {
        let id = self.victim(None, excluded)?;
        Some(self.evict_victim(id))
    }

    pub(super) fn evict_victim(&mut self, id: BlockId) -> (u64, u64) {
        let bytes = self.usage.bytes;
        let tokens = self.usage.tokens;
        if self.is_replaced(id) {
            self.counters.replaced_bytes += self.table.records[id.0].header().payload_bytes;
        } else {
            self.demoting.dropped += 1;
        }
        self.drop_block(id, true);
        self.counters.evicted += 1;
        (bytes - self.usage.bytes, tokens - self.usage.tokens)
    }

    /// Evicts the least recently used cached entry and returns its bytes.
    pub(super) fn evict_entry(&mut self, excluded: Option<EntryId>) -> Option<u64> {
        let id = self.entries.victim(excluded)?;
        self.counters.entries_evicted += 1;
        Some(self.drop_entry(id, Removal::Evicted))
    }

    /// Evicts until the goal is reached, or until blocks are found that are better shrunk. Those are leased for re-encoding, and
    /// further eviction waits for the result.
    pub(super) fn evict(
        &mut self,
        ticket: Ticket,
        goal: Goal,
        batch_max: u32,
        shrink: Shrink,
    ) -> Effect {
        let mut blocks = 0;
        let mut bytes = 0;
        let mut tokens = 0;
        let mut more = false;
        let mut shrinkable = Vec::new();
        if shrink.blocks_max > 0 {
            self.shrink_cost = Some(shrink.cost_a_byte);
        }
        for victims in 0_u32.. {
            let lacks_bytes = bytes < goal.bytes;
            if !lacks_bytes && tokens >= goal.tokens {
                break;
            }
            if victims == batch_max {
                more = true;
                break;
            }
            // The newest block may be the end of a chain that is still being written, whose rest would be lost with it.
            let victim = self
                .victim(None, self.newest)
                .or_else(|| self.victim(None, None));
            // Shrinking frees no tokens, and evicting a marked block loses nothing.
            if let Some(victim) = victim
                && tokens >= goal.tokens
                && !self.marks.is_marked(victim)
            {
                shrinkable = self.lend_to_shrink(victim, shrink.blocks_max);
                if !shrinkable.is_empty() {
                    break;
                }
            }
            if let Some((freed_bytes, freed_tokens)) = victim.map(|id| self.demote(id)) {
                blocks += 1;
                bytes += freed_bytes;
                tokens += freed_tokens;
            } else if let Some(freed) = lacks_bytes.then(|| self.evict_entry(None)).flatten() {
                bytes += freed;
            } else {
                break;
            }
        }
        Effect::Evicted {
            ticket,
            blocks,
            bytes,
            tokens,
            more,
            shrinkable,
        }
    }

    /// Removes a block from every table. Its history passes to its parent. Its pages are freed now, or when the last lease ends.
    pub(super) fn drop_block(&mut self, id: BlockId, is_evicted: bool) {
        self.detach(id, is_evicted);
        self.newest.take_if(|newest| *newest == id);
        self.cut_next.take_if(|next| *next == id);
        self.unverified.remove(id);
        self.demoting.runs.remove(&id.0);
        self.demoting.parents.remove(&id.0);
        let record = self.table.records[id.0];
        self.samples
            .remove(id, self.forest.key(id), &record.header());
        let extents = self.table.extents(id, self.config.page_bytes);
        let parent = self.forest.parent(id);
        if self.config.tells_changes {
            let key = *self.forest.key(id);
            let slot = record.slot;
            self.changes.push(Effect::Vanished { key, slot });
        }
        let is_held = matches!(self.marks.reason(id), Some(Reason::Held(_)));
        self.marks.remove_block(id, parent);
        self.notify_policies(id, |policy, forest| {
            if is_evicted && is_held {
                policy.evict_held(forest, id, parent);
            } else if is_evicted {
                policy.evict(forest, id, parent);
            } else {
                policy.forget(forest, id, parent);
            }
        });
        self.forest.remove(id);
        self.table.clear(id);
        self.payload_bytes -= record.header().payload_bytes;
        self.timed_blocks -= u64::from(record.expires() < Now(u64::MAX));
        if record.pin() == Pin::Hard {
            self.usage.pin_bytes -= self.bytes_of(&extents);
        }
        if record.leases > 0 {
            let allocation = AllocationId {
                arena: record.arena,
                first: record.first(),
            };
            let leases = u32::from(record.leases);
            self.remains.insert(
                allocation,
                Remains {
                    extents,
                    tokens: record.tokens(),
                    leases,
                },
            );
        } else {
            self.free(record.arena, &extents, record.tokens());
        }
        if let Some(region) = self.regions.get_mut(record.arena) {
            region.blocks -= 1;
            if region.is_purging && region.blocks == 0 {
                region.is_purging = false;
                region.is_retired = true;
                self.purging -= 1;
                self.retired.push(record.arena);
            }
        }
    }

    /// Allocates the pages of one block, if possible in this part of its arena.
    pub(super) fn allocate(&mut self, arena: u16, pages: u32, part: Option<u8>) -> Option<Extents> {
        let budget_pages = self.pages(self.budget.bytes_max);
        let spare_bytes = self.budget.bytes_max.saturating_sub(self.held_bytes());
        let spare_pages = spare_bytes / u64::from(self.config.page_bytes);
        let has_spare = self.backing != Backing::Sparse || u64::from(pages) <= spare_pages;
        self.regions.allocate(arena, |pool| {
            pool.allocate(pages, part, budget_pages, has_spare)
        })
    }

    /// Frees the pages of one block.
    pub(super) fn free(&mut self, arena: u16, extents: &Extents, tokens: u32) {
        self.usage.bytes -= self.bytes_of(extents);
        self.usage.tokens -= u64::from(tokens);
        self.usage.blocks -= 1;
        self.regions.free(arena, extents);
        if let Some(region) = self.regions.get_mut(arena) {
            region.tokens -= u64::from(tokens);
        }
        if self.regions[arena].is_retired {
            self.retired.push(arena);
        }
    }

    pub(super) fn drop_entry(&mut self, id: EntryId, why: Removal) -> u64 {
        let bytes = self.entries.bytes_of(id);
        self.entries.remove(id, why);
        self.usage.bytes -= bytes;
        self.usage.entry_bytes -= bytes;
        bytes
    }

    /// Discards free but resident pages until used and resident pages together fit the budget. If those share operating system pages with
    /// blocks, some of the blocks are evicted.
    pub(super) fn discard_excess(&mut self, effects: &mut Vec<Effect>) {
        while self.excess_bytes() > 0 {
            self.release_free_pages(self.excess_bytes(), effects);
            if self.excess_bytes() == 0
                || self
                    .evict_block(self.newest)
                    .or_else(|| self.evict_block(None))
                    .is_none()
            {
                break;
            }
        }
    }

    /// Discards all free pages, and with them the bytes of the blocks that they held.
    pub fn discard_free_pages(&mut self, effects: &mut Vec<Effect>) {
        self.release_free_pages(u64::MAX, effects);
        // The others share an operating system page with a block. They stay resident, and are zeroed.
        let rest = self.regions.resident_free_ranges();
        effects.extend(rest.map(|(arena, pages)| Effect::Discard { arena, pages }));
    }

    /// Discards about `bytes` of the free pages, as far as they fill pages of the operating system.
    pub fn release_free_pages(&mut self, bytes: u64, effects: &mut Vec<Effect>) {
        let pages = self.regions.resident_free_pages().min(self.pages(bytes));
        self.regions.discard(pages, |arena, pages| {
            effects.push(Effect::Discard { arena, pages })
        });
    }

    pub(super) fn excess_bytes(&self) -> u64 {
        match self.backing {
            Backing::Sparse => self.held_bytes().saturating_sub(self.budget.bytes_max),
            Backing::Pinned | Backing::Fixed => 0,
        }
    }

    fn held_bytes(&self) -> u64 {
        self.usage.bytes.saturating_add(self.resident_free_bytes())
    }

    /// Closes the retired arenas that are empty.
    pub(super) fn close_retired(&mut self, effects: &mut Vec<Effect>) {
        while let Some(slot) = self.retired.pop() {
            let Some(region) = self.regions.get_mut(slot) else {
                continue;
            };
            let is_empty = region.used_pages == 0 && !region.is_purging;
            if is_empty && (region.is_retired || self.regions.pool(slot).resident_free_pages() == 0)
            {
                self.close_region(slot, effects);
            }
        }
    }

    /// Closes an empty arena. Unless memory is pinned, that of a purged one returns to the operating system.
    pub(super) fn close_region(&mut self, slot: u16, effects: &mut Vec<Effect>) {
        let is_purged = self.regions[slot].is_retired;
        let unused_pool = self.regions.close(slot);
        if self.backing != Backing::Sparse {
            return;
        }
        if let Some(pool) = unused_pool {
            self.regions.close_pool(pool);
            effects.push(Effect::ArenaClosed { arena: pool });
        } else if is_purged {
            self.release_free_pages(u64::MAX, effects);
        }
    }
}
