//! Changes the limits of a running shard: what is evicted to meet them, and what never is.

use std::collections::BTreeSet;

use super::{Shard, clamp_budget};
use crate::budget::{Budget, Fit, Usage};
use crate::event::Pin;
use crate::forest::BlockId;
use crate::policy::path;

impl Shard {
    /// Evicts just enough to meet the new limits. If the unevictable data does not fit, nothing is evicted. If only leases and
    /// reservations prevent it, the limits are lowered as far as those allow.
    pub(super) fn resize(&mut self, budget: Budget) -> Fit {
        let budget = clamp_budget(budget);
        if !self.usage.is_within(&budget) && !self.may_shrink_to(budget) {
            return Fit::Pinned;
        }
        while !self.usage.is_within(&budget) {
            if !self.shrink_towards(&budget) {
                self.budget = self.usage.raised_budget(&budget);
                return Fit::Nearing;
            }
        }
        self.budget = budget;
        Fit::Whole
    }

    /// Whether the unevictable data fits these limits.
    pub fn may_shrink_to(&self, budget: Budget) -> bool {
        self.unevictable().is_within(&clamp_budget(budget))
    }

    /// Evicts one block or entry that counts towards an exceeded limit. Returns whether there was one.
    fn shrink_towards(&mut self, budget: &Budget) -> bool {
        if self.usage.entry_bytes > budget.entry_bytes_max {
            return self.evict_entry(None).is_some();
        }
        if let Some(victim) = self.victim_of_cut() {
            self.evict_victim(victim);
            return true;
        }
        // Entries do not count towards the token and block limits, so those never evict one.
        self.usage.bytes > budget.bytes_max && self.evict_entry(None).is_some()
    }

    /// The next block to evict for lower limits. The policy chooses a leaf, and its ancestors follow unless they are shared or were used
    /// without it. Left to itself, a policy may take the last turn of every conversation, and leave none whole.
    pub(super) fn victim_of_cut(&mut self) -> Option<BlockId> {
        let next = self.cut_next.take().filter(|id| self.is_plain_leaf(*id));
        let victim = next.or_else(|| self.victim(None, None))?;
        let order = self.order_of(victim);
        let policy = self.policy(order);
        let follows = |parent: &BlockId| {
            policy.tracks_uses()
                && self.order_of(*parent) == order
                && policy.uses(*parent).age >= policy.uses(victim).age
        };
        self.cut_next = self.forest.parent(victim).filter(follows);
        Some(victim)
    }

    /// Whether a block is a leaf without a pin or a reader.
    fn is_plain_leaf(&self, id: BlockId) -> bool {
        let record = &self.table.records[id.0];
        self.forest.is_leaf(id) && record.pin() == Pin::None && record.leases == 0
    }

    /// Returns the usage of unevictable data: hard-pinned blocks with their ancestors, and kept entries. Scans all blocks if any is
    /// pinned, which is acceptable for an operator's command.
    fn unevictable(&self) -> Usage {
        let kept = self.entries.kept_bytes();
        let mut unevictable = Usage {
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
            // The ancestors of a visited block were all visited too.
            for id in path(&self.forest, id).take_while(|id| seen.insert(*id)) {
                let extents = self.table.extents(id, self.config.page_bytes);
                unevictable.bytes += self.bytes_of(&extents);
                unevictable.tokens += u64::from(self.table.records[id.0].tokens());
                unevictable.blocks += 1;
            }
        }
        unevictable
    }
}
