//! A pure function that decides what this node's replica of a slot should do to follow the placement plan.
//!
//! It keeps no state. The decision follows from the plan's targets and the in-sync set, so a move resumes correctly after any
//! crash.

use std::collections::BTreeSet;

use ultrakv_wire::{Incarnation, NodeId};

use crate::replica::{Ownership, Why, Wish};

/// How soon something is to be agreed on: what is agreed on together costs every node less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Haste {
    /// Nobody waits for it.
    #[default]
    Later,
    /// Somebody waits for it, and can wait for what others ask at the same moment.
    Soon,
    /// At once.
    Now,
}

/// One step towards the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// None of this replica's.
    Nothing,
    /// Nobody holds the slot, and this node is to own it: it begins empty.
    Claim,
    /// To become a member.
    Join,
    /// Not to become one.
    Leave,
    /// To give the slot to the wanted owner, which has everything.
    HandOver(Incarnation),
    /// To remove a member that is not in the plan, now that all that are have everything.
    Dismiss(Incarnation),
}

/// What is asked of a life of a shard. One that the metadata does not list as alive must not become a member.
#[must_use]
pub fn wanted(
    ownership: &Ownership,
    wish: &Wish,
    me: Incarnation,
    is_listed: bool,
    alive: &BTreeSet<NodeId>,
) -> Wanted {
    let members = &ownership.in_sync;
    let is_alive = |node: &&NodeId| alive.contains(*node);
    if members.is_empty() {
        let first = wish.ready.iter().find(is_alive);
        return if is_listed && first == Some(&me.node) {
            Wanted::Claim
        } else {
            Wanted::Nothing
        };
    }
    if !members.contains(&me) {
        // A former life of this shard goes first: no set names a node twice.
        let has_former = members.iter().any(|member| member.node == me.node);
        return if is_listed && wish.ready.contains(&me.node) && !has_former {
            Wanted::Join
        } else {
            Wanted::Leave
        };
    }
    if ownership.owner() != Some(me) {
        return Wanted::Nothing;
    }
    let member_of = |node: &NodeId| members.iter().find(|member| member.node == *node).copied();
    let first = wish.ready.first().filter(is_alive).and_then(member_of);
    if let Some(first) = first
        && first != me
    {
        return Wanted::HandOver(first);
    }
    let is_in_sync = |node: NodeId| member_of(&node).is_some();
    let mut others = members.iter().filter(|member| **member != me);
    let next = others.find(|member| wish.is_dispensable(member.node, is_in_sync));
    next.map_or(Wanted::Nothing, |member| Wanted::Dismiss(*member))
}

/// Whether a node gives a slot up, for good or for as long as it is away: then nothing waits for those who ask.
pub fn is_going(wish: &Wish, node: NodeId) -> bool {
    !wish.ready.contains(&node)
}

/// Whether a slot's owner has a part in moving it: others are to hold it, or another is to own it.
pub fn is_moving(ownership: &Ownership, wish: &Wish, me: Incarnation) -> bool {
    let members = ownership.in_sync.iter().map(|member| member.node);
    let is_settled = wish.ready.first() == Some(&me.node)
        && members.len() == wish.ready.len()
        && members.clone().all(|node| wish.ready.contains(&node));
    ownership.owner() == Some(me) && !is_settled
}

