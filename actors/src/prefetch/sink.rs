//! The interface through which the prefetch actor locates and fetches remote blocks.

use std::fmt;

use futures::future::BoxFuture;
use ultrakv_cache::BlockAddress;
use ultrakv_cache::prefetch::{FetchOutcome, LinkId, Wanted};

use crate::Domain;
use crate::clock::Deadline;

/// Where a block is, as far as the prefetch sink knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrefetchLocation {
    /// The block is on this node.
    Here,
    /// The block is on another node, reachable over this link.
    There(LinkId),
    /// No location of the block is known.
    Nowhere,
}

/// A source of remote blocks: the memory of other nodes.
pub trait PrefetchSink: fmt::Debug + Send + Sync + 'static {
    /// Returns the location of each block from local state, without a network round trip.
    fn locate(&self, blocks: &[BlockAddress]) -> Vec<PrefetchLocation>;

    /// Fetches blocks and stores them on this node as evictable copies. Returns the outcome of each, in order, by the deadline.
    fn fetch(
        &self,
        domain: Domain,
        blocks: Vec<Wanted>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Vec<FetchOutcome>>;
}
