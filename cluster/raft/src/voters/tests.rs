//! Example-based and property tests of the choice of voters, without running Raft.

use proptest::prelude::*;

use super::*;

const fn healthy_member(id: RaftId) -> MemberView {
    MemberView {
        id,
        is_dead: false,
        is_caught_up: true,
    }
}

fn ids(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<RaftId> {
    numbers.into_iter().map(RaftId::from).collect()
}

fn leader_view(members: u64, voters: u64) -> LeaderView {
    LeaderView {
        me: 1.into(),
        configs: vec![ids(1..=voters)],
        known: ids(1..=members).into_iter().map(healthy_member).collect(),
        wanted: ids(1..=members),
        ..LeaderView::default()
    }
}

/// Applies changes of voters until there is none, and returns the voters.
fn settled(view: &mut LeaderView) -> BTreeSet<RaftId> {
    for _ in 0..10 {
        match next(view) {
            Some(Step::SetVoters(voters)) => view.configs = vec![voters],
            _ => return view.configs[0].clone(),
        }
    }
    panic!("the voters never settle");
}

#[test]
fn none_of_three_zones_has_a_majority_of_the_voters() {
    for (zones, first_voters) in [
        ("aaabbcc", 5),
        ("aaaaabbc", 5),
        ("aaaaabbc", 1),
        ("aabc", 3),
    ] {
        let mut view = leader_view(u64::try_from(zones.len()).unwrap(), first_voters);
        let labels = zones.chars().map(String::from);
        view.zones = view.wanted.iter().copied().zip(labels).collect();
        let voters = settled(&mut view);
        assert_eq!(voters.len(), odd_voter_count(zones.len()));
        for voter in &voters {
            assert!(2 * view.voters_beside(voter, &voters) < voters.len());
        }
    }
}

#[test]
fn leaving_members_hand_over_their_votes_while_three_voters_remain() {
    let after = |members, voters, leaving| {
        let mut view = leader_view(members, voters);
        view.leaving = ids(1..=leaving);
        settled(&mut view)
    };
    assert_eq!(after(7, 5, 3), ids(4..=7));
    assert_eq!(after(7, 5, 5), ids(5..=7));
    assert_eq!(after(3, 3, 2), ids(1..=3));
    assert_eq!(after(2, 1, 1), ids([2]));
    let mut two_dead = leader_view(5, 5);
    two_dead.leaving = ids([1]);
    (
        two_dead.known[3].is_caught_up,
        two_dead.known[4].is_caught_up,
    ) = (false, false);
    assert_eq!(next(&two_dead), None, "two of four could commit nothing");
}

#[test]
fn the_number_of_voters_is_odd_and_at_most_five() {
    for (members, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)] {
        assert_eq!(odd_voter_count(members), voters, "{members}");
    }
    assert_eq!(next(&leader_view(2, 1)), None);
    let Some(Step::SetVoters(three)) = next(&leader_view(3, 1)) else {
        panic!("a pair is added");
    };
    assert_eq!(three, ids(1..=3));
    assert_eq!(next(&leader_view(4, 3)), None);
    assert_eq!(next(&leader_view(5, 3)), Some(Step::SetVoters(ids(1..=5))));
    let mut lags = leader_view(3, 1);
    lags.known[2].is_caught_up = false;
    assert_eq!(next(&lags), None, "one alone would make it even");
}

#[test]
fn pending_joint_change_is_completed_first() {
    let mut joint = leader_view(3, 3);
    joint.configs = vec![ids([1]), ids(1..=3)];
    joint.wanted.insert(9.into());
    assert_eq!(next(&joint), Some(Step::SetVoters(ids(1..=3))));
}

#[test]
fn joiners_become_learners_and_departed_members_are_removed() {
    let mut one = leader_view(1, 1);
    one.wanted.insert(2.into());
    assert_eq!(next(&one), Some(Step::AddLearners(ids([2]))));
    let mut left = leader_view(4, 3);
    left.wanted.remove(&4.into());
    assert_eq!(next(&left), Some(Step::Remove(ids([4]))));
    // A voter that left first stops voting; here the learner takes its place at once.
    let mut left = leader_view(4, 3);
    left.wanted.remove(&2.into());
    assert_eq!(next(&left), Some(Step::SetVoters(ids([1, 3, 4]))));
    // Of the two remaining members, one votes.
    let mut left = leader_view(3, 3);
    left.wanted.remove(&3.into());
    assert_eq!(next(&left), Some(Step::SetVoters(ids([1]))));
}

#[test]
fn learners_change_in_batches() {
    let mut view = leader_view(60, 5);
    view.wanted = ids((1..=10).chain(61..=128));
    assert_eq!(next(&view), Some(Step::AddLearners(ids(61..=128))));
    view.known
        .extend(ids(61..=128).into_iter().map(healthy_member));
    assert_eq!(next(&view), Some(Step::Remove(ids(11..=60))));
}

