//! An arena in equal parts, whose pages are numbered in sequence. A node has one part for each NUMA node of its GPUs.

use super::{Arena, Extents, PageRange};

/// The allocators of an arena's parts. A block lies in one of them.
#[derive(Debug)]
pub(crate) struct Parts {
    parts: Vec<Arena>,
    part_pages: u32,
}

impl Parts {
    /// Creates `count` parts as [`Arena::in_groups`] does, or as many as page numbers allow.
    pub(crate) fn new(count: u8, pages: u32, group: u32) -> Self {
        let part_pages = pages.max(1);
        let count = u32::from(count).clamp(1, u32::MAX / part_pages);
        let parts = (0..count).map(|_| Arena::in_groups(pages, group)).collect();
        Self { parts, part_pages }
    }

    pub(crate) fn used_pages(&self) -> u32 {
        self.parts.iter().map(Arena::used_pages).sum()
    }

    pub(crate) fn free_pages(&self) -> u32 {
        self.parts.iter().map(Arena::free_pages).sum()
    }

    /// Whether one part has this many free pages.
    pub(crate) fn has_pages(&self, pages: u32) -> bool {
        self.parts.iter().any(|part| part.free_pages() >= pages)
    }

    pub(crate) fn resident_free_pages(&self) -> u32 {
        self.parts.iter().map(Arena::resident_free_pages).sum()
    }

    /// Number of allocated pages beyond the parts' limit.
    pub(crate) fn stranded_pages(&self) -> u32 {
        self.parts.iter().map(Arena::stranded_pages).sum()
    }

    /// The end of the allocated pages in the part where that is highest, and at least the limit.
    pub(crate) fn stranded_end(&self) -> u32 {
        self.parts
            .iter()
            .map(Arena::stranded_end)
            .max()
            .unwrap_or(0)
    }

    /// Marks each part's pages from `first` on as no longer resident. They must be free, and beyond the limit.
    pub(crate) fn discard_from(&mut self, first: u32) {
        for part in &mut self.parts {
            let pages = part.pages.saturating_sub(first);
            part.resident_closed.remove(PageRange { first, pages });
        }
    }

    /// Whether some of these pages lie beyond their part's limit.
    pub(crate) fn is_stranded(&self, extents: &Extents) -> bool {
        let mut ranges = extents.as_slice().iter();
        ranges.any(|range| range.first % self.part_pages + range.pages > self.limit())
    }

    /// The number of leading pages of each part that may be allocated.
    pub(crate) fn limit(&self) -> u32 {
        self.parts.first().map_or(0, |part| part.limit)
    }

    pub(crate) fn set_limit(&mut self, limit: u32) {
        self.parts.iter_mut().for_each(|part| part.set_limit(limit));
    }

    /// The end of the pages that are allocated or resident, in the part where that is highest. To be called without a limit.
    pub(crate) fn used_end(&self) -> u32 {
        let end_in = |part: &Arena| {
            let free_tail = part.free.last().filter(|range| range.end() == part.pages);
            let allocated_end = free_tail.map_or(part.pages, |range| range.first);
            allocated_end.max(part.resident_free.last().map_or(0, |range| range.end()))
        };
        self.parts.iter().map(end_in).max().unwrap_or(0)
    }

    /// The start of each part.
    pub(crate) fn first_pages(&self) -> impl Iterator<Item = u32> + use<> {
        let part_pages = self.part_pages;
        (0..)
            .take(self.parts.len())
            .map(move |index| index * part_pages)
    }

    /// Marks pages beyond the limit as no longer resident, if all are free. Returns whether they are.
    pub(crate) fn discard_closed(&mut self, range: PageRange) -> bool {
        let index = self.part_of(range.first).map(usize::from);
        let Some(part) = index.and_then(|index| self.parts.get_mut(index)) else {
            return false;
        };
        let range = PageRange {
            first: range.first % self.part_pages,
            ..range
        };
        let is_free = part.closed.covers(range);
        if is_free {
            part.resident_closed.remove(range);
        }
        is_free
    }

    pub(crate) fn has_range(&self, pages: u32) -> bool {
        self.parts.iter().any(|part| part.has_range(pages))
    }

    /// The pages of each part's longest free range together, and the number of free ranges.
    pub(crate) fn free_ranges(&self) -> (u32, usize) {
        let parts = self.parts.iter().map(Arena::free_ranges);
        parts.fold((0, 0), |all, part| (all.0 + part.0, all.1 + part.1))
    }

    pub(crate) fn part_of(&self, page: u32) -> Option<u8> {
        u8::try_from(page / self.part_pages).ok()
    }

