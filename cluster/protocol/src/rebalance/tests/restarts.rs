//! Tests that a drain stays in effect when its node restarts during or after it.

use super::*;

/// Four members. The fourth is being drained, and goes down after giving up some slots.
fn down_during_drain(then_leave: bool) -> (Rig, JobId) {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let drain = rig.request_job(JobKind::Drain {
        node: node(4),
        then_leave,
    });
    rig.step();
    rig.settle_some(0..8_000);
    rig.mark_down(4, 4);
    rig.run_until_idle();
    assert_eq!(rig.state_of(drain), JobState::Running, "it may come back");
    (rig, drain)
}

/// Restarts the fourth member and marks it up.
fn start_again(rig: &mut Rig, boot: u128, replaces: u128) {
    rig.assert_applied(Command::MemberStart(MemberStart {
        about: join_request(4, boot),
        replaces: BootId::from_u128(replaces),
    }));
    rig.come_up(4, boot);
}

fn move_all(rig: &mut Rig) {
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
}

fn state(rig: &Rig) -> MemberState {
    rig.state.view().members().get(node(4)).unwrap().state
}

#[test]
fn leaving_member_leaves_despite_a_restart() {
    let (mut rig, drain) = down_during_drain(true);
    start_again(&mut rig, 44, 4);
    move_all(&mut rig);
    assert_eq!(state(&rig), MemberState::Draining);
    rig.finish_drain(drain);
    rig.run_until_idle();
    assert_eq!(state(&rig), MemberState::Left);
}

#[test]
fn emptied_member_stays_empty_across_restarts_until_a_rebalance() {
    let (mut rig, drain) = down_during_drain(false);
    start_again(&mut rig, 44, 4);
    move_all(&mut rig);
    rig.finish_drain(drain);
    for (boot, replaces) in [(45, 44), (46, 45)] {
        rig.mark_down(4, replaces);
        rig.run_until_idle();
        start_again(&mut rig, boot, replaces);
        rig.advance_time(100_000);
        move_all(&mut rig);
        assert_eq!((state(&rig), rig.counts(4)), (MemberState::Up, (0, 0)));
    }
    let others = (1..=3).map(|number| rig.counts(number).0);
    assert_eq!(others.sum::<u32>(), 16_384);

    rig.request_job(JobKind::Rebalance);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
    // The drain no longer applies, so another restart changes nothing.
    rig.mark_down(4, 46);
    rig.run_until_idle();
    start_again(&mut rig, 47, 46);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn a_drained_member_that_stays_away_is_not_waited_for() {
    let (mut rig, drain) = down_during_drain(true);
    rig.advance_time(30_000);
    rig.run_until_idle();
    assert_eq!(rig.state_of(drain), JobState::Done);
    assert_eq!(state(&rig), MemberState::Left);
}

#[test]
fn emptied_member_stays_empty_if_the_rebalance_is_cancelled_early() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    move_all(&mut rig);
    let drain = rig.request_job(JobKind::Drain {
        node: node(4),
        then_leave: false,
    });
    move_all(&mut rig);
    rig.finish_drain(drain);
    let rebalance = rig.request_job(JobKind::Rebalance);
    rig.assert_applied(Command::JobCancel { id: rebalance });
    rig.run_until_idle();
    let plan = rig.state.view().slots().plan();
    for (boot, replaces) in [(44, 4), (45, 44)] {
        rig.mark_down(4, replaces);
        rig.run_until_idle();
        start_again(&mut rig, boot, replaces);
        rig.advance_time(100_000);
        move_all(&mut rig);
        assert_eq!((state(&rig), rig.counts(4)), (MemberState::Up, (0, 0)));
    }
    let view = rig.state.view();
    assert_eq!(view.slots().plan(), plan);
    assert_eq!(jobs::halt(&view), Some(JobState::Cancelled));

    rig.request_job(JobKind::Rebalance);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn member_that_returns_as_its_drain_ends_still_leaves() {
    for starts_again in [true, false] {
        let (mut rig, drain) = down_during_drain(true);
        rig.advance_time(30_000);
        rig.step();
        let ended = (rig.state_of(drain), state(&rig));
        assert_eq!(ended, (JobState::Done, MemberState::Down));
        if starts_again {
            start_again(&mut rig, 44, 4);
        } else {
            rig.assert_applied(Command::member_state(
                incarnation(4, 4),
                MemberState::Down,
                MemberState::Up,
            ));
        }
        rig.run_until_idle();
        assert_eq!(state(&rig), MemberState::Left);
        assert_eq!(rig.counts(4), (0, 0));
    }
}
