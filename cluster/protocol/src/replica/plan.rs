//! A pure function that decides what this node's replica of a slot should do to follow the placement plan.
//!
//! It keeps no state. The decision follows from the plan's targets and the in-sync set, so a move resumes correctly after any
//! crash.

use std::collections::BTreeSet;

use ultrakv_wire::{Incarnation, NodeId};

use crate::replica::{Ownership, ProposalReason, SlotTarget};

/// How urgently a proposal must be committed. Batched proposals cost every node less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The proposal may be delayed and batched, because nothing waits for it.
    #[default]
    Later,
    /// Requests wait for the proposal, but it can be batched with others made at the same moment.
    Soon,
    /// The proposal is sent at once, without waiting for a batch.
    Now,
}

/// One step that moves a slot towards its planned placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanAction {
    /// Nothing to do for this replica.
    Nothing,
    /// Claim the slot, which has no replica. It starts empty.
    Claim,
    /// The replica is to become an in-sync member of the slot.
    Join,
    /// The replica is not to become a member of the slot, and stops joining.
    Leave,
    /// Hand the slot over to the target owner, which is in sync.
    HandOver(Incarnation),
    /// Remove a member that is not in the plan, now that all targets are in sync.
    Dismiss(Incarnation),
}

/// Returns the next step towards the slot plan for a shard incarnation. An incarnation that the metadata does not list as alive must not
/// become a member.
#[must_use]
pub fn next_action(
    ownership: &Ownership,
    target: &SlotTarget,
    me: Incarnation,
    is_listed: bool,
    alive: &BTreeSet<NodeId>,
) -> PlanAction {
    let members = &ownership.in_sync;
    let is_alive = |node: &&NodeId| alive.contains(*node);
    if members.is_empty() {
        let first = target.ready.iter().find(is_alive);
        return if is_listed && first == Some(&me.node) {
            PlanAction::Claim
        } else {
            PlanAction::Nothing
        };
    }
    if !members.contains(&me) {
        // A previous incarnation of this shard must be removed first: no set names a node twice.
        let has_former = members.iter().any(|member| member.node == me.node);
        return if is_listed && target.ready.contains(&me.node) && !has_former {
            PlanAction::Join
        } else {
            PlanAction::Leave
        };
    }
    if ownership.owner() != Some(me) {
        return PlanAction::Nothing;
    }
    let member_of = |node: &NodeId| members.iter().find(|member| member.node == *node).copied();
    let first = target.ready.first().filter(is_alive).and_then(member_of);
    if let Some(first) = first
        && first != me
    {
        return PlanAction::HandOver(first);
    }
    let is_in_sync = |node: NodeId| member_of(&node).is_some();
    let mut others = members.iter().filter(|member| **member != me);
    let next = others.find(|member| target.is_dispensable(member.node, is_in_sync));
    next.map_or(PlanAction::Nothing, |member| PlanAction::Dismiss(*member))
}

/// Whether a node is giving up a slot, permanently or while it is away. Its moves then do not yield to clients.
pub fn is_giving_up(target: &SlotTarget, node: NodeId) -> bool {
    !target.ready.contains(&node)
}

/// Whether `me` owns the slot and has a part in moving it, because the members or the owner differ from the target.
pub fn is_moving(ownership: &Ownership, target: &SlotTarget, me: Incarnation) -> bool {
    let members = ownership.in_sync.iter().map(|member| member.node);
    let is_settled = target.ready.first() == Some(&me.node)
        && members.len() == target.ready.len()
        && members.clone().all(|node| target.ready.contains(&node));
    ownership.owner() == Some(me) && !is_settled
}

