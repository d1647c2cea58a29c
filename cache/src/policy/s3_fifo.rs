//! The S3-FIFO eviction policy: a small probationary queue, a main queue and a ghost queue.
//!
//! # Source
//! Yang, Zhang, Qiu, Yue, Rashmi, "FIFO queues are all you need for cache eviction", SOSP 2023, with its defaults: the small
//! queue has 10 % of the capacity, two uses there promote a block, and ghosts cover 90 % of the capacity.

use ultrakv_base::to_u64;

use crate::forest::{BlockId, Forest};
use crate::policy::explain::PREVIEW_SCAN_MAX;
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::queues::{Queues, share};
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, as_f64,
    path,
};

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "s3-fifo",
    summary: "New blocks enter a small queue and move to the main queue only if they are reused.",
    source: "Yang, Zhang, Qiu, Yue, Rashmi, SOSP 2023",
    make: |_| Box::new(S3Fifo::new()),
};

const SMALL: u8 = 0;
const MAIN: u8 = 1;
const NAMES: &[&str] = &["small", "main"];

/// Share of the capacity for the small (probationary) queue.
const SMALL_SHARE: f64 = 0.1;
/// The number of ghosts (histories of evicted blocks) kept per block of capacity.
const GHOST_SHARE: f64 = 0.9;
/// Uses in the small queue that promote a block to the main queue.
const PROMOTION_USES: u8 = 2;
/// Maximum number of extra rounds that uses earn in the main queue.
const ROUNDS_MAX: u8 = 3;

/// The S3-FIFO eviction policy.
#[derive(Debug)]
pub(crate) struct S3Fifo {
    /// The small and the main queue. Each block's mark is its use count.
    queues: Queues,
    ghosts: Ghosts<()>,
}

impl Default for S3Fifo {
    fn default() -> Self {
        Self::new()
    }
}

impl S3Fifo {
    /// Creates an empty policy.
    pub(crate) fn new() -> Self {
        Self {
            queues: Queues::new(2),
            ghosts: Ghosts::new(),
        }
    }

    /// Whether to evict from the main queue.
    fn should_evict_from_main(&self) -> bool {
        let capacity = self.queues.total();
        self.queues.len(MAIN) > capacity - share(capacity, SMALL_SHARE)
            || self.queues.len(SMALL) == 0
    }

    /// Returns the oldest leaf of the small queue with too few uses. Promotes the others that it passes.
    fn small_victim(&mut self, forest: &Forest) -> Option<BlockId> {
        while let Some(id) = self.queues.coldest(forest, SMALL) {
            if self.queues.mark(id) < PROMOTION_USES {
                return Some(id);
            }
            self.queues.set_mark(id, 0);
            self.queues.renew(id, MAIN);
        }
        None
    }

    /// Returns the oldest leaf of the main queue that has no rounds left.
    fn main_victim(&mut self, forest: &Forest) -> Option<BlockId> {
        while let Some(id) = self.queues.coldest(forest, MAIN) {
            let uses = self.queues.mark(id);
            if uses == 0 {
                return Some(id);
            }
            self.queues.set_mark(id, uses.min(ROUNDS_MAX) - 1);
            self.queues.renew(id, MAIN);
        }
        None
    }
}

impl Policy for S3Fifo {
    fn admit(&mut self, forest: &Forest, id: BlockId, _info: &BlockInfo) {
        let is_known = self.ghosts.remove(hash_of(forest.key(id))).is_some();
        self.queues
            .admit(id, if is_known { MAIN } else { SMALL }, 0);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        for id in path(forest, id) {
            self.queues
                .set_mark(id, self.queues.mark(id).saturating_add(1));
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
        if self.queues.queue(id) == SMALL {
            self.ghosts.insert(hash_of(forest.key(id)), ());
            self.ghosts.trim_to(share(self.queues.total(), GHOST_SHARE));
        }
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        if self.should_evict_from_main() {
            // Searching the small queue promotes blocks, so the main queue may then have a victim.
            self.main_victim(forest)
                .or_else(|| self.small_victim(forest))
                .or_else(|| self.main_victim(forest))
        } else {
            self.small_victim(forest)
                .or_else(|| self.main_victim(forest))
        }
        .or_else(|| self.queues.coldest_last(forest))
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        self.queues.explain(forest, id, NAMES)
    }

    /// Previews the next victims. The small queue is in arrival order, with blocks due for promotion behind the main queue's. The main
    /// queue is ordered by rounds left.
    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let small = self.queues.walk(SMALL).take(PREVIEW_SCAN_MAX);
        let (unpromoted, promoted): (Vec<BlockId>, Vec<BlockId>) =
            small.partition(|id| self.queues.mark(*id) < PROMOTION_USES);
        let mut main: Vec<BlockId> = self.queues.walk(MAIN).take(PREVIEW_SCAN_MAX).collect();
        main.sort_by_key(|id| self.queues.mark(*id).min(ROUNDS_MAX));
        let order = if self.should_evict_from_main() {
            [main, unpromoted, promoted]
        } else {
            let rounds = main.partition_point(|id| self.queues.mark(*id) == 0);
            let later = main.split_off(rounds);
            [
                unpromoted,
                main,
                promoted.into_iter().chain(later).collect(),
            ]
        };
        self.queues
            .preview_victims(forest, order.into_iter().flatten(), limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("ghosts", as_f64(to_u64(self.ghosts.len())))],
            classes: self.queues.stats(NAMES),
        }
    }
}
