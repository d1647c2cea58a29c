//! Types in which a policy reports its statistics and explains a block's rank.

use std::fmt;

use crate::forest::{BlockId, Forest};

/// Maximum blocks that an eviction preview scans, in eviction order. 4 096 take some tens of microseconds of a shard's time, and
/// are more than an operator reads.
pub const PREVIEW_SCAN_MAX: usize = 4_096;

/// A policy's statistics, as policy-specific named values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PolicyStats {
    /// Policy-wide values, such as clocks, ghost counts and floors.
    pub numbers: Vec<(&'static str, f64)>,
    /// Statistics per class of blocks.
    pub classes: Vec<ClassStats>,
}

/// Statistics of one class of blocks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClassStats {
    /// The name of the class of blocks, as in eviction explanations.
    pub name: String,
    /// The named statistics of the class of blocks.
    pub numbers: Vec<(&'static str, f64)>,
}

/// Returns up to `limit` leaves from the first [`PREVIEW_SCAN_MAX`] blocks of `order`.
pub(crate) fn leaves(
    forest: &Forest,
    order: impl Iterator<Item = BlockId>,
    limit: usize,
) -> Vec<BlockId> {
    let scanned = order.take(PREVIEW_SCAN_MAX);
    scanned
        .filter(|id| forest.is_leaf(*id))
        .take(limit)
        .collect()
}

/// The reasons for a block's position in the eviction order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Explanation {
    /// The block's group in the policy: a list, a queue, or a class of blocks that behave alike.
    pub class: String,
    /// The block's sort key in the policy; the lowest is evicted first.
    pub score: f64,
    /// The numbers behind the block's eviction score, as the policy names them.
    pub because: Vec<(&'static str, f64)>,
    /// Whether the block can be evicted now: it is a leaf that is neither leased nor pinned.
    pub can_go: bool,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, score {:.3e}", self.class, self.score)?;
        for (name, value) in &self.because {
            write!(f, ", {name} {value:.4}")?;
        }
        if !self.can_go {
            f.write_str(", cannot go now")?;
        }
        Ok(())
    }
}
