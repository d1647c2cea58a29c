//! Tests in which every actor of the tree fails under load, in every supported way.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;
use crate::{ActorInfo, ActorState, RequestError, StopReason};

const BUDGET: u64 = 4 << 20;

/// A request that takes this long counts as hung, since its deadline is long past.
const HANGS_AFTER: Duration = Duration::from_secs(90);

/// Clients that store and read back blocks until they are stopped.
struct Load {
    rig: Arc<Rig>,
    done: Arc<AtomicBool>,
    succeeded: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    clients: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    fn start(rig: &Arc<Rig>, clients: u32) -> Self {
        let mut load = Self {
            rig: Arc::clone(rig),
            done: Arc::default(),
            succeeded: Arc::default(),
            failed: Arc::default(),
            clients: Vec::new(),
        };
        for client in 0..clients {
            let rig = Arc::clone(rig);
            let (done, succeeded) = (Arc::clone(&load.done), Arc::clone(&load.succeeded));
            let failed = Arc::clone(&load.failed);
            load.clients.push(tokio::spawn(async move {
                let mut round = 0;
                while !done.load(Ordering::Relaxed) {
                    let chain = rig.chain(client * 100 + round % 50, 20);
                    let outcome = tokio::time::timeout(HANGS_AFTER, run_round(&rig, &chain)).await;
                    match outcome.expect("a request hangs") {
                        Ok(()) => succeeded.fetch_add(1, Ordering::Relaxed),
                        Err(RequestError::Stopped | RequestError::Busy) => {
                            tokio::task::yield_now().await;
                            failed.fetch_add(1, Ordering::Relaxed)
                        }
                        Err(RequestError::Deadline) => panic!("waited for its deadline"),
                    };
                    round += 1;
                }
            }));
        }
        load
    }

    /// Waits until `more` further rounds have succeeded.
    async fn succeeded(&self, more: u64) {
        let goal = self.succeeded.load(Ordering::Relaxed) + more;
        let progress = async {
            while self.succeeded.load(Ordering::Relaxed) < goal {
                tokio::task::yield_now().await;
            }
        };
        let progressed = tokio::time::timeout(HANGS_AFTER, progress).await;
        progressed.expect("the load does not go on");
    }

    async fn stop(self) -> (u64, u64) {
        self.done.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.await.unwrap();
        }
        self.rig.until_idle().await;
        (
            self.succeeded.load(Ordering::Relaxed),
            self.failed.load(Ordering::Relaxed),
        )
    }
}

/// One client round: stores a chain and an entry, reads them back, and verifies every byte.
async fn run_round(rig: &Rig, chain: &[BlockAddress]) -> Result<(), RequestError> {
    let mut parent = None;
    for address in chain {
        match rig
            .cache
            .put(&rig.domain, block(address, parent), rig.deadline())
            .await
        {
            Ok(_) | Err(PutError::Refused(_)) => {}
            Err(PutError::Request(error)) => return Err(error),
        }
        parent = Some(address.key);
    }
    let found = rig.cache.get(&rig.domain, chain, rig.deadline()).await?;
    for (address, block) in chain.iter().zip(&found) {
        assert!(
            block.as_ref().is_none_or(|block| is_right(address, block)),
            "wrong bytes"
        );
    }
    rig.cache
        .match_prefix(&rig.domain, chain, rig.deadline())
        .await?;

    let key = chain[0].key.as_bytes();
    rig.put_entry(key, Bytes::copy_from_slice(key)).await?;
    let found = rig.get_entry(key).await?;
    assert!(found.is_none_or(|value| *value == *key), "wrong bytes");
    Ok(())
}

fn restarts(tree: &[ActorInfo], path: &str) -> u64 {
    let actor = tree.iter().find(|actor| actor.path == path);
    actor.map_or(0, |actor| actor.restarts)
}

/// Injects a fault into each actor below the root, one at a time, and waits for all to recover after each.
async fn inject_into_each(rig: &Rig, load: &Load, inject: impl Fn(&Node, &str) -> bool) {
    for actor in rig
        .node
        .tree()
        .into_iter()
        .filter(|actor| actor.path != "node")
    {
        load.succeeded(3).await;
        let before = restarts(&rig.node.tree(), &actor.path);
        assert!(
            inject(&rig.node, &actor.path),
            "{} is not there",
            actor.path
        );
        let back = rig.node.wait_for_tree(|tree| {
            restarts(tree, &actor.path) > before
                && tree.iter().all(|actor| actor.status == ActorState::Running)
        });
        let back = tokio::time::timeout(HANGS_AFTER, back).await;
        back.unwrap_or_else(|_| panic!("{} did not come back", actor.path));
        load.succeeded(3).await;
        for report in rig.cache.stats(rig.deadline()).await.unwrap_or_default() {
            assert!(report.usage.bytes <= report.budget.bytes_max, "{report:?}");
            assert!(report.memory_bytes <= report.budget.bytes_max, "{report:?}");
        }
    }
}

