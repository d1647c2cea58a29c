//! The SIEVE eviction policy: one queue, one hand and one bit per block.
//!
//! # Source
//! Zhang, Yang, Yue, Vigfusson, Rashmi, "SIEVE is simpler than LRU", NSDI 2024. It is not scan-resistant and does worse than LRU
//! on chains; it is included for comparison.

use crate::forest::{BlockId, Forest};
use crate::policy::explain::PREVIEW_SCAN_MAX;
use crate::policy::queues::Queues;
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, path,
};

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "sieve",
    summary: "A hand sweeps a queue from old to new and evicts the first leaf not used since its last pass.",
    source: "Zhang, Yang, Yue, Vigfusson, Rashmi, NSDI 2024",
    make: |_| Box::new(Sieve::new()),
};

const QUEUE: u8 = 0;
const NAMES: &[&str] = &["queue"];

/// The SIEVE eviction policy.
#[derive(Debug)]
pub(crate) struct Sieve {
    /// The single queue. A block's mark is 1 if it was used since the hand last passed.
    queues: Queues,
    hand: Option<BlockId>,
}

impl Default for Sieve {
    fn default() -> Self {
        Self::new()
    }
}

impl Sieve {
    /// Creates an empty policy.
    pub(crate) fn new() -> Self {
        Self {
            queues: Queues::new(1),
            hand: None,
        }
    }

    fn advance_from(&mut self, id: BlockId) {
        if self.hand == Some(id) {
            self.hand = self.queues.hotter(id);
        }
    }

    fn set_aside(&mut self, id: BlockId) {
        self.advance_from(id);
        self.queues.set_aside(id);
    }
}

/// Iterates over the queue from `start` towards the hot end.
fn walk_from(queues: &Queues, start: Option<BlockId>) -> impl Iterator<Item = BlockId> {
    std::iter::successors(start, |id| queues.hotter(*id))
}

impl Policy for Sieve {
    fn admit(&mut self, _forest: &Forest, id: BlockId, _info: &BlockInfo) {
        self.queues.admit(id, QUEUE, 0);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        path(forest, id).for_each(|id| self.queues.set_mark(id, 1));
    }

    fn suspend(&mut self, id: BlockId) {
        self.queues.suspend(id);
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.advance_from(id);
        self.queues.resume(id, rank);
    }

    fn forget(&mut self, _forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        if let Some(parent) = parent {
            self.queues.inherit(id, parent);
        }
        self.advance_from(id);
        self.queues.remove(id);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        // Twice around at most: the first round clears every mark.
        while let Some(id) = self.hand.or_else(|| self.queues.coldest_any(QUEUE)) {
            self.hand = Some(id);
            if !self.queues.is_evictable(forest, id) {
                self.set_aside(id);
            } else if self.queues.mark(id) > 0 {
                self.queues.set_mark(id, 0);
                self.hand = self.queues.hotter(id);
            } else {
                return Some(id);
            }
        }
        self.queues.coldest_last(forest)
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        self.queues.explain(forest, id, NAMES)
    }

    /// Previews the next victims over one round of the hand: unmarked blocks first, then marked ones.
    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let from_hand = walk_from(&self.queues, self.hand);
        let before_hand = self.queues.walk(QUEUE);
        let around: Vec<BlockId> = from_hand
            .chain(before_hand.take_while(|id| Some(*id) != self.hand))
            .take(PREVIEW_SCAN_MAX)
            .collect();
        let (used, unused): (Vec<BlockId>, Vec<BlockId>) =
            around.into_iter().partition(|id| self.queues.mark(*id) > 0);
        self.queues
            .preview_victims(forest, unused.into_iter().chain(used), limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            classes: self.queues.stats(NAMES),
            ..PolicyStats::default()
        }
    }
}
