//! Tests of admission control together with the gateway actor, without a model.

use std::time::Duration;

use futures::future::{BoxFuture, poll_immediate};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ractor::{Actor, ActorRef};
use tokio::task::JoinHandle;

use super::*;
use crate::gateway_actor::GatewayActor;

const WITHIN: Duration = Duration::from_secs(60);

async fn open(admission: &Admission) -> (ActorRef<GatewayMessage>, JoinHandle<()>) {
    GatewayActor::spawn(None, GatewayActor, admission.clone())
        .await
        .unwrap()
}

async fn eventually(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, wait)
        .await
        .expect("it holds in the end");
}

/// Admission in which no service has places of its own.
fn house(slots_max: usize, queue_max: usize) -> Admission {
    house_of(slots_max, queue_max, &[])
}

fn house_of(slots_max: usize, queue_max: usize, weights: &[(&str, u32)]) -> Admission {
    let weights = weights.iter();
    Admission::new(AdmissionPlan {
        slots_max,
        queue_max,
        weights: weights
            .map(|(name, weight)| ((*name).to_owned(), *weight))
            .collect(),
        clock: Clock::manual(),
    })
}

fn claim(priority: Priority) -> SlotRequest {
    SlotRequest {
        priority,
        work: Work {
            prompt_tokens: 0,
            answer_tokens: 100,
        },
        deadline: Deadline::NEVER,
        wait_max: None,
        is_unhurried: false,
    }
}

async fn enter(
    admission: &Admission,
    priority: Priority,
) -> Result<GenerationPermit, ProcessError> {
    let seat = admission.seat("default")?;
    admission.admit(seat, claim(priority)).await
}

fn admit(
    admission: &Admission,
    priority: Priority,
) -> JoinHandle<Result<GenerationPermit, ProcessError>> {
    let admission = admission.clone();
    tokio::spawn(async move { enter(&admission, priority).await })
}

#[tokio::test]
async fn slots_then_queue_then_busy() {
    let admission = house(1, 1);
    let (actor, _task) = open(&admission).await;
    let first = enter(&admission, Priority::Normal).await.unwrap();
    let second = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 1).await;
    let refused = enter(&admission, Priority::Critical).await.unwrap_err();
    assert_eq!(
        refused,
        ProcessError::Busy {
            running: 1,
            queued: 1,
            room_in: Duration::ZERO,
        }
    );
    drop(first);
    let second = second.await.unwrap().unwrap();
    assert_eq!((admission.running(), admission.queued()), (1, 0));
    drop(second);
    eventually(|| admission.running() == 0).await;
    actor.stop(None);
}

#[tokio::test]
async fn the_urgent_go_first_and_whoever_leaves_frees_a_place() {
    let admission = house(1, 2);
    let (actor, _task) = open(&admission).await;
    let running = enter(&admission, Priority::Normal).await.unwrap();
    let patient = admit(&admission, Priority::Background);
    eventually(|| admission.queued() == 1).await;
    let leaver = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 2).await;
    leaver.abort();
    eventually(|| admission.queued() == 1).await;
    let urgent = admit(&admission, Priority::Critical);
    eventually(|| admission.queued() == 2).await;
    drop(running);
    let urgent = urgent.await.unwrap().unwrap();
    assert!(!patient.is_finished());
    drop(urgent);
    drop(patient.await.unwrap().unwrap());
    actor.stop(None);
}

#[tokio::test]
async fn a_killed_actor_fails_the_waiting_spares_the_running_and_its_next_life_serves() {
    let admission = house(1, 4);
    assert_eq!(
        enter(&admission, Priority::Normal).await.unwrap_err(),
        ProcessError::Stopped
    );
    let (actor, task) = open(&admission).await;
    let running = enter(&admission, Priority::Normal).await.unwrap();
    let waiting = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 1).await;
    actor.kill();
    task.await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap_err(), ProcessError::Stopped);
    assert_eq!(
        enter(&admission, Priority::Normal).await.unwrap_err(),
        ProcessError::Stopped
    );

    let (actor, _task) = open(&admission).await;
    let next = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 1).await;
    assert_eq!(
        admission.running(),
        1,
        "the slot is still taken by the former life's generation"
    );
    drop(running);
    drop(next.await.unwrap().unwrap());
    actor.stop(None);
}

