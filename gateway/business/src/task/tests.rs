//! Tests of the task store with two runners: every task ends exactly once, whichever runner dies.
//!
//! The runners share a single-node cluster but have separate identities, so that one can be killed while the other continues.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::json;
use tokio::sync::Semaphore;
use ultrakv_actors::NodePlan;
use ultrakv_cluster::ClusterPlan;
use ultrakv_config::{Devices, Settings};

use super::attempt::SETTLE_TRIES_MAX;
use super::*;

/// Longer than anything here takes; a test that reaches it has failed.
const WITHIN: Duration = Duration::from_secs(60);
const SERVICE: &str = "default";

/// Work that a test controls: it counts its starts, saves a checkpoint, and ends when it gets a permit.
struct ControlledWork {
    began: AtomicU32,
    may_end: Semaphore,
}

impl Work for Arc<ControlledWork> {
    fn kind(&self) -> &'static str {
        "steered"
    }

    fn can_rest(&self) -> bool {
        true
    }

    fn run(&self, mut job: Job) -> BoxFuture<'static, Result<Done, Stop>> {
        let steered = Self::clone(self);
        async move {
            let order = String::from_utf8_lossy(&job.input).into_owned();
            match order.as_str() {
                "panic" => panic!("told to panic"),
                "later" => return Err(Stop::Later(Duration::from_secs(3_600))),
                "twice" if job.card.attempt == 1 => {
                    return Err(Stop::Later(Duration::from_millis(1)));
                }
                "fail" => return Err(Fault::new("told_to_fail", "it was told to", "do not").into()),
                _ => {}
            }
            let steps = job.saved.as_ref().map_or(0, Bytes::len) + 1;
            job.save(Bytes::from("s".repeat(steps))).await?;
            steered.began.fetch_add(1, Ordering::SeqCst);
            tokio::select! {
                permit = steered.may_end.acquire() => permit.expect("never closed").forget(),
                rests = job.paused.wait_for(|paused| *paused) => {
                    rests.expect("its sender outlives it");
                    return Err(Stop::Rests);
                }
            }
            let file = Made {
                name: "made.bin".to_owned(),
                media_type: "application/octet-stream".to_owned(),
                bytes: Bytes::from(vec![7; 1_200_000]),
            };
            Ok(Done {
                result: json!({ "steps": steps }),
                files: vec![file],
            })
        }
        .boxed()
    }
}

/// A listener that never acknowledges the end of a task.
struct FailingListener(AtomicU32);

impl Listener for FailingListener {
    fn ended<'a>(
        &'a self,
        _service: &'a str,
        _card: &'a Card,
        _deadline: Deadline,
    ) -> BoxFuture<'a, Result<(), TaskError>> {
        self.0.fetch_add(1, Ordering::SeqCst);
        async { Err(TaskError::TooLarge) }.boxed()
    }
}

/// A node with two task runners.
struct Fixture {
    node: Node,
    left: Tasks,
    right: Tasks,
    steered: Arc<ControlledWork>,
}

async fn fixture() -> Fixture {
    fixture_with(None).await
}

async fn fixture_with(listener: Option<Arc<dyn Listener>>) -> Fixture {
    let mut settings = Settings::default();
    settings.cache.bytes_max = 128 << 20;
    settings.cache.entry_bytes_max = 64 << 20;
    settings.cache.devices = Devices::Count(1);
    let plan = NodePlan::from_settings(&settings.cache).expect("a plan");
    let node = Node::start(plan).await.expect("a node");
    let plan = ClusterPlan::from_settings(&settings, "test");
    let cluster = ClusterHandle::start(plan, &node).await.expect("a cluster");
    let steered = Arc::new(ControlledWork {
        began: AtomicU32::new(0),
        may_end: Semaphore::new(0),
    });
    let start = async |name: &str, id: u128| {
        let work: Arc<dyn Work> = Arc::new(Arc::clone(&steered));
        let plan = TasksPlan {
            cluster: cluster.clone(),
            store: "tasks",
            works: vec![work],
            listener: listener.clone(),
            entry_bytes_max: settings.cache.entry_bytes_max,
            running_max: RUNNING_NODE_MAX,
            further_max: 0,
            // Long enough that a loaded machine takes nobody for dead.
            look_every: Duration::from_millis(500),
            node_id: NodeId::from_u128(id),
        };
        Tasks::start(&node, name, plan).await.expect("an actor")
    };
    let (left, right) = (start("left", 1).await, start("right", 2).await);
    Fixture {
        node,
        left,
        right,
        steered,
    }
}

impl Fixture {
    fn deadline(&self) -> Deadline {
        self.node.clock().deadline(WITHIN)
    }

