//! Tests of claims, with explicit times: a task never has two claims, and never stays unclaimed for ever.

use proptest::prelude::*;
use ultrakv_actors::BootId;
use ultrakv_actors::clock::Now;
use ultrakv_cluster::NodeId;

use super::super::watch::{MISSED_POLLS_MAX, Watch};
use super::*;

const PERIOD_MS: u64 = 2000;

fn incarnation(node: u128, boot: u128) -> Incarnation {
    Incarnation {
        node: NodeId::from_u128(node),
        boot: BootId::from_u128(boot),
    }
}

fn row(priority: u8) -> Row {
    Row {
        id: TaskId::draw(),
        kind: "document".to_owned(),
        area: String::new(),
        priority,
        is_paused: false,
        claim: None,
        attempt: 0,
        pause_ms: 0,
    }
}

fn task_index(priorities: &[u8]) -> TaskIndex {
    let mut task_index = TaskIndex::default();
    for priority in priorities {
        task_index.add(row(*priority), 0).expect("there is room");
    }
    task_index
}

/// Treats every task as ready to start.
fn at_once(_: &Row) -> Option<Now> {
    Some(Now(0))
}

fn claims(task_index: &TaskIndex) -> Vec<Option<u128>> {
    let rows = task_index.rows().iter();
    rows.map(|row| row.claim.map(|incarnation| incarnation.node.to_u128()))
        .collect()
}

#[test]
fn the_most_urgent_goes_first_and_of_these_the_oldest() {
    let mut task_index = task_index(&[3, 1, 3, 1]);
    task_index.claim(incarnation(1, 1), 3, |_| false, at_once);
    assert_eq!(claims(&task_index), [Some(1), Some(1), None, Some(1)]);
    task_index.claim(incarnation(2, 1), 9, |_| false, at_once);
    assert_eq!(claims(&task_index), [Some(1), Some(1), Some(2), Some(1)]);
}

#[test]
fn a_claim_is_taken_when_its_holder_is_silent_for_long_and_not_before() {
    let (dead, successor) = (incarnation(1, 1), incarnation(2, 1));
    let mut task_index = task_index(&[3]);
    task_index.claim(dead, 1, |_| false, at_once);
    let mut watch = Watch::new(PERIOD_MS);
    let mut now = 0;
    for _ in 0..=MISSED_POLLS_MAX {
        task_index.claim(successor, 1, |other| watch.is_gone(other), at_once);
        assert_eq!(claims(&task_index), [Some(1)]);
        // Several polls within one period count as one.
        for _ in 0..20 {
            watch.observe_heartbeats(Now(now), task_index.beats());
        }
        now += PERIOD_MS;
    }
    task_index.claim(successor, 1, |other| watch.is_gone(other), at_once);
    assert_eq!(claims(&task_index), [Some(2)]);
    assert_eq!(task_index.rows()[0].attempt, 2);
    assert_eq!(task_index.beats().len(), 1, "who has no claim has no beat");
}

#[test]
fn slow_heartbeat_keeps_its_claims() {
    let (slow, other) = (incarnation(1, 1), incarnation(2, 1));
    let mut task_index = task_index(&[3]);
    task_index.claim(slow, 1, |_| false, at_once);
    let mut watch = Watch::new(PERIOD_MS);
    for poll in 0..100_u64 {
        if poll % u64::from(MISSED_POLLS_MAX) == 0 {
            task_index.beat(slow);
        }
        watch.observe_heartbeats(Now(poll * PERIOD_MS), task_index.beats());
        task_index.claim(other, 1, |incarnation| watch.is_gone(incarnation), at_once);
        assert_eq!(claims(&task_index), [Some(1)], "look {poll}");
    }
}

#[test]
fn restarted_node_reclaims_its_tasks_at_once() {
    let mut task_index = task_index(&[3]);
    task_index.claim(incarnation(1, 1), 1, |_| false, at_once);
    task_index.claim(incarnation(1, 2), 1, |_| false, at_once);
    assert_eq!(task_index.rows()[0].claim, Some(incarnation(1, 2)));
    assert_eq!(task_index.rows()[0].attempt, 2);
    // An incarnation does not reclaim its own rows.
    task_index.claim(incarnation(1, 2), 1, |_| true, at_once);
    assert_eq!(task_index.rows()[0].attempt, 2);
}

