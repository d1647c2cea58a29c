//! An example of a custom eviction policy in one file: FIFO over leaves. `docs/policies.md` lists the steps.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cache::policy::explain::PREVIEW_SCAN_MAX;
use ultrakv_cache::{
    BlockId, BlockInfo, BlockKey, Explanation, Forest, IncomingBlock, Inserted, Policy,
    PolicyDescriptor, PolicyKind, PolicyStats, Rank, Setup,
};

/// An eviction policy that evicts the oldest leaf (a block without children) first.
#[derive(Debug, Default)]
struct Fifo {
    next: u32,
    /// Evictable blocks, as (rank, arrival order, block).
    queue: BTreeSet<(Rank, u32, BlockId)>,
    /// Rank and arrival order of each block.
    arrivals: BTreeMap<BlockId, (Rank, u32)>,
}

impl Policy for Fifo {
    fn admit(&mut self, _forest: &Forest, id: BlockId, _info: &BlockInfo) {
        self.next += 1;
        self.arrivals.insert(id, (Rank::Normal, self.next));
        self.queue.insert((Rank::Normal, self.next, id));
    }

    fn touch(&mut self, _forest: &Forest, _id: BlockId) {
        // FIFO ignores accesses.
    }

    fn suspend(&mut self, id: BlockId) {
        if let Some((rank, at)) = self.arrivals.get(&id) {
            self.queue.remove(&(*rank, *at, id));
        }
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.suspend(id);
        if let Some(arrival) = self.arrivals.get_mut(&id) {
            arrival.0 = rank;
            self.queue.insert((rank, arrival.1, id));
        }
    }

    fn forget(&mut self, _forest: &Forest, id: BlockId, _parent: Option<BlockId>) {
        self.suspend(id);
        self.arrivals.remove(&id);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        self.next_victims(forest, 1).first().copied()
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let queue = self
            .queue
            .iter()
            .map(|(_, _, id)| *id)
            .take(PREVIEW_SCAN_MAX);
        queue.filter(|id| forest.is_leaf(*id)).take(limit).collect()
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("blocks that ever came", f64::from(self.next))],
            ..PolicyStats::default()
        }
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        Explanation {
            class: "queue".to_owned(),
            score: self.arrivals.get(&id).map_or(0.0, |(_, at)| f64::from(*at)),
            because: Vec::new(),
            can_go: forest.is_leaf(id) && self.queue.iter().any(|(_, _, other)| *other == id),
        }
    }
}

/// Policy descriptor. A shard's configuration selects it with `policy: PolicyKind::of(&FIFO)`.
pub(crate) static FIFO: PolicyDescriptor = PolicyDescriptor {
    name: "fifo",
    summary: "Oldest leaf first.",
    source: "as old as queues",
    make: |_| Box::<Fifo>::default(),
};

fn main() {
    let mut policy = PolicyKind::of(&FIFO).make(&Setup::default());
    let mut forest = Forest::new();
    let [root, child, other] = [1, 2, 3].map(|byte| BlockKey::from_bytes([byte; 32]));
    for (key, parent) in [(root, None), (child, Some(root)), (other, None)] {
        if let Inserted::New(id) = forest.insert(&key, parent.as_ref()) {
            policy.admit(
                &forest,
                id,
                &BlockInfo {
                    bytes: 1,
                    depth: 0,
                    cost: 1.0,
                },
            );
        }
    }
    // The root was admitted first, but it is not a leaf.
    assert_eq!(policy.victim(&forest, None), forest.find(&child));
}
