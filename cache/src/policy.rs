//! Eviction policies: the trait that they implement, and the built-in ones. Policies are deterministic: time is an argument and
//! randomness comes from a seed.
//!
//! # Lazy touches
//! Using a block uses its whole prefix, because the model reads all of it. Touching every ancestor on every request would take
//! time linear in the prefix. Only leaves are evicted, so an ancestor's history does not matter until its last child is gone. A
//! request therefore touches only its deepest block, and **a removed block passes its history to its parent**: the
//! later of the two last uses (LRU), or the sum of the uses (LFUDA). By induction over the removals, a block that becomes a leaf
//! has exactly the history it would have if every touch had walked to the root. The tests compare both policies with a model that
//! does walk.
//!
//! Policies that depend on the sizes of their lists (ARC, LIRS, MQ, S3-FIFO), and Adaptive, which learns from every use, do walk.
//! That costs a few nanoseconds per block, which is little next to leasing each of these blocks to the request.
//!
//! A policy's lists may contain inner blocks. A search for a victim removes those that it meets. Each was inserted by one
//! admission, touch or inheritance, so the search is amortized O(1).
//!
//! # Partial chains
//! A node may hold only a part of a chain: of one that is larger than a node, or whose blocks are named and so placed by slot. The
//! first block of that part is linked to its nearest local ancestor if the writer knows one, and is a root otherwise. Its true
//! depth is in its [`BlockInfo`]. Nothing else in a policy depends on seeing a whole chain.
//!
//! # Adding a policy
//! Implement [`Policy`], describe it in a [`PolicyDescriptor`], and pass `PolicyKind::of(&DESCRIPTOR)` to the shard. See
//! `examples/own_policy.rs` and `docs/policies.md`.

use std::fmt;

use crate::forest::{BlockId, Forest};
use crate::key::BlockKey;
use crate::time::Now;

mod adaptive;
mod arc;
pub mod explain;
mod gdsf;
mod ghosts;
mod lfuda;
mod links;
mod lirs;
mod lru;
mod mq;
pub mod price;
mod queues;
mod registry;
pub(crate) mod rng;
mod s3_fifo;
mod sieve;

pub use adaptive::Adaptive;
pub use arc::Arc;
pub use explain::{ClassStats, Explanation, PolicyStats};
#[cfg(test)]
pub(crate) use lfuda::Lfuda;
pub use lru::Lru;
pub use registry::{PolicyDescriptor, PolicyKind, Setup};

/// A block's eviction rank. No soft-pinned block is evicted while a normal one can be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rank {
    /// The rank of unpinned blocks, which are evicted first.
    #[default]
    Normal,
    /// The rank of soft-pinned blocks, which are evicted last.
    Last,
}

/// A block's size, depth and recompute cost.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BlockInfo {
    /// The block's stored size in bytes, after encoding.
    pub bytes: u64,
    /// Number of blocks before this one in its chain, including those that are absent or on other nodes.
    pub depth: u32,
    /// Cost of recomputing the block, in a unit that is the same for all blocks, such as that of [`price::recompute_cost`]. A byte
    /// of an attachment costs as much as one of its parent.
    pub cost: f32,
}

impl BlockInfo {
    /// Cost saved per stored byte if the block is used again.
    pub fn value(&self) -> f32 {
        self.cost / price::as_f32(self.bytes.max(1))
    }
}

/// How a block has been used, as far as its policy tracks that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockUses {
    /// The requests that used the block after it was stored.
    pub hits: u8,
    /// The requests since its last use.
    pub age: u32,
    /// Which of the requests that extended its chain stored the block, from 1; 0 if that is unknown.
    pub turn: u8,
}

/// A block that is not stored yet and needs another to be evicted.
#[derive(Clone, Copy, Debug)]
pub struct IncomingBlock<'a> {
    /// The block's key.
    pub key: &'a BlockKey,
    /// The block's parent, if present.
    pub parent: Option<BlockId>,
    /// Whether no prefix match can reach the block: its declared parent is absent here and cannot be on another shard, which only the
    /// parent of a run's first block can.
    pub is_orphan: bool,
    /// The block's size, depth and cost.
    pub facts: BlockInfo,
}

impl IncomingBlock<'_> {
    /// Returns the block's size, depth and cost.
    pub const fn info(&self) -> &BlockInfo {
        &self.facts
    }
}

/// Consecutive blocks of a chain that an engine has, and the shard lacks.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AbsentBlocks<'a> {
    /// The blocks' keys.
    pub keys: &'a [BlockKey],
    /// The present block before them.
    pub parent: Option<BlockId>,
    /// The depth of the first.
    pub depth: usize,
    /// How many of them the current request has used.
    pub used: usize,
    /// Whether the engine is about to store them, which is no use.
    pub is_released: bool,
}

