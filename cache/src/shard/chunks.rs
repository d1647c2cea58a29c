//! Pinned memory, which is taken and returned in whole chunks.
//!
//! A device pins a chunk as a whole, and releasing one page of it would undo that. So blocks keep to the leading chunks of each part of
//! the pool. When their budget falls, the blocks in the last of those are *stranded*: they are moved, and their chunks are then released.
//!
//! ```text
//!                                  limit
//!   | chunk | chunk | chunk | chunk | chunk | chunk |
//!   |<------ blocks are stored ---->|<-- emptying -->|
//! ```
//!
//! Evicting stranded blocks instead would cut nearly every long chain, since a chain's blocks lie anywhere.

use std::collections::VecDeque;

use ultrakv_base::to_u64;

use super::capacity::Need;
use super::{Backing, SWEEP_STEP, Shard};
use crate::arena::{PageRange, Parts};
use crate::effect::{Effect, Lent};
use crate::forest::BlockId;
use crate::key::BlockKey;

/// The unit in which memory is pinned.
pub const CHUNK_BYTES: usize = 16 << 20;

/// The blocks that move together take at most the budget divided by this, since others are evicted to make space for their copies.
const BUDGET_PER_BATCH: u64 = 512;
const BATCH_BYTES_MAX: u64 = 64 << 20;
const BATCH_BLOCKS_MAX: usize = 256;
/// The chunks that one tick checks, and so the most that it releases. The kernel needs up to a millisecond for each.
const RELEASE_STEP: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Chunks {
    /// Whether the pool has a limit.
    is_limited: bool,
    /// The first page of each chunk beyond the limit that may still have memory.
    emptying: VecDeque<u32>,
    /// Whether the last tick released a chunk.
    has_released: bool,
    /// The block id that the search for stranded blocks checks next; 0 between two passes.
    scan_at: u32,
}

impl Shard {
    /// The leading bytes of each part that blocks may use, if the pool is pinned or in files.
    pub fn pinned_part_bytes(&self) -> Option<u64> {
        let bytes = u64::from(self.part_limit()) * u64::from(self.config.page_bytes);
        (self.chunks.is_limited || self.files.is_some()).then_some(bytes)
    }

    /// Whether a pool that is pinned or in files has memory beyond its budget.
    pub fn has_emptying_chunks(&self) -> bool {
        let are_files_longer = self.files.is_some_and(|it| it.pages > self.part_limit());
        are_files_longer || !self.chunks.emptying.is_empty()
    }

    /// Whether a step that follows at once may release more: the last one did, or the search for stranded blocks is under way.
    pub fn is_emptying_chunks(&self) -> bool {
        self.has_emptying_chunks() && (self.chunks.has_released || self.chunks.scan_at > 0)
    }

    pub(super) fn part_limit(&self) -> u32 {
        self.regions
            .shared()
            .map_or_else(|| self.region_pages(), Parts::limit)
    }

    fn chunk_pages(&self) -> u32 {
        let bytes = self.files.map_or(to_u64(CHUNK_BYTES), |it| it.chunk_bytes);
        u32::try_from(self.pages(bytes)).unwrap_or(u32::MAX)
    }

    /// The whole chunks of each part that the budget leaves to blocks, in pages.
    pub(super) fn wanted_part_limit(&self) -> u32 {
        let block_pages = self.pages(self.budget.bytes_max - self.usage.entry_bytes);
        self.in_whole_chunks(block_pages.div_ceil(self.arena_parts.max(1).into()))
    }

    /// Rounds a number of pages up to whole chunks, within a part.
    pub(super) fn in_whole_chunks(&self, pages: u64) -> u32 {
        let pages = pages.next_multiple_of(self.chunk_pages().into());
        u32::try_from(pages)
            .unwrap_or(u32::MAX)
            .min(self.region_pages())
    }

    /// Whether the pool's limit may stay. A spare chunk does, so that entries which come and go do not have it taken again and again.
    pub(super) fn is_limit_near(&self, wanted: u32) -> bool {
        (wanted..=wanted.saturating_add(self.chunk_pages())).contains(&self.part_limit())
    }

