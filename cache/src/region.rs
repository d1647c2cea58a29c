//! The arenas of one shard, one for each domain, and the pools from which they take their pages.
// Indices are in range: slots come from open(), and a slot stays until close().

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Index;

use crate::arena::{Extents, PageRange, Parts};
use crate::event::ArenaId;

/// One domain's arena, with its counters and state.
#[derive(Debug)]
pub(crate) struct Region {
    pub(crate) id: ArenaId,
    /// The pool that has the arena's pages.
    pool: ArenaId,
    pub(crate) used_pages: u32,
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
    pools: BTreeMap<ArenaId, Parts>,
    /// The pool of all new arenas. Without one, each arena has a pool under its own id.
    pub(crate) shared_pool: Option<ArenaId>,
    /// The pools that have free pages which are still backed by physical memory.
    resident: BTreeSet<ArenaId>,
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

    pub(crate) fn pools(&self) -> impl Iterator<Item = &Parts> {
        self.pools.values()
    }

    /// The pool from which a region takes its pages.
    pub(crate) fn pool(&self, slot: u16) -> &Parts {
        &self.pools[&self[slot].pool]
    }

    /// Free pages of all pools that are still backed by physical memory.
    pub(crate) const fn resident_free_pages(&self) -> u64 {
        self.resident_free_pages
    }

    /// Creates a region for `id`, which must have none. Returns `None` if all 16-bit table indices are taken.
    pub(crate) fn open(&mut self, id: ArenaId, empty_pool: Parts) -> Option<u16> {
        let index = self
            .slots
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.slots.len());
        let slot = u16::try_from(index).ok()?;
        if index == self.slots.len() {
            self.slots.push(None);
        }
        let pool = self.shared_pool.unwrap_or(id);
        self.pools.entry(pool).or_insert(empty_pool);
        self.slots[index] = Some(Region {
            id,
            pool,
            used_pages: 0,
            blocks: 0,
            tokens: 0,
            is_purging: false,
            is_retired: false,
        });
        self.by_id.insert(id, slot);
        Some(slot)
    }

    /// Opens the shared pool, if there is one and it is not open.
    pub(crate) fn open_shared(&mut self, empty_pool: Parts) {
        if let Some(id) = self.shared_pool {
            self.pools.entry(id).or_insert(empty_pool);
        }
    }

    /// The shared pool, if it is open.
    pub(crate) fn shared(&self) -> Option<&Parts> {
        self.pools.get(&self.shared_pool?)
    }

    /// Changes the shared pool, if it is open.
    pub(crate) fn change_shared<R>(&mut self, change: impl FnOnce(&mut Parts) -> R) -> Option<R> {
        self.change(self.shared_pool?, change)
    }

    /// Removes a region that has no used pages. Returns its pool, unless another region uses that.
    pub(crate) fn close(&mut self, slot: u16) -> Option<ArenaId> {
        let region = self.slots[usize::from(slot)].take()?;
        self.by_id.remove(&region.id);
        let is_used = self.iter().any(|other| other.pool == region.pool);
        (!is_used).then_some(region.pool)
    }

    /// Removes a pool that no region uses.
    pub(crate) fn close_pool(&mut self, id: ArenaId) {
        if let Some(pool) = self.pools.remove(&id) {
            self.resident.remove(&id);
            self.resident_free_pages -= u64::from(pool.resident_free_pages());
        }
    }

    /// Returns a region that has no used pages.
    pub(crate) fn idle(&self) -> Option<u16> {
        let idle = |region: &Region| region.used_pages == 0;
        self.by_id
            .values()
            .copied()
            .find(|slot| self.slots[usize::from(*slot)].as_ref().is_some_and(idle))
    }

    pub(crate) fn get_mut(&mut self, slot: u16) -> Option<&mut Region> {
        self.slots.get_mut(usize::from(slot))?.as_mut()
    }

    /// Gives a region the pages that `allocate` takes from its pool.
    pub(crate) fn allocate(
        &mut self,
        slot: u16,
        allocate: impl FnOnce(&mut Parts) -> Option<Extents>,
    ) -> Option<Extents> {
        let extents = self.change(self[slot].pool, allocate)??;
        self.get_mut(slot)?.used_pages += extents.pages();
        Some(extents)
    }

    pub(crate) fn free(&mut self, slot: u16, extents: &Extents) {
        self.change(self[slot].pool, |pool| pool.free(extents));
        if let Some(region) = self.get_mut(slot) {
            region.used_pages -= extents.pages();
        }
    }

    /// Gives up the memory of about `pages` free pages in any pools, as [`Parts::discard`] does. Calls `discarded` for each range.
    pub(crate) fn discard(
        &mut self,
        mut pages: u64,
        mut discarded: impl FnMut(ArenaId, PageRange),
    ) {
        let mut from = Unbounded;
        let mut ranges = Vec::new();
        while pages > 0
            && let Some(id) = self.resident.range((from, Unbounded)).next().copied()
        {
            let wanted = u32::try_from(pages).unwrap_or(u32::MAX);
            let done = self.change(id, |pool| pool.discard(wanted, &mut ranges));
            pages = pages.saturating_sub(done.map_or(0, u64::from));
            ranges.drain(..).for_each(|range| discarded(id, range));
            from = Excluded(id);
        }
    }

    /// The free pages that are still backed by physical memory, with their pools.
    pub(crate) fn resident_free_ranges(&self) -> impl Iterator<Item = (ArenaId, PageRange)> {
        let pools = self.pools.iter();
        pools.flat_map(|(id, pool)| pool.resident_free_ranges().map(move |range| (*id, range)))
    }

    /// Applies a change to a pool and updates the totals. Every change must go through here.
    fn change<R>(&mut self, id: ArenaId, change: impl FnOnce(&mut Parts) -> R) -> Option<R> {
        let pool = self.pools.get_mut(&id)?;
        self.resident_free_pages -= u64::from(pool.resident_free_pages());
        let result = change(pool);
        let resident_free = pool.resident_free_pages();
        self.resident_free_pages += u64::from(resident_free);
        if resident_free == 0 {
            self.resident.remove(&id);
        } else {
            self.resident.insert(id);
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
