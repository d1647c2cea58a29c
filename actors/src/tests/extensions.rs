//! Tests of shard extensions, using one that stores entries and reports its events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use ultrakv_cache::{Entry, EntryBox, EntryClass, SLOT_COUNT};

use super::*;
use crate::{
    BootId, ExtensionContext, ExtensionFactory, ExtensionMessage, ExtensionPermit, ExtensionPort,
    RequestError, ShardExtension,
};

/// A command to the test extension.
enum Command {
    Put(Vec<u8>, Bytes, oneshot::Sender<bool>),
    Get(Vec<u8>, oneshot::Sender<Option<Bytes>>),
    Keep(ExtensionPermit),
    FastTicks(bool),
    /// Makes the test extension report pending work for this many steps.
    Work(usize),
}

/// Statistics shared by all test extensions of a node.
#[derive(Debug, Default)]
pub(super) struct ExtensionStats {
    pub(super) begun: Mutex<Vec<(usize, BootId)>>,
    ticks: AtomicU64,
    window_max: AtomicUsize,
    work_done: AtomicUsize,
}

#[derive(Debug)]
struct TestExtensionFactory(Arc<ExtensionStats>);

impl ExtensionFactory for TestExtensionFactory {
    fn begin(&self, shard: usize, incarnation: BootId) -> Box<dyn ShardExtension> {
        self.0.begun.lock().push((shard, incarnation));
        Box::new(TestExtension {
            stats: Arc::clone(&self.0),
            kept: Vec::new(),
            wants_fast_ticks: false,
            work_left: 0,
        })
    }
}

struct TestExtension {
    stats: Arc<ExtensionStats>,
    kept: Vec<ExtensionPermit>,
    wants_fast_ticks: bool,
    work_left: usize,
}

const AT: EntryBox = EntryBox(5);

