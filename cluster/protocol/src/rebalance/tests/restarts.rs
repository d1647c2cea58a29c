//! Tests that a drain stays in effect when its node restarts during or after it.

use super::*;

/// Four members; the fourth is being drained, and has given some slots away when it falls.
fn fallen(then_leave: bool) -> (Rig, JobId) {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.rest();
    rig.settle();
    rig.rest();
    let drain = rig.ask(JobKind::Drain {
        node: node(4),
        then_leave,
    });
    rig.look();
    rig.settle_some(0..8_000);
    rig.fall(4, 4);
    rig.rest();
    assert_eq!(rig.state_of(drain), JobState::Running, "it may come back");
    (rig, drain)
}

/// The fourth is there again, and up.
fn start_again(rig: &mut Rig, boot: u128, replaces: u128) {
    rig.done(Command::MemberStart(MemberStart {
        about: about(4, boot),
        replaces: BootId::from_u128(replaces),
    }));
    rig.come_up(4, boot);
}

fn move_all(rig: &mut Rig) {
    rig.rest();
    rig.settle();
    rig.rest();
}

fn state(rig: &Rig) -> MemberState {
    rig.state.view().members().get(node(4)).unwrap().state
}

#[test]
fn who_is_to_leave_leaves_though_it_started_again_on_the_way() {
    let (mut rig, drain) = fallen(true);
    start_again(&mut rig, 44, 4);
    move_all(&mut rig);
    assert_eq!(state(&rig), MemberState::Draining);
    rig.emptied(drain);
    rig.rest();
    assert_eq!(state(&rig), MemberState::Left);
}

#[test]
fn who_was_emptied_stays_so_over_restarts_until_slots_are_spread() {
    let (mut rig, drain) = fallen(false);
    start_again(&mut rig, 44, 4);
    move_all(&mut rig);
    rig.emptied(drain);
    for (boot, replaces) in [(45, 44), (46, 45)] {
        rig.fall(4, replaces);
        rig.rest();
        start_again(&mut rig, boot, replaces);
        rig.pass(100_000);
        move_all(&mut rig);
        assert_eq!((state(&rig), rig.counts(4)), (MemberState::Up, (0, 0)));
    }
    let others = (1..=3).map(|number| rig.counts(number).0);
    assert_eq!(others.sum::<u32>(), 16_384);

    rig.ask(JobKind::Rebalance);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
    // That is over now: another restart changes nothing.
    rig.fall(4, 46);
    rig.rest();
    start_again(&mut rig, 47, 46);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn a_drained_member_that_stays_away_is_not_waited_for() {
    let (mut rig, drain) = fallen(true);
    rig.pass(30_000);
    rig.rest();
    assert_eq!(rig.state_of(drain), JobState::Done);
    assert_eq!(state(&rig), MemberState::Left);
}

#[test]
fn who_was_emptied_stays_so_when_spreading_slots_was_called_off_before_it_got_any() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    move_all(&mut rig);
    let drain = rig.ask(JobKind::Drain {
        node: node(4),
        then_leave: false,
    });
    move_all(&mut rig);
    rig.emptied(drain);
    let spread = rig.ask(JobKind::Rebalance);
    rig.done(Command::JobCancel { id: spread });
    rig.rest();
    let plan = rig.state.view().slots().plan();
    for (boot, replaces) in [(44, 4), (45, 44)] {
        rig.fall(4, replaces);
        rig.rest();
        start_again(&mut rig, boot, replaces);
        rig.pass(100_000);
        move_all(&mut rig);
        assert_eq!((state(&rig), rig.counts(4)), (MemberState::Up, (0, 0)));
    }
    let view = rig.state.view();
    assert_eq!(view.slots().plan(), plan);
    assert_eq!(jobs::halt(&view), Some(JobState::Cancelled));

    rig.ask(JobKind::Rebalance);
    move_all(&mut rig);
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn who_comes_back_just_as_its_drain_ends_leaves_all_the_same() {
    for starts_again in [true, false] {
        let (mut rig, drain) = fallen(true);
        rig.pass(30_000);
        rig.look();
        let ended = (rig.state_of(drain), state(&rig));
        assert_eq!(ended, (JobState::Done, MemberState::Down));
        if starts_again {
            start_again(&mut rig, 44, 4);
        } else {
            rig.done(Command::MemberState {
                life: life(4, 4),
                from: MemberState::Down,
                to: MemberState::Up,
            });
        }
        rig.rest();
        assert_eq!(state(&rig), MemberState::Left);
        assert_eq!(rig.counts(4), (0, 0));
    }
}
