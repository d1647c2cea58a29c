//! The GDSF eviction policy: priority is frequency times cost per byte, plus a floor that rises with every eviction.
//!
//! # Source
//! Cherkasova, "Improving WWW proxies performance with Greedy-Dual-Size-Frequency caching policy", HP Labs 1998.

use std::collections::BTreeSet;

use crate::forest::{BlockId, Forest};
use crate::policy::explain::leaves;
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank,
};
use crate::slab::Slab;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "gdsf",
    summary: "Evicts the lowest frequency times recompute cost per byte first, with an aging floor that rises on each eviction.",
    source: "Cherkasova, HP Labs 1998",
    make: |_| Box::new(Gdsf::new()),
};

#[derive(Clone, Copy, Default)]
struct Record {
    /// The policy's priority floor (GDSF's ageing clock) at the block's last use.
    floor: f64,
    value: f64,
    /// Logical time of the block's last use; breaks ties.
    used: u64,
    uses: u32,
    is_suspended: bool,
    is_last: bool,
    is_listed: bool,
}

impl Record {
    fn priority(&self) -> f64 {
        self.floor + f64::from(self.uses) * self.value
    }

    /// Returns the sort key. Priorities are not negative, so they sort like their bits.
    fn sort_key(&self, id: u32) -> (u64, u64, u32) {
        (self.priority().to_bits(), self.used, id)
    }
}

/// The GDSF (Greedy-Dual-Size-Frequency) eviction policy.
#[derive(Debug, Default)]
pub(crate) struct Gdsf {
    records: Slab<Record>,
    normal: BTreeSet<(u64, u64, u32)>,
    last: BTreeSet<(u64, u64, u32)>,
    floor: f64,
    clock: u64,
}

impl Gdsf {
    /// Creates an empty policy.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    fn unlist(&mut self, id: u32) {
        let record = &mut self.records[id];
        if std::mem::take(&mut record.is_listed) {
            let sort_key = record.sort_key(id);
            let list = if record.is_last {
                &mut self.last
            } else {
                &mut self.normal
            };
            list.remove(&sort_key);
        }
    }

    fn list(&mut self, id: u32) {
        let record = &mut self.records[id];
        if !record.is_suspended {
            record.is_listed = true;
            let sort_key = record.sort_key(id);
            let list = if record.is_last {
                &mut self.last
            } else {
                &mut self.normal
            };
            list.insert(sort_key);
        }
    }

    fn use_now(&mut self, id: u32) {
        self.unlist(id);
        self.clock += 1;
        let record = &mut self.records[id];
        record.floor = self.floor;
        record.used = self.clock;
        record.uses = record.uses.saturating_add(1);
        self.list(id);
    }
}

impl Policy for Gdsf {
    fn admit(&mut self, _forest: &Forest, id: BlockId, info: &BlockInfo) {
        self.records.grow_to(id.0);
        self.records[id.0] = Record {
            value: f64::from(info.value()).max(0.0),
            ..Record::default()
        };
        self.use_now(id.0);
    }

    fn touch(&mut self, _forest: &Forest, id: BlockId) {
        self.use_now(id.0);
    }

    fn suspend(&mut self, id: BlockId) {
        self.unlist(id.0);
        self.records[id.0].is_suspended = true;
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.unlist(id.0);
        self.records[id.0].is_suspended = false;
        self.records[id.0].is_last = rank == Rank::Last;
        self.list(id.0);
    }

    /// Drops a block. Its parent inherits its uses, except for the one that storing it counted.
    fn forget(&mut self, _forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        if let Some(BlockId(parent)) = parent {
            let from = self.records[id.0];
            self.unlist(parent);
            let to = &mut self.records[parent];
            to.uses = to.uses.saturating_add(from.uses.saturating_sub(1));
            to.floor = to.floor.max(from.floor);
            to.used = to.used.max(from.used);
            self.list(parent);
        }
        self.unlist(id.0);
        self.records[id.0] = Record::default();
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.floor = self.floor.max(self.records[id.0].priority());
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        for is_last in [false, true] {
            loop {
                let list = if is_last { &self.last } else { &self.normal };
                let Some((_, _, id)) = list.first().copied() else {
                    break;
                };
                if forest.is_leaf(BlockId(id)) {
                    return Some(BlockId(id));
                }
                self.unlist(id);
            }
        }
        None
    }

    fn expected_value(&self, id: BlockId) -> Option<f64> {
        let record = &self.records[id.0];
        Some(f64::from(record.uses) * record.value)
    }

    fn update_info(&mut self, id: BlockId, info: &BlockInfo) {
        self.unlist(id.0);
        self.records[id.0].value = f64::from(info.value()).max(0.0);
        self.list(id.0);
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let record = self.records[id.0];
        Explanation {
            class: if record.is_last { "last" } else { "normal" }.into(),
            score: record.priority(),
            because: vec![
                ("uses", f64::from(record.uses)),
                ("value a byte", record.value),
                ("floor at its last use", record.floor),
                ("floor now", self.floor),
            ],
            can_go: !record.is_suspended && forest.is_leaf(id),
        }
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let order = self.normal.iter().chain(&self.last);
        leaves(forest, order.map(|(_, _, id)| BlockId(*id)), limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("floor", self.floor)],
            ..PolicyStats::default()
        }
    }
}
