//! Totals over all slots, updated incrementally with every change.
//!
//! A scan of all slots takes milliseconds, and the leader, status reports and probes need the totals many times a second while
//! slots move. They are derived from the records and are not persisted.

use std::collections::BTreeMap;

use ultrakv_wire::NodeId;

use super::{SlotCounts, SlotRecord};

/// Totals over a set of slot records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotTotals {
    /// The slot counts per node. Nodes whose counts are all zero are omitted.
    pub(super) nodes: BTreeMap<NodeId, SlotCounts>,
    /// Slots whose replicas do not match the plan.
    pub(super) unsettled: u32,
    /// Slots without an in-sync replica.
    pub(super) ownerless: u32,
}

impl SlotTotals {
    /// The sums over these records.
    pub(super) fn of<'a>(records: impl IntoIterator<Item = &'a SlotRecord>) -> Self {
        let mut sums = Self::default();
        for record in records {
            sums.add(record);
        }
        sums
    }

    /// Adds a slot's record to the totals.
    pub(super) fn add(&mut self, record: &SlotRecord) {
        self.count(record, |count| *count += 1);
    }

    /// Subtracts a slot's record from the totals, which must be unchanged since it was added.
    pub(super) fn remove(&mut self, record: &SlotRecord) {
        self.count(record, |count| *count -= 1);
        self.nodes
            .retain(|_, counts| *counts != SlotCounts::default());
    }

    fn count(&mut self, record: &SlotRecord, step: impl Fn(&mut u32)) {
        let members = &record.ownership.in_sync;
        let targets = &record.targets;
        if members.is_empty() {
            step(&mut self.ownerless);
        }
        if !record.is_settled() {
            step(&mut self.unsettled);
        }
        for (rank, member) in members.iter().enumerate() {
            let counts = self.nodes.entry(member.node).or_default();
            step(match rank {
                0 => &mut counts.owned,
                _ => &mut counts.following,
            });
            if !targets.contains(&member.node) {
                step(&mut counts.leaving);
            }
        }
        for (rank, node) in targets.iter().enumerate() {
            let counts = self.nodes.entry(*node).or_default();
            step(match rank {
                0 => &mut counts.target_owned,
                _ => &mut counts.target_following,
            });
            if !members.iter().any(|member| member.node == *node) {
                step(&mut counts.arriving);
            }
        }
    }
}
