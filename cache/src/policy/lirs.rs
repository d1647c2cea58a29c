//! The LIRS eviction policy, which ranks blocks by the time between their last two uses.
//!
//! # Source
//! Jiang, Zhang, "LIRS: an efficient low inter-reference recency set replacement policy", SIGMETRICS 2002. The LIRS stack is
//! implicit here: a block is in it exactly when its last use is later than that of the coldest LIR block. Membership is one
//! comparison, and pruning is free.

use ultrakv_base::to_u64;

use crate::forest::{BlockId, Forest};
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::queues::{Queues, share};
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, as_f64,
    path,
};
use crate::slab::Slab;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "lirs",
    summary: "Keeps blocks with a short reuse distance; the others pass through 1 % of the capacity.",
    source: "Jiang, Zhang, SIGMETRICS 2002",
    make: |_| Box::new(Lirs::new()),
};

/// The queue of blocks with low inter-reference recency (LIR).
const LOW: u8 = 0;
/// The queue of blocks with high inter-reference recency (HIR), which are evicted first.
const HIGH: u8 = 1;
const NAMES: &[&str] = &["low", "high"];

/// Share of the capacity for blocks of high inter-reference recency.
const HIGH_SHARE: f64 = 0.01;

/// The LIRS (low inter-reference recency set) eviction policy.
#[derive(Debug)]
pub(crate) struct Lirs {
    queues: Queues,
    /// Logical time of each block's last use.
    used: Slab<u64>,
    ghosts: Ghosts<u64>,
    clock: u64,
    /// Maximum number of LIR blocks, set once the capacity is known.
    low_max: usize,
}

impl Default for Lirs {
    fn default() -> Self {
        Self::new()
    }
}

impl Lirs {
    /// Creates an empty policy.
    pub(crate) fn new() -> Self {
        Self {
            queues: Queues::new(2),
            used: Slab::new(),
            ghosts: Ghosts::new(),
            clock: 0,
            low_max: usize::MAX,
        }
    }

    /// Whether a use at this logical time lies within the LIRS stack: it is more recent than that of the coldest LIR block.
    fn is_in_stack(&self, used: u64) -> bool {
        self.queues
            .coldest_any(LOW)
            .is_none_or(|BlockId(coldest)| self.used[coldest] < used)
    }

    fn use_now(&mut self, id: BlockId) {
        self.clock += 1;
        self.used[id.0] = self.clock;
    }

    /// Demotes the coldest LIR blocks to HIR until at most `low_max` are left.
    fn demote_excess(&mut self) {
        while self.queues.len(LOW) > self.low_max {
            let Some(coldest) = self.queues.coldest_any(LOW) else {
                break;
            };
            self.queues.renew(coldest, HIGH);
        }
    }
}

impl Policy for Lirs {
    fn admit(&mut self, forest: &Forest, id: BlockId, _info: &BlockInfo) {
        let ghost = self.ghosts.remove(hash_of(forest.key(id)));
        let is_ghost_hit = ghost.is_some_and(|used| self.is_in_stack(used));
        self.used.grow_to(id.0);
        self.use_now(id);
        let is_low = is_ghost_hit || self.queues.len(LOW) < self.low_max;
        self.queues.admit(id, if is_low { LOW } else { HIGH }, 0);
        self.demote_excess();
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        for id in path(forest, id) {
            let is_low = self.queues.queue(id) == LOW || self.is_in_stack(self.used[id.0]);
            self.use_now(id);
            self.queues.renew(id, if is_low { LOW } else { HIGH });
            self.demote_excess();
        }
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
        let used = self.used[id.0];
        if self.is_in_stack(used) {
            self.ghosts.insert(hash_of(forest.key(id)), used);
            self.ghosts.trim_to(self.queues.total());
        }
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        let capacity = self.queues.total();
        self.low_max = capacity - share(capacity, HIGH_SHARE).max(1).min(capacity);
        self.demote_excess();
        let found = self.queues.coldest(forest, HIGH);
        found
            .or_else(|| self.queues.coldest(forest, LOW))
            .or_else(|| self.queues.coldest_last(forest))
    }

    /// Refuses the incoming block if no remaining HIR block can be evicted, as when they are its own ancestors. Plain LIRS would drop that
    /// chain's beginning for its end.
    fn admits(&mut self, _forest: &Forest, incoming: &IncomingBlock<'_>, victim: BlockId) -> bool {
        let hash = hash_of(incoming.key);
        let is_ghost_hit = self
            .ghosts
            .get(hash)
            .is_some_and(|used| self.is_in_stack(*used));
        if is_ghost_hit || self.queues.queue(victim) == HIGH || self.queues.len(HIGH) == 0 {
            return true;
        }
        self.clock += 1;
        self.ghosts.insert(hash, self.clock);
        self.ghosts.trim_to(self.queues.total());
        false
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let mut explanation = self.queues.explain(forest, id, NAMES);
        let since = as_f64(self.clock - self.used[id.0]);
        explanation
            .because
            .push(("uses of others since its own", since));
        explanation
    }

    /// Previews the next victims: the HIR blocks, then the LIR blocks in their own order, which is where demotion would put them.
    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let order = self.queues.walk(HIGH).chain(self.queues.walk(LOW));
        self.queues.preview_victims(forest, order, limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("ghosts", as_f64(to_u64(self.ghosts.len())))],
            classes: self.queues.stats(NAMES),
        }
    }
}