#[test]
fn paused_task_is_not_claimed_until_resumed() {
    let mut task_index = task_index(&[3]);
    let id = task_index.rows()[0].id;
    assert!(task_index.set_paused(id, true));
    task_index.claim(incarnation(1, 1), 1, |_| false, at_once);
    assert_eq!(claims(&task_index), [None]);
    assert!(task_index.set_paused(id, false));
    task_index.claim(incarnation(1, 1), 1, |_| false, at_once);
    assert_eq!(claims(&task_index), [Some(1)]);
    task_index.release(incarnation(1, 1), Some(id));
    assert_eq!(
        (claims(&task_index), task_index.beats().len()),
        (vec![None], 0)
    );
    task_index.set_halted(true);
    task_index.claim(incarnation(1, 1), 1, |_| false, at_once);
    assert_eq!(
        claims(&task_index),
        [None],
        "nothing begins while the service stands still"
    );
    assert!(task_index.remove(id) && !task_index.remove(id));
    assert!(!task_index.set_paused(id, true));
}

#[test]
fn full_index_refuses_tasks_and_never_holds_duplicates() {
    let mut task_index = task_index(&[3; OPEN_MAX]);
    assert_eq!(task_index.add(row(1), 0), Err(IndexFull));
    let again = task_index.rows()[7].clone();
    assert_eq!(task_index.add(again, 0), Ok(()));
    assert_eq!(task_index.rows().len(), OPEN_MAX);
    let bytes = serde_json::to_vec(&task_index).expect("plain data").len();
    assert!(bytes < 100_000, "{bytes}");
}

#[test]
fn deferred_task_uses_no_capacity_and_resumes_in_ready_order() {
    let (me, mut watch) = (incarnation(1, 1), Watch::new(PERIOD_MS));
    let mut task_index = task_index(&[3, 3, 3]);
    let ids: Vec<TaskId> = task_index.rows().iter().map(|row| row.id).collect();
    let mut poll = |task_index: &mut TaskIndex, now: u64, capacity: usize| -> Vec<TaskId> {
        let now = Now(now);
        watch.observe_waiting(now, task_index.rows());
        task_index.claim(me, capacity, |_| false, |row| watch.ready_at(now, row));
        let mine = task_index.rows().iter().filter(|row| row.claim == Some(me));
        mine.map(|row| row.id).collect()
    };
    assert_eq!(poll(&mut task_index, 0, 2), ids[..2]);
    task_index.defer(me, ids[0], 9_000);
    task_index.defer(me, ids[1], 5_000);
    // The pauses start when the deferral is first observed, and the third task gets the capacity.
    assert_eq!(poll(&mut task_index, 1_000, 2), ids[2..]);
    task_index.remove(ids[2]);
    assert!(poll(&mut task_index, 5_999, 2).is_empty());
    assert!(task_index.beats().is_empty(), "who waits has no runner");
    // Both are ready: the one that was ready first goes first, regardless of its position.
    assert_eq!(poll(&mut task_index, 10_000, 1), ids[1..2]);
    assert_eq!(poll(&mut task_index, 10_000, 1), ids[..2]);
    let attempts: Vec<u32> = task_index.rows().iter().map(|row| row.attempt).collect();
    assert_eq!(attempts, [2, 2]);
    // A task released without a pause is ready at once.
    task_index.release(me, None);
    assert_eq!(poll(&mut task_index, 10_000, 2), ids[..2]);
}

