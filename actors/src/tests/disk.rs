//! Tests of a node with a disk tier, on simulated storage.

use std::sync::Arc;

use futures::future::join_all;
use ultrakv_cache::PinOutcome;
use ultrakv_disk::simulation::Simulated;

use super::*;
use crate::{ActorState, Disk};

/// Memory for 32 blocks.
const MEMORY_BYTES: u64 = 32 * BLOCK_BYTES;

async fn start(storage: &Arc<Simulated>, shards: u32) -> (Rig, Disk) {
    let (plan, storage) = (plan(MEMORY_BYTES, shards), Arc::<Simulated>::clone(storage));
    let disk = Disk::on(storage, Some(64 << 20), MEMORY_BYTES, plan.clock.clone()).unwrap();
    let rig = Rig::of(Node::start_with(plan, Some(disk.clone())).await.unwrap());
    disk.set_domains([(rig.domain.arena, rig.domain.tag)].into());
    assert!(disk.load(Some(Vec::new())).await);
    (rig, disk)
}

async fn assert_all_right(rig: &Rig, chain: &[BlockAddress]) {
    assert_eq!(rig.matched(chain).await, chain.len());
    for (address, block) in chain.iter().zip(rig.get(chain).await) {
        assert!(is_right(address, &block.unwrap()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_of_ten_times_the_memory_is_whole_and_stays_so_after_a_restart() {
    let storage = Arc::default();
    let (rig, disk) = start(&storage, 2).await;
    let chain = rig.chain(1, 320);
    rig.put_chain(&chain).await;
    assert_all_right(&rig, &chain).await;
    assert_eq!(rig.put(&chain[0]).await, Ok(Stored::Known));
    rig.cache.persist(rig.deadline()).await.unwrap();
    let report = disk.report();
    assert_eq!((report.blocks, report.dropped), (320, 0));
    assert!(rig.node.stop(rig.deadline()).await);

    storage.cut_power(|| false);
    let (rig, _) = start(&storage, 3).await;
    assert_all_right(&rig, &chain).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn block_is_read_once_for_all_waiters_and_then_served_from_memory() {
    let storage = Arc::default();
    let (rig, _) = start(&storage, 1).await;
    let chain = rig.chain(1, 1);
    rig.put_chain(&chain).await;
    rig.cache.persist(rig.deadline()).await.unwrap();
    rig.node.stop(rig.deadline()).await;

    let (rig, disk) = start(&storage, 1).await;
    let paused = storage.pause();
    let wanted = || vec![((), chain[0].key)];
    let mut reads = Box::pin(join_all(
        (0..8).map(|_| disk.read(&rig.domain, wanted(), rig.deadline())),
    ));
    assert!(futures::poll!(&mut reads).is_pending());
    drop(paused);
    assert!(reads.await.into_iter().all(|read| read.unwrap().len() == 1));
    assert_eq!(disk.report().hits, 1);

    assert_all_right(&rig, &chain).await;
    rig.until("promoted", |shard| shard.blocks_visible == 1)
        .await;
    assert_all_right(&rig, &chain).await;
    assert_eq!(disk.report().hits, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_block_does_not_return_by_promotion_or_restart() {
    let storage = Arc::default();
    let (rig, _) = start(&storage, 1).await;
    let chain = rig.chain(1, 200);
    rig.put_chain(&chain).await;
    for block in chain.chunks(1) {
        let removed = rig.cache.remove(&rig.domain, block, rig.deadline());
        assert_eq!(tokio::join!(rig.get(block), removed).1, Ok(1));
    }
    rig.cache.persist(rig.deadline()).await.unwrap();
    assert!(rig.get(&chain).await.iter().all(Option::is_none));
    rig.node.stop(rig.deadline()).await;
    storage.cut_power(|| false);
    assert_eq!(start(&storage, 1).await.1.report().blocks, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_wait_once_for_a_stalled_disk_and_then_blocks_are_dropped_and_counted() {
    let storage = Arc::default();
    let (rig, disk) = start(&storage, 1).await;
    let blocks: Vec<_> = (0..200).flat_map(|seed| rig.chain(seed, 1)).collect();
    let paused = storage.pause();
    for address in &blocks {
        assert_eq!(rig.put(address).await, Ok(Stored::Copies(1)));
    }
    drop(paused);
    rig.cache.persist(rig.deadline()).await.unwrap();
    let report = disk.report();
    assert!(report.dropped > 100, "{report:?}");
    assert_eq!(report.blocks + report.dropped, 200);

    let chain = rig.chain(1_000, 100);
    rig.put_chain(&chain).await;
    assert_all_right(&rig, &chain).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_on_disk_are_pinned_purged_and_outlive_the_actors() {
    let (rig, disk) = start(&Arc::default(), 1).await;
    let blocks: Vec<_> = (0..100).flat_map(|seed| rig.chain(seed, 1)).collect();
    for address in &blocks {
        rig.put(address).await.unwrap();
    }
    rig.cache.persist(rig.deadline()).await.unwrap();
    for path in ["node/cache/persistence", "node/cache/shard-0"] {
        assert!(rig.node.kill(path));
        let is_back = |actor: &crate::ActorInfo| {
            actor.path == path && actor.restarts == 1 && actor.status == ActorState::Running
        };
        rig.node
            .wait_for_tree(|tree| tree.iter().any(is_back))
            .await;
    }
    let pinned = rig
        .cache
        .pin(&rig.domain, &blocks[..1], Pin::Hard, rig.deadline());
    assert_eq!(pinned.await, Ok(vec![PinOutcome::Done]));
    assert_eq!(rig.stats().await[0].usage.pin_bytes, BLOCK_BYTES);

    let other_domain = new_domain(&rig.cache, 2);
    let found = rig.cache.get(&other_domain, &blocks, rig.deadline()).await;
    assert!(found.unwrap().iter().all(Option::is_none));
    assert_all_right(&rig, &blocks).await;

    disk.set_domains([(other_domain.arena, other_domain.tag)].into());
    rig.cache
        .purge(rig.domain.arena, rig.deadline())
        .await
        .unwrap();
    assert_eq!(disk.report().blocks, 0);
    assert!(rig.get(&blocks).await.iter().all(Option::is_none));
}