#[test]
fn a_dead_voter_is_replaced_and_never_dropped_below_three() {
    let mut dead = leader_view(3, 3);
    dead.known[2].is_dead = true;
    assert_eq!(next(&dead), None, "nobody can take its place");
    let mut dead = leader_view(4, 3);
    dead.known[2].is_dead = true;
    assert_eq!(next(&dead), Some(Step::SetVoters(ids([1, 2, 4]))));
    dead.known[3].is_caught_up = false;
    assert_eq!(next(&dead), None);
    let mut five = leader_view(5, 5);
    five.known[1].is_dead = true;
    assert_eq!(next(&five), None);
}

#[test]
fn a_lost_disk_is_another_member() {
    // Member 3 came back as 30.
    let mut lost = leader_view(3, 3);
    lost.wanted = ids([1, 2, 30]);
    lost.known[2].is_caught_up = false;
    assert_eq!(next(&lost), Some(Step::AddLearners(ids([30]))));
    lost.known.push(healthy_member(30.into()));
    assert_eq!(next(&lost), Some(Step::SetVoters(ids([1, 2, 30]))));
    lost.configs = vec![ids([1, 2, 30])];
    assert_eq!(next(&lost), Some(Step::Remove(ids([3]))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// From any state the steps terminate, with voters that are members and no more than the target number. Every step leaves at
    /// least one voter, and promotes only live members that have caught up.
    #[test]
    fn steps_converge_safely(
        voters in prop::collection::btree_set(1..9_u64, 1..6),
        known in prop::collection::btree_map(1..9_u64, (any::<bool>(), any::<bool>()), 0..9),
        wanted in prop::collection::btree_set(1..9_u64, 1..9),
        me in any::<prop::sample::Index>(),
    ) {
        let voters: Vec<u64> = voters.into_iter().collect();
        let me = RaftId::from(*me.get(&voters));
        let mut wanted = ids(wanted);
        wanted.insert(me);
        let mut leader_view = LeaderView {
            me,
            configs: vec![ids(voters.iter().copied())],
            known: Vec::new(),
            wanted,
            ..LeaderView::default()
        };
        for number in 1..9_u64 {
            let id = RaftId::from(number);
            let found = known.get(&number);
            if found.is_some() || leader_view.configs[0].contains(&id) {
                let (is_dead, is_caught_up) = found.copied().unwrap_or((false, true));
                let is_dead = is_dead && id != me;
                leader_view.known.push(MemberView { id, is_dead, is_caught_up: is_caught_up || id == me });
            }
        }
        for _ in 0..64 {
            let Some(step) = next(&leader_view) else { break };
            match step {
                Step::SetVoters(next) => {
                    prop_assert!(!next.is_empty() && next.len() <= VOTERS_MAX);
                    for id in next.difference(&leader_view.configs[0]) {
                        let healthy_member = leader_view.known.iter().find(|healthy_member| healthy_member.id == *id).unwrap();
                        prop_assert!(healthy_member.is_caught_up && !healthy_member.is_dead && leader_view.wanted.contains(id));
                    }
                    leader_view.configs = vec![next];
                }
                Step::AddLearners(ids) => {
                    prop_assert!(ids.is_subset(&leader_view.wanted));
                    leader_view.known.extend(ids.into_iter().map(healthy_member));
                }
                Step::Remove(ids) => {
                    prop_assert!(ids.is_disjoint(&leader_view.wanted) && ids.is_disjoint(&leader_view.configs[0]));
                    leader_view.known.retain(|member| !ids.contains(&member.id));
                }
            }
        }
        prop_assert_eq!(next(&leader_view), None, "it never ends: {:?}", leader_view);
        let voters = &leader_view.configs[0];
        prop_assert!(voters.is_subset(&leader_view.wanted), "{:?}", leader_view);
        prop_assert!(voters.len() <= odd_voter_count(leader_view.wanted.len()));
    }
}

#[test]
fn block_members_never_vote() {
    let mut view = leader_view(131, 1);
    view.blocks_only = ids(4..=131);
    assert_eq!(settled(&mut view), ids(1..=3));
    view.leaving = ids([2]);
    view.known[2].is_dead = true;
    assert_eq!(settled(&mut view), ids(1..=3));
}

#[test]
fn the_voters_shrink_only_where_the_majority_would_end() {
    let after = |voters, leaving| {
        let mut view = leader_view(voters, voters);
        view.may_shrink = true;
        view.leaving = ids(1..=leaving);
        settled(&mut view)
    };
    assert_eq!(after(3, 1), ids(1..=3));
    assert_eq!(after(3, 2), ids([3]));
    assert_eq!(after(5, 4), ids([5]));
    assert_eq!(after(3, 3), ids(1..=3));
}
