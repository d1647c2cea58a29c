//! Tests that a cancelled rebalance leaves the slots where they are.

use super::*;

/// Four members, of which the last was emptied and stayed, and a rebalance that has brought some slots to it.
fn half_way() -> (Rig, JobId) {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let drain = rig.request_job(JobKind::Drain {
        node: node(4),
        then_leave: false,
    });
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    rig.finish_drain(drain);
    let rebalance = rig.request_job(JobKind::Rebalance);
    rig.run_until_idle();
    rig.settle_some(0..4_000);
    rig.advance_time(1_000);
    rig.step();
    let running = rig.state.view().jobs().running().count();
    assert_eq!(running, 1, "no join beside the rebalance");
    (rig, rebalance)
}

/// Asserts that every slot has three replicas and is settled.
fn assert_settled(rig: &Rig) {
    let view = rig.state.view();
    for (slot, record) in view.slots().iter() {
        assert_eq!(record.ownership.in_sync.len(), 3, "{slot}");
    }
    assert_eq!(view.slots().unsettled(), 0);
}

#[test]
fn a_cancelled_rebalance_stops_where_it_is_and_leaves_every_slot_whole() {
    let (mut rig, rebalance) = half_way();
    let (owned, following) = rig.counts(4);
    assert!((500..2_000).contains(&owned), "{owned}");
    rig.assert_applied(Command::JobCancel { id: rebalance });
    rig.run_until_idle();
    let job = rig.state.view().jobs().get(rebalance).unwrap().clone();
    assert_eq!(
        (job.state, &*job.reason),
        (JobState::Cancelled, jobs::CANCELLED_REASON)
    );
    assert!(0 < job.done && job.done < job.total, "{job:?}");
    assert_settled(&rig);
    assert_eq!(rig.counts(4), (owned, following));

    // The next leader does not resume it, even much later.
    let plan = rig.state.view().slots().plan();
    rig.rebalancer = Rebalancer::new(RebalancerRules::default());
    rig.run_until_idle();
    rig.advance_time(100_000);
    rig.run_until_idle();
    assert_eq!(rig.state.view().slots().plan(), plan);

    // Another rebalance does.
    let again = rig.request_job(JobKind::Rebalance);
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.state_of(again), JobState::Done);
    assert_eq!(rig.counts(4).0, 4_096);
    assert_settled(&rig);
}

#[test]
fn rebalance_requested_with_a_slow_clock_is_still_the_latest() {
    let (mut rig, rebalance) = half_way();
    rig.assert_applied(Command::JobCancel { id: rebalance });
    rig.run_until_idle();
    let again = JobId(u128::MAX);
    rig.assert_applied(Command::JobCreate(JobCreate {
        id: again,
        kind: JobKind::Rebalance,
        throttle_bytes_s: None,
        at_unix_ms: 1,
    }));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.state_of(again), JobState::Done);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn slots_that_move_during_cancellation_stay_with_their_new_nodes() {
    let (mut rig, rebalance) = half_way();
    rig.assert_applied(Command::JobCancel { id: rebalance });
    // Commands decided before a few more slots moved.
    let late = rig.decide();
    rig.settle_some(4_000..4_200);
    late.into_iter()
        .for_each(|command| rig.assert_applied(command));
    assert!(rig.state.view().slots().unsettled() > 0);
    rig.run_until_idle();
    assert_eq!(rig.state_of(rebalance), JobState::Cancelled);
    assert_settled(&rig);
}

#[test]
fn member_added_or_lost_after_a_cancelled_rebalance_is_handled() {
    let (mut rig, rebalance) = half_way();
    rig.assert_applied(Command::JobCancel { id: rebalance });
    rig.run_until_idle();
    rig.mark_down(2, 2);
    rig.advance_time(31_000);
    rig.run_until_idle();
    rig.advance_time(31_000);
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(2), (0, 0));
    assert_settled(&rig);
    rig.join(5);
    rig.run_until_idle();
    let view = rig.state.view();
    let mut running = view.jobs().running();
    assert!(running.any(|job| job.kind == JobKind::Join { node: node(5) }));
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(5).0, 4_096);
}

#[test]
fn a_rebalance_that_is_cancelled_beside_a_join_does_not_stop_it() {
    let (mut rig, rebalance) = half_way();
    rig.join(5);
    rig.step();
    rig.assert_applied(Command::JobCancel { id: rebalance });
    rig.run_until_idle();
    let view = rig.state.view();
    let job = view.jobs().get(rebalance).unwrap();
    assert_eq!(job.state, JobState::Cancelled);
    assert_ne!(job.reason, jobs::CANCELLED_REASON);
    rig.settle();
    rig.run_until_idle();
    assert!(rig.counts(5).0 >= 3_276);
    assert_settled(&rig);
}
