//! Makes the pages ahead of the pool's writers resident on other threads, since a first touch costs as much as the copy or far more.
//!
//! The distance grows with what was written, so an idle node stays small. It is within the part of the budget that the cache has not
//! used, and is given up if the cache needs that elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use tokio::runtime::Handle;
use ultrakv_cache::PageRange;

use super::state::ShardState;
use crate::device::Region;

/// The distance is this fraction of what was written, and at most [`AHEAD_BYTES_MAX`].
const WRITTEN_PER_AHEAD: u64 = 16;
const AHEAD_BYTES_MAX: u64 = 256 << 20;
/// Pages are touched in whole multiples of this, which is a huge page.
const STEP_BYTES: u64 = 2 << 20;
/// One store copies on up to four cores. Without more, touching beside it only delays it.
static HAS_SPARE_CORES: LazyLock<bool> =
    LazyLock::new(|| std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 4));

/// A part of the pool, by its first page.
type Part = u32;

#[derive(Default)]
pub(super) struct Ahead {
    /// For each part, its bytes that are touched or about to be, from the end of all that were ever reserved.
    parts: BTreeMap<Part, Range<u64>>,
    /// The parts whose writers have advanced since pages were last touched.
    advanced: BTreeSet<Part>,
}

impl ShardState {
    /// Records a reservation that ends at this page.
    pub(super) fn follow_writer(&mut self, region: &Region, end: u32) {
        let first = region.part_around(end.saturating_sub(1)).start;
        if self.link.folder.is_some() {
            // A folder's pages are all resident, and those ahead may hold restored blocks.
            return region.expect_writes(&(first..end));
        }
        if self.pinned_since.is_some() {
            // Pinning touches whole chunks.
            return;
        }
        let written = u64::from(end - first) * self.page_bytes();
        let ahead = self.ahead.parts.entry(first).or_default();
        if written > ahead.start {
            *ahead = written..ahead.end.max(written);
            self.ahead.advanced.insert(first);
            region.expect_writes(&(first..end));
        }
    }

    /// Follows the reservation of a whole run, whose own pages its writer is about to touch.
    pub(super) fn touch_beside_writers(&mut self) {
        if *HAS_SPARE_CORES {
            self.touch_ahead();
        } else if !self.ahead.advanced.is_empty() {
            self.trim_ahead();
        }
    }

    pub(super) fn touch_in_pause(&mut self) {
        self.trim_ahead();
        if self.shard.stats().reservations == 0 {
            self.touch_ahead();
        }
    }

    fn touch_ahead(&mut self) {
        while let Some(part) = self.ahead.advanced.pop_first() {
            // Half, which leaves the rest to other parts and to entries.
            let unused = self.trim_ahead() / 2;
            let Range {
                start: written,
                end: touched,
            } = self.ahead.parts.entry(part).or_default().clone();
            let distance = (written / WRITTEN_PER_AHEAD).min(AHEAD_BYTES_MAX);
            let target = (written + distance).min(touched + unused);
            let target =
                target.min(self.link.port.plan.config.arena_bytes) / STEP_BYTES * STEP_BYTES;
            if target > touched + distance / 4
                && let Ok(runtime) = Handle::try_current()
            {
                let pages = self.pages_of(part, &(touched..target));
                runtime.spawn_blocking(self.pool().touch(&pages));
                self.ahead.parts.insert(part, written..target);
            }
        }
    }

    /// Releases all pages ahead if they no longer fit the budget. Returns the bytes of the budget that are left beside them otherwise.
    fn trim_ahead(&mut self) -> u64 {
        let stats = self.shard.stats();
        let used = stats.resident_bytes + stats.usage.entry_bytes;
        let unused = self.budget.bytes_max.saturating_sub(used);
        let ahead = self.ahead.parts.values().map(|it| it.end - it.start);
        unused.checked_sub(ahead.sum()).unwrap_or_else(|| {
            self.release_ahead();
            0
        })
    }

    pub(super) fn release_ahead(&mut self) {
        for (part, ahead) in self.ahead.parts.clone() {
            let Range { start, end } = self.pages_of(part, &ahead);
            if start < end {
                self.discard(PageRange {
                    first: start,
                    pages: end - start,
                });
            }
            self.ahead.parts.insert(part, ahead.start..ahead.start);
        }
    }

    fn page_bytes(&self) -> u64 {
        self.link.port.plan.config.page_bytes.into()
    }

    /// The pages of these bytes of the part that begins at page `first`.
    fn pages_of(&self, first: u32, bytes: &Range<u64>) -> Range<u32> {
        let page = |bytes: u64| {
            u32::try_from(u64::from(first) + bytes / self.page_bytes()).unwrap_or(u32::MAX)
        };
        page(bytes.start)..page(bytes.end)
    }
}
