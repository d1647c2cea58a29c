//! Tests of claims, with explicit times: a task never has two claims, and never stays unclaimed for ever.

use proptest::prelude::*;
use ultrakv_actors::BootId;
use ultrakv_actors::clock::Now;
use ultrakv_cluster::NodeId;

use super::super::watch::{LOOKS_MAX, Watch};
use super::*;

const PERIOD_MS: u64 = 2000;

fn life(node: u128, boot: u128) -> Incarnation {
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

fn board(priorities: &[u8]) -> Board {
    let mut board = Board::default();
    for priority in priorities {
        board.add(row(*priority), 0).expect("there is room");
    }
    board
}

/// No row rests.
fn at_once(_: &Row) -> Option<Now> {
    Some(Now(0))
}

fn claims(board: &Board) -> Vec<Option<u128>> {
    let rows = board.rows().iter();
    rows.map(|row| row.claim.map(|life| life.node.to_u128()))
        .collect()
}

#[test]
fn the_most_urgent_goes_first_and_of_these_the_oldest() {
    let mut board = board(&[3, 1, 3, 1]);
    board.claim(life(1, 1), 3, |_| false, at_once);
    assert_eq!(claims(&board), [Some(1), Some(1), None, Some(1)]);
    board.claim(life(2, 1), 9, |_| false, at_once);
    assert_eq!(claims(&board), [Some(1), Some(1), Some(2), Some(1)]);
}

#[test]
fn a_claim_is_taken_when_its_holder_is_silent_for_long_and_not_before() {
    let (dead, heir) = (life(1, 1), life(2, 1));
    let mut board = board(&[3]);
    board.claim(dead, 1, |_| false, at_once);
    let mut watch = Watch::new(PERIOD_MS);
    let mut now = 0;
    for _ in 0..=LOOKS_MAX {
        board.claim(heir, 1, |other| watch.is_gone(other), at_once);
        assert_eq!(claims(&board), [Some(1)]);
        // Many looks within one period are one look.
        for _ in 0..20 {
            watch.look(Now(now), board.beats());
        }
        now += PERIOD_MS;
    }
    board.claim(heir, 1, |other| watch.is_gone(other), at_once);
    assert_eq!(claims(&board), [Some(2)]);
    assert_eq!(board.rows()[0].attempt, 2);
    assert_eq!(board.beats().len(), 1, "who has no claim has no beat");
}

#[test]
fn who_beats_keeps_its_claims_however_slowly() {
    let (slow, other) = (life(1, 1), life(2, 1));
    let mut board = board(&[3]);
    board.claim(slow, 1, |_| false, at_once);
    let mut watch = Watch::new(PERIOD_MS);
    for look in 0..100_u64 {
        if look % u64::from(LOOKS_MAX) == 0 {
            board.beat(slow);
        }
        watch.look(Now(look * PERIOD_MS), board.beats());
        board.claim(other, 1, |life| watch.is_gone(life), at_once);
        assert_eq!(claims(&board), [Some(1)], "look {look}");
    }
}

#[test]
fn a_node_takes_the_tasks_of_its_former_life_at_once() {
    let mut board = board(&[3]);
    board.claim(life(1, 1), 1, |_| false, at_once);
    board.claim(life(1, 2), 1, |_| false, at_once);
    assert_eq!(board.rows()[0].claim, Some(life(1, 2)));
    assert_eq!(board.rows()[0].attempt, 2);
    // Its own claims it does not take again.
    board.claim(life(1, 2), 1, |_| true, at_once);
    assert_eq!(board.rows()[0].attempt, 2);
}

#[test]
fn a_paused_task_is_nobodys_until_it_goes_on() {
    let mut board = board(&[3]);
    let id = board.rows()[0].id;
    assert!(board.set_paused(id, true));
    board.claim(life(1, 1), 1, |_| false, at_once);
    assert_eq!(claims(&board), [None]);
    assert!(board.set_paused(id, false));
    board.claim(life(1, 1), 1, |_| false, at_once);
    assert_eq!(claims(&board), [Some(1)]);
    board.release(life(1, 1), Some(id));
    assert_eq!((claims(&board), board.beats().len()), (vec![None], 0));
    board.set_halted(true);
    board.claim(life(1, 1), 1, |_| false, at_once);
    assert_eq!(
        claims(&board),
        [None],
        "nothing begins while the service stands still"
    );
    assert!(board.remove(id) && !board.remove(id));
    assert!(!board.set_paused(id, true));
}

#[test]
fn a_full_board_refuses_and_a_task_is_never_there_twice() {
    let mut board = board(&[3; OPEN_MAX]);
    assert_eq!(board.add(row(1), 0), Err(BoardFull));
    let again = board.rows()[7].clone();
    assert_eq!(board.add(again, 0), Ok(()));
    assert_eq!(board.rows().len(), OPEN_MAX);
    let bytes = serde_json::to_vec(&board).expect("plain data").len();
    assert!(bytes < 100_000, "{bytes}");
}

#[test]
fn a_task_that_was_put_off_takes_no_place_and_comes_again_in_its_turn() {
    let (me, mut watch) = (life(1, 1), Watch::new(PERIOD_MS));
    let mut board = board(&[3, 3, 3]);
    let ids: Vec<TaskId> = board.rows().iter().map(|row| row.id).collect();
    let mut look = |board: &mut Board, now: u64, room: usize| -> Vec<TaskId> {
        let now = Now(now);
        watch.note(now, board.rows());
        board.claim(me, room, |_| false, |row| watch.turn(now, row));
        let mine = board.rows().iter().filter(|row| row.claim == Some(me));
        mine.map(|row| row.id).collect()
    };
    assert_eq!(look(&mut board, 0, 2), ids[..2]);
    board.put_off(me, ids[0], 9_000);
    board.put_off(me, ids[1], 5_000);
    // Their rests begin when they are seen to rest, and the third has the room.
    assert_eq!(look(&mut board, 1_000, 2), ids[2..]);
    board.remove(ids[2]);
    assert!(look(&mut board, 5_999, 2).is_empty());
    assert!(board.beats().is_empty(), "who waits has no runner");
    // Both turns have come: the earlier one goes first, wherever it stands.
    assert_eq!(look(&mut board, 10_000, 1), ids[1..2]);
    assert_eq!(look(&mut board, 10_000, 1), ids[..2]);
    let attempts: Vec<u32> = board.rows().iter().map(|row| row.attempt).collect();
    assert_eq!(attempts, [2, 2]);
    // Given up without a pause, it goes on at once.
    board.release(me, None);
    assert_eq!(look(&mut board, 10_000, 2), ids[..2]);
}

#[test]
fn what_waits_past_a_full_board_comes_up_in_its_order() {
    const FURTHER_MAX: usize = 2_048;
    let mut board = board(&[3; OPEN_MAX]);
    let further: Vec<Row> = (0..FURTHER_MAX).map(|_| row(3)).collect();
    for row in &further {
        assert_eq!(board.add(row.clone(), FURTHER_MAX), Ok(()));
    }
    assert_eq!(board.add(row(3), FURTHER_MAX), Err(BoardFull));
    assert_eq!(board.add(further[7].clone(), FURTHER_MAX), Ok(()));
    assert_eq!(board.open().count(), OPEN_MAX + FURTHER_MAX);
    let bytes = serde_json::to_vec(&board).expect("plain data");
    assert!(bytes.len() < 500_000, "half of an entry: {}", bytes.len());
    assert_eq!(serde_json::from_slice::<Board>(&bytes).expect("it"), board);

    let first = board.rows()[0].id;
    assert!(board.remove(first) && !board.remove(first));
    assert!(board.remove(further[1].id), "also one that waits behind");
    assert_eq!(board.rows().len(), OPEN_MAX);
    assert_eq!(board.rows().last(), Some(&further[0]));
    assert!(board.remove(further[0].id));
    assert_eq!(board.rows().last(), Some(&further[2]));
}

/// What may happen to a board that three nodes share.
#[derive(Clone, Debug)]
enum Act {
    Add(u8),
    /// A node looks: it beats, sees the others, claims.
    Look(u128, usize),
    End(usize),
    /// A node dies and comes back as another life.
    Restart(u128),
    Pass(u64),
}

fn act() -> impl Strategy<Value = Act> {
    prop_oneof![
        2 => (1..=5_u8).prop_map(Act::Add),
        6 => (0..3_u128, 0..4_usize).prop_map(|(node, room)| Act::Look(node, room)),
        1 => (0..8_usize).prop_map(Act::End),
        1 => (0..3_u128).prop_map(Act::Restart),
        4 => (0..3000_u64).prop_map(Act::Pass),
    ]
}

proptest! {
    /// Whatever happens, attempts only grow and change hands with the claim, and when all is over somebody takes what is left.
    #[test]
    fn nothing_is_claimed_twice_and_nothing_is_forgotten(acts in prop::collection::vec(act(), 1..120)) {
        let mut board = Board::default();
        let mut boots = [1_u128; 3];
        let mut watches: Vec<Watch> = (0..3).map(|_| Watch::new(PERIOD_MS)).collect();
        let mut now = 0;
        let mut look = |board: &mut Board, boots: &[u128; 3], node: u128, room: usize, now: u64| {
            let index = usize::try_from(node).expect("small");
            let me = life(node, boots[index]);
            watches[index].look(Now(now), board.beats());
            board.beat(me);
            board.claim(me, room, |other| watches[index].is_gone(other), at_once);
        };
        for act in acts {
            let before = board.clone();
            match act {
                Act::Add(priority) => drop(board.add(row(priority), 0)),
                Act::Look(node, room) => look(&mut board, &boots, node, room, now),
                Act::End(index) => {
                    if let Some(id) = board.rows().get(index).map(|row| row.id) {
                        board.remove(id);
                    }
                }
                Act::Restart(node) => boots[usize::try_from(node).expect("small")] += 1,
                Act::Pass(ms) => now += ms,
            }
            for old in before.rows() {
                let Some(new) = board.row(old.id) else { continue };
                prop_assert!(new.attempt >= old.attempt);
                prop_assert_eq!(new.attempt > old.attempt, new.claim != old.claim);
            }
            for beat in board.beats() {
                prop_assert!(board.rows().iter().any(|row| row.claim == Some(beat.life)));
            }
        }
        // Only node 0 is left.
        for _ in 0..=LOOKS_MAX + 1 {
            now += PERIOD_MS;
            look(&mut board, &boots, 0, usize::MAX, now);
        }
        let me = life(0, boots[0]);
        prop_assert!(board.rows().iter().all(|row| row.claim == Some(me)));
    }
}