#[test]
fn overflow_tasks_are_promoted_in_order() {
    const OVERFLOW_MAX: usize = 2_048;
    let mut task_index = task_index(&[3; OPEN_MAX]);
    let overflow: Vec<Row> = (0..OVERFLOW_MAX).map(|_| row(3)).collect();
    for row in &overflow {
        assert_eq!(task_index.add(row.clone(), OVERFLOW_MAX), Ok(()));
    }
    assert_eq!(task_index.add(row(3), OVERFLOW_MAX), Err(IndexFull));
    assert_eq!(task_index.add(overflow[7].clone(), OVERFLOW_MAX), Ok(()));
    assert_eq!(task_index.open().count(), OPEN_MAX + OVERFLOW_MAX);
    let bytes = serde_json::to_vec(&task_index).expect("plain data");
    assert!(bytes.len() < 500_000, "half of an entry: {}", bytes.len());
    assert_eq!(
        serde_json::from_slice::<TaskIndex>(&bytes).expect("it"),
        task_index
    );

    let first = task_index.rows()[0].id;
    assert!(task_index.remove(first) && !task_index.remove(first));
    assert!(
        task_index.remove(overflow[1].id),
        "also one that waits behind"
    );
    assert_eq!(task_index.rows().len(), OPEN_MAX);
    assert_eq!(task_index.rows().last(), Some(&overflow[0]));
    assert!(task_index.remove(overflow[0].id));
    assert_eq!(task_index.rows().last(), Some(&overflow[2]));
}

/// An event on a task index that three nodes share.
#[derive(Clone, Debug)]
enum Action {
    Add(u8),
    /// A node polls: it observes the others, increments its heartbeat, and claims.
    Poll(u128, usize),
    End(usize),
    /// A node dies and restarts as a new incarnation.
    Restart(u128),
    Pass(u64),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => (1..=5_u8).prop_map(Action::Add),
        6 => (0..3_u128, 0..4_usize).prop_map(|(node, capacity)| Action::Poll(node, capacity)),
        1 => (0..8_usize).prop_map(Action::End),
        1 => (0..3_u128).prop_map(Action::Restart),
        4 => (0..3000_u64).prop_map(Action::Pass),
    ]
}

proptest! {
    /// Attempt numbers only grow, and do so exactly when the claim changes. In the end a surviving node claims all remaining tasks.
    #[test]
    fn nothing_is_claimed_twice_and_nothing_is_forgotten(actions in prop::collection::vec(action(), 1..120)) {
        let mut task_index = TaskIndex::default();
        let mut boots = [1_u128; 3];
        let mut watches: Vec<Watch> = (0..3).map(|_| Watch::new(PERIOD_MS)).collect();
        let mut now = 0;
        let mut poll = |task_index: &mut TaskIndex, boots: &[u128; 3], node: u128, capacity: usize, now: u64| {
            let index = usize::try_from(node).expect("small");
            let me = incarnation(node, boots[index]);
            watches[index].observe_heartbeats(Now(now), task_index.beats());
            task_index.beat(me);
            task_index.claim(me, capacity, |other| watches[index].is_gone(other), at_once);
        };
        for action in actions {
            let before = task_index.clone();
            match action {
                Action::Add(priority) => drop(task_index.add(row(priority), 0)),
                Action::Poll(node, capacity) => poll(&mut task_index, &boots, node, capacity, now),
                Action::End(index) => {
                    if let Some(id) = task_index.rows().get(index).map(|row| row.id) {
                        task_index.remove(id);
                    }
                }
                Action::Restart(node) => boots[usize::try_from(node).expect("small")] += 1,
                Action::Pass(ms) => now += ms,
            }
            for old in before.rows() {
                let Some(new) = task_index.row(old.id) else { continue };
                prop_assert!(new.attempt >= old.attempt);
                prop_assert_eq!(new.attempt > old.attempt, new.claim != old.claim);
            }
            for beat in task_index.beats() {
                prop_assert!(task_index.rows().iter().any(|row| row.claim == Some(beat.incarnation)));
            }
        }
        // Only node 0 is left.
        for _ in 0..=MISSED_POLLS_MAX + 1 {
            now += PERIOD_MS;
            poll(&mut task_index, &boots, 0, usize::MAX, now);
        }
        let me = incarnation(0, boots[0]);
        prop_assert!(task_index.rows().iter().all(|row| row.claim == Some(me)));
    }
}
