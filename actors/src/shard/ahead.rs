//! Makes the pages ahead of an arena's writers resident on other threads, since a first touch costs as much as the copy or far more.
//!
//! The distance grows with what was written, so an idle node stays small. It is within the part of the budget that the cache has not
//! used, and is given up if the cache needs that elsewhere.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tokio::runtime::Handle;
use ultrakv_cache::{ArenaId, PageRange};

use super::state::ShardState;
use crate::device::Region;

/// The distance is a sixteenth of what was written, and at most this. Without a spare core, a longer one only delays the writers.
const AHEAD_BYTES_MAX: u64 = 256 << 20;
/// Pages are touched in whole multiples of this, which is a huge page.
const STEP_BYTES: u64 = 2 << 20;

/// For each arena, the bytes that are touched or about to be, from the end of all that were ever reserved.
#[derive(Default)]
pub(super) struct Ahead(BTreeMap<ArenaId, Range<u64>>);

impl Ahead {
    pub(super) fn remove(&mut self, arena: ArenaId) {
        self.0.remove(&arena);
    }

    fn bytes(&self) -> u64 {
        self.0.values().map(|it| it.end - it.start).sum()
    }
}

impl ShardState {
    /// Follows a reservation that ends at this page.
    pub(super) fn touch_ahead(&mut self, arena: ArenaId, region: &Arc<Region>, end: u32) {
        let written = u64::from(end) * self.page_bytes();
        let ahead = self.ahead.0.entry(arena).or_default();
        if written <= ahead.start {
            return;
        }
        *ahead = written..ahead.end.max(written);
        let (touched, distance) = (ahead.end, (written / 16).min(AHEAD_BYTES_MAX));
        // Half, which leaves the rest to other arenas and to entries.
        let unused = self.trim_ahead() / 2;
        let target = (written + distance).min(touched + unused);
        let target = target.min(self.link.port.plan.config.arena_bytes) / STEP_BYTES * STEP_BYTES;
        region.expect_writes(written);
        if target > touched + distance / 4
            && let Ok(runtime) = Handle::try_current()
        {
            region.expect_writes(target);
            runtime.spawn_blocking(region.touch(&self.pages_of(&(touched..target))));
            self.ahead.0.insert(arena, written..target);
        }
    }

    /// Releases all pages ahead if they no longer fit the budget. Returns the bytes of the budget that are left beside them otherwise.
    pub(super) fn trim_ahead(&mut self) -> u64 {
        let stats = self.shard.stats();
        let used = stats.resident_bytes + stats.usage.entry_bytes;
        let unused = self.budget.bytes_max.saturating_sub(used);
        unused.checked_sub(self.ahead.bytes()).unwrap_or_else(|| {
            for (arena, ahead) in self
                .ahead
                .0
                .clone()
                .into_iter()
                .filter(|(_, it)| !it.is_empty())
            {
                let Range { start, end } = self.pages_of(&ahead);
                let (first, pages) = (start, end - start);
                self.discard(arena, PageRange { first, pages });
                self.ahead.0.insert(arena, ahead.start..ahead.start);
            }
            0
        })
    }

    fn page_bytes(&self) -> u64 {
        self.link.port.plan.config.page_bytes.into()
    }

    fn pages_of(&self, bytes: &Range<u64>) -> Range<u32> {
        let page = |bytes: u64| u32::try_from(bytes / self.page_bytes()).unwrap_or(u32::MAX);
        page(bytes.start)..page(bytes.end)
    }
}
