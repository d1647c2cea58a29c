//! Page allocator for one sparse memory region. It tracks page numbers only, not addresses or contents.
//!
//! A page is *used* (by a block or a reservation), *resident-free* (free, but still backed by physical memory) or *absent* (a
//! hole). Allocation prefers resident-free pages, because absent ones need memory that the budget may not have. It also prefers
//! one range to several, because readers can map a single range without copying.
//!
//! Pages may be smaller than the operating system's. They then become resident or absent in aligned groups.
//!
//! An arena can have a *limit*. Pages beyond it are not allocated, so that its end empties and can be released in one piece.

use std::sync::Arc;

pub(crate) use crate::arena::parts::Parts;
use crate::arena::ranges::Ranges;

mod parts;
mod ranges;

/// Consecutive pages of an arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageRange {
    /// The index of the range's first page.
    pub first: u32,
    /// The number of pages in the range.
    pub pages: u32,
}

impl PageRange {
    /// The index one past the range's last page.
    pub const fn end(&self) -> u32 {
        self.first.saturating_add(self.pages)
    }

    /// The pages before this one, and the others. Either range may be empty.
    fn split_at(self, page: u32) -> (Self, Self) {
        let page = page.clamp(self.first, self.end());
        let before = Self {
            first: self.first,
            pages: page - self.first,
        };
        let rest = Self {
            first: page,
            pages: self.end() - page,
        };
        (before, rest)
    }
}

/// The pages of a block: almost always one range, sometimes several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extents {
    /// The block's pages form one contiguous range.
    One(PageRange),
    /// The block's pages form several ranges, listed in payload order.
    Many(Arc<[PageRange]>),
}

impl Extents {
    /// The block's page ranges, in payload order.
    pub fn as_slice(&self) -> &[PageRange] {
        match self {
            Self::One(range) => std::slice::from_ref(range),
            Self::Many(ranges) => ranges,
        }
    }

    /// The number of pages in all of the block's ranges together.
    pub fn pages(&self) -> u32 {
        self.as_slice()
            .iter()
            .fold(0, |sum, range| sum.saturating_add(range.pages))
    }

    /// First page of the payload. No two allocations share it, so it identifies the allocation.
    pub fn first(&self) -> u32 {
        self.as_slice().first().map_or(0, |range| range.first)
    }

    fn renumbered(self, number: impl Fn(u32) -> u32) -> Self {
        let moved = |range: &PageRange| PageRange {
            first: number(range.first),
            ..*range
        };
        match self {
            Self::One(range) => Self::One(moved(&range)),
            Self::Many(ranges) => Self::Many(ranges.iter().map(moved).collect()),
        }
    }
}

/// The page allocator of one arena, which tracks its free and resident pages.
#[derive(Debug)]
pub struct Arena {
    pages: u32,
    /// The number of pages that share one page of the operating system, and so become resident or absent together.
    group: u32,
    /// The first page that is not to be allocated.
    limit: u32,
    /// All free pages before the limit, resident or not.
    free: Ranges,
    /// Those of them that are still backed by physical memory.
    resident_free: Ranges,
    /// The free pages from the limit on.
    closed: Ranges,
    /// Those of them that are still backed by physical memory.
    resident_closed: Ranges,
}

impl Arena {
    /// Creates an arena of `pages` pages, none of them backed by physical memory yet.
    pub fn new(pages: u32) -> Self {
        Self::in_groups(pages, 1)
    }

    /// As [`Arena::new`], for pages of which `group` share one page of the operating system.
    pub(crate) fn in_groups(pages: u32, group: u32) -> Self {
        let mut free = Ranges::default();
        free.insert(PageRange { first: 0, pages });
        Self {
            pages,
            group: group.max(1),
            limit: pages,
            free,
            resident_free: Ranges::default(),
            closed: Ranges::default(),
            resident_closed: Ranges::default(),
        }
    }

    /// The number of pages in the arena.
    pub const fn pages(&self) -> u32 {
        self.pages
    }

    /// Number of allocated pages.
    pub const fn used_pages(&self) -> u32 {
        self.pages - self.free.pages() - self.closed.pages()
    }

    /// Number of free pages.
    pub const fn free_pages(&self) -> u32 {
        self.free.pages()
    }