/// The urgency of a slot change. Steps of a move yield to clients, unless the node is giving up the slot.
pub const fn urgency(why: ProposalReason, is_giving_up: bool, has_clients: bool) -> Urgency {
    match why {
        _ if is_giving_up || !has_clients => Urgency::Now,
        // A write waits for each of these.
        ProposalReason::Remove(_) | ProposalReason::Renew => Urgency::Now,
        // Requests wait for this one too, but many slots are handed over at once.
        ProposalReason::HandOver(_) => Urgency::Soon,
        ProposalReason::Add(_) | ProposalReason::Dismiss(_) => Urgency::Later,
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_wire::BootId;

    use super::*;
    use crate::Epoch;

    fn incarnation(node: u128, boot: u128) -> Incarnation {
        Incarnation {
            node: NodeId::from_u128(node),
            boot: BootId::from_u128(boot),
        }
    }

    /// Checks the step of node 1's first incarnation when nodes 1 to 4 are alive.
    fn check(members: &[(u128, u128)], targets: &[u128], is_listed: bool, expected: PlanAction) {
        let node = |id: &u128| NodeId::from_u128(*id);
        let ownership = Ownership {
            epoch: Epoch(1),
            founded: Epoch(1),
            in_sync: members
                .iter()
                .map(|(node, boot)| incarnation(*node, *boot))
                .collect(),
        };
        let plan = targets.iter().map(node).collect();
        let alive = [1, 2, 3, 4].iter().map(node).collect();
        let target = SlotTarget::new(&plan, |_| true);
        let found = next_action(&ownership, &target, incarnation(1, 1), is_listed, &alive);
        assert_eq!(found, expected, "{members:?} {targets:?}");
    }

    #[test]
    fn each_replica_takes_the_one_step_that_is_its_own() {
        let (me, two, three) = ((1, 1), (2, 1), (3, 1));
        // The slot has no replica: the first live target claims it, if its incarnation is listed.
        check(&[], &[1, 2], true, PlanAction::Claim);
        check(&[], &[9, 1], true, PlanAction::Claim);
        check(&[], &[2, 1], true, PlanAction::Nothing);
        check(&[], &[1, 2], false, PlanAction::Nothing);
        check(&[], &[], true, PlanAction::Nothing);
        // Others hold it.
        check(&[two], &[2, 1], true, PlanAction::Join);
        check(&[two], &[2, 1], false, PlanAction::Leave);
        check(&[two], &[2, 3], true, PlanAction::Leave);
        check(&[two, (1, 7)], &[1, 2], true, PlanAction::Leave);
        // A follower does nothing.
        check(&[two, me], &[1, 2], true, PlanAction::Nothing);
        // The owner.
        check(&[me, two], &[1, 2], true, PlanAction::Nothing);
        check(
            &[me, two],
            &[2, 1],
            true,
            PlanAction::HandOver(incarnation(2, 1)),
        );
        check(
            &[me, two],
            &[2, 3],
            true,
            PlanAction::HandOver(incarnation(2, 1)),
        );
        check(&[me, two], &[3, 2], true, PlanAction::Nothing);
        check(
            &[me, two, three],
            &[1, 3],
            true,
            PlanAction::Dismiss(incarnation(2, 1)),
        );
        check(&[me, two], &[1, 3], true, PlanAction::Nothing);
        check(&[me, two], &[], true, PlanAction::Nothing);
        check(&[me, (9, 1)], &[9, 1], true, PlanAction::Nothing);
    }

    #[test]
    fn only_steps_of_a_move_wait_and_only_for_clients() {
        let member = incarnation(2, 1);
        let cases = [
            (ProposalReason::Add(member), Urgency::Later),
            (ProposalReason::Dismiss(member), Urgency::Later),
            (ProposalReason::HandOver(member), Urgency::Soon),
            (ProposalReason::Remove(member), Urgency::Now),
            (ProposalReason::Renew, Urgency::Now),
        ];
        for (why, expected) in cases {
            assert_eq!(urgency(why, false, true), expected, "{why:?}");
            assert_eq!(
                urgency(why, false, false),
                Urgency::Now,
                "nobody asks: {why:?}"
            );
            assert_eq!(
                urgency(why, true, true),
                Urgency::Now,
                "it is going: {why:?}"
            );
        }
    }

    #[test]
    fn slot_is_moving_until_members_and_owner_match_the_target() {
        let moving = |members: &[u128], plan: &[u128]| {
            let plan = plan.iter().copied().map(NodeId::from_u128).collect();
            let ownership = Ownership {
                epoch: Epoch(1),
                founded: Epoch(1),
                in_sync: members.iter().map(|id| incarnation(*id, 1)).collect(),
            };
            is_moving(
                &ownership,
                &SlotTarget::new(&plan, |_| true),
                incarnation(1, 1),
            )
        };
        assert!(!moving(&[1, 2], &[1, 2]) && !moving(&[1, 2, 3], &[1, 3, 2]));
        assert!(moving(&[1, 2], &[2, 1]), "another owner");
        assert!(moving(&[1, 2], &[1, 3]), "another follower");
        assert!(moving(&[1, 2], &[1, 2, 3]), "one more");
        assert!(moving(&[1, 2], &[1]), "one too many");
        assert!(!moving(&[2, 1], &[1, 2]), "its owner sees to it");
        assert!(!moving(&[], &[1]));
    }

    #[test]
    fn node_gives_up_a_slot_when_unplanned_or_about_to_stop() {
        let giving_up = |plan: &[u128], up: &[u128]| {
            let plan = plan.iter().copied().map(NodeId::from_u128).collect();
            let target = SlotTarget::new(&plan, |node| up.contains(&node.to_u128()));
            is_giving_up(&target, NodeId::from_u128(1))
        };
        assert!(!giving_up(&[1, 2], &[1, 2]));
        assert!(!giving_up(&[2, 1], &[1, 2]), "it follows");
        assert!(
            giving_up(&[2, 3], &[1, 2, 3]),
            "drained, or another has its place"
        );
        assert!(giving_up(&[1, 2], &[2]), "stepping aside before a restart");
        assert!(!giving_up(&[1, 2], &[]), "nobody else is there");
        assert!(giving_up(&[], &[1]), "nothing is known");
    }

    #[test]
    fn any_start_converges_to_the_plan_in_few_steps_and_keeps_a_member() {
        let node = NodeId::from_u128;
        let sets: Vec<Vec<u128>> = [
            vec![1],
            vec![2],
            vec![1, 2],
            vec![2, 1],
            vec![3, 1, 2],
            vec![4],
            vec![4, 3],
            vec![2, 3, 4],
        ]
        .into();
        let alive: BTreeSet<_> = (1..=4).map(node).collect();
        for start in [Vec::new()].iter().chain(&sets) {
            for targets in &sets {
                let plan = targets.iter().copied().map(node).collect();
                let target = SlotTarget::new(&plan, |_| true);
                let mut members: Vec<_> = start.iter().map(|id| incarnation(*id, *id)).collect();
                for _ in 0..12 {
                    let ownership = Ownership {
                        epoch: Epoch(1),
                        founded: Epoch(1),
                        in_sync: members.clone(),
                    };
                    let step = |id: u128| {
                        next_action(&ownership, &target, incarnation(id, id), true, &alive)
                    };
                    let steps = (1..=4).map(|id| (incarnation(id, id), step(id)));
                    let step = steps
                        .into_iter()
                        .find(|(_, step)| !matches!(step, PlanAction::Nothing | PlanAction::Leave));
                    match step {
                        Some((me, PlanAction::Claim | PlanAction::Join)) => members.push(me),
                        Some((_, PlanAction::HandOver(to))) => {
                            members.retain(|member| *member != to);
                            members.insert(0, to);
                        }
                        Some((_, PlanAction::Dismiss(dismissed))) => {
                            members.retain(|member| *member != dismissed)
                        }
                        _ => break,
                    }
                    assert!(!members.is_empty());
                }
                let held: BTreeSet<_> = members.iter().map(|member| member.node).collect();
                assert_eq!(members[0].node, plan[0], "{start:?} to {targets:?}");
                assert_eq!(
                    held,
                    plan.iter().copied().collect(),
                    "{start:?} to {targets:?}"
                );
            }
        }
    }
}