/// Asserts that actors died only of injected faults, and not of a broken invariant.
fn assert_only_injected_failures(rig: &Rig) {
    for actor in rig.node.tree() {
        let failure = actor.last_failure.as_deref();
        let is_injected = matches!(failure, None | Some("killed" | "told to panic"));
        assert!(is_injected, "{actor:?}");
    }
}

async fn chaos(inject: impl Fn(&Node, &str) -> bool) {
    let rig = Arc::new(Rig::start(plan(BUDGET, 2)).await);
    let load = Load::start(&rig, 4);
    inject_into_each(&rig, &load, inject).await;
    let (succeeded, failed) = load.stop().await;
    assert!(succeeded > 0);
    assert_only_injected_failures(&rig);
    println!("{succeeded} turns answered, {failed} told that they failed");
    // No permit, lease or page was lost on the way, so the node is as good as new.
    let stats = rig.stats().await;
    let budgets = stats.iter().map(|report| report.budget.bytes_max);
    assert!(budgets.sum::<u64>() >= BUDGET, "{stats:?}");
    let chain = rig.chain(u32::MAX, 16);
    rig.put_chain(&chain).await;
    assert_eq!(rig.matched(&chain).await, 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn killing_each_actor_under_load_hangs_no_request() {
    chaos(Node::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn panic_in_each_actor_under_load_hangs_no_request() {
    chaos(Node::panic).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn shard_death_fails_pending_requests_immediately() {
    let rig = Rig::start(plan(BUDGET, 1)).await;
    let chain = rig.chain(1, 1);
    let _stall = rig.cache.stall_shard(0).await.unwrap();
    let (cache, domain, deadline) = (rig.cache.clone(), rig.domain, rig.deadline());
    let request = tokio::spawn({
        let chain = chain.clone();
        async move { cache.match_prefix(&domain, &chain, deadline).await }
    });
    tokio::task::yield_now().await;
    assert!(rig.node.kill("node/cache/shard-0"));
    let response = request.await.unwrap();
    // The request reached either the incarnation that ended, or the next one, which is empty.
    assert_matches!(response, Err(RequestError::Stopped) | Ok(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_shard_that_dies_again_and_again_stops_the_node_with_a_reason() {
    let mut plan = plan(BUDGET, 2);
    plan.restarts.restarts_max = 2;
    plan.restarts.window_ms = 600_000;
    let rig = Rig::start(plan).await;
    let path = "node/cache/shard-1";
    // Three deaths of the shard fail its supervisor, and three such failures stop the node.
    for death in 1..=8 {
        assert!(rig.node.panic(path));
        let back = rig.node.wait_for_tree(|tree| {
            restarts(tree, path) == death
                && tree.iter().all(|actor| actor.status == ActorState::Running)
        });
        tokio::time::timeout(HANGS_AFTER, back).await.unwrap();
    }
    assert!(rig.node.panic(path));
    let reason = tokio::time::timeout(HANGS_AFTER, rig.node.stopped())
        .await
        .unwrap();
    let StopReason::Failed(reason) = reason else {
        panic!("nobody asked it to stop");
    };
    assert!(
        reason.starts_with("node/cache died more than 2 times"),
        "{reason}"
    );
    assert!(
        reason.contains("shard-1") && reason.contains("told to panic"),
        "{reason}"
    );
    let chain = rig.chain(1, 1);
    let request = rig
        .cache
        .match_prefix(&rig.domain, &chain, rig.deadline())
        .await;
    assert_eq!(request, Err(RequestError::Stopped));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn killing_the_root_ends_the_node_and_all_its_requests() {
    let rig = Arc::new(Rig::start(plan(BUDGET, 2)).await);
    let load = Load::start(&rig, 2);
    load.succeeded(3).await;
    assert!(rig.node.kill("node"));
    let reason = tokio::time::timeout(HANGS_AFTER, rig.node.stopped())
        .await
        .unwrap();
    assert_matches!(reason, StopReason::Failed(_));
    load.done.store(true, Ordering::Relaxed);
    for client in load.clients {
        tokio::time::timeout(HANGS_AFTER, client)
            .await
            .unwrap()
            .unwrap();
    }
}
