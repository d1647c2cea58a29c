//! Tests of prefetching with real actors on two nodes. A sink that reads the other node's cache replaces the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_cache::prefetch::{BlockLocation, FetchOutcome, LinkId, Wanted};
use ultrakv_cache::{BlockKey, Codec};

use super::*;
use crate::{
    ActorState, BlockWatcher, BootId, PrefetchLocation, PrefetchReport, PrefetchSink, RequestError,
};

const ACTOR: &str = "node/cache/prefetch";

/// The keys that a node holds, as reported by its shards.
#[derive(Debug, Default)]
struct KeyWatcher {
    keys: Mutex<BTreeSet<BlockKey>>,
    count: watch::Sender<usize>,
}

impl KeyWatcher {
    fn change(&self, change: impl FnOnce(&mut BTreeSet<BlockKey>)) {
        let mut keys = self.keys.lock();
        change(&mut keys);
        self.count.send_replace(keys.len());
    }

    fn holds(&self, key: &BlockKey) -> bool {
        self.keys.lock().contains(key)
    }

    /// Waits until the node holds at least this many blocks.
    async fn until(&self, blocks: usize) {
        let mut count = self.count.subscribe();
        let there = count.wait_for(|count| *count >= blocks);
        let there = tokio::time::timeout(Duration::from_secs(60), there).await;
        there.expect("the blocks did not come").unwrap();
    }
}

impl BlockWatcher for KeyWatcher {
    // Each node has one shard in these tests.
    fn began(&self, _shard: usize, _incarnation: BootId) {
        self.change(BTreeSet::clear);
    }

    fn appeared(&self, _shard: usize, key: &BlockKey, _run: &BlockKey, _codec: Codec) {
        self.change(|keys| {
            keys.insert(*key);
        });
    }

    fn vanished(&self, _shard: usize, key: &BlockKey, _slot: u16) {
        self.change(|keys| {
            keys.remove(key);
        });
    }

    fn listed(&self, _shard: usize, _key: &BlockKey, _slot: u16, _codec: Codec) {}
}

/// The other node, as the prefetch actor of this one reaches it.
#[derive(Debug)]
struct Neighbour {
    mine: (CacheHandle, Arc<KeyWatcher>),
    theirs: (CacheHandle, Arc<KeyWatcher>),
    their_domain: Domain,
    fetched: AtomicU64,
    /// Fetches from the neighbour node wait while this flag is true.
    held: watch::Sender<bool>,
    clock: crate::Clock,
}

impl Neighbour {
    /// Reads and verifies one block of the other node.
    async fn read(&self, address: &BlockAddress) -> Option<LeasedBlock> {
        let (cache, _) = &self.theirs;
        let deadline = self.clock.deadline(Duration::from_secs(60));
        let blocks = cache.get(&self.their_domain, &[*address], deadline).await;
        let block = blocks.ok()?.into_iter().next()??;
        assert!(is_right(address, &block));
        Some(block)
    }
}

/// A shareable sink that fetches from the neighbour.
#[derive(Clone, Debug)]
struct NeighbourSink(Arc<Neighbour>);

impl PrefetchSink for NeighbourSink {
    fn locate(&self, blocks: &[BlockAddress]) -> Vec<PrefetchLocation> {
        let locate_one = |block: &BlockAddress| {
            if self.0.mine.1.holds(&block.key) {
                PrefetchLocation::Here
            } else if self.0.theirs.1.holds(&block.key) {
                PrefetchLocation::There(LinkId(1))
            } else {
                PrefetchLocation::Nowhere
            }
        };
        blocks.iter().map(locate_one).collect()
    }

