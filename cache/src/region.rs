//! The arenas of one shard: the domain that each belongs to, and their total memory use.
#![expect(
    clippy::indexing_slicing,
    reason = "slots come from open(), and a slot stays until close()"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;

use crate::arena::{Extents, PageRange, Parts};
use crate::event::ArenaId;

/// One domain's arena, with its counters and state.
#[derive(Debug)]
pub(crate) struct Region {
    pub(crate) id: ArenaId,
    pub(crate) arena: Parts,
    /// Blocks of this arena in the block table. Excludes reservations, and removed blocks that are still leased.
    pub(crate) blocks: u64,
    /// The tokens of everything that has pages in this arena.
    pub(crate) tokens: u64,
    /// Whether a purge is in progress, which hides the arena's blocks from lookups.
    pub(crate) is_purging: bool,
    /// Whether the arena is to be closed once its last page is free.
    pub(crate) is_retired: bool,
}

/// All arenas of a shard.
#[derive(Debug, Default)]
pub(crate) struct Regions {
    slots: Vec<Option<Region>>,
    by_id: BTreeMap<ArenaId, u16>,
    /// Table indices of the regions that have free pages which are still backed by physical memory.
    resident: BTreeSet<u16>,
    resident_free_pages: u64,
}

impl Regions {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn slot(&self, id: ArenaId) -> Option<u16> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Region> {
        self.slots.iter().flatten()
    }

    /// Free pages of all arenas that are still backed by physical memory.
    pub(crate) const fn resident_free_pages(&self) -> u64 {
        self.resident_free_pages
    }

    /// Creates a region for `id`, which must have none. Returns `None` if all 16-bit table indices are taken.
    pub(crate) fn open(&mut self, id: ArenaId, arena: Parts) -> Option<u16> {
        let index = self
            .slots
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.slots.len());
        let slot = u16::try_from(index).ok()?;
        if index == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[index] = Some(Region {
            id,
            arena,
            blocks: 0,
            tokens: 0,
            is_purging: false,
            is_retired: false,
        });
        self.by_id.insert(id, slot);
        Some(slot)
    }

    /// Removes a region that has no used pages.
    pub(crate) fn close(&mut self, slot: u16) -> Option<ArenaId> {
        let region = self.slots[usize::from(slot)].take()?;
        self.by_id.remove(&region.id);
        self.resident.remove(&slot);
        self.resident_free_pages -= u64::from(region.arena.resident_free_pages());
        Some(region.id)
    }

    /// Returns a region that has no used pages.
    pub(crate) fn idle(&self) -> Option<u16> {
        let idle = |region: &Region| region.arena.used_pages() == 0;
        self.by_id
            .values()
            .copied()
            .find(|slot| self.slots[usize::from(*slot)].as_ref().is_some_and(idle))
    }

    pub(crate) fn get_mut(&mut self, slot: u16) -> Option<&mut Region> {
        self.slots.get_mut(usize::from(slot))?.as_mut()
    }

    pub(crate) fn free(&mut self, slot: u16, extents: &Extents) {
        self.change(slot, |arena| arena.free(extents));
    }

    /// Gives up the memory of about `pages` free pages in any arenas, as [`Parts::discard`] does. Calls `discarded` for each range.
    pub(crate) fn discard(&mut self, pages: u64, mut discarded: impl FnMut(ArenaId, PageRange)) {
        let (mut rest, mut from) = (pages, 0);
        let mut ranges = Vec::new();
        while rest > 0
            && let Some(slot) = self.resident.range(from..).next().copied()
        {
            let wanted = u32::try_from(rest).unwrap_or(u32::MAX);
            let done = self
                .change(slot, |arena| arena.discard(wanted, &mut ranges))
                .unwrap_or(0);
            rest = rest.saturating_sub(u64::from(done));
            let id = self[slot].id;
            ranges.drain(..).for_each(|range| discarded(id, range));
            let Some(next) = slot.checked_add(1) else {
                break;
            };
            from = next;
        }
    }

    /// Applies a change to an arena and updates the totals. Every change must go through here.
    pub(crate) fn change<R>(
        &mut self,
        slot: u16,
        change: impl FnOnce(&mut Parts) -> R,
    ) -> Option<R> {
        let region = self.slots.get_mut(usize::from(slot))?.as_mut()?;
        self.resident_free_pages -= u64::from(region.arena.resident_free_pages());
        let result = change(&mut region.arena);
        let resident_free = region.arena.resident_free_pages();
        self.resident_free_pages += u64::from(resident_free);
        if resident_free == 0 {
            self.resident.remove(&slot);
        } else {
            self.resident.insert(slot);
        }
        Some(result)
    }
}

impl Index<u16> for Regions {
    type Output = Region;

    fn index(&self, slot: u16) -> &Region {
        match &self.slots[usize::from(slot)] {
            Some(region) => region,
            None => unreachable!("records name only slots that are open"),
        }
    }
}
