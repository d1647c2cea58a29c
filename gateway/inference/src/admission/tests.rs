//! Tests of admission control together with the gateway actor, without a model.

use std::assert_matches;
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

/// Creates admission control without permits reserved for any service.
fn unweighted(slots_max: usize, queue_max: usize) -> Admission {
    weighted(slots_max, queue_max, &[])
}

fn weighted(slots_max: usize, queue_max: usize, weights: &[(&str, u32)]) -> Admission {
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

fn slot_request(priority: Priority) -> SlotRequest {
    SlotRequest {
        priority,
        work: Work {
            prompt_tokens: 0,
            output_tokens: 100,
        },
        deadline: Deadline::NEVER,
        wait_max: None,
        is_background: false,
    }
}

async fn enter(
    admission: &Admission,
    priority: Priority,
) -> Result<GenerationPermit, ProcessError> {
    let queue_permit = admission.queue_permit("default")?;
    admission.admit(queue_permit, slot_request(priority)).await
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
    let admission = unweighted(1, 1);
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
async fn urgent_requests_go_first_and_cancelled_ones_free_their_permit() {
    let admission = unweighted(1, 2);
    let (actor, _task) = open(&admission).await;
    let running = enter(&admission, Priority::Normal).await.unwrap();
    let background = admit(&admission, Priority::Background);
    eventually(|| admission.queued() == 1).await;
    let cancelled = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 2).await;
    cancelled.abort();
    eventually(|| admission.queued() == 1).await;
    let urgent = admit(&admission, Priority::Critical);
    eventually(|| admission.queued() == 2).await;
    drop(running);
    let urgent = urgent.await.unwrap().unwrap();
    assert!(!background.is_finished());
    drop(urgent);
    drop(background.await.unwrap().unwrap());
    actor.stop(None);
}

#[tokio::test]
async fn killed_actor_fails_waiters_spares_running_generations_and_serves_after_restart() {
    let admission = unweighted(1, 4);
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
    let admission = unweighted(1, 4);
    let (actor, task) = open(&admission).await;
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let waiting = admit(&admission, Priority::Normal);
    eventually(|| admission.queued() == 1).await;
    actor.cast(GatewayMessage::Panic).unwrap();
    task.await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap_err(), ProcessError::Stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_load_never_exceeds_the_slots_or_hangs() {
    let admission = unweighted(3, 200);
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

/// Queues a request, and returns once its message is in the actor's mailbox, so that later messages are handled after it.
async fn queue_up(
    admission: &Admission,
    service: &str,
    slot_request: SlotRequest,
) -> Option<PendingPermit> {
    let queue_permit = admission.queue_permit(service).ok()?;
    let admission = admission.clone();
    let mut pending = async move { admission.admit(queue_permit, slot_request).await }.boxed();
    assert!(poll_immediate(&mut pending).await.is_none());
    Some(pending)
}

#[tokio::test]
async fn flood_leaves_other_services_their_permits_and_their_share() {
    let admission = weighted(1, 80, &[("calm", 300), ("flood", 100)]);
    let (actor, _task) = open(&admission).await;
    let running = enter(&admission, Priority::Normal).await.unwrap();
    let mut waiting = FuturesUnordered::new();
    for (service, permits) in [("flood", 40 + 10), ("calm", 30)] {
        let mut queued = 0;
        while let Some(pending) =
            queue_up(&admission, service, slot_request(Priority::Normal)).await
        {
            waiting.push(pending.map(move |permit| (service, permit.unwrap())));
            queued += 1;
        }
        assert_eq!(queued, permits, "{service}");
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

/// Trains the speed estimate with generations of this duration.
fn learn(admission: &Admission, took: Duration) {
    let spent = Spent {
        prompt_tokens: 0,
        prefill: Duration::ZERO,
        output_tokens: 100,
        decode: took,
        is_complete: true,
    };
    for _ in 0..20 {
        let work = slot_request(Priority::Normal).work;
        admission.shared.pace.lock().observe(work, &spent, took);
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn late_request_is_refused_at_once_with_a_retry_time() {
    let admission = unweighted(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND * 2);
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let within = |seconds: u32| SlotRequest {
        deadline: admission.shared.clock.deadline(SECOND * seconds),
        ..slot_request(Priority::Normal)
    };
    let late = |seconds: u32| ProcessError::TooLate {
        room_in: SECOND * seconds,
    };
    let result = queue_up(&admission, "calm", within(3)).await.unwrap().await;
    assert_eq!(
        result.unwrap_err(),
        late(1),
        "two before it, and two its own"
    );
    let waits = queue_up(&admission, "calm", within(4)).await.unwrap();
    let result = queue_up(&admission, "calm", within(4)).await.unwrap().await;
    assert_eq!(result.unwrap_err(), late(2));
    assert_eq!(admission.queued(), 1);
    drop(waits);
    actor.stop(None);
}

#[tokio::test]
async fn only_requests_over_their_wait_limit_are_refused() {
    let admission = unweighted(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND);
    let _running = enter(&admission, Priority::Normal).await.unwrap();
    let limited = SlotRequest {
        wait_max: Some(SECOND * 2),
        ..slot_request(Priority::Normal)
    };
    let urgent = SlotRequest {
        priority: Priority::Critical,
        ..limited
    };
    let mut waiting = Vec::new();
    for slot_request in [limited, limited, slot_request(Priority::Normal), urgent] {
        waiting.push(queue_up(&admission, "calm", slot_request).await.unwrap());
    }
    let result = queue_up(&admission, "calm", limited).await.unwrap().await;
    let refusal = ProcessError::QueueTooLong {
        wait: SECOND * 5,
        wait_max: SECOND * 2,
    };
    assert_eq!(result.unwrap_err(), refusal);
    for pending in &mut waiting {
        assert!(poll_immediate(pending).await.is_none(), "it waits");
    }
    actor.stop(None);
}

#[tokio::test]
async fn admitted_requests_finish_in_time() {
    let admission = unweighted(2, 100);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND);
    let clock = admission.shared.clock.clone();
    let deadline = clock.deadline(SECOND * 5);
    let mut pending = FuturesUnordered::new();
    for _ in 0..40 {
        let slot_request = SlotRequest {
            deadline,
            ..slot_request(Priority::Normal)
        };
        pending.push(queue_up(&admission, "calm", slot_request).await.unwrap());
    }
    let (mut running, mut completed) = (Vec::new(), 0);
    while let Some(result) = pending.next().await {
        match result {
            Ok(permit) => running.push(permit),
            Err(error) => assert_matches!(error, ProcessError::TooLate { .. }, "{error}"),
        }
        if running.len() == 2 || (pending.is_empty() && !running.is_empty()) {
            clock.advance(SECOND);
            assert!(clock.now() <= deadline.at, "after {completed} in time");
            completed += running.drain(..).count();
        }
    }
    // There is time for ten; the estimate divides work evenly and so admits slightly fewer.
    assert!((8..=10).contains(&completed), "{completed} of forty");
    actor.stop(None);
}

#[tokio::test]
async fn a_node_with_a_free_slot_tries_however_slow_it_was() {
    let admission = unweighted(1, 8);
    let (actor, _task) = open(&admission).await;
    learn(&admission, SECOND * 3_600);
    let brief = SlotRequest {
        deadline: admission.shared.clock.deadline(SECOND),
        wait_max: Some(SECOND),
        ..slot_request(Priority::Normal)
    };
    let queue_permit = admission.queue_permit("calm").unwrap();
    let permit = admission.admit(queue_permit, brief).await.unwrap();
    let result = queue_up(&admission, "calm", brief).await.unwrap().await;
    assert!(result.unwrap_err().is_sent_away());
    drop(permit);
    actor.stop(None);
}

#[tokio::test]
async fn tasks_leave_a_slot_to_interactive_requests() {
    let admission = unweighted(2, 4);
    let (actor, _task) = open(&admission).await;
    let background = SlotRequest {
        is_background: true,
        ..slot_request(Priority::Critical)
    };
    let task = || {
        admission
            .admit(admission.queue_permit("bul").unwrap(), background)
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

#[tokio::test]
async fn a_full_model_has_a_queue_of_its_own_and_follows_its_servers() {
    let node = unweighted(100, 1);
    let _actor = open(&node).await;
    let enter = |model: &'static str, slots_max| {
        let admission = node.of_model(model, slots_max);
        async move {
            admission
                .enter("default", slot_request(Priority::Normal))
                .await
        }
    };
    let running = enter("full", 1).await.unwrap();
    let queued = tokio::spawn(enter("full", 1));
    eventually(|| node.queued() == 1).await;
    assert_matches!(enter("full", 1).await, Err(ProcessError::Busy { .. }));
    assert!(enter("other", 1).await.is_ok());
    let grown = enter("full", 3).await.unwrap();
    drop((running, queued.await.unwrap().unwrap(), grown));
}
