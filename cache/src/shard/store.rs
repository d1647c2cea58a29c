//! Block writes: reserve, commit and abort.

use ultrakv_base::to_u64;

use super::{Backing, Demotion, Shard};
use crate::arena::Parts;
use crate::block::BlockHeader;
use crate::effect::{Effect, PutRefusal};
use crate::event::{ArenaId, Pin, ReservationId, ReserveBlock, TTL_ADMITTED, Ticket};
use crate::forest::{BlockId, Forest, Inserted};
use crate::key::BlockKey;
use crate::policy::{BlockInfo, IncomingBlock, Policy, Rank, price};
use crate::record::{NEVER, NewRecord, PAYLOAD_BYTES_MAX};
use crate::reservation::Reservation;
use crate::shard::capacity::Need;
use crate::shard::rank_of;
use crate::time::Now;

/// Blocks evicted at most to empty an arena when a new domain needs one and all are taken.
const REGION_VICTIMS_MAX: u32 = 256;

/// Why a reservation gets no pages.
pub(super) enum Denied {
    NotAdmitted,
    /// No pages are free yet, because victims are still being demoted to a lower tier.
    Demoting,
    Refused(PutRefusal),
}

impl From<PutRefusal> for Denied {
    fn from(why: PutRefusal) -> Self {
        Self::Refused(why)
    }
}

/// Registers a block or an attachment with a policy.
pub(super) fn admit(
    policy: &mut dyn Policy,
    forest: &Forest,
    id: BlockId,
    header: &BlockHeader,
    info: &BlockInfo,
) {
    if header.is_attachment() {
        policy.admit_attachment(forest, id, info);
    } else {
        policy.admit(forest, id, info);
    }
}

impl Shard {
    pub(super) fn reserve(
        &mut self,
        ticket: Ticket,
        block: ReserveBlock,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(id) = self.find_live(&block.key) {
            self.store_again(id, &block);
            effects.push(Effect::Known { ticket });
            return;
        }
        let opened = self.open_reservation(block, effects);
        self.discard_excess(effects); // Before the writer fills the new pages.
        effects.push(match opened {
            Ok((reservation, extents)) => Effect::Reserved {
                ticket,
                reservation,
                arena: block.arena,
                extents,
            },
            Err(Denied::NotAdmitted) => Effect::NotAdmitted { ticket },
            Err(Denied::Demoting) => Effect::Refused {
                ticket,
                why: PutRefusal::NoRoom,
            },
            Err(Denied::Refused(why)) => {
                self.counters.refused += 1;
                Effect::Refused { ticket, why }
            }
        });
    }

    fn open_reservation(
        &mut self,
        block: ReserveBlock,
        effects: &mut Vec<Effect>,
    ) -> Result<(ReservationId, crate::arena::Extents), Denied> {
        let need = self.need(&block)?;
        let pages = u32::try_from(need.bytes / u64::from(self.config.page_bytes))
            .map_err(|_| PutRefusal::TooLarge)?;
        if to_u64(self.reservations.len()) >= u64::from(self.config.reservations_max) {
            return Err(PutRefusal::NoRoom.into());
        }
        let arena = self.region_for(block.arena, effects)?;
        let parent = block.parent.and_then(|parent| self.forest.find(&parent));
        let order = self.order_in(block.arena);
        let parent = parent.filter(|parent| self.order_of(*parent) == order);
        if self.awaits_demotion(block.arena, &need, parent) {
            self.retired.push(arena);
            return Err(Denied::Demoting);
        }
        self.count_working(order);
        let is_pinned = block.retain.pin != Pin::None || block.retain.ttl_ms == Some(TTL_ADMITTED);
        // The blocks that were admitted are of no use without it.
        let completes_chain = block.header.is_attachment() && parent.is_some();
        let space = self
            .make_quota_space(block.arena, &need, parent)
            .and_then(|()| {
                self.make_space(
                    &need,
                    order,
                    &self.incoming_block(&block, parent),
                    is_pinned || completes_chain,
                )
            })
            .and_then(|()| self.make_region_space(arena, pages, parent));
        if let Err(denied) = space {
            self.retired.push(arena); // Closes the region if it was opened only for this reservation.
            return Err(denied);
        }
        let extents = self
            .allocate(arena, pages, self.preferred_part)
            .ok_or(PutRefusal::NoRoom)?;
        self.charge(arena, &need, block.retain.pin);
        let until = self.until(block.term);
        let reservation = Reservation {
            block,
            arena,
            extents: extents.clone(),
            is_recast: false,
            is_invalidated: false,
            is_late_save: false,
            sample: None,
            until,
        };
        Ok((self.reservations.open(reservation), extents))
    }

