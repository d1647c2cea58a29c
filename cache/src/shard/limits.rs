//! Changes the limits of a running shard: what is evicted to meet them, and what never is.

use std::collections::BTreeSet;

use super::{Shard, sane};
use crate::budget::{Budget, Fit, Usage};
use crate::event::Pin;
use crate::forest::BlockId;
use crate::policy::path;

impl Shard {
    /// Evicts until everything fits the new limits, and no more than that. Where what never goes does not fit, nothing goes;
    /// where only readers and writers are in the way, the limits come as far down as they let them.
    pub(super) fn resize(&mut self, budget: Budget) -> Fit {
        let budget = sane(budget);
        if !self.usage.is_within(&budget) && !self.may_shrink_to(budget) {
            return Fit::Pinned;
        }
        while !self.usage.is_within(&budget) {
            if !self.shrink_towards(&budget) {
                self.budget = self.usage.or_above(&budget);
                return Fit::Nearing;
            }
        }
        self.budget = budget;
        Fit::Whole
    }

    /// Whether what never goes by itself fits these limits.
    pub fn may_shrink_to(&self, budget: Budget) -> bool {
        self.fixed().is_within(&sane(budget))
    }

    /// Evicts one block or entry of a kind that is too many; whether there was one.
    fn shrink_towards(&mut self, budget: &Budget) -> bool {
        if self.usage.entry_bytes > budget.entry_bytes_max {
            return self.evict_entry(None).is_some();
        }
        // Entries have no tokens and are no blocks: for those limits none has to go.
        let lacks_bytes = self.usage.bytes > budget.bytes_max;
        self.evict_block(None).is_some() || lacks_bytes && self.evict_entry(None).is_some()
    }

    /// What is used by what never goes to make room: blocks pinned hard and those before them, and kept entries. Goes through
    /// all blocks where any is pinned, which an operator's order is worth.
    fn fixed(&self) -> Usage {
        let kept = self.entries.kept_bytes();
        let mut fixed = Usage {
            bytes: kept,
            entry_bytes: kept,
            pin_bytes: self.usage.pin_bytes,
            ..Usage::default()
        };
        let mut seen = BTreeSet::new();
        let slots = if self.usage.pin_bytes > 0 {
            self.forest.slots()
        } else {
            0
        };
        for id in (0..slots).map(BlockId) {
            let record = &self.table.records[id.0];
            if !record.is_stored() || record.pin() != Pin::Hard {
                continue;
            }
            // Above one that was seen, all were.
            for id in path(&self.forest, id).take_while(|id| seen.insert(*id)) {
                let extents = self.table.extents(id, self.config.page_bytes);
                fixed.bytes += self.bytes_of(&extents);
                fixed.tokens += u64::from(self.table.records[id.0].tokens());
                fixed.blocks += 1;
            }
        }
        fixed
    }
}
