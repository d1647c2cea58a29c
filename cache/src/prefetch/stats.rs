//! Prefetch statistics.
//!
//! # Source
//! Srinivasan, Davidson, Tyson, "A prefetch taxonomy", IEEE Transactions on Computers 2004, which distinguishes useful, late,
//! useless and polluting prefetches.

use super::source::{BySource, Source};
use crate::policy::as_f64;

/// Counters of one prefetch source.
///
/// `asked = in flight + stored + known + failed`, and `stored = unused + timely + late + evicted + lapsed + purged`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Blocks for which a prefetch was issued.
    pub asked_blocks: u64,
    /// Blocks that were prefetched and stored.
    pub stored_blocks: u64,
    /// Bytes of the blocks that were prefetched and stored.
    pub stored_bytes: u64,
    /// Prefetched blocks that were already present, and so wasted.
    pub known_blocks: u64,
    /// Blocks whose prefetch failed, or for which there was no space.
    pub failed_blocks: u64,
    /// Prefetched blocks that arrived before a request needed them.
    pub timely_blocks: u64,
    /// Prefetched blocks that a request needed while they were still in flight.
    pub late_blocks: u64,
    /// Prefetched blocks that were evicted unused.
    pub evicted_blocks: u64,
    /// Prefetched blocks that were not used within the hold time.
    pub lapsed_blocks: u64,
    /// Prefetched blocks whose domain was purged before they were used. They do not count as waste.
    pub purged_blocks: u64,
    /// Bytes prefetched needlessly: those of blocks that were already present, evicted unused, or not used in time.
    pub wasted_bytes: u64,
    /// Other blocks that were evicted while this prefetch source had unused blocks stored, and were then requested again.
    pub polluted_blocks: u64,
    /// Blocks that were not prefetched because they were cheaper to compute.
    pub declined_blocks: u64,
    /// Blocks that were not prefetched because they did not fit into a budget in time, or the throttle held them back.
    pub held_back_blocks: u64,
}

impl Tally {
    /// Prefetched blocks that a request used.
    pub const fn used_blocks(&self) -> u64 {
        self.timely_blocks + self.late_blocks
    }

    /// The fraction of prefetched blocks that were used, among those with a known outcome; 1 if there are none.
    pub fn accuracy(&self) -> f64 {
        let wasted = self.evicted_blocks + self.lapsed_blocks + self.known_blocks;
        share(self.used_blocks(), self.used_blocks() + wasted, 1.0)
    }

    /// Fraction of used prefetched blocks that arrived in time; 1 if none was used.
    pub fn timeliness(&self) -> f64 {
        share(self.timely_blocks, self.used_blocks(), 1.0)
    }
}

/// Prefetch statistics of all sources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefetchStats {
    /// The counters of each prefetch source.
    pub by_source: BySource<Tally>,
    /// Remote blocks that requests needed and that no source had prefetched.
    pub missed_blocks: u64,
}

impl PrefetchStats {
    /// Fraction of the remote blocks needed by requests that this prefetch source had fetched.
    pub fn coverage(&self, source: Source) -> f64 {
        let used = |source| self.by_source.of(source).used_blocks();
        let all: u64 = Source::ALL.into_iter().map(used).sum();
        share(used(source), all + self.missed_blocks, 0.0)
    }
}

fn share(part: u64, whole: u64, if_empty: f64) -> f64 {
    if whole == 0 {
        return if_empty;
    }
    as_f64(part) / as_f64(whole)
}
