//! Tests that a cancelled rebalance leaves the slots where they are.

use super::*;

/// Four members, of which the last was emptied and stayed, and a rebalance that has brought some slots to it.
fn half_way() -> (Rig, JobId) {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.rest();
    rig.settle();
    rig.rest();
    let drain = rig.ask(JobKind::Drain {
        node: node(4),
        then_leave: false,
    });
    rig.rest();
    rig.settle();
    rig.rest();
    rig.emptied(drain);
    let spread = rig.ask(JobKind::Rebalance);
    rig.rest();
    rig.settle_some(0..4_000);
    rig.pass(1_000);
    rig.look();
    let running = rig.state.view().jobs().running().count();
    assert_eq!(running, 1, "no join beside the rebalance");
    (rig, spread)
}

/// Every slot has three members, and is where it is to be.
fn assert_whole(rig: &Rig) {
    let view = rig.state.view();
    for (slot, record) in view.slots().iter() {
        assert_eq!(record.ownership.in_sync.len(), 3, "{slot}");
    }
    assert_eq!(view.slots().unsettled(), 0);
}

#[test]
fn a_cancelled_rebalance_stops_where_it_is_and_leaves_every_slot_whole() {
    let (mut rig, spread) = half_way();
    let (owned, following) = rig.counts(4);
    assert!((500..2_000).contains(&owned), "{owned}");
    rig.done(Command::JobCancel { id: spread });
    rig.rest();
    let job = rig.state.view().jobs().get(spread).unwrap().clone();
    assert_eq!(
        (job.state, &*job.reason),
        (JobState::Cancelled, jobs::STAYS)
    );
    assert!(0 < job.done && job.done < job.total, "{job:?}");
    assert_whole(&rig);
    assert_eq!(rig.counts(4), (owned, following));

    // Nor does the next leader go on with it, or anybody who looks later.
    let plan = rig.state.view().slots().plan();
    rig.steward = Steward::new(StewardRules::default());
    rig.rest();
    rig.pass(100_000);
    rig.rest();
    assert_eq!(rig.state.view().slots().plan(), plan);

    // Another rebalance does.
    let again = rig.ask(JobKind::Rebalance);
    rig.rest();
    rig.settle();
    rig.rest();
    assert_eq!(rig.state_of(again), JobState::Done);
    assert_eq!(rig.counts(4).0, 4_096);
    assert_whole(&rig);
}

#[test]
fn a_rebalance_asked_of_a_node_whose_clock_is_behind_is_not_taken_for_an_earlier_one() {
    let (mut rig, spread) = half_way();
    rig.done(Command::JobCancel { id: spread });
    rig.rest();
    let again = JobId(u128::MAX);
    rig.done(Command::JobCreate(JobCreate {
        id: again,
        kind: JobKind::Rebalance,
        throttle_bytes_s: None,
        at_unix_ms: 1,
    }));
    rig.rest();
    rig.settle();
    rig.rest();
    assert_eq!(rig.state_of(again), JobState::Done);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn slots_that_change_hands_while_it_stops_stay_with_whom_they_came_to() {
    let (mut rig, spread) = half_way();
    rig.done(Command::JobCancel { id: spread });
    // What was decided before a few slots moved on.
    let late = rig.decide();
    rig.settle_some(4_000..4_200);
    late.into_iter().for_each(|command| rig.done(command));
    assert!(rig.state.view().slots().unsettled() > 0);
    rig.rest();
    assert_eq!(rig.state_of(spread), JobState::Cancelled);
    assert_whole(&rig);
}

#[test]
fn a_member_that_comes_or_is_lost_after_a_cancelled_rebalance_is_seen_to() {
    let (mut rig, spread) = half_way();
    rig.done(Command::JobCancel { id: spread });
    rig.rest();
    rig.fall(2, 2);
    rig.pass(31_000);
    rig.rest();
    rig.pass(31_000);
    rig.rest();
    rig.settle();
    rig.rest();
    assert_eq!(rig.counts(2), (0, 0));
    assert_whole(&rig);
    rig.join(5);
    rig.rest();
    let view = rig.state.view();
    let mut running = view.jobs().running();
    assert!(running.any(|job| job.kind == JobKind::Join { node: node(5) }));
    rig.settle();
    rig.rest();
    assert_eq!(rig.counts(5).0, 4_096);
}

#[test]
fn a_rebalance_that_is_cancelled_beside_a_join_does_not_stop_it() {
    let (mut rig, spread) = half_way();
    rig.join(5);
    rig.look();
    rig.done(Command::JobCancel { id: spread });
    rig.rest();
    let view = rig.state.view();
    let job = view.jobs().get(spread).unwrap();
    assert_eq!(job.state, JobState::Cancelled);
    assert_ne!(job.reason, jobs::STAYS);
    rig.settle();
    rig.rest();
    assert!(rig.counts(5).0 >= 3_276);
    assert_whole(&rig);
}