    /// Allocates pages in the preferred part, or else in the smallest one that has resident pages for them.
    ///
    /// A preference lets a part grow only while the budget `has_spare` pages, and only to an equal share of it. Moving memory between
    /// parts later would cost a discard and a first touch.
    pub(crate) fn allocate(
        &mut self,
        pages: u32,
        preferred: Option<u8>,
        budget_pages: u64,
        has_spare: bool,
    ) -> Option<Extents> {
        if let [only] = self.parts.as_mut_slice() {
            return only.allocate(pages);
        }
        let resident = |part: &Arena| part.used_pages() + part.resident_free_pages();
        let share = budget_pages / u64::try_from(self.parts.len()).ok()?;
        let parts = self.parts.iter_mut().zip(0..=u8::MAX);
        let parts = parts.filter(|(part, _)| part.free_pages() >= pages);
        let (part, index) = parts.min_by_key(|(part, index)| {
            let is_resident = part.resident_free.best_fit(pages).is_some();
            let may_grow = u64::from(resident(part)) + u64::from(pages) <= share;
            let is_preferred = preferred == Some(*index) && (is_resident || may_grow);
            let fits = is_resident || is_preferred && has_spare;
            (!part.has_range(pages), !fits, !is_preferred, resident(part))
        })?;
        let extents = part.allocate(pages)?;
        Some(self.numbered(index, extents))
    }

    /// Allocates exactly these pages of a part, unless some are not free.
    pub(crate) fn allocate_at(&mut self, index: u8, extents: &Extents) -> Option<Extents> {
        let part = self.parts.get_mut(usize::from(index))?;
        for (taken, range) in extents.as_slice().iter().enumerate() {
            if !part.free.covers(*range) {
                part.free(&Extents::Many(extents.as_slice()[..taken].into()));
                return None;
            }
            part.take(range.first, range.pages);
        }
        Some(self.numbered(index, extents.clone()))
    }

    /// Counts the free pages before each part's end as resident.
    pub(crate) fn assume_resident(&mut self, ends: &[u32]) {
        for (part, end) in self.parts.iter_mut().zip(ends) {
            part.assume_resident(*end);
        }
    }

    /// Converts page numbers of the whole to those of their part.
    pub(crate) fn within_part(&self, extents: Extents) -> Extents {
        extents.renumbered(|page| page % self.part_pages)
    }

    /// Converts a part's page numbers to those of the whole.
    fn numbered(&self, part: u8, extents: Extents) -> Extents {
        let start = u32::from(part) * self.part_pages;
        extents.renumbered(|page| start + page)
    }

    pub(crate) fn free(&mut self, extents: &Extents) {
        let index = self.part_of(extents.first()).map(usize::from);
        if let Some(part) = index.and_then(|index| self.parts.get_mut(index)) {
            for range in extents.as_slice() {
                let first = range.first % self.part_pages;
                part.free(&Extents::One(PageRange { first, ..*range }));
            }
        }
    }

    /// The free pages that are still backed by physical memory.
    pub(crate) fn resident_free_ranges(&self) -> impl Iterator<Item = PageRange> {
        self.parts
            .iter()
            .zip(0_u32..)
            .flat_map(move |(part, index)| {
                let ranges = part.resident_free.iter().chain(part.resident_closed.iter());
                ranges.map(move |range| PageRange {
                    first: range.first + index * self.part_pages,
                    ..range
                })
            })
    }

    /// As [`Arena::discard`], from the parts with the most resident pages that are free.
    pub(crate) fn discard(&mut self, pages: u32, discarded: &mut Vec<PageRange>) -> u32 {
        let mut parts: Vec<_> = self.parts.iter_mut().zip(0_u32..).collect();
        parts.sort_by_key(|(part, _)| part.resident_free_pages());
        let mut done = 0;
        for (part, index) in parts.into_iter().rev() {
            let known = discarded.len();
            done += part.discard(pages.saturating_sub(done), discarded);
            for range in discarded.iter_mut().skip(known) {
                range.first += index * self.part_pages;
            }
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_grows_to_its_share_and_a_full_arena_reuses_the_nearest_pages() {
        let mut arena = Parts::new(2, 80, 1);
        let held = [(); 4].map(|()| arena.allocate(10, Some(1), 40, true).unwrap());
        assert_eq!(held.each_ref().map(Extents::first), [80, 90, 0, 10]);
        held.iter().for_each(|block| arena.free(block));
        let held = [0, 1, 0, 0].map(|part| arena.allocate(10, Some(part), 40, false).unwrap());
        assert_eq!(held.each_ref().map(Extents::first), [0, 80, 10, 90]);
        arena.free(&held[1]);
        let mut discarded = Vec::new();
        assert_eq!(arena.discard(40, &mut discarded), 10);
        assert_eq!(discarded, held[1].as_slice());
    }

    #[test]
    fn blocks_without_a_preference_are_spread_over_the_parts_that_can_be_numbered() {
        let mut arena = Parts::new(4, 1 << 30, 1);
        let firsts = [(); 4].map(|()| arena.allocate(4, None, 100, true).unwrap().first());
        assert_eq!(firsts, [0, 1 << 30, 2 << 30, 4]);
    }
}