    async fn create(&self, input: &'static str, is_once: bool) -> TaskId {
        let new = NewTask {
            kind: "steered",
            input: Bytes::from_static(input.as_bytes()),
            about: json!({ "title": input }),
            area: "legal".to_owned(),
            priority: 3,
            is_once,
        };
        let card = self.left.create(SERVICE, new, self.deadline()).await;
        card.expect("there is room").id
    }

    async fn card(&self, id: TaskId) -> Card {
        let card = self.right.card(SERVICE, id, self.deadline()).await;
        card.expect("it is there")
    }

    /// Waits until a task looks like this.
    async fn until(&self, id: TaskId, looks: impl Fn(&Card) -> bool) -> Card {
        let wait = async {
            loop {
                let card = self.card(id).await;
                if looks(&card) {
                    return card;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let found = tokio::time::timeout(WITHIN, wait).await;
        match found {
            Ok(card) => card,
            Err(_) => panic!("{:?}", self.card(id).await),
        }
    }

    async fn until_began(&self, times: u32) {
        let wait = async {
            while self.steered.began.load(Ordering::SeqCst) < times {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(WITHIN, wait).await.expect("it begins");
    }

    /// The one that runs a task, by the name of its actor.
    async fn runner(&self, id: TaskId) -> &'static str {
        let card = self.until(id, |card| card.runner.is_some()).await;
        match card.runner.map(|life| life.node.to_u128()) {
            Some(1) => "left",
            _ => "right",
        }
    }
}

#[tokio::test]
async fn a_task_is_done_once_and_its_file_is_whole() {
    let fixture = fixture().await;
    let id = fixture.create("work", false).await;
    fixture.until_began(1).await;
    fixture.steered.may_end.add_permits(1);
    let card = fixture.until(id, |card| card.status.has_ended()).await;
    assert_eq!((card.status, card.progress), (Status::Completed, 1.0));
    assert_eq!(card.result, json!({ "steps": 1 }));
    let file = fixture
        .right
        .file(SERVICE, &card.files[0], fixture.deadline())
        .await;
    assert_eq!(file.expect("it is there"), vec![7; 1_200_000]);
    let wanted = Wanted {
        limit: 10,
        ..Wanted::default()
    };
    let found = fixture
        .right
        .list(SERVICE, &wanted, fixture.deadline())
        .await
        .expect("a list");
    assert_eq!((found.total, found.cards[0].id), (1, id));
    fixture
        .right
        .delete(SERVICE, id, fixture.deadline())
        .await
        .expect("deleted");
    let gone = fixture.left.card(SERVICE, id, fixture.deadline()).await;
    assert_eq!(gone.expect_err("it is gone"), TaskError::Missing);
    assert_eq!(fixture.steered.began.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn another_goes_on_from_what_was_saved_when_the_first_has_left() {
    let fixture = fixture().await;
    let id = fixture.create("work", false).await;
    fixture.until_began(1).await;
    let first = fixture.runner(id).await;
    let leaver = if first == "left" {
        &fixture.left
    } else {
        &fixture.right
    };
    leaver.leave(fixture.deadline()).await;
    fixture.until_began(2).await;
    assert_ne!(fixture.runner(id).await, first);
    fixture.steered.may_end.add_permits(1);
    let card = fixture.until(id, |card| card.status.has_ended()).await;
    assert_eq!(card.result, json!({ "steps": 2 }));
    assert_eq!(card.deaths, 0, "who leaves in good order is not dead");
}

#[tokio::test]
async fn a_killed_runner_loses_its_tasks_and_what_may_not_repeat_fails_honestly() {
    let fixture = fixture().await;
    let (again, once) = (
        fixture.create("work", false).await,
        fixture.create("work", true).await,
    );
    fixture.until_began(2).await;
    for name in ["left", "right"] {
        let tree = fixture.node.tree().into_iter();
        let mut paths = tree.map(|actor| actor.path);
        let path = paths.find(|path| path.ends_with(name));
        assert!(fixture.node.kill(&path.expect("it has an actor")));
    }
    fixture.until_began(3).await;
    fixture.steered.may_end.add_permits(1);
    let card = fixture.until(again, |card| card.status.has_ended()).await;
    assert_eq!(card.status, Status::Completed);
    assert!(card.deaths >= 1, "{card:?}");
    let card = fixture.until(once, |card| card.status.has_ended()).await;
    assert_eq!(card.status, Status::Failed);
    assert_eq!(card.error.expect("it says why").code, "task_interrupted");
}

#[tokio::test]
async fn a_task_rests_goes_on_and_can_be_cancelled() {
    let fixture = fixture().await;
    let id = fixture.create("work", false).await;
    fixture.until_began(1).await;
    let paused = fixture.right.pause(SERVICE, id, fixture.deadline()).await;
    assert_eq!(paused.expect("it can rest").status, Status::Paused);
    // Resumed or not yet at rest: either way it goes on from what it saved.
    let resumed = fixture.left.resume(SERVICE, id, fixture.deadline()).await;
    assert!(!resumed.expect("it was paused").status.has_ended());
    let cancelled = fixture.left.cancel(SERVICE, id, fixture.deadline()).await;
    assert_eq!(cancelled.expect("it was open").status, Status::Cancelled);
    let twice = fixture.right.cancel(SERVICE, id, fixture.deadline()).await;
    assert_eq!(twice.expect_err("it is over"), TaskError::Over);
    let (open, totals) = fixture
        .left
        .totals(SERVICE, fixture.deadline())
        .await
        .expect("totals");
    assert_eq!((open, totals.cancelled, totals.areas["legal"]), (0, 1, 1));
}

#[tokio::test]
async fn faults_and_panics_are_told_and_take_nothing_with_them() {
    let fixture = fixture().await;
    for (input, code) in [("fail", "told_to_fail"), ("panic", "task_broke_off")] {
        let id = fixture.create(input, false).await;
        let card = fixture.until(id, |card| card.status.has_ended()).await;
        let error = card.error.expect("it says why");
        assert_eq!((card.status, &*error.code), (Status::Failed, code));
        assert!(!error.hint.is_empty());
    }
    let id = fixture.create("work", false).await;
    fixture.steered.may_end.add_permits(1);
    fixture
        .until(id, |card| card.status == Status::Completed)
        .await;
}

#[tokio::test]
async fn what_waits_for_somebody_else_takes_no_place_from_work() {
    let fixture = fixture().await;
    let mut waiting = Vec::new();
    // More than both have places for.
    for _ in 0..3 * RUNNING_SERVICE_MAX {
        waiting.push(fixture.create("later", false).await);
    }
    let rests = |card: &Card| (card.attempt, card.status) == (1, Status::Queued);
    for id in &waiting {
        fixture.until(*id, rests).await;
    }
    let id = fixture.create("twice", false).await;
    fixture.steered.may_end.add_permits(1);
    let card = fixture.until(id, |card| card.status.has_ended()).await;
    assert_eq!(
        (card.status, card.attempt, card.deaths),
        (Status::Completed, 2, 0)
    );
    for id in waiting {
        assert!(rests(&fixture.card(id).await), "its time has not come");
    }
}

#[tokio::test]
async fn an_end_that_nobody_takes_note_of_is_counted_once_and_keeps_no_place() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let counted = recorder.handle();
    // Everything here runs on this thread.
    let _recorded = metrics::set_default_local_recorder(&recorder);
    let deaf = Arc::new(FailingListener(AtomicU32::new(0)));
    let listener: Arc<dyn Listener> = Arc::<FailingListener>::clone(&deaf);
    let fixture = fixture_with(Some(listener)).await;
    fixture.create("fail", false).await;
    let gone = async {
        loop {
            let totals = fixture.left.totals(SERVICE, fixture.deadline()).await;
            let (open, totals) = totals.expect("totals");
            if open == 0 {
                return totals;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let totals = tokio::time::timeout(WITHIN, gone).await;
    assert_eq!(totals.expect("it goes off the board").failed, 1);
    assert_eq!(deaf.0.load(Ordering::SeqCst), SETTLE_TRIES_MAX);
    let counted = counted.render();
    for line in [
        "ultrakv_tasks_ended_total{kind=\"steered\",status=\"failed\"} 1\n",
        "ultrakv_tasks_untold_total{service=\"default\"} 1\n",
    ] {
        assert!(counted.contains(line), "{line}{counted}");
    }
}

#[tokio::test]
async fn a_full_board_refuses_and_a_cleared_cache_ends_what_runs() {
    let fixture = fixture().await;
    for _ in 0..OPEN_MAX {
        fixture.create("work", false).await;
    }
    let new = NewTask {
        kind: "steered",
        input: Bytes::new(),
        about: json!(null),
        area: String::new(),
        priority: 1,
        is_once: false,
    };
    let refused = fixture.left.create(SERVICE, new, fixture.deadline()).await;
    assert_eq!(refused.expect_err("it is full"), TaskError::Full);
    let cluster = &fixture.left.inner.records.cluster();
    cluster
        .purge(SERVICE, fixture.deadline())
        .await
        .expect("purged");
    let (open, _) = fixture
        .left
        .totals(SERVICE, fixture.deadline())
        .await
        .expect("totals");
    assert_eq!(open, 0);
    let id = fixture.create("fail", false).await;
    fixture
        .until(id, |card| card.status == Status::Failed)
        .await;
}