    fn fetch(
        &self,
        domain: Domain,
        blocks: Vec<Wanted>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Vec<FetchOutcome>> {
        let neighbour = Arc::clone(&self.0);
        async move {
            let mut held = neighbour.held.subscribe();
            let _ = held.wait_for(|held| !held).await;
            let mut outcomes = Vec::new();
            for wanted in blocks {
                let Some(found) = neighbour.read(&wanted.address).await else {
                    outcomes.push(FetchOutcome::Failed);
                    continue;
                };
                neighbour.fetched.fetch_add(1, Ordering::SeqCst);
                let put = BlockPut {
                    payload: found.payload.clone(),
                    ..block(&wanted.address, wanted.parent)
                };
                let bytes = put.header.payload_bytes;
                outcomes.push(match neighbour.mine.0.put(&domain, put, deadline).await {
                    Ok(Stored::Copies(_)) => FetchOutcome::Stored { bytes },
                    Ok(Stored::Known) => FetchOutcome::Known,
                    _ => FetchOutcome::Failed,
                });
            }
            outcomes
        }
        .boxed()
    }
}

/// Reports a compute time so long that prefetching always beats recomputing, however busy the test machine is.
fn assume_slow_model(cache: &CacheHandle) {
    for _ in 0..50 {
        cache.prefetch().computed(1, 0, 1_000_000).unwrap();
    }
}

/// Two nodes: blocks are requested at the first and held by the second.
struct Pair {
    here: Rig,
    there: Rig,
    watcher: Arc<KeyWatcher>,
    neighbour: Arc<Neighbour>,
}

impl Pair {
    async fn start(bytes_max: u64) -> Self {
        let watchers = [
            Arc::new(KeyWatcher::default()),
            Arc::new(KeyWatcher::default()),
        ];
        let mut rigs = Vec::new();
        for (watcher, bytes) in watchers.iter().zip([bytes_max, 16 << 20]) {
            let mut plan = plan(bytes, 1);
            plan.watcher = Some(Arc::<KeyWatcher>::clone(watcher));
            rigs.push(Rig::start(plan).await);
        }
        let there = rigs.pop().unwrap();
        let here = rigs.pop().unwrap();
        let [watcher, their_watcher] = watchers;
        let neighbour = Arc::new(Neighbour {
            mine: (here.cache.clone(), Arc::clone(&watcher)),
            theirs: (there.cache.clone(), their_watcher),
            their_domain: there.domain,
            fetched: AtomicU64::new(0),
            held: watch::Sender::new(false),
            clock: here.node.clock().clone(),
        });
        let sink = NeighbourSink(Arc::clone(&neighbour));
        let prefetch = here.cache.prefetch();
        prefetch.connect(Arc::new(sink));
        assume_slow_model(&here.cache);
        Self {
            here,
            there,
            watcher,
            neighbour,
        }
    }

    fn arrive(&self, chain: &[BlockAddress]) -> Result<(), RequestError> {
        let prefetch = self.here.cache.prefetch();
        prefetch.arrived(&self.here.domain, chain.to_vec(), BLOCK_TOKENS, None)
    }

    /// Reads a chain as a request would: local blocks first, the rest from the neighbour. Reports the demand to the prefetcher, as
    /// the cluster does.
    async fn request(&self, chain: &[BlockAddress]) -> Result<usize, RequestError> {
        let (cache, domain) = (&self.here.cache, &self.here.domain);
        let found = cache.get(domain, chain, self.here.deadline()).await?;
        let held = found.iter().zip(chain).map(|(block, address)| match block {
            Some(block) => {
                assert!(is_right(address, block));
                BlockLocation::Here
            }
            None => BlockLocation::There {
                link: LinkId(1),
                bytes: BLOCK_BYTES,
            },
        });
        let held: Vec<BlockLocation> = held.collect();
        let here = held
            .iter()
            .filter(|held| **held == BlockLocation::Here)
            .count();
        let _ = cache
            .prefetch()
            .demanded(domain, chain.to_vec(), held, true);
        for (address, found) in chain.iter().zip(found) {
            if found.is_none() {
                let read = self.neighbour.read(address).await;
                assert!(read.is_some(), "a block is lost");
            }
        }
        Ok(here)
    }