/// An eviction policy over blocks.
///
/// Each block is admitted once, then touched, suspended and resumed any number of times, and finally forgotten or evicted once. The
/// forest passed to a call always contains the block: it is inserted before admission and removed after eviction.
pub trait Policy: fmt::Debug + Send {
    /// Starts a request. Lookups and touches until the next call belong to it, as do most blocks that it stores.
    fn begin(&mut self, _now: Now) {}

    /// Adds a new block with normal rank. Storing counts for recency, but not as a use.
    fn admit(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo);

    /// Adds a new attachment of a block, such as a recurrent state. The default treats it as the next block of the chain.
    fn admit_attachment(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        self.admit(forest, id, info);
    }

    /// Records a use of the block, and so of its ancestors.
    fn touch(&mut self, forest: &Forest, id: BlockId);

    /// Excludes the block from eviction until it is resumed, because it is leased or hard-pinned.
    fn suspend(&mut self, id: BlockId);

    /// Makes the block evictable again, at this rank. Also changes the rank of a block that was not suspended.
    fn resume(&mut self, id: BlockId, rank: Rank);

    /// Drops a block that was removed for a reason other than eviction. Its history passes to `parent`.
    fn forget(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>);

    /// Drops a block that was evicted to free space. Its history passes to `parent`, and the remaining blocks may age.
    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>);

    /// Drops a block that was evicted because an engine holds it. The default forgets it, so that its return does not look like a use.
    fn evict_held(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.forget(forest, id, parent);
    }

    /// Updates the history of blocks that only an engine has. The default keeps none.
    fn remember(&mut self, _absent: &AbsentBlocks<'_>) {}

    /// Returns the next block to evict, among leaves that are not suspended. `incoming` is the block that needs the space, if any.
    /// A repeated call with no event in between returns the same block or an equally good one.
    fn victim(&mut self, forest: &Forest, incoming: Option<&IncomingBlock<'_>>) -> Option<BlockId>;

    /// Whether `incoming` is worth evicting `victim` for. The default admits everything.
    fn admits(
        &mut self,
        _forest: &Forest,
        _incoming: &IncomingBlock<'_>,
        _victim: BlockId,
    ) -> bool {
        true
    }

    /// Returns a block's expected saving per byte, in any consistent unit, or `None` if the policy has no such estimate. It decides
    /// which blocks are re-encoded to avoid evictions; with `None`, no block is.
    fn expected_value(&self, _id: BlockId) -> Option<f64> {
        None
    }

    /// Updates a block's size and cost after it was re-encoded.
    fn update_info(&mut self, _id: BlockId, _info: &BlockInfo) {}

    /// Hints that a client expects to use the block again in about `ms`. The block may still be evicted. The default ignores the
    /// hint; [`Adaptive`] uses it.
    fn expect_use(&mut self, _id: BlockId, _now: Now, _ms: u64) {}

    /// Returns how the block has been used. The default knows nothing.
    fn uses(&self, _id: BlockId) -> BlockUses {
        BlockUses::default()
    }

    /// Whether [`Policy::uses`] has each block's true age.
    fn tracks_uses(&self) -> bool {
        false
    }

    /// Gives a block that was just admitted the hits that it had before a restart. The default ignores them.
    fn restore_hits(&mut self, _id: BlockId, _hits: u8) {}

    /// Explains the block's position in the eviction order.
    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation;

    /// Previews up to `limit` leaves in eviction order, from the first [`explain::PREVIEW_SCAN_MAX`] blocks of the policy's order.
    /// Unlike [`Policy::victim`] it changes no state, so inspection cannot affect eviction. Blocks that only become leaves after
    /// other evictions are not included. The default returns none.
    fn next_victims(&self, _forest: &Forest, _limit: usize) -> Vec<BlockId> {
        Vec::new()
    }

    /// Returns the policy's statistics. The default is empty.
    fn stats(&self) -> PolicyStats {
        PolicyStats::default()
    }
}

/// Iterates over a block and its present ancestors, towards the root.
pub(crate) fn path(forest: &Forest, id: BlockId) -> impl Iterator<Item = BlockId> {
    std::iter::successors(Some(id), |id| forest.parent(*id))
}

/// Returns the next victim other than `excluded`, which is usually the incoming block's parent. `excluded` is suspended for this
/// one search: otherwise the coldest leaf could never be extended in a full shard, although other blocks could be evicted.
pub fn victim_excluding(
    policy: &mut dyn Policy,
    forest: &Forest,
    incoming: Option<&IncomingBlock<'_>>,
    excluded: Option<BlockId>,
    excluded_rank: impl FnOnce() -> Rank,
) -> Option<BlockId> {
    let coldest = policy.victim(forest, incoming)?;
    if Some(coldest) != excluded {
        return Some(coldest);
    }
    policy.suspend(coldest);
    let other = policy.victim(forest, incoming);
    policy.resume(coldest, excluded_rank());
    other
}

/// Converts a count to `f64` for statistics.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "counts below 2^53 are exact, and beyond that nobody reads the last digits"
)]
pub(crate) const fn as_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests;