/// How soon a change of a slot is to be agreed on. What moves slots makes way for clients, unless the node is going.
pub const fn haste(why: Why, is_going: bool, are_clients_there: bool) -> Haste {
    match why {
        _ if is_going || !are_clients_there => Haste::Now,
        // A write waits for each of these.
        Why::Remove(_) | Why::Renew => Haste::Now,
        // So do questions for this one, but many slots change hands at once.
        Why::HandOver(_) => Haste::Soon,
        Why::Add(_) | Why::Dismiss(_) => Haste::Later,
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_wire::BootId;

    use super::*;
    use crate::Epoch;

    fn life(node: u128, boot: u128) -> Incarnation {
        Incarnation {
            node: NodeId::from_u128(node),
            boot: BootId::from_u128(boot),
        }
    }

    /// What is asked of the first life of node 1, when nodes 1 to 4 are alive.
    fn check(members: &[(u128, u128)], targets: &[u128], is_listed: bool, expected: Wanted) {
        let node = |id: &u128| NodeId::from_u128(*id);
        let ownership = Ownership {
            epoch: Epoch(1),
            founded: Epoch(1),
            in_sync: members
                .iter()
                .map(|(node, boot)| life(*node, *boot))
                .collect(),
        };
        let plan = targets.iter().map(node).collect();
        let alive = [1, 2, 3, 4].iter().map(node).collect();
        let wish = Wish::new(&plan, |_| true);
        let found = wanted(&ownership, &wish, life(1, 1), is_listed, &alive);
        assert_eq!(found, expected, "{members:?} {targets:?}");
    }

    #[test]
    fn each_replica_takes_the_one_step_that_is_its_own() {
        let (me, two, three) = ((1, 1), (2, 1), (3, 1));
        // Nobody holds it: the first alive target claims it, if its life is known.
        check(&[], &[1, 2], true, Wanted::Claim);
        check(&[], &[9, 1], true, Wanted::Claim);
        check(&[], &[2, 1], true, Wanted::Nothing);
        check(&[], &[1, 2], false, Wanted::Nothing);
        check(&[], &[], true, Wanted::Nothing);
        // Others hold it.
        check(&[two], &[2, 1], true, Wanted::Join);
        check(&[two], &[2, 1], false, Wanted::Leave);
        check(&[two], &[2, 3], true, Wanted::Leave);
        check(&[two, (1, 7)], &[1, 2], true, Wanted::Leave);
        // A follower does nothing.
        check(&[two, me], &[1, 2], true, Wanted::Nothing);
        // The owner.
        check(&[me, two], &[1, 2], true, Wanted::Nothing);
        check(&[me, two], &[2, 1], true, Wanted::HandOver(life(2, 1)));
        check(&[me, two], &[2, 3], true, Wanted::HandOver(life(2, 1)));
        check(&[me, two], &[3, 2], true, Wanted::Nothing);
        check(
            &[me, two, three],
            &[1, 3],
            true,
            Wanted::Dismiss(life(2, 1)),
        );
        check(&[me, two], &[1, 3], true, Wanted::Nothing);
        check(&[me, two], &[], true, Wanted::Nothing);
        check(&[me, (9, 1)], &[9, 1], true, Wanted::Nothing);
    }

    #[test]
    fn only_steps_of_a_move_wait_and_only_for_clients() {
        let member = life(2, 1);
        let whys = [
            (Why::Add(member), Haste::Later),
            (Why::Dismiss(member), Haste::Later),
            (Why::HandOver(member), Haste::Soon),
            (Why::Remove(member), Haste::Now),
            (Why::Renew, Haste::Now),
        ];
        for (why, expected) in whys {
            assert_eq!(haste(why, false, true), expected, "{why:?}");
            assert_eq!(haste(why, false, false), Haste::Now, "nobody asks: {why:?}");
            assert_eq!(haste(why, true, true), Haste::Now, "it is going: {why:?}");
        }
    }

    #[test]
    fn a_slot_moves_until_those_hold_it_who_are_to_with_the_right_owner() {
        let moving = |members: &[u128], plan: &[u128]| {
            let plan = plan.iter().copied().map(NodeId::from_u128).collect();
            let ownership = Ownership {
                epoch: Epoch(1),
                founded: Epoch(1),
                in_sync: members.iter().map(|id| life(*id, 1)).collect(),
            };
            is_moving(&ownership, &Wish::new(&plan, |_| true), life(1, 1))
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
    fn a_node_is_going_when_the_plan_does_without_it_or_it_is_about_to_stop() {
        let going = |plan: &[u128], up: &[u128]| {
            let plan = plan.iter().copied().map(NodeId::from_u128).collect();
            let wish = Wish::new(&plan, |node| up.contains(&node.to_u128()));
            is_going(&wish, NodeId::from_u128(1))
        };
        assert!(!going(&[1, 2], &[1, 2]));
        assert!(!going(&[2, 1], &[1, 2]), "it follows");
        assert!(
            going(&[2, 3], &[1, 2, 3]),
            "drained, or another has its place"
        );
        assert!(going(&[1, 2], &[2]), "stepping aside before a restart");
        assert!(!going(&[1, 2], &[]), "nobody else is there");
        assert!(going(&[], &[1]), "nothing is known");
    }

    #[test]
    fn any_start_ends_as_the_plan_says_within_few_steps_and_keeps_a_member_always() {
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
                let wish = Wish::new(&plan, |_| true);
                let mut members: Vec<_> = start.iter().map(|id| life(*id, *id)).collect();
                for _ in 0..12 {
                    let ownership = Ownership {
                        epoch: Epoch(1),
                        founded: Epoch(1),
                        in_sync: members.clone(),
                    };
                    let step = |id: u128| wanted(&ownership, &wish, life(id, id), true, &alive);
                    let steps = (1..=4).map(|id| (life(id, id), step(id)));
                    let step = steps
                        .into_iter()
                        .find(|(_, step)| !matches!(step, Wanted::Nothing | Wanted::Leave));
                    match step {
                        Some((me, Wanted::Claim | Wanted::Join)) => members.push(me),
                        Some((_, Wanted::HandOver(to))) => {
                            members.retain(|member| *member != to);
                            members.insert(0, to);
                        }
                        Some((_, Wanted::Dismiss(who))) => members.retain(|member| *member != who),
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
