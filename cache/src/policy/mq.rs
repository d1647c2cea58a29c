//! The MQ eviction policy: blocks are queued by the logarithm of their use count, and demoted after an idle lifetime.
//!
//! # Source
//! Zhou, Philbin, Li, "The multi-queue replacement algorithm for second level buffer caches", USENIX ATC 2001: eight queues, and
//! use counts of evicted blocks for four times the capacity. The lifetime is libCacheSim's default.

use ultrakv_base::to_u64;

use crate::forest::{BlockId, Forest};
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::queues::Queues;
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, as_f64,
    path,
};
use crate::slab::Slab;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "mq",
    summary: "Queues blocks by the logarithm of their use count; a block that is idle for a lifetime moves down one queue.",
    source: "Zhou, Philbin, Li, USENIX ATC 2001",
    make: |_| Box::new(Mq::new()),
};

const QUEUES: u8 = 8;
const NAMES: &[&str] = &[
    "queue 0", "queue 1", "queue 2", "queue 3", "queue 4", "queue 5", "queue 6", "queue 7",
];

/// Idle time, counted in uses of any block, after which a block moves down one queue.
const LIFETIME: u64 = 10_000;

/// The number of ghosts (histories of evicted blocks) kept per block of capacity.
const GHOSTS_PER_BLOCK: usize = 4;

/// A block's use count and demotion time. Packed into 12 bytes to avoid padding.
#[derive(Clone, Copy, Default)]
#[repr(C, packed(4))]
struct Record {
    expires: u64,
    uses: u32,
}

const _: () = assert!(size_of::<Record>() == 12);

/// The MQ (multi-queue) eviction policy.
#[derive(Debug)]
pub(crate) struct Mq {
    queues: Queues,
    records: Slab<Record>,
    ghosts: Ghosts<u32>,
    clock: u64,
}

impl Default for Mq {
    fn default() -> Self {
        Self::new()
    }
}

fn queue_of(uses: u32) -> u8 {
    u8::try_from(uses.max(1).ilog2())
        .unwrap_or(QUEUES)
        .min(QUEUES - 1)
}

impl Mq {
    /// Creates an empty policy.
    pub(crate) fn new() -> Self {
        Self {
            queues: Queues::new(usize::from(QUEUES)),
            records: Slab::new(),
            ghosts: Ghosts::new(),
            clock: 0,
        }
    }

    /// Runs after each use: demotes the coldest block of each queue if its lifetime has expired.
    fn adjust(&mut self) {
        self.clock += 1;
        for queue in 1..QUEUES {
            if let Some(id) = self.queues.coldest_any(queue)
                && self.records[id.0].expires < self.clock
            {
                self.queues.renew(id, queue - 1);
                self.records[id.0].expires = self.clock + LIFETIME;
            }
        }
    }
}

impl Policy for Mq {
    fn admit(&mut self, forest: &Forest, id: BlockId, _info: &BlockInfo) {
        let uses = self
            .ghosts
            .remove(hash_of(forest.key(id)))
            .unwrap_or(0)
            .saturating_add(1);
        self.records.grow_to(id.0);
        self.records[id.0] = Record {
            uses,
            expires: self.clock + LIFETIME,
        };
        self.queues.admit(id, queue_of(uses), 0);
        self.adjust();
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        for id in path(forest, id) {
            let uses = self.records[id.0].uses.saturating_add(1);
            self.records[id.0] = Record {
                uses,
                expires: self.clock + LIFETIME,
            };
            self.queues.renew(id, queue_of(uses));
            self.adjust();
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
        let capacity = self.queues.total();
        self.ghosts
            .insert(hash_of(forest.key(id)), self.records[id.0].uses);
        self.ghosts.trim_to(capacity * GHOSTS_PER_BLOCK);
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        let found = (0..QUEUES).find_map(|queue| self.queues.coldest(forest, queue));
        found.or_else(|| self.queues.coldest_last(forest))
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let mut explanation = self.queues.explain(forest, id, NAMES);
        explanation
            .because
            .push(("uses", f64::from(self.records[id.0].uses)));
        explanation
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let order = (0..QUEUES).flat_map(|queue| self.queues.walk(queue));
        self.queues.preview_victims(forest, order, limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("ghosts", as_f64(to_u64(self.ghosts.len())))],
            classes: self.queues.stats(NAMES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forest::Inserted;
    use crate::key::BlockKey;

    const INFO: BlockInfo = BlockInfo {
        bytes: 1,
        depth: 0,
        cost: 1.0,
    };

    #[test]
    fn a_block_moves_down_when_others_were_used_for_a_lifetime() {
        let mut forest = Forest::new();
        let mut policy = Mq::new();
        let [idle, busy] = [1, 2].map(|number| {
            let Inserted::New(id) = forest.insert(&BlockKey::from_bytes([number; 32]), None) else {
                panic!("keys are new")
            };
            policy.admit(&forest, id, &INFO);
            id
        });
        policy.touch(&forest, idle);
        assert_eq!(policy.queues.queue(idle), 1);
        let uses = (1..).find(|_| {
            policy.touch(&forest, busy);
            policy.queues.queue(idle) == 0
        });
        assert_eq!(uses, Some(LIFETIME));
    }
}