    /// Number of free pages that are still backed by physical memory.
    pub(crate) const fn resident_free_pages(&self) -> u32 {
        self.resident_free.pages() + self.resident_closed.pages()
    }

    /// Number of allocated pages from the limit on.
    const fn stranded_pages(&self) -> u32 {
        self.pages - self.limit - self.closed.pages()
    }

    /// The end of the allocated pages, or the limit if that is higher.
    fn stranded_end(&self) -> u32 {
        let free_tail = self.closed.last().filter(|range| range.end() == self.pages);
        free_tail.map_or(self.pages, |range| range.first)
    }

    fn set_limit(&mut self, limit: u32) {
        let limit = limit.min(self.pages);
        let between = PageRange {
            first: limit.min(self.limit),
            pages: limit.abs_diff(self.limit),
        };
        if limit < self.limit {
            self.free.move_to(&mut self.closed, between);
            self.resident_free
                .move_to(&mut self.resident_closed, between);
        } else {
            self.closed.move_to(&mut self.free, between);
            self.resident_closed
                .move_to(&mut self.resident_free, between);
        }
        self.limit = limit;
    }

    /// Whether a contiguous range of `pages` pages is free.
    pub(crate) fn has_range(&self, pages: u32) -> bool {
        self.free.best_fit(pages).is_some()
    }

    /// Returns the length of the longest free range and the number of free ranges.
    pub(crate) fn free_ranges(&self) -> (u32, usize) {
        let longest = self.free.longest().map_or(0, |range| range.pages);
        (longest, self.free.ranges())
    }

    /// Allocates `pages` pages. Returns `None` if fewer are free or `pages` is 0.
    pub fn allocate(&mut self, pages: u32) -> Option<Extents> {
        if pages == 0 || self.free.pages() < pages {
            return None;
        }
        let fit = self
            .resident_free
            .best_fit(pages)
            .or_else(|| self.free.best_fit(pages));
        if let Some(found) = fit {
            return Some(Extents::One(self.take(found.first, pages)));
        }
        Some(Extents::Many(self.take_scattered(pages).into()))
    }

    /// Takes free pages, the longest ranges first, to minimize the number of extents.
    fn take_scattered(&mut self, mut pages: u32) -> Vec<PageRange> {
        let mut ranges = Vec::new();
        while pages > 0
            && let Some(found) = self.free.longest()
        {
            let taken = self.take(found.first, found.pages.min(pages));
            pages -= taken.pages;
            ranges.push(taken);
        }
        ranges
    }

    /// Frees pages from [`Arena::allocate`]. They stay resident until discarded.
    pub fn free(&mut self, extents: &Extents) {
        for range in extents.as_slice() {
            let (before, beyond) = range.split_at(self.limit);
            self.free.insert(before);
            self.resident_free.insert(before);
            self.closed.insert(beyond);
            self.resident_closed.insert(beyond);
        }
    }

    /// Marks whole groups of free but resident pages as no longer resident, until `pages` pages are reached or no group is found. Appends
    /// their ranges to `discarded` and returns the number of pages.
    pub fn discard(&mut self, pages: u32, discarded: &mut Vec<PageRange>) -> u32 {
        let done = self
            .resident_closed
            .take_groups(pages, self.group, discarded);
        done + self
            .resident_free
            .take_groups(pages.saturating_sub(done), self.group, discarded)
    }

    /// Counts the free pages before `end` as resident.
    fn assume_resident(&mut self, end: u32) {
        for range in self.free.iter().filter(|range| range.first < end) {
            let range = PageRange {
                pages: range.end().min(end) - range.first,
                ..range
            };
            self.resident_free.remove(range);
            self.resident_free.insert(range);
        }
    }

    fn take(&mut self, first: u32, pages: u32) -> PageRange {
        let range = PageRange { first, pages };
        let free = self.free.remove(range);
        debug_assert_eq!(free, pages, "only free pages are taken");
        if self.resident_free.remove(range) < pages {
            // The rest of the first and of the last group becomes resident too.
            let end = range.end().checked_next_multiple_of(self.group);
            let end = end.map_or(self.pages, |end| end.min(self.pages));
            for first in (first - first % self.group..first).chain(range.end()..end) {
                if self.free.contains(first) && !self.resident_free.contains(first) {
                    self.resident_free.insert(PageRange { first, pages: 1 });
                }
            }
        }
        range
    }
}

#[cfg(test)]
mod tests;