    /// Sets the pool's limit to the chunks that the budget leaves to blocks.
    pub(super) fn follow_budget_in_chunks(&mut self) {
        if let Some(files) = self.files {
            return self.follow_budget_in_files(files);
        }
        if self.backing != Backing::Pinned {
            if self.chunks.is_limited {
                self.regions.change_shared(|pool| pool.set_limit(u32::MAX));
                self.chunks = Chunks::default();
            }
            return;
        }
        let wanted = self.wanted_part_limit();
        if !self.chunks.is_limited {
            self.regions.open_shared(self.empty_pool());
            self.chunks.is_limited = true;
            // The pages behind those that were ever used have no memory to release.
            let used_end = self.regions.shared().map_or(0, Parts::used_end);
            return self.move_part_limit(used_end, wanted);
        }
        if !self.is_limit_near(wanted) {
            self.move_part_limit(self.part_limit(), wanted);
        }
    }

    /// Moves the page limit of each part of the shared pool. Chunks that fall behind it are emptied, and those before it no longer are.
    fn move_part_limit(&mut self, former: u32, limit: u32) {
        let chunk_pages = usize::try_from(self.chunk_pages()).unwrap_or(usize::MAX);
        self.regions.change_shared(|pool| pool.set_limit(limit));
        let Some(pool) = self.regions.shared() else {
            return;
        };
        for start in pool.first_pages() {
            let reopened = start + former..start + limit;
            self.chunks
                .emptying
                .retain(|first| !reopened.contains(first));
            self.chunks
                .emptying
                .extend((start + limit..start + former).step_by(chunk_pages));
        }
    }

    /// Checks the next chunks beyond the limit, and discards those that have no block left.
    pub(super) fn release_empty_chunks(&mut self, effects: &mut Vec<Effect>) {
        let Some(arena) = self.regions.shared_pool else {
            return;
        };
        let part_pages = self.region_pages();
        let count = RELEASE_STEP.min(self.chunks.emptying.len());
        self.chunks.has_released = false;
        for first in Vec::from_iter(self.chunks.emptying.drain(..count)) {
            let pages = PageRange {
                first,
                pages: self.chunk_pages().min(part_pages - first % part_pages),
            };
            if self
                .regions
                .change_shared(|pool| pool.discard_closed(pages))
                == Some(true)
            {
                effects.push(Effect::Discard { arena, pages });
                self.chunks.has_released = true;
            } else {
                self.chunks.emptying.push_back(first);
            }
        }
    }

    pub(super) fn is_stranded(&self, id: BlockId) -> bool {
        let record = &self.table.records[id.0];
        record.is_stored()
            && self
                .regions
                .pool(record.arena)
                .is_stranded(&self.table.extents(id, self.config.page_bytes))
    }

    /// Leases a batch of stranded blocks, to be moved with [`crate::Event::Recast`]. Evicts others if the copies would not fit.
    pub fn lend_stranded(&mut self, effects: &mut Vec<Effect>) -> Vec<(BlockKey, Lent)> {
        let mut batch = Vec::new();
        let mut need = Need::default();
        for id in self.find_stranded() {
            let key = *self.forest.key(id);
            let Some(lent) = self.lend_one(id, None) else {
                break;
            };
            need.bytes += self.bytes_of(&lent.extents);
            need.tokens += u64::from(lent.header.tokens);
            need.blocks += 1;
            batch.push((key, lent));
        }
        let mut usage = self.usage_after_demotion();
        while !batch.is_empty()
            && !self.fits_beside(&usage, &need)
            && let Some(victim) = self.victim_of_cut()
        {
            let (bytes, tokens) = self.demote(victim);
            usage.bytes -= bytes;
            usage.tokens -= tokens;
            usage.blocks -= 1;
        }
        self.settle(false, effects);
        batch
    }

    /// Goes on with a pass over all blocks, up to a full batch.
    fn find_stranded(&mut self) -> Vec<BlockId> {
        let mut found = Vec::new();
        let start = std::mem::take(&mut self.chunks.scan_at);
        if self
            .regions
            .shared()
            .is_none_or(|pool| pool.stranded_pages() == 0)
        {
            return found;
        }
        let bytes_max = BATCH_BYTES_MAX
            .min(self.budget.bytes_max / BUDGET_PER_BATCH)
            .max(1);
        let mut bytes = 0;
        for id in (start..self.forest.slots()).map(BlockId) {
            if bytes >= bytes_max || found.len() == BATCH_BLOCKS_MAX || id.0 - start == SWEEP_STEP {
                self.chunks.scan_at = id.0;
                break;
            }
            if self.is_stranded(id) && self.is_live(id) {
                bytes += self.table.records[id.0].header().payload_bytes;
                found.push(id);
            }
        }
        found
    }
}
