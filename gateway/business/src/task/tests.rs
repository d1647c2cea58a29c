//! Tests of the task store with two runners: every task ends exactly once, whichever runner dies.
//!
//! The runners share a single-node cluster but have separate identities, so that one can be killed while the other continues.

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering};
use ultrakv_cluster::storage::Folders;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::json;
use tokio::sync::Semaphore;
use ultrakv_actors::NodePlan;
use ultrakv_cluster::ClusterPlan;
use ultrakv_config::{Devices, Settings};
use ultrakv_services::export::Locale;

use super::attempt::FINALIZE_TRIES_MAX;
use super::task_record::Payload;
use super::*;

/// A timeout longer than any step of these tests takes; a test that reaches it has failed.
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

    fn run(&self, mut job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        let controlled = Self::clone(self);
        async move {
            let order = String::from_utf8_lossy(&job.input).into_owned();
            match order.as_str() {
                "panic" => panic!("told to panic"),
                "later" => return Err(Stop::Later(Duration::from_secs(3_600))),
                "twice" if job.card.attempt == 1 => {
                    return Err(Stop::Later(Duration::from_millis(1)));
                }
                "fail" => {
                    return Err(Fault::new("told_to_fail", "it was told to")
                        .hint("do not")
                        .into());
                }
                _ => {}
            }
            let steps = job.saved.as_ref().map_or(0, Bytes::len) + 1;
            job.save(Bytes::from("s".repeat(steps))).await?;
            controlled.began.fetch_add(1, Ordering::SeqCst);
            tokio::select! {
                permit = controlled.may_end.acquire() => permit.expect("never closed").forget(),
                signal = job.paused.wait_for(|paused| *paused) => {
                    signal.expect("its sender outlives it");
                    return Err(Stop::Rests);
                }
            }
            let file = OutputFile {
                name: "made.bin".to_owned(),
                media_type: "application/octet-stream".to_owned(),
                bytes: Bytes::from(vec![7; 1_200_000]),
            };
            Ok(TaskOutput {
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
        _record: &'a TaskRecord,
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
    controlled: Arc<ControlledWork>,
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
    let cluster = ClusterHandle::start(plan, Folders::default(), &node)
        .await
        .expect("a cluster");
    let controlled = Arc::new(ControlledWork {
        began: AtomicU32::new(0),
        may_end: Semaphore::new(0),
    });
    let start = async |name: &str, id: u128| {
        let work: Arc<dyn Work> = Arc::new(Arc::clone(&controlled));
        let plan = TasksPlan {
            cluster: cluster.clone(),
            store: "tasks",
            works: vec![work],
            listener: listener.clone(),
            entry_bytes_max: settings.cache.entry_bytes_max,
            running_max: RUNNING_NODE_MAX,
            further_max: 0,
            // Long enough that no runner is considered dead on a loaded machine.
            look_every: Duration::from_millis(500),
            retention: None,
            node_id: NodeId::from_u128(id),
        };
        Tasks::start(&node, name, plan).await.expect("an actor")
    };
    let (left, right) = (start("left", 1).await, start("right", 2).await);
    Fixture {
        node,
        left,
        right,
        controlled,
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
        let record = self.left.create(SERVICE, new, self.deadline()).await;
        record.expect("there is room").id
    }

    async fn record(&self, id: TaskId) -> TaskRecord {
        let record = self.right.read_record(SERVICE, id, self.deadline()).await;
        record.expect("it is there")
    }

    /// Waits until a task's record satisfies the predicate.
    async fn until(&self, id: TaskId, predicate: impl Fn(&TaskRecord) -> bool) -> TaskRecord {
        let wait = async {
            loop {
                let record = self.record(id).await;
                if predicate(&record) {
                    return record;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let found = tokio::time::timeout(WITHIN, wait).await;
        match found {
            Ok(record) => record,
            Err(_) => panic!("{:?}", self.record(id).await),
        }
    }

    async fn until_began(&self, times: u32) {
        let wait = async {
            while self.controlled.began.load(Ordering::SeqCst) < times {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(WITHIN, wait).await.expect("it begins");
    }

    /// Returns the actor name of the task's runner.
    async fn runner(&self, id: TaskId) -> &'static str {
        let record = self.until(id, |record| record.runner.is_some()).await;
        match record.runner.map(|runner| runner.node.to_u128()) {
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
    fixture.controlled.may_end.add_permits(1);
    let record = fixture.until(id, |record| record.status.has_ended()).await;
    assert_eq!((record.status, record.progress), (Status::Completed, 1.0));
    assert_eq!(record.result, json!({ "steps": 1 }));
    let file = fixture
        .right
        .file(SERVICE, &record.files[0], fixture.deadline())
        .await;
    assert_eq!(file.expect("it is there"), vec![7; 1_200_000]);
    let wanted = TaskFilter {
        limit: 10,
        ..TaskFilter::default()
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
    let gone = fixture
        .left
        .read_record(SERVICE, id, fixture.deadline())
        .await;
    assert_eq!(gone.expect_err("it is gone"), TaskError::Missing);
    assert_eq!(fixture.controlled.began.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn other_runner_continues_from_the_checkpoint_after_the_first_leaves() {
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
    fixture.controlled.may_end.add_permits(1);
    let record = fixture.until(id, |record| record.status.has_ended()).await;
    assert_eq!(record.result, json!({ "steps": 2 }));
    assert_eq!(record.deaths, 0, "who leaves in good order is not dead");
}

#[tokio::test]
async fn killed_runner_loses_its_tasks_and_unrepeatable_ones_fail() {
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
    fixture.controlled.may_end.add_permits(1);
    let record = fixture
        .until(again, |record| record.status.has_ended())
        .await;
    assert_eq!(record.status, Status::Completed);
    assert!(record.deaths >= 1, "{record:?}");
    let record = fixture
        .until(once, |record| record.status.has_ended())
        .await;
    assert_eq!(record.status, Status::Failed);
    assert_eq!(record.error.expect("it says why").code, "task_interrupted");
}

#[tokio::test]
async fn task_can_be_paused_resumed_and_cancelled() {
    let fixture = fixture().await;
    let id = fixture.create("work", false).await;
    fixture.until_began(1).await;
    let paused = fixture.right.pause(SERVICE, id, fixture.deadline()).await;
    assert_eq!(paused.expect("it can rest").status, Status::Paused);
    // Whether or not the task had already paused, it continues from its checkpoint.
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
async fn faults_and_panics_are_reported_and_affect_no_other_task() {
    let fixture = fixture().await;
    for (input, code) in [("fail", "told_to_fail"), ("panic", "task_broke_off")] {
        let id = fixture.create(input, false).await;
        let record = fixture.until(id, |record| record.status.has_ended()).await;
        let error = record.error.expect("it says why");
        assert_eq!((record.status, &*error.code), (Status::Failed, code));
        assert!(!error.hint.is_empty());
    }
    let id = fixture.create("work", false).await;
    fixture.controlled.may_end.add_permits(1);
    fixture
        .until(id, |record| record.status == Status::Completed)
        .await;
}

#[tokio::test]
async fn deferred_tasks_use_no_runner_capacity() {
    let fixture = fixture().await;
    let mut waiting = Vec::new();
    // More tasks than both runners have capacity for.
    for _ in 0..3 * RUNNING_SERVICE_MAX {
        waiting.push(fixture.create("later", false).await);
    }
    let is_deferred = |record: &TaskRecord| (record.attempt, record.status) == (1, Status::Queued);
    for id in &waiting {
        fixture.until(*id, is_deferred).await;
    }
    let id = fixture.create("twice", false).await;
    fixture.controlled.may_end.add_permits(1);
    let record = fixture.until(id, |record| record.status.has_ended()).await;
    assert_eq!(
        (record.status, record.attempt, record.deaths),
        (Status::Completed, 2, 0)
    );
    for id in waiting {
        assert!(
            is_deferred(&fixture.record(id).await),
            "its time has not come"
        );
    }
}

#[tokio::test]
async fn unacknowledged_end_is_counted_once_and_leaves_the_index() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let counted = recorder.handle();
    // Everything here runs on this thread.
    let _recorded = metrics::set_default_local_recorder(&recorder);
    let failing = Arc::new(FailingListener(AtomicU32::new(0)));
    let listener: Arc<dyn Listener> = Arc::<FailingListener>::clone(&failing);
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
    assert_eq!(failing.0.load(Ordering::SeqCst), FINALIZE_TRIES_MAX);
    let counted = counted.render();
    for line in [
        "ultrakv_tasks_ended_total{kind=\"steered\",status=\"failed\"} 1\n",
        "ultrakv_tasks_untold_total{service=\"default\"} 1\n",
    ] {
        assert!(counted.contains(line), "{line}{counted}");
    }
}

#[tokio::test]
async fn full_index_refuses_tasks_and_a_purge_ends_running_ones() {
    let fixture = fixture().await;
    let mut ended = fixture.record(fixture.create("work", false).await).await;
    for _ in 1..index::OPEN_MAX {
        fixture.create("work", false).await;
    }
    let new = || NewTask {
        kind: "steered",
        input: Bytes::new(),
        about: json!(null),
        area: String::new(),
        priority: 1,
        is_once: false,
    };
    let (tasks, deadline) = (&fixture.left, fixture.deadline());
    let refused = tasks.create(SERVICE, new(), deadline).await;
    assert_eq!(refused.expect_err("it is full"), TaskError::Full);
    (ended.id, ended.status) = (TaskId::draw(), Status::Completed);
    let stored = tasks.put_new(SERVICE, &ended, deadline).await;
    stored.expect("it is stored");
    let repeated = tasks.create_as(SERVICE, ended.id, new(), deadline).await;
    repeated.expect("an ended task needs no room");
    assert_eq!(fixture.record(ended.id).await.status, Status::Completed);
    let cluster = &fixture.left.inner.records.cluster();
    cluster
        .admin()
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
        .until(id, |record| record.status == Status::Failed)
        .await;
}

#[tokio::test]
async fn every_entry_of_a_task_lasts_for_its_own_retention() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let mut task = TaskRecord::new("steered", String::new());
    task.retention_s = Some(3_600);
    let payload = tasks
        .pack(SERVICE, &task, vec![0xff; 10].into(), deadline)
        .await;
    let Ok(Payload::Pieces { stem, .. }) = payload else {
        panic!("{payload:?}")
    };
    tasks.put_new(SERVICE, &task, deadline).await.unwrap();
    tasks
        .change_record(SERVICE, task.id, deadline, |_| Ok(true))
        .await
        .unwrap();
    let domain = tasks.records().domain(SERVICE).unwrap();
    for name in [format!("{stem}/0"), commit::record_name(task.id)] {
        let entry = tasks
            .records()
            .cluster()
            .entries()
            .get(&domain, name.as_bytes(), deadline);
        let ttl_ms = entry.await.unwrap().unwrap().ttl_ms.unwrap();
        assert!(
            (3_000_000..=3_600_000).contains(&ttl_ms),
            "{name}: {ttl_ms}"
        );
    }
}

#[tokio::test]
async fn a_replaced_checkpoint_is_read_from_the_current_record() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let id = fixture.create("work", false).await;
    fixture.until_began(1).await;
    let task = fixture.record(id).await;
    // These bytes are not text, so they are stored in chunks.
    let save = |byte: u8| tasks.save(SERVICE, &task, vec![byte; 10].into(), 0.0, deadline);
    assert_eq!(save(0xfe).await, Ok(true));
    let outdated = fixture.record(id).await;
    assert_eq!(save(0xff).await, Ok(true));
    let read = tasks.current_checkpoint(SERVICE, &outdated, deadline);
    let (record, saved) = read.await.unwrap();
    assert_ne!(record.saved, outdated.saved);
    assert_eq!(saved, Some(vec![0xff; 10].into()));

    // Chunks that the current record names are really lost.
    let lost = fixture.record(id).await.saved.unwrap();
    tasks.records().discard(SERVICE, &lost, deadline).await;
    let saved = tasks.saved(SERVICE, &outdated, deadline).await;
    assert_eq!(saved, Err(TaskError::Unreadable));
}

/// An output with one file. A byte from 0x80 is not text, so the file is stored in chunks.
fn output_of(byte: u8) -> TaskOutput {
    let file = OutputFile {
        name: format!("{byte}.bin"),
        media_type: "application/octet-stream".to_owned(),
        bytes: vec![byte; 10].into(),
    };
    TaskOutput {
        result: json!({}),
        files: vec![file],
    }
}

async fn completed_task(fixture: &Fixture, output: TaskOutput) -> TaskRecord {
    let new = NewTask {
        kind: document::DOCUMENT,
        input: Bytes::new(),
        about: json!({}),
        area: String::new(),
        priority: 3,
        is_once: false,
    };
    let done = (output, fixture.left.now_ms());
    let task = fixture.left.record(SERVICE, new, done, fixture.deadline());
    task.await.unwrap()
}

#[tokio::test]
async fn an_edited_file_is_read_with_its_current_record() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let outdated = completed_task(&fixture, output_of(0xfe)).await;
    let edited = tasks
        .edit(SERVICE, &outdated, &output_of(0xff), deadline)
        .await
        .unwrap();
    let read = tasks.current_file(SERVICE, &outdated, <[_]>::last, deadline);
    let (record, bytes) = read.await.unwrap();
    assert_eq!(record.files, edited.files);
    assert_eq!(bytes, vec![0xff; 10]);
}

#[tokio::test]
async fn a_rendered_file_has_the_text_of_the_record_that_comes_with_it() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let rendering = render::Rendering::new(0, Locale::default());
    let write = async |word: &str| {
        let metadata = json!({ "title": word, "format": "txt" });
        rendering
            .document(metadata, word, Vec::new())
            .await
            .unwrap()
    };
    let outdated = completed_task(&fixture, write("Draft").await).await;
    assert_matches!(outdated.files[1].payload, Payload::Rendered { .. });
    tasks
        .edit(SERVICE, &outdated, &write("Offer").await, deadline)
        .await
        .unwrap();
    let read = tasks.current_file(SERVICE, &outdated, <[_]>::last, deadline);
    let (record, bytes) = read.await.unwrap();
    let title = record.result["title"].as_str().unwrap();
    let text = String::from_utf8_lossy(&bytes);
    assert!(text.contains(title), "{title}: {text}");
}

#[tokio::test]
async fn a_task_without_a_retention_loses_the_ttls_of_an_earlier_release() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let records = tasks.records();
    let deadline = fixture.deadline();
    let task = completed_task(&fixture, output_of(0xff)).await;
    let mut names = task.files[0].payload.piece_names();
    assert!(!names.is_empty());
    names.push(commit::record_name(task.id));
    for name in &names {
        let entry = RecordRef {
            service: SERVICE,
            name,
            ttl_ms: Some(604_800_000),
        };
        records.touch(entry, deadline).await.unwrap();
    }

    assert_eq!(tasks.ids(SERVICE, deadline).await.unwrap(), [task.id]);
    tasks.retain(SERVICE, task.id, deadline).await.unwrap();
    let domain = records.domain(SERVICE).unwrap();
    for name in &names {
        let entry = records
            .cluster()
            .entries()
            .get(&domain, name.as_bytes(), deadline);
        assert_eq!(entry.await.unwrap().unwrap().ttl_ms, None, "{name}");
    }
}

#[tokio::test]
async fn a_task_whose_chunks_have_expired_is_missing() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let task = completed_task(&fixture, output_of(0xff)).await;
    let expired = tasks.change_record(SERVICE, task.id, deadline, |task| {
        task.retention_s = Some(3_600);
        task.created_ms -= 3_600_000;
        Ok(true)
    });
    let expired = expired.await.unwrap();
    tasks
        .records()
        .discard(SERVICE, &task.files[0].payload, deadline)
        .await;
    let read = tasks.current_file(SERVICE, &expired, <[_]>::last, deadline);
    assert_eq!(read.await.unwrap_err(), TaskError::Missing);
}

#[tokio::test]
async fn missing_chunks_are_damage_until_the_task_is_deleted() {
    let fixture = fixture().await;
    let tasks = &fixture.left;
    let deadline = fixture.deadline();
    let task = completed_task(&fixture, output_of(0xff)).await;
    tasks
        .records()
        .discard(SERVICE, &task.files[0].payload, deadline)
        .await;
    let error = async || {
        let read = tasks.current_file(SERVICE, &task, <[_]>::last, deadline);
        read.await.unwrap_err()
    };
    assert_eq!(error().await, TaskError::Unreadable);

    tasks.archive(SERVICE, &task, deadline).await.unwrap();
    tasks.forget(SERVICE, &[task.id], deadline).await.unwrap();
    assert_eq!(error().await, TaskError::Unreadable);

    // A deletion has now done all but remove the record.
    tasks.unarchive(SERVICE, &task, deadline).await.unwrap();
    assert_eq!(error().await, TaskError::Missing);
}

#[test]
fn a_task_keeps_its_retention_of_version_1() {
    let task: TaskRecord = serde_json::from_str(include_str!("golden/retention-v1.json")).unwrap();
    assert_eq!(task.expires_ms(), Some(1_798_848_000_000 + 90 * 86_400_000));
    let written = serde_json::to_value(&task).unwrap();
    assert_eq!(written["retention_s"], 7_776_000);
}
