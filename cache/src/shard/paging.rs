//! Page usage: occupancy, scattered blocks, and sharing between sequences.

use std::collections::BTreeSet;

use super::{Shard, count};
use crate::effect::Lent;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::path;

/// Blocks in several pieces that are looked at by one event.
const GATHER_LOOKS: usize = 256;

/// Sequences that are followed to see what they share, and blocks on their way: some milliseconds of a shard's time, on an operator's word.
const SEQUENCES_MAX: usize = 4_096;
/// See [`SEQUENCES_MAX`].
const STEPS_MAX: usize = 262_144;

/// How blocks lie in the pages of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Paging {
    /// Bytes of a page.
    pub page_bytes: u32,
    /// Pages that blocks and writers hold.
    pub used_pages: u64,
    /// Pages that nobody holds; most have never held memory.
    pub free_pages: u64,
    /// Pieces that the free ones are in.
    pub free_ranges: u64,
    /// Pages of the longest of them.
    pub longest_free_pages: u32,
    /// Sequences that were followed: blocks that no other follows, each with what leads to it here.
    pub sequences: u64,
    /// Blocks that they use, each counted once a sequence.
    pub used_blocks: u64,
    /// Blocks that these are, each counted once.
    pub distinct_blocks: u64,
}

impl Shard {
    /// How blocks lie in their pages, and what sequences share; of many sequences a part, evenly taken.
    pub fn paging(&self) -> Paging {
        let mut paging = Paging {
            page_bytes: self.config.page_bytes,
            ..Paging::default()
        };
        for region in self.regions.iter() {
            let (longest, ranges) = region.arena.free_ranges();
            paging.used_pages += u64::from(region.arena.used_pages());
            paging.free_pages += u64::from(region.arena.free_pages());
            paging.free_ranges += count(ranges);
            paging.longest_free_pages = paging.longest_free_pages.max(longest);
        }
        let leaves = || {
            let ids = (0..self.forest.slots()).map(BlockId);
            ids.filter(|id| self.table.records[id.0].is_stored() && self.forest.is_leaf(*id))
        };
        let stride = leaves().count().div_ceil(SEQUENCES_MAX).max(1);
        let mut seen = BTreeSet::new();
        let mut steps = 0;
        for leaf in leaves().step_by(stride) {
            for id in path(&self.forest, leaf) {
                seen.insert(id);
                steps += 1;
            }
            paging.sequences += 1;
            if steps >= STEPS_MAX {
                break;
            }
        }
        paging.used_blocks = count(steps);
        paging.distinct_blocks = count(seen.len());
        paging
    }

    /// Lends blocks that lie in several pieces and could be put into one now. No others: the end of a loan counts as a use, and a
    /// block that is lent in vain again and again would never go.
    pub(super) fn gather(&mut self, blocks_max: u32) -> Vec<(BlockKey, Lent)> {
        let blocks_max = usize::try_from(blocks_max).unwrap_or(usize::MAX);
        let looked = self.table.scattered().take(GATHER_LOOKS);
        let fits = |id: &BlockId| {
            let record = &self.table.records[id.0];
            let extents = self.table.extents(*id, self.config.page_bytes);
            self.may_be_recast(*id) && self.regions[record.arena].arena.has_range(extents.pages())
        };
        let found: Vec<BlockId> = looked.filter(fits).take(blocks_max).collect();
        let lend = |id: BlockId| Some((*self.forest.key(id), self.lend_one(id, None)?));
        found.into_iter().filter_map(lend).collect()
    }
}
