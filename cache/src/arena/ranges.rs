//! A set of pages stored as ranges, indexed by position and by length.

use std::collections::{BTreeMap, BTreeSet};

use crate::arena::PageRange;

/// A set of pages as coalesced ranges.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    /// The ranges as a map from first page to number of pages.
    by_first: BTreeMap<u32, u32>,
    /// The ranges as (number of pages, first page), so that the best fit for n pages is the first from (n, 0).
    by_length: BTreeSet<(u32, u32)>,
    pages: u32,
}

impl Ranges {
    /// The number of pages in the set.
    pub(crate) const fn pages(&self) -> u32 {
        self.pages
    }

    /// The number of ranges in the set.
    pub(crate) fn ranges(&self) -> usize {
        self.by_first.len()
    }

    /// Returns the shortest range of at least `pages` pages; on a tie, the lowest.
    pub(crate) fn best_fit(&self, pages: u32) -> Option<PageRange> {
        let (pages, first) = *self.by_length.range((pages, 0)..).next()?;
        Some(PageRange { first, pages })
    }

    /// Whether a page is in the set.
    pub(crate) fn contains(&self, page: u32) -> bool {
        let page = PageRange {
            first: page,
            pages: 1,
        };
        self.last_overlapping(page).is_some()
    }

    /// Whether a range has pages, and all are in the set.
    pub(crate) fn covers(&self, range: PageRange) -> bool {
        let found = self.last_overlapping(range).filter(|_| range.pages > 0);
        found.is_some_and(|found| found.first <= range.first && range.end() <= found.end())
    }

    /// The longest range of consecutive pages in the set.
    pub(crate) fn longest(&self) -> Option<PageRange> {
        let (pages, first) = *self.by_length.last()?;
        Some(PageRange { first, pages })
    }

    /// The highest range in the set.
    pub(crate) fn last(&self) -> Option<PageRange> {
        let (&first, &pages) = self.by_first.last_key_value()?;
        Some(PageRange { first, pages })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = PageRange> {
        self.by_length
            .iter()
            .map(|&(pages, first)| PageRange { first, pages })
    }

    /// Moves the pages of `range` that are in this set to another, which has none of them.
    pub(crate) fn move_to(&mut self, other: &mut Self, range: PageRange) {
        while range.pages > 0
            && let Some(found) = self.last_overlapping(range)
        {
            let (_, found) = found.split_at(range.first);
            let (found, _) = found.split_at(range.end());
            self.remove(found);
            other.insert(found);
        }
    }

    /// Removes whole aligned groups of pages, until `pages` pages are reached or no group is found. Appends their ranges to `taken` and
    /// returns the number of pages.
    pub(crate) fn take_groups(
        &mut self,
        pages: u32,
        group: u32,
        taken: &mut Vec<PageRange>,
    ) -> u32 {
        let mut done = 0;
        while done < pages
            && let Some(found) = self.longest()
        {
            // The upper end, so that low pages stay resident and are used again.
            let end = found.end() - found.end() % group;
            let wanted = end.saturating_sub(pages - done);
            let first = (wanted - wanted % group).max(found.first.next_multiple_of(group));
            if first >= end {
                break;
            }
            let range = PageRange {
                first,
                pages: end - first,
            };
            done += self.remove(range);
            taken.push(range);
        }
        done
    }

    /// Adds pages, none of which is in the set.
    pub(crate) fn insert(&mut self, range: PageRange) {
        if range.pages == 0 {
            return;
        }
        self.pages += range.pages;
        let mut whole = range;
        let before = self.by_first.range(..range.first).next_back();
        if let Some((first, pages)) = before.map(|(first, pages)| (*first, *pages))
            && first + pages == range.first
        {
            self.drop_range(PageRange { first, pages });
            whole = PageRange {
                first,
                pages: pages + whole.pages,
            };
        }
        if let Some(pages) = self.by_first.get(&range.end()).copied() {
            self.drop_range(PageRange {
                first: range.end(),
                pages,
            });
            whole.pages += pages;
        }
        self.put_range(whole);
    }

    /// Removes the pages of `range` that are in the set, and returns their number.
    pub(crate) fn remove(&mut self, range: PageRange) -> u32 {
        let mut removed = 0;
        while let Some(found) = self.last_overlapping(range) {
            self.drop_range(found);
            let first = found.first.max(range.first);
            let end = found.end().min(range.end());
            self.put_range(PageRange {
                first: found.first,
                pages: first - found.first,
            });
            self.put_range(PageRange {
                first: end,
                pages: found.end() - end,
            });
            removed += end - first;
        }
        self.pages -= removed;
        removed
    }

    fn last_overlapping(&self, range: PageRange) -> Option<PageRange> {
        let (first, pages) = self.by_first.range(..range.end()).next_back()?;
        let found = PageRange {
            first: *first,
            pages: *pages,
        };
        (range.first < found.end()).then_some(found)
    }

    fn put_range(&mut self, range: PageRange) {
        if range.pages > 0 {
            self.by_first.insert(range.first, range.pages);
            self.by_length.insert((range.pages, range.first));
        }
    }

    fn drop_range(&mut self, range: PageRange) {
        self.by_first.remove(&range.first);
        self.by_length.remove(&(range.pages, range.first));
    }
}