#[tokio::test]
async fn a_panicking_actor_fails_like_a_killed_one() {
    let admission = house(1, 4);
    let (actor, task) = open(&admission).await;
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let waiting = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 1).await;
    actor.cast(GatewayMessage::Panic).unwrap();
    task.await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap_err(), ProcessError::Stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn under_a_storm_no_more_than_the_slots_ever_run_and_nobody_hangs() {
    let admission = house(3, 200);
    let (actor, _task) = open(&admission).await;
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..200_usize {
        let admission = admission.clone();
        tasks.spawn(async move {
            let priority = Priority::ALL[index % 5];
            let waiting = enter(&admission, priority);
            if index % 4 == 0 {
                // Gives up almost at once.
                let _gave_up = tokio::time::timeout(Duration::from_micros(50), waiting).await;
                return;
            }
            let permit = waiting.await.unwrap();
            assert!(admission.running() <= 3);
            tokio::task::yield_now().await;
            drop(permit);
        });
    }
    let all = async { while tasks.join_next().await.transpose().unwrap().is_some() {} };
    tokio::time::timeout(WITHIN, all)
        .await
        .expect("nobody hangs");
    eventually(|| admission.running() == 0 && admission.queued() == 0).await;
    actor.stop(None);
}

type PendingPermit = BoxFuture<'static, Result<GenerationPermit, ProcessError>>;

/// Has a request wait, and returns when the actor has been told of it: what it is told later, it hears later.
async fn queue_up(
    admission: &Admission,
    service: &str,
    claim: SlotRequest,
) -> Option<PendingPermit> {
    let seat = admission.seat(service).ok()?;
    let admission = admission.clone();
    let mut turn = async move { admission.admit(seat, claim).await }.boxed();
    assert!(poll_immediate(&mut turn).await.is_none());
    Some(turn)
}

#[tokio::test]
async fn a_flood_leaves_others_their_places_and_their_turns() {
    let admission = house_of(1, 80, &[("calm", 300), ("flood", 100)]);
    let (actor, _task) = open(&admission).await;
    let running = enter(&admission, Priority::Normal).await.unwrap();
    let mut waiting = FuturesUnordered::new();
    for (service, places) in [("flood", 40 + 10), ("calm", 30)] {
        let mut seated = 0;
        while let Some(turn) = queue_up(&admission, service, claim(Priority::Normal)).await {
            waiting.push(turn.map(move |permit| (service, permit.unwrap())));
            seated += 1;
        }
        assert_eq!(seated, places, "{service}");
    }
    drop(running);
    let mut calm = 0;
    for _ in 0..40 {
        let (service, permit) = waiting.next().await.unwrap();
        calm += u32::from(service == "calm");
        drop(permit);
    }
    assert!(
        (29..=30).contains(&calm),
        "{calm} of forty, at three times the weight"
    );
    actor.stop(None);
}