    /// Adds a block whose pages were just allocated to the usage.
    pub(super) fn charge(&mut self, arena: u16, need: &Need, pin: Pin) {
        self.usage.bytes += need.bytes;
        self.usage.tokens += need.tokens;
        if let Some(region) = self.regions.get_mut(arena) {
            region.tokens += need.tokens;
        }
        self.usage.blocks += need.blocks;
        if pin == Pin::Hard {
            self.usage.pin_bytes += need.bytes;
        }
    }

    /// Describes a block to its policy before it is stored.
    fn incoming_block<'a>(
        &self,
        block: &'a ReserveBlock,
        parent: Option<BlockId>,
    ) -> IncomingBlock<'a> {
        IncomingBlock {
            key: &block.key,
            parent,
            is_orphan: block.parent.is_some() && parent.is_none() && block.run != block.key,
            facts: self.info(block, parent),
        }
    }

    /// Returns a new block's size, depth and recompute cost.
    fn info(&self, block: &ReserveBlock, parent: Option<BlockId>) -> BlockInfo {
        // The block that it is linked to can be an earlier ancestor.
        let after_parent = parent.map_or(0, |id| u32::from(self.forest.depth(id)) + 1);
        self.info_at(&block.header, after_parent.max(block.depth), parent)
    }

    /// Returns the size, depth and recompute cost of a present block.
    pub(super) fn info_of(&self, id: BlockId) -> BlockInfo {
        let header = self.table.records[id.0].header();
        let depth = self.forest.depth(id).into();
        self.info_at(&header, depth, self.forest.parent(id))
    }

    fn info_at(&self, header: &BlockHeader, depth: u32, parent: Option<BlockId>) -> BlockInfo {
        let bytes = self.pages(header.payload_bytes) * u64::from(self.config.page_bytes);
        let cost = if header.is_attachment() {
            let block = parent.filter(|id| !self.is_attachment(*id));
            block.map_or(0.0, |id| self.info_of(id).value()) * price::as_f32(bytes)
        } else {
            price::recompute_cost(header.tokens, u64::from(depth) * u64::from(header.tokens))
        };
        BlockInfo { bytes, depth, cost }
    }

    /// Returns the resources that a block needs. Fails if it is malformed, too large for an empty shard, or over the hard pin quota.
    pub(super) fn need(&self, block: &ReserveBlock) -> Result<Need, PutRefusal> {
        let header = &block.header;
        if !header.is_consistent() {
            return Err(PutRefusal::Malformed);
        }
        let pages = self.pages(header.payload_bytes);
        let bytes = pages
            .checked_mul(u64::from(self.config.page_bytes))
            .ok_or(PutRefusal::TooLarge)?;
        let tokens = u64::from(header.tokens);
        if header.payload_bytes > PAYLOAD_BYTES_MAX
            || bytes > self.budget.bytes_max
            || pages > u64::from(self.part_limit())
            || self
                .budget
                .tokens_max
                .is_some_and(|tokens_max| tokens > tokens_max)
        {
            return Err(PutRefusal::TooLarge);
        }
        if block.retain.pin == Pin::Hard
            && self.usage.pin_bytes.saturating_add(bytes) > self.budget.pin_bytes_max
        {
            return Err(PutRefusal::PinQuota);
        }
        Ok(Need {
            bytes,
            tokens,
            blocks: 1,
        })
    }

    pub(super) fn region_pages(&self) -> u32 {
        u32::try_from(self.config.arena_bytes / u64::from(self.config.page_bytes))
            .unwrap_or(u32::MAX)
    }

    /// Evicts until a region has `pages` free pages. Only needed if its parts are smaller than the budget.
    fn make_region_space(
        &mut self,
        arena: u16,
        pages: u32,
        excluded: Option<BlockId>,
    ) -> Result<(), Denied> {
        while !self.regions.pool(arena).has_pages(pages) {
            if self.evict_block(excluded).is_none() {
                return Err(PutRefusal::NoRoom.into());
            }
        }
        Ok(())
    }

    /// Returns the table index of an arena that takes blocks. Opens the arena, and closes an idle one when there are too many.
    pub(super) fn region_for(
        &mut self,
        id: ArenaId,
        effects: &mut Vec<Effect>,
    ) -> Result<u16, Denied> {
        if let Some(slot) = self.regions.slot(id) {
            let region = self.regions.get_mut(slot).ok_or(Denied::NotAdmitted)?;
            if region.is_purging {
                return Err(Denied::NotAdmitted);
            }
            region.is_retired = false;
            return Ok(slot);
        }
        for _ in 0..REGION_VICTIMS_MAX {
            if self.regions.len() < usize::from(self.config.arenas_max) {
                break;
            }
            if let Some(idle) = self.regions.idle() {
                self.close_region(idle, effects);
            } else if self.evict_block(None).is_none() {
                break;
            }
        }
        if self.regions.len() >= usize::from(self.config.arenas_max) {
            return Err(PutRefusal::NoRoom.into());
        }
        let arena = self.empty_pool();
        self.regions
            .open(id, arena)
            .ok_or(Denied::Refused(PutRefusal::NoRoom))
    }

    pub(super) fn empty_pool(&self) -> Parts {
        Parts::new(self.arena_parts, self.region_pages(), self.page_group())
    }

    /// Gives the arenas that are opened from now on this many parts of [`super::ShardConfig::arena_bytes`] each. Their pages are
    /// numbered in sequence, and no block spans two of them.
    pub const fn set_arena_parts(&mut self, parts: u8) {
        self.arena_parts = parts;
    }

    /// Has the arenas that are opened from now on take their pages from one pool, so that a page can change its domain and keep its
    /// memory. The caller then maps only the pool, which [`Effect::Discard`] and [`Effect::ArenaClosed`] name by this id.
    ///
    /// Reserved pages may hold another domain's bytes, so a writer must fill its whole payload, and a reader must get no more.
    pub const fn share_pool(&mut self, pool: ArenaId) {
        self.regions.shared_pool = Some(pool);
    }

    /// Says whether a device pins memory of the shared pool. If so, the pool keeps to the whole chunks of 16 MiB that its budget needs.
    pub const fn set_memory_pinned(&mut self, is_pinned: bool) {
        self.backing = match self.backing {
            Backing::Fixed => Backing::Fixed,
            _ if is_pinned && self.regions.shared_pool.is_some() => Backing::Pinned,
            _ => Backing::Sparse,
        };
    }

    /// Sets the part of its arena in which the next reservations should lie.
    pub const fn prefer_part(&mut self, part: Option<u8>) {
        self.preferred_part = part;
    }

    /// Sets the checksum of a reserved block, for writers that learn it only as the bytes arrive. To be called before the commit.
    pub fn seal(&mut self, reservation: ReservationId, checksum: u64) {
        if let Some(reservation) = self.reservations.get_mut(reservation) {
            reservation.block.header.checksum = checksum;
        }
    }

    /// Sets the parent of a reserved block, for writers that reserve a block before its parent is committed.
    pub fn link(&mut self, reservation: ReservationId, parent: Option<BlockKey>) {
        if let Some(reservation) = self.reservations.get_mut(reservation) {
            reservation.block.parent = parent;
        }
    }

    pub(super) fn commit(&mut self, ticket: Ticket, reservation: ReservationId) -> Effect {
        let Some(reservation) = self.reservations.close(reservation) else {
            return Effect::Refused {
                ticket,
                why: PutRefusal::Gone,
            };
        };
        if reservation.is_invalidated || !self.samples.admits(&reservation) {
            self.free_reservation(&reservation);
            return Effect::Refused {
                ticket,
                why: PutRefusal::Gone,
            };
        }
        if reservation.is_recast {
            return self.commit_recast(ticket, &reservation);
        }
        let block = &reservation.block;
        match self.forest.find(&block.key) {
            Some(id) if self.is_live(id) => {
                self.free_reservation(&reservation);
                self.store_again(id, block);
                return Effect::Known { ticket };
            }
            // The existing block has expired, so it can be replaced.
            Some(id) => self.drop_block(id, false),
            None => {}
        }
        self.store(&reservation);
        if self.config.tells_changes {
            let key = block.key;
            let run = block.run;
            let codec = block.header.codec;
            self.changes.push(Effect::Appeared { key, run, codec });
        }
        self.counters.stored += 1;
        Effect::Stored { ticket }
    }

    pub(super) fn abort(&mut self, reservation: ReservationId) {
        if let Some(reservation) = self.reservations.close(reservation) {
            self.free_reservation(&reservation);
        }
    }

    pub(super) fn store(&mut self, reservation: &Reservation) -> BlockId {
        let Reservation {
            block,
            arena,
            extents,
            ..
        } = reservation;
        let own_end = block
            .retain
            .ttl_ms
            .filter(|ms| *ms != TTL_ADMITTED)
            .map(|ms| self.now.add_ms(ms))
            .unwrap_or(Now(u64::MAX));
        let parent = self.parent_for(block.parent.as_ref(), *arena, Now(0));
        let parent_end = parent.map_or(Now(u64::MAX), |id| self.table.records[id.0].expires());
        let expires = own_end.min(parent_end);
        let parent_key = parent.map(|id| *self.forest.key(id));
        let info = self.info(block, parent);
        let (Inserted::New(id) | Inserted::Known(id)) =
            self.forest.insert(&block.key, parent_key.as_ref());
        self.forest
            .set_depth(id, u16::try_from(info.depth).unwrap_or(u16::MAX));
        self.newest = block.parent.map(|_| id);
        let new = NewRecord {
            header: &block.header,
            extents,
            arena: *arena,
            pin: block.retain.pin,
            expires: (expires < NEVER).then_some(expires),
            slot: block.run.slot(),
            is_head: block.run == block.key,
            contract_id: block.retain.leeway,
        };
        self.table.put(id, &new);
        if let Some(parent) = self.forest.parent(id) {
            self.attach(id, parent);
        }
        self.samples.set(id, reservation.sample);
        if self.demoting.mode != Demotion::Off {
            if self.run_of(id) != Some(block.run) {
                self.demoting.runs.insert(id.0, block.run);
            }
            if let (None, Some(key)) = (parent, block.parent) {
                self.demoting.parents.insert(id.0, key);
            }
        }
        self.payload_bytes += block.header.payload_bytes;
        self.timed_blocks += u64::from(new.expires.is_some());
        let pin = block.retain.pin;
        self.notify_policies(id, |policy, forest| {
            admit(policy, forest, id, &block.header, &info);
            match pin {
                Pin::None => {}
                Pin::Soft => policy.resume(id, Rank::Last),
                Pin::Hard => policy.suspend(id),
            }
        });
        if let Some(region) = self.regions.get_mut(*arena) {
            region.blocks += 1;
        }
        id
    }

    /// Handles a store of a block that is already present. Counts as a use, may soft-pin the block, and links it to a parent that
    /// arrived late.
    fn store_again(&mut self, id: BlockId, block: &ReserveBlock) {
        self.notify_policies(id, |policy, forest| policy.touch(forest, id));
        if block.retain.pin == Pin::Soft && self.table.records[id.0].pin() == Pin::None {
            self.pin(&block.key, Pin::Soft);
        }
        let record = &self.table.records[id.0];
        if let Some(parent) = self.parent_for(block.parent.as_ref(), record.arena, record.expires())
        {
            self.link_late(id, parent);
        }
    }

    fn link_late(&mut self, id: BlockId, parent: BlockId) {
        let was_linked = self.forest.parent(id).is_some();
        let key = *self.forest.key(id);
        let parent_key = *self.forest.key(parent);
        let depth = self.forest.depth(id);
        self.forest.insert(&key, Some(&parent_key));
        self.forest.set_depth(id, depth.max(self.forest.depth(id)));
        if was_linked || self.forest.parent(id) != Some(parent) {
            return;
        }
        self.attach(id, parent);
        if self.is_attachment(id) {
            let info = self.info_of(id);
            self.notify_policies(id, |policy, _| policy.update_info(id, &info));
        }
    }

    /// Returns the declared parent if linking to it keeps the invariant of [`crate::Forest::match_where`]: it is in the same
    /// domain, and does not expire before the child.
    fn parent_for(&self, key: Option<&BlockKey>, arena: u16, child_end: Now) -> Option<BlockId> {
        let id = self.find_live(key?)?;
        let record = &self.table.records[id.0];
        (record.arena == arena && child_end <= record.expires()).then_some(id)
    }

    /// Frees the pages of a reservation that is not committed.
    pub(super) fn free_reservation(&mut self, reservation: &Reservation) {
        let Reservation {
            block,
            arena,
            extents,
            ..
        } = reservation;
        if block.retain.pin == Pin::Hard {
            self.usage.pin_bytes -= self.bytes_of(extents);
        }
        self.free(*arena, extents, block.header.tokens);
    }

    /// Updates a block's eviction rank for its pin.
    pub(super) fn apply_pin_rank(&mut self, id: BlockId, pin: Pin) {
        if self.table.records[id.0].leases > 0 {
            return; // The block is suspended. Its rank is set when the last lease ends.
        }
        self.notify_policies(id, |policy, _| match pin {
            Pin::Hard => policy.suspend(id),
            Pin::None | Pin::Soft => policy.resume(id, rank_of(pin)),
        });
    }
}
