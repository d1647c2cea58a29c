//! Page usage: occupancy, scattered blocks, and sharing between sequences.

use std::collections::BTreeSet;

use ultrakv_base::{to_u64, to_usize};

use super::Shard;
use crate::effect::Lent;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::path;

/// Maximum fragmented blocks inspected per event.
const GATHER_SCAN_MAX: usize = 256;

/// Maximum sequences walked to measure sharing. With `STEPS_MAX`, it limits an operator's request to a few milliseconds of a
/// shard's time.
const SEQUENCES_MAX: usize = 4_096;
/// Number of blocks visited after which no further sequence is walked.
const STEPS_MAX: usize = 262_144;

/// Page usage and prefix sharing of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Paging {
    /// The size of a page, the shard's allocation unit, in bytes.
    pub page_bytes: u32,
    /// Pages that blocks and writers hold.
    pub used_pages: u64,
    /// The number of free pages in the shard's arenas. Most have never been backed by memory.
    pub free_pages: u64,
    /// The number of contiguous ranges of free pages.
    pub free_ranges: u64,
    /// Pages of the longest free range.
    pub longest_free_pages: u32,
    /// The number of sequences walked to measure prefix sharing. A sequence is a leaf with its ancestors in this shard.
    pub sequences: u64,
    /// The blocks of the sequences that were walked to measure prefix sharing, counted once per sequence.
    pub used_blocks: u64,
    /// The distinct blocks of the sequences that were walked to measure prefix sharing.
    pub distinct_blocks: u64,
}

impl Shard {
    /// Measures page usage and sharing. If there are many sequences, an evenly spaced sample is walked.
    pub fn paging(&self) -> Paging {
        let mut paging = Paging {
            page_bytes: self.config.page_bytes,
            ..Paging::default()
        };
        for pool in self.regions.pools() {
            let (longest, ranges) = pool.free_ranges();
            paging.used_pages += u64::from(pool.used_pages());
            paging.free_pages += u64::from(pool.free_pages());
            paging.free_ranges += to_u64(ranges);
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
        paging.used_blocks = to_u64(steps);
        paging.distinct_blocks = to_u64(seen.len());
        paging
    }

    /// Leases fragmented blocks that could be made contiguous now. No others are leased: the end of a lease counts as a use, so a
    /// block that is leased repeatedly would never be evicted.
    pub(super) fn gather(&mut self, blocks_max: u32) -> Vec<(BlockKey, Lent)> {
        let blocks_max = to_usize(blocks_max);
        let scanned = self.table.scattered().take(GATHER_SCAN_MAX);
        let fits = |id: &BlockId| {
            let record = &self.table.records[id.0];
            let extents = self.table.extents(*id, self.config.page_bytes);
            self.may_be_recast(*id) && self.regions.pool(record.arena).has_range(extents.pages())
        };
        let found: Vec<BlockId> = scanned.filter(fits).take(blocks_max).collect();
        let lend = |id: BlockId| Some((*self.forest.key(id), self.lend_one(id, None)?));
        found.into_iter().filter_map(lend).collect()
    }
}