    /// Waits for a report that satisfies the predicate.
    async fn report(&self, predicate: impl Fn(&PrefetchReport) -> bool) -> PrefetchReport {
        let mut reports = self.here.cache.prefetch().reports();
        let matching = tokio::time::timeout(
            Duration::from_secs(60),
            reports.wait_for(|it| predicate(it)),
        );
        match matching.await {
            Ok(report) => *report.unwrap(),
            Err(_) => panic!("never so: {:?}", self.here.cache.prefetch().report()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn remote_chain_is_prefetched_before_it_is_requested() {
    let pair = Pair::start(4 << 20).await;
    let chain = pair.here.chain(1, 12);
    pair.there.put_chain(&chain).await;
    assert_eq!(pair.here.matched(&chain).await, 0);
    pair.arrive(&chain).unwrap();
    pair.watcher.until(12).await;
    assert_eq!(pair.here.matched(&chain).await, 12);
    // A request sent before the actor has recorded the blocks' arrival would count them as late.
    pair.report(|report| report.arrival.stored_blocks == 12)
        .await;
    assert_eq!(pair.request(&chain).await, Ok(12));
    let report = pair
        .report(|report| report.arrival.timely_blocks == 12)
        .await;
    assert_eq!(report.arrival.asked_blocks, 12);
    assert_eq!(report.arrival.stored_bytes, 12 * BLOCK_BYTES);
    assert_eq!(
        (report.arrival.wasted_bytes, report.in_flight_bytes),
        (0, 0)
    );
    // The copies are evictable like any other block.
    for report in pair.here.stats().await {
        assert_eq!(report.usage.pin_bytes, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_request_that_is_sooner_than_its_blocks_finds_them_late_and_loses_nothing() {
    let pair = Pair::start(4 << 20).await;
    let chain = pair.here.chain(1, 4);
    pair.there.put_chain(&chain).await;
    pair.neighbour.held.send_replace(true);
    pair.arrive(&chain).unwrap();
    pair.report(|report| report.arrival.asked_blocks == 4).await;
    assert_eq!(pair.request(&chain).await, Ok(0));
    pair.neighbour.held.send_replace(false);
    let report = pair.report(|report| report.arrival.late_blocks == 4).await;
    assert!(report.arrival.timeliness_ratio <= 0.0, "{report:?}");
    assert!(
        (report.arrival.coverage_ratio - 1.0).abs() < 1e-9,
        "{report:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn blocks_that_are_faster_to_compute_are_not_fetched() {
    let pair = Pair::start(4 << 20).await;
    let prefetch = pair.here.cache.prefetch();
    for _ in 0..500 {
        prefetch.computed(1_000, 0, 1).unwrap();
    }
    // The first load over a link is always made, to measure the link.
    for (seed, declined) in [(1, 0), (2, 4)] {
        let chain = pair.here.chain(seed, 4);
        pair.there.put_chain(&chain).await;
        pair.arrive(&chain).unwrap();
        let matching = pair.report(|report| {
            report.arrival.stored_blocks == 4 && report.arrival.declined_blocks == declined
        });
        assert_eq!(matching.await.arrival.asked_blocks, 4);
    }
    assert_eq!(pair.neighbour.fetched.load(Ordering::SeqCst), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn unused_blocks_count_as_wasted_and_stay_within_the_allowance() {
    let pair = Pair::start(1 << 20).await;
    // In a cache of 128 blocks, sixteen may be at risk (four at first) and two in flight. The fetched blocks are never requested.
    for seed in 0..30 {
        let chain = pair.here.chain(seed, 8);
        pair.there.put_chain(&chain).await;
        pair.arrive(&chain).unwrap();
        let other = pair.here.chain(100_000 + seed, 40);
        pair.here.put_chain(&other).await;
    }
    let matching = pair.report(|report| report.arrival.evicted_blocks >= 4);
    let arrival = matching.await.arrival;
    assert!(arrival.accuracy_ratio < 0.1, "{arrival:?}");
    assert!(arrival.wasted_bytes >= 4 * BLOCK_BYTES, "{arrival:?}");
    assert!(arrival.asked_blocks < 240 / 2, "{arrival:?}");
    assert!(arrival.at_risk_bytes <= 16 * BLOCK_BYTES, "{arrival:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn excess_events_are_dropped_and_a_standalone_node_ignores_all() {
    let rig = Rig::start(plan(1 << 20, 1)).await;
    let chain = rig.chain(1, 4);
    let prefetch = rig.cache.prefetch();
    assert!(!prefetch.is_connected() && !prefetch.wants_demand(100));
    for _ in 0..100_000 {
        prefetch
            .arrived(&rig.domain, chain.clone(), 4, None)
            .unwrap();
    }
    let pair = Pair::start(1 << 20).await;
    let long = pair.here.chain(1, 64);
    let result = (0..100_000).map(|_| pair.arrive(&long));
    let refused = result.filter(|result| *result == Err(RequestError::Busy));
    assert!(refused.take(1).count() == 1, "the mailbox has no limit");
    pair.report(|report| report.unheard_total > 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn killing_the_actor_under_load_loses_nothing() {
    let pair = Arc::new(Pair::start(4 << 20).await);
    let chains: Vec<_> = (0..40).map(|seed| pair.here.chain(seed, 8)).collect();
    for chain in &chains {
        pair.there.put_chain(chain).await;
    }
    let done = Arc::new(AtomicBool::new(false));
    let completed = Arc::new(AtomicU64::new(0));
    let clients: Vec<_> = (0..3)
        .map(|client| {
            let (pair, chains, done) = (Arc::clone(&pair), chains.clone(), Arc::clone(&done));
            let completed = Arc::clone(&completed);
            tokio::spawn(async move {
                let mut round = client;
                while !done.load(Ordering::SeqCst) {
                    let chain = &chains[round % chains.len()];
                    // It does not matter if the actor is busy or dead.
                    let _ = pair.arrive(chain);
                    pair.request(chain).await.unwrap();
                    completed.fetch_add(1, Ordering::SeqCst);
                    round += 3;
                }
            })
        })
        .collect();
    let restart = async |kill: u64| {
        let inject = if kill.is_multiple_of(2) {
            Node::kill
        } else {
            Node::panic
        };
        assert!(inject(&pair.here.node, ACTOR));
        let back = pair.here.node.wait_for_tree(|tree| {
            let actor = tree.iter().find(|actor| actor.path == ACTOR);
            actor.is_some_and(|actor| {
                actor.restarts == kill + 1 && actor.status == ActorState::Running
            })
        });
        let back = tokio::time::timeout(Duration::from_secs(60), back).await;
        back.expect("the actor did not come back");
    };
    for kill in 0..11 {
        let goal = completed.load(Ordering::SeqCst) + 20;
        while completed.load(Ordering::SeqCst) < goal {
            tokio::task::yield_now().await;
        }
        restart(kill).await;
    }
    done.store(true, Ordering::SeqCst);
    for client in clients {
        client.await.unwrap();
    }
    pair.here.until_idle().await;
    // An actor that served the clients may rightly decline: it holds unused blocks, or has measured a slow link.
    restart(11).await;
    assume_slow_model(&pair.here.cache);
    let fresh = pair.here.chain(77_777, 8);
    pair.there.put_chain(&fresh).await;
    pair.arrive(&fresh).unwrap();
    let arrived = async {
        while pair.here.matched(&fresh).await < fresh.len() {
            tokio::task::yield_now().await;
        }
    };
    let arrived = tokio::time::timeout(Duration::from_secs(60), arrived).await;
    arrived.expect("the blocks did not come");
    assert_eq!(pair.request(&fresh).await, Ok(8));
}