/// Has the node know how long a generation takes here.
fn learn(admission: &Admission, took: Duration) {
    let spent = Spent {
        prompt_tokens: 0,
        prefill: Duration::ZERO,
        answer_tokens: 100,
        decode: took,
        is_whole: true,
    };
    for _ in 0..20 {
        let work = claim(Priority::Normal).work;
        admission.shared.pace.lock().observe(work, &spent, took);
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn who_cannot_make_it_is_told_at_once_and_when_there_will_be_room() {
    let admission = house(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND * 2);
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let within = |seconds: u32| SlotRequest {
        deadline: admission.shared.clock.deadline(SECOND * seconds),
        ..claim(Priority::Normal)
    };
    let late = |seconds: u32| ProcessError::TooLate {
        room_in: SECOND * seconds,
    };
    let told = queue_up(&admission, "calm", within(3)).await.unwrap().await;
    assert_eq!(told.unwrap_err(), late(1), "two before it, and two its own");
    let waits = queue_up(&admission, "calm", within(4)).await.unwrap();
    let told = queue_up(&admission, "calm", within(4)).await.unwrap().await;
    assert_eq!(told.unwrap_err(), late(2));
    assert_eq!(admission.queued(), 1);
    drop(waits);
    actor.stop(None);
}

#[tokio::test]
async fn whoever_would_wait_longer_than_it_may_is_sent_away_and_nobody_else() {
    let admission = house(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND);
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let hurried = SlotRequest {
        wait_max: Some(SECOND * 2),
        ..claim(Priority::Normal)
    };
    let urgent = SlotRequest {
        priority: Priority::Critical,
        ..hurried
    };
    let mut waiting = Vec::new();
    for claim in [hurried, hurried, claim(Priority::Normal), urgent] {
        waiting.push(queue_up(&admission, "calm", claim).await.unwrap());
    }
    let told = queue_up(&admission, "calm", hurried).await.unwrap().await;
    let refusal = ProcessError::QueueTooLong {
        wait: SECOND * 5,
        wait_max: SECOND * 2,
    };
    assert_eq!(told.unwrap_err(), refusal);
    for turn in &mut waiting {
        assert!(poll_immediate(turn).await.is_none(), "it waits");
    }
    actor.stop(None);
}

#[tokio::test]
async fn whoever_is_let_in_is_answered_in_time() {
    let admission = house(2, 100);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND);
    let clock = admission.shared.clock.clone();
    let deadline = clock.deadline(SECOND * 5);
    let mut turns = FuturesUnordered::new();
    for _ in 0..40 {
        let claim = SlotRequest {
            deadline,
            ..claim(Priority::Normal)
        };
        turns.push(queue_up(&admission, "calm", claim).await.unwrap());
    }
    let (mut running, mut answered) = (Vec::new(), 0);
    while let Some(turn) = turns.next().await {
        match turn {
            Ok(permit) => running.push(permit),
            Err(error) => assert!(matches!(error, ProcessError::TooLate { .. }), "{error}"),
        }
        if running.len() == 2 || (turns.is_empty() && !running.is_empty()) {
            clock.advance(SECOND);
            assert!(clock.now() <= deadline.at, "after {answered} in time");
            answered += running.drain(..).count();
        }
    }
    // There is time for ten; what is shared out evenly is a little less.
    assert!((8..=10).contains(&answered), "{answered} of forty");
    actor.stop(None);
}

#[tokio::test]
async fn a_node_with_a_free_slot_tries_however_slow_it_was() {
    let admission = house(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND * 3_600);
    let brief = SlotRequest {
        deadline: admission.shared.clock.deadline(SECOND),
        wait_max: Some(SECOND),
        ..claim(Priority::Normal)
    };
    let seat = admission.seat("calm").unwrap();
    let permit = admission.admit(seat, brief).await.unwrap();
    let told = queue_up(&admission, "calm", brief).await.unwrap().await;
    assert!(told.unwrap_err().is_sent_away());
    drop(permit);
    actor.stop(None);
}

#[tokio::test]
async fn tasks_leave_a_slot_to_who_waits_at_a_door() {
    let admission = house(2, 4);
    let (actor, _task) = open(&admission).await;
    let unhurried = SlotRequest {
        is_unhurried: true,
        ..claim(Priority::Critical)
    };
    let task = || {
        admission
            .admit(admission.seat("bul").unwrap(), unhurried)
            .boxed()
    };
    let first = task().await.unwrap();
    let mut second = task();
    assert!(poll_immediate(&mut second).await.is_none());
    let caller = tokio::time::timeout(WITHIN, enter(&admission, Priority::Low));
    let _caller = caller.await.expect("a slot was left").unwrap();
    drop(first);
    second.await.unwrap();
    actor.stop(None);
}
