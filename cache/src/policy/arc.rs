//! The ARC eviction policy, which balances recency and frequency.
//!
//! # Source
//! Megiddo, Modha, "ARC: a self-tuning, low overhead replacement cache", FAST 2003, figure 4. The capacity is taken to be the
//! number of blocks present when an eviction is needed.

use ultrakv_base::to_u64;

use crate::forest::{BlockId, Forest};
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::queues::{Queues, hash_of_incoming};
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, as_f64,
    path,
};

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "arc",
    summary: "Splits capacity between blocks used once and blocks reused, and adapts the split on ghost hits.",
    source: "Megiddo, Modha, FAST 2003",
    make: |_| Box::new(Arc::new()),
};

/// The queue of blocks that were used once (ARC's T1).
const ONCE: u8 = 0;
/// The queue of blocks that were used more than once (ARC's T2).
const AGAIN: u8 = 1;
const NAMES: &[&str] = &["once", "again"];

/// The ARC (adaptive replacement cache) eviction policy.
#[derive(Debug)]
pub struct Arc {
    queues: Queues,
    once_ghosts: Ghosts<()>,
    again_ghosts: Ghosts<()>,
    /// Target size of the list of blocks used once.
    target: f64,
    /// The incoming block, if it was a ghost: its hash, and whether it was in the second ghost list.
    returning: Option<(u64, bool)>,
}

impl Default for Arc {
    fn default() -> Self {
        Self::new()
    }
}

impl Arc {
    /// Creates an empty policy.
    pub fn new() -> Self {
        Self {
            queues: Queues::new(2),
            once_ghosts: Ghosts::new(),
            again_ghosts: Ghosts::new(),
            target: 0.0,
            returning: None,
        }
    }

    /// Adapts the target size of the list of blocks used once if `hash` is a ghost, once per ghost hit.
    fn adapt_on_ghost_hit(&mut self, hash: u64) {
        if self
            .returning
            .is_some_and(|(returning, _)| returning == hash)
        {
            return;
        }
        let len = |ghosts: &Ghosts<()>| as_f64(to_u64(ghosts.len()));
        let once = len(&self.once_ghosts);
        let again = len(&self.again_ghosts);
        self.returning = None;
        if self.once_ghosts.remove(hash).is_some() {
            let capacity = as_f64(to_u64(self.queues.total()));
            self.target = (self.target + (again / once).max(1.0)).min(capacity);
            self.returning = Some((hash, false));
        } else if self.again_ghosts.remove(hash).is_some() {
            self.target = (self.target - (once / again).max(1.0)).max(0.0);
            self.returning = Some((hash, true));
        }
    }

    /// Whether to evict from the list of blocks used once.
    fn is_once_over(&self) -> bool {
        let once = as_f64(to_u64(self.queues.len(ONCE)));
        let is_even = (once - self.target).abs() < f64::EPSILON;
        let is_over =
            once > self.target || is_even && self.returning.is_some_and(|(_, again)| again);
        once > 0.0 && is_over || self.queues.len(AGAIN) == 0
    }

    /// Whether blocks used once fill the whole cache and have no ghosts, and the incoming block is no ghost hit.
    fn is_once_all(&self) -> bool {
        self.returning.is_none() && self.once_ghosts.len() == 0 && self.queues.len(AGAIN) == 0
    }
}

impl Policy for Arc {
    fn admit(&mut self, forest: &Forest, id: BlockId, _info: &BlockInfo) {
        let hash = hash_of(forest.key(id));
        self.adapt_on_ghost_hit(hash);
        let is_ghost_hit = self
            .returning
            .take()
            .is_some_and(|(returning, _)| returning == hash);
        self.queues
            .admit(id, if is_ghost_hit { AGAIN } else { ONCE }, 0);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        path(forest, id).for_each(|id| self.queues.renew(id, AGAIN));
    }

    fn suspend(&mut self, id: BlockId) {
        self.queues.suspend(id);
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.queues.resume(id, rank);
    }

    fn forget(&mut self, _forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.queues.remove_and_inherit(id, parent);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        let capacity = self.queues.total();
        let keep_ghost = !self.is_once_all();
        if self.returning.is_none() {
            if self.queues.len(ONCE) + self.once_ghosts.len() >= capacity {
                self.once_ghosts.pop_oldest();
            } else if capacity + self.once_ghosts.len() + self.again_ghosts.len() >= 2 * capacity {
                self.again_ghosts.pop_oldest();
            }
        }
        let hash = hash_of(forest.key(id));
        match self.queues.queue(id) {
            ONCE if keep_ghost => self.once_ghosts.insert(hash, ()),
            ONCE => {}
            _ => self.again_ghosts.insert(hash, ()),
        }
        // Also keeps the ghost lists bounded when the cache shrinks or its blocks grow.
        self.once_ghosts.trim_to(capacity);
        self.again_ghosts.trim_to(capacity);
        self.forget(forest, id, parent);
    }

    fn victim(&mut self, forest: &Forest, incoming: Option<&IncomingBlock<'_>>) -> Option<BlockId> {
        match hash_of_incoming(incoming) {
            Some(hash) => self.adapt_on_ghost_hit(hash),
            None => self.returning = None,
        }
        let (first, second) = if self.is_once_over() {
            (ONCE, AGAIN)
        } else {
            (AGAIN, ONCE)
        };
        let found = self.queues.coldest(forest, first);
        found
            .or_else(|| self.queues.coldest(forest, second))
            .or_else(|| self.queues.coldest_last(forest))
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let mut explanation = self.queues.explain(forest, id, NAMES);
        explanation
            .because
            .push(("room meant for once", self.target));
        explanation
    }

    /// Previews the next victims, assuming that the incoming block is not a ghost.
    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let once = as_f64(to_u64(self.queues.len(ONCE)));
        let is_once_over = once > self.target && once > 0.0 || self.queues.len(AGAIN) == 0;
        let (first, second) = if is_once_over {
            (ONCE, AGAIN)
        } else {
            (AGAIN, ONCE)
        };
        let order = self.queues.walk(first).chain(self.queues.walk(second));
        self.queues.preview_victims(forest, order, limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![
                ("room meant for once", self.target),
                ("ghosts of once", as_f64(to_u64(self.once_ghosts.len()))),
                ("ghosts of again", as_f64(to_u64(self.again_ghosts.len()))),
            ],
            classes: self.queues.stats(NAMES),
        }
    }
}
