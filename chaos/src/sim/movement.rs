//! Moves a slot towards its planned placement: applies the product's own rule and yields an event for the simulated replica.

use std::collections::BTreeSet;

use ultrakv_cluster::entry::{Event, Ownership, PlanAction, SlotTarget, next_action};
use ultrakv_cluster::{Incarnation, NodeId};

/// One step that moves a slot towards its planned placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// No node holds the slot: it starts empty here.
    Claim,
    /// An event for the slot's replica, which moves the slot towards its planned placement.
    Event(Event),
}

/// Returns a shard incarnation's next step towards the slot plan, if any. An incarnation that the metadata does not list as alive must not
/// become a member.
pub(super) fn next_step(
    me: Incarnation,
    is_listed: bool,
    ownership: &Ownership,
    target: &SlotTarget,
    is_alive: impl Fn(NodeId) -> bool,
) -> Option<Step> {
    let alive: BTreeSet<NodeId> = target
        .plan
        .iter()
        .copied()
        .filter(|node| is_alive(*node))
        .collect();
    let event = match next_action(ownership, target, me, is_listed, &alive) {
        PlanAction::Nothing => return None,
        PlanAction::Claim => return Some(Step::Claim),
        PlanAction::Join => Event::Join,
        PlanAction::Leave => Event::Leave,
        PlanAction::HandOver(to) => Event::HandOver { to },
        PlanAction::Dismiss(member) => Event::Dismiss { member },
    };
    Some(Step::Event(event))
}