impl ShardExtension for TestExtension {
    fn handle(&mut self, messages: Vec<ExtensionMessage>, context: &mut ExtensionContext<'_>) {
        self.stats
            .window_max
            .fetch_max(messages.len(), Ordering::SeqCst);
        for message in messages {
            match *message.body.downcast::<Command>().expect("ours") {
                Command::Put(key, value, reply) => {
                    let entry = Entry {
                        value: Arc::from(&*value),
                        version: 1,
                        class: EntryClass::Cached,
                        expires: None,
                    };
                    let _ = reply.send(context.entries.put(AT, &key, entry).is_ok());
                }
                Command::Get(key, reply) => {
                    let found = context.entries.get(AT, &key);
                    let _ = reply.send(found.map(|entry| Bytes::from_owner(entry.value)));
                }
                Command::Keep(permit) => self.kept.push(permit),
                Command::FastTicks(wants_fast_ticks) => self.wants_fast_ticks = wants_fast_ticks,
                Command::Work(steps) => self.work_left = steps,
            }
        }
        if let Some(left) = self.work_left.checked_sub(1) {
            self.work_left = left;
            self.stats.work_done.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn tick(&mut self, _: &mut ExtensionContext<'_>) {
        self.stats.ticks.fetch_add(1, Ordering::SeqCst);
    }

    fn is_restless(&self) -> bool {
        self.wants_fast_ticks
    }

    fn goes_on(&self) -> bool {
        self.work_left > 0
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }
}

pub(super) fn admit(cache: &CacheHandle) -> Arc<ExtensionStats> {
    let stats = Arc::new(ExtensionStats::default());
    assert!(cache.admit(Arc::new(TestExtensionFactory(Arc::clone(&stats)))));
    stats
}

impl Rig {
    fn port(&self, key: &[u8]) -> ExtensionPort {
        let shard = usize::from(key[0]) % self.cache.shards();
        self.cache.extension(shard).expect("a shard")
    }

    /// Stores an entry through the test extension of its shard.
    pub(super) async fn put_entry(&self, key: &[u8], value: Bytes) -> Result<bool, RequestError> {
        let (reply, response) = oneshot::channel();
        let port = self.port(key);
        let permit = port.request(1)?;
        let command = Command::Put(key.to_vec(), value, reply);
        port.try_send(permit, Box::new(command))?;
        response.await.map_err(|_| RequestError::Stopped)
    }

    pub(super) async fn get_entry(&self, key: &[u8]) -> Result<Option<Bytes>, RequestError> {
        let (reply, response) = oneshot::channel();
        let port = self.port(key);
        port.try_send(
            port.request(0)?,
            Box::new(Command::Get(key.to_vec(), reply)),
        )?;
        response.await.map_err(|_| RequestError::Stopped)
    }
}

#[tokio::test]
async fn each_shard_incarnation_has_one_extension_and_starts_empty() {
    let rig = Rig::start(plan(1 << 20, 2)).await;
    let value = Bytes::from_static(b"value");
    for key in [[0], [1]] {
        assert_eq!(rig.put_entry(&key, value.clone()).await, Ok(true));
        assert_eq!(rig.get_entry(&key).await, Ok(Some(value.clone())));
    }
    let first = rig.extension_stats.begun.lock().clone();
    assert_eq!(first.len(), 2);
    assert!(rig.node.kill("node/cache/shard-1"));
    while rig.get_entry(&[1]).await != Ok(None) {
        tokio::task::yield_now().await;
    }
    assert_eq!(rig.get_entry(&[0]).await, Ok(Some(value)));
    let begun = rig.extension_stats.begun.lock().clone();
    assert_eq!(begun.len(), 3);
    assert!(
        begun[2].0 == 1
            && begun
                .iter()
                .all(|incarnation| *incarnation == begun[2] || incarnation.1 != begun[2].1)
    );
    assert!(
        !rig.cache
            .admit(Arc::new(TestExtensionFactory(Arc::default())))
    );
}

#[tokio::test]
async fn a_caller_runs_a_step_only_while_the_shard_is_idle_and_a_panic_in_it_restarts_the_shard() {
    let rig = Rig::start(plan(1 << 20, 1)).await;
    assert_eq!(rig.put_entry(&[0], Bytes::new()).await, Ok(true));
    let port = rig.port(&[0]);
    let is_stored = || {
        let mut found = None;
        port.try_step(|_: &mut TestExtension, context| {
            found = Some(context.entries.get(AT, &[0]).is_some())
        });
        found
    };
    assert_eq!(is_stored(), Some(true));
    let stall = rig.cache.stall_shard(0).await.unwrap();
    assert_eq!(is_stored(), None);
    drop(stall);
    rig.get_entry(&[0]).await.unwrap();

    port.try_step(|_: &mut TestExtension, _| panic!("told to panic"));
    assert_eq!(is_stored(), None, "the state was used after a panic");
    let deadline = rig.deadline();
    while rig.get_entry(&[0]).await != Ok(None) {
        assert!(!deadline.passed(rig.node.clock().now()), "no restart");
        tokio::task::yield_now().await;
    }
    assert_eq!(is_stored(), Some(false));
}

#[tokio::test]
async fn queued_messages_are_handled_in_one_step_and_in_order() {
    let rig = Rig::start(plan(1 << 20, 1)).await;
    let stall = rig.cache.stall_shard(0).await.unwrap();
    let port = rig.port(&[0]);
    let mut responses = Vec::new();
    for round in 0..50_u8 {
        let (put, _) = oneshot::channel();
        let (get, response) = oneshot::channel();
        let value = Bytes::from(vec![round]);
        let put = Command::Put(vec![0], value, put);
        port.try_send(port.request(0).unwrap(), Box::new(put))
            .unwrap();
        let get = Command::Get(vec![0], get);
        port.try_send(port.request(0).unwrap(), Box::new(get))
            .unwrap();
        responses.push(response);
    }
    drop(stall);
    for (round, response) in (0..50_u8).zip(responses) {
        assert_eq!(response.await.unwrap(), Some(Bytes::from(vec![round])));
    }
    assert_eq!(rig.extension_stats.window_max.load(Ordering::SeqCst), 100);
}

#[tokio::test]
async fn readers_are_served_between_steps_of_a_busy_extension() {
    const STEPS: usize = 10_000;
    let rig = Rig::start(plan(1 << 20, 1)).await;
    let chain = rig.chain(1, 1);
    rig.put_chain(&chain).await;
    let port = rig.port(&[0]);
    let command = Box::new(Command::Work(STEPS));
    port.try_send(port.order().unwrap(), command).unwrap();
    let work_done = || rig.extension_stats.work_done.load(Ordering::SeqCst);
    for _ in 0..10 {
        assert!(rig.get(&chain).await[0].is_some());
    }
    assert!(work_done() < STEPS / 2, "{} turns came first", work_done());
    // The extension continues without being woken.
    let deadline = rig.deadline();
    while work_done() < STEPS {
        assert!(!deadline.passed(rig.node.clock().now()), "it stopped");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn shard_exit_fails_callers_of_queued_messages() {
    let rig = Rig::start(plan(1 << 20, 1)).await;
    let stall = rig.cache.stall_shard(0).await.unwrap();
    let waiting = rig.get_entry(&[0]);
    tokio::pin!(waiting);
    assert!(futures::poll!(&mut waiting).is_pending());
    assert!(rig.node.kill("node/cache/shard-0"));
    let response = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    assert_eq!(response.unwrap(), Err(RequestError::Stopped));
    drop(stall);
    rig.until_idle().await;
}

#[tokio::test]
async fn extension_gets_fast_ticks_on_request_and_regular_ticks_otherwise() {
    // One case has regular ticks. In the other they are so rare that only an extension with fast ticks gets many.
    for (tick_ms, needs_fast_ticks, ticks) in [(20, false, 3), (60_000, true, 30)] {
        let mut plan = plan(1 << 20, 1);
        plan.eviction.tick_ms = tick_ms;
        let rig = Rig::start(plan).await;
        let port = rig.port(&[0]);
        let watch = rig.node.clock().stopwatch();
        let command = Box::new(Command::FastTicks(needs_fast_ticks));
        port.try_send(port.order().unwrap(), command).unwrap();
        let ticked = async {
            while rig.extension_stats.ticks.load(Ordering::SeqCst) < ticks {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let ticked = tokio::time::timeout(Duration::from_secs(60), ticked).await;
        assert!(ticked.is_ok(), "not {ticks} ticks: {needs_fast_ticks}");
        let is_slow = watch.elapsed() > Duration::from_millis(150);
        assert!(is_slow || !needs_fast_ticks, "ticked without a pause");
    }
}

#[tokio::test]
async fn permits_limit_requests_and_replication_separately_until_dropped() {
    let mut plan = plan(1 << 20, 1);
    plan.gate.requests_in_flight_max = 2;
    let rig = Rig::start(plan).await;
    let port = rig.port(&[0]);
    let kept = port.request(10).unwrap();
    let keep = Command::Keep(kept);
    port.try_send(port.request(0).unwrap(), Box::new(keep))
        .unwrap();
    while port.request(0).is_err() {
        tokio::task::yield_now().await; // The message's own permit is released when the message is handled.
    }
    let _second = port.request(0).unwrap();
    assert_eq!(port.request(0).unwrap_err(), RequestError::Busy);
    let replication_permits: Vec<_> = (0..4_096).map_while(|_| port.note(100).ok()).collect();
    assert_eq!(replication_permits.len(), 4_096);
    assert_eq!(port.note(100).unwrap_err(), RequestError::Busy);
    assert!(port.order().is_ok());
    drop(replication_permits);
    assert!(port.note(1 << 40).is_ok(), "alone, rather than never");
    assert!(rig.node.kill("node/cache/shard-0"));
    rig.node
        .wait_for_tree(|tree| tree.iter().any(|actor| actor.restarts > 0))
        .await;
    assert!(port.request(0).is_ok(), "the guest took its permit along");
}

#[tokio::test]
async fn entries_and_blocks_share_one_budget_and_its_memory() {
    let rig = Rig::start(plan(128 << 10, 1)).await;
    let chain = rig.chain(1, 14);
    rig.put_chain(&chain).await;
    for number in 0..30_u8 {
        let value = Bytes::from(vec![number; 1_000]);
        assert_eq!(rig.put_entry(&[0, number], value).await, Ok(true));
    }
    let report = rig.stats().await.remove(0);
    assert!(report.entries > 20 && report.evicted > 0);
    assert!(report.memory_bytes + report.usage.entry_bytes <= 128 << 10);
}

#[tokio::test]
async fn entry_partitions_are_spread_over_the_shards_by_weight_and_stay_there() {
    let mut plan = plan(4 << 20, 2);
    plan.devices[1].weight = 3;
    let rig = Rig::start(plan).await;
    let shard = |slot| rig.cache.box_shard(EntryBox(slot));
    let second = (0..SLOT_COUNT).filter(|slot| shard(*slot) == 1).count();
    assert!((11_900..12_700).contains(&second), "{second} of 16384");
    assert!(rig.cache.extension(2).is_none());
}
