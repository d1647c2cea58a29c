//! Stops a plan in progress: every slot stays where it is, unless that would leave it short of copies.

use std::collections::BTreeSet;

use ultrakv_wire::NodeId;

use super::{PlanNode, Share, Targets};
use crate::metadata::Slots;

/// Returns targets under which only missing copies move. A slot's current replicas keep it, the owner first, and planned targets
/// are kept only to reach the planned number of copies.
#[must_use]
pub(crate) fn halted(nodes: &[PlanNode], slots: &Slots) -> Vec<Targets> {
    let eligible = eligible(nodes);
    let halt = |present: &Targets, holders: Vec<NodeId>| {
        let holders = holders.into_iter().filter(|node| eligible.contains(node));
        let mut next: Vec<NodeId> = holders.take(present.len()).collect();
        let others = present.iter().filter(|node| eligible.contains(*node));
        for other in others {
            if next.len() < present.len() && !next.contains(other) {
                next.push(*other);
            }
        }
        // A slot without any eligible replica or target keeps its planned targets.
        if next.is_empty() || next == **present {
            Targets::clone(present)
        } else {
            next.into()
        }
    };
    let records = slots.iter().map(|(_, record)| record);
    records
        .map(|record| {
            let members = record.ownership.in_sync.iter();
            halt(&record.targets, members.map(|member| member.node).collect())
        })
        .collect()
}

/// Whether a plan gives every slot as many copies as are wanted and there are nodes for, all of them at nodes that may hold
/// them.
#[must_use]
pub(crate) fn is_fully_replicated(nodes: &[PlanNode], copies: usize, present: &[Targets]) -> bool {
    let eligible = eligible(nodes);
    let ready = nodes.iter().filter(|node| node.share == Share::Full);
    let wanted = copies.min(ready.count());
    let is_fully_replicated = |targets: &Targets| {
        targets.len() >= wanted && targets.iter().all(|node| eligible.contains(node))
    };
    present.iter().all(is_fully_replicated)
}

fn eligible(nodes: &[PlanNode]) -> BTreeSet<NodeId> {
    let nodes = nodes.iter().filter(|node| node.share != Share::Nothing);
    nodes.map(|node| node.node).collect()
}
