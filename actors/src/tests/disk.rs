//! Tests of a node with a disk tier, on simulated storage and real folders.

use std::assert_matches;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::join_all;
use ultrakv_cache::PinOutcome;
use ultrakv_config::PersistenceSettings;
use ultrakv_disk::simulation::Simulated;
use ultrakv_disk::{Member, Stores};

use super::*;
use crate::{ActorState, Clock, Disk, DiskError, DiskStatus};

/// Memory for 32 blocks.
const MEMORY_BYTES: u64 = 32 * BLOCK_BYTES;

fn in_folders(block_paths: &[PathBuf], bytes_max: Option<u64>) -> PersistenceSettings {
    PersistenceSettings {
        block_paths: block_paths.to_vec(),
        bytes_max,
        ..Default::default()
    }
}

async fn start(storage: &Arc<Simulated>, shards: u32) -> (Rig, Disk) {
    let stores = simulated(std::slice::from_ref(storage));
    start_on(plan(MEMORY_BYTES, shards), |clock| Disk::on(stores, clock)).await
}

/// A block folder on each disk. The first is the main folder.
fn simulated(disks: &[Arc<Simulated>]) -> Stores {
    let mut members = (0..).zip(disks).map(|(number, disk): (u64, _)| {
        Member::open(
            number.to_string(),
            number,
            Arc::<Simulated>::clone(disk),
            || (),
        )
        .unwrap()
    });
    let main = members.next().unwrap();
    Stores::new(main, true, members.collect(), Vec::new(), |_| 64 << 20)
}

async fn start_on(plan: NodePlan, open: impl FnOnce(Clock) -> Disk) -> (Rig, Disk) {
    let disk = open(plan.clock.clone());
    let rig = Rig::of(
        Node::start_in(plan, Some(disk.clone()), crate::Gpus::default(), None)
            .await
            .unwrap(),
    );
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
async fn a_chain_whose_load_has_begun_outlasts_later_ones_on_disk() {
    let folder = tempfile::tempdir().unwrap();
    let open = |clock| {
        Disk::open(
            folder.path(),
            &PersistenceSettings {
                bytes_max: Some(256 * BLOCK_BYTES),
                ..Default::default()
            },
            0,
            clock,
        )
        .unwrap()
    };
    let (rig, disk) = start_on(plan(MEMORY_BYTES, 1), open).await;
    let chains = [1, 2, 3, 4].map(|seed| rig.chain(seed, 80));
    for (number, chain) in chains.iter().enumerate() {
        rig.put_chain(chain).await;
        rig.cache.persist(rig.deadline()).await.unwrap();
        let keys: Vec<_> = chain.iter().rev().map(|address| address.key).collect();
        rig.until_idle().await;
        rig.cache.evict_chosen(&keys, rig.deadline()).await.unwrap();
        if number == 0 {
            let touched = rig.cache.touch(&rig.domain, chain, rig.deadline());
            touched.await.unwrap();
        }
    }
    assert!(disk.report().evicted > 0);
    assert_eq!(rig.matched(&chains[0]).await, 80);
}

/// Returns a restarted node, which has a chain of this length only on disk.
async fn start_with_chain(storage: &Arc<Simulated>, length: u32) -> (Rig, Disk, Vec<BlockAddress>) {
    let (rig, _) = start(storage, 1).await;
    let chain = rig.chain(1, length);
    rig.put_chain(&chain).await;
    rig.cache.persist(rig.deadline()).await.unwrap();
    rig.node.stop(rig.deadline()).await;
    let (rig, disk) = start(storage, 1).await;
    (rig, disk, chain)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_is_read_once_for_all_waiters_and_is_in_memory_when_they_get_it() {
    let (rig, disk, chain) = start_with_chain(&Arc::default(), 4).await;
    join_all((0..8).map(async |_| {
        assert_all_right(&rig, &chain).await;
        let is_resident = rig.cache.are_resident(&chain, rig.deadline()).await;
        assert_eq!(is_resident, Ok(vec![true; 4]));
    }))
    .await;
    assert_eq!(disk.report().hits, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_take_a_quarter_of_the_memory_at_once_and_a_copy_takes_none() {
    let (rig, disk, chain) = start_with_chain(&Arc::default(), 20).await;
    let copies = rig
        .cache
        .peek(&rig.domain, &chain, rig.deadline())
        .await
        .unwrap();
    assert!(
        chain
            .iter()
            .zip(copies)
            .all(|(address, copy)| is_right(address, &copy.unwrap()))
    );
    assert_eq!(rig.stats().await[0].blocks_visible, 0);
    assert_all_right(&rig, &chain).await;
    assert_eq!(rig.stats().await[0].blocks_visible, 8);
    assert_eq!(disk.report().hits, 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_a_read_that_was_given_up_stay_reserved_until_it_returns() {
    let storage = Arc::default();
    let (rig, disk, chain) = start_with_chain(&storage, 2).await;
    let paused = storage.pause_payload_reads();
    tokio::select! {
        _ = rig.get(&chain) => panic!("the disk has not answered"),
        () = rig.until("reserved", |shard| shard.reservations == 2) => {}
    }
    let others: Vec<_> = (2..100).flat_map(|seed| rig.chain(seed, 1)).collect();
    for address in &others {
        assert_eq!(rig.put(address).await, Ok(Stored::Copies(1)));
    }
    disk.forget(&chain[1].key);
    assert_eq!(rig.stats().await[0].reservations, 2);
    drop(paused);
    rig.until("returned", |shard| shard.reservations == 0).await;
    assert_all_right(&rig, &others).await;
    assert_all_right(&rig, &chain[..1]).await;
    assert!(rig.get(&chain[1..]).await[0].is_none());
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

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_read_ahead_reach_memory_and_are_not_read_again() {
    let (rig, disk, chain) = start_with_chain(&Arc::default(), 4).await;
    rig.cache.read_ahead(&rig.domain, chain.iter());
    rig.until("read ahead", |shard| shard.blocks_visible == 4)
        .await;
    assert_all_right(&rig, &chain).await;
    assert_eq!(disk.report().hits, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_holds_up_neither_writes_reads_nor_deletions_and_brings_no_block_back() {
    let disks: [Arc<Simulated>; 3] = Default::default();
    let start = || {
        start_on(plan(8 * MEMORY_BYTES, 1), |clock| {
            Disk::on(simulated(&disks), clock)
        })
    };
    let (rig, _) = start().await;
    let (deleted, chain) = (rig.chain(1, 30), rig.chain(2, 600));
    rig.put_chain(&deleted).await;
    rig.cache.persist(rig.deadline()).await.unwrap();
    rig.node.stop(rig.deadline()).await;

    let (rig, disk) = start().await;
    let (paused, on_hung) = (disks[1].pause(), disk.report().folders["1"].blocks);
    let misses = rig.get(&deleted).await.into_iter().filter(Option::is_none);
    assert!(on_hung > 0 && u64::try_from(misses.count()) == Ok(on_hung));
    assert_eq!(disk.report().folders["1"].status, DiskStatus::Failed);
    rig.put_chain(&chain).await;
    assert_all_right(&rig, &chain).await;
    // As a cluster deletes: it removes the blocks that it finds, and erases all.
    let is_found = |address: &&BlockAddress| disk.holds(&rig.domain, &address.key, false);
    let found: Vec<_> = deleted.iter().filter(is_found).copied().collect();
    let removed = rig.cache.remove(&rig.domain, &found, rig.deadline());
    removed.await.unwrap();
    let keys: Vec<_> = deleted.iter().map(|address| address.key).collect();
    disk.erase(keys.clone(), rig.deadline()).await.unwrap();
    assert!(
        keys.iter()
            .all(|key| disk.store().get(1).describe(key).is_none())
    );
    rig.cache.persist(rig.deadline()).await.unwrap();
    rig.node.stop(disk.deadline(Duration::ZERO)).await;

    drop(paused);
    let (rig, _) = start().await;
    assert!(rig.get(&deleted).await.iter().all(Option::is_none));
    assert_all_right(&rig, &chain).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_stays_in_one_of_the_real_folders_that_can_be_opened() {
    let root = tempfile::tempdir().unwrap();
    let paths = ["main", "a", "file/b"].map(|name| root.path().join(name));
    std::fs::write(root.path().join("file"), "").unwrap();
    let settings = in_folders(&paths, Some(60 << 20));
    let open = |clock| Disk::open(&paths[0], &settings, 0, clock).unwrap();
    let (rig, disk) = start_on(plan(MEMORY_BYTES, 1), open).await;
    let chain = rig.chain(1, 320);
    rig.put_chain(&chain).await;
    assert_all_right(&rig, &chain).await;
    let report = disk.report();
    assert_eq!(report.status, DiskStatus::Ready);
    let folders = paths.map(|path| &report.folders[path.to_str().unwrap()]);
    assert!(
        folders[0].blocks > 0 && folders[1].blocks == 0,
        "{report:?}"
    );
    assert_eq!(folders[2].status, DiskStatus::Failed);
    assert!(report.limit_bytes <= 41 << 20, "{report:?}");
}

#[test]
fn two_paths_of_one_folder_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    std::os::unix::fs::symlink(root.path(), path("link")).unwrap();
    for name in ["main", "other"] {
        let paths: [PathBuf; 2] = [path(name), path("link").join(name)];
        let opened = Disk::open(
            &path("main"),
            &in_folders(&paths, None),
            0,
            Clock::machine(),
        );
        assert_matches!(opened, Err(DiskError::SameFolder { .. }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_that_is_only_on_a_hung_disk_can_be_continued() {
    let storage = Arc::default();
    let (rig, _) = start(&storage, 1).await;
    let chain = rig.chain(1, 2);
    rig.put_chain(&chain[..1]).await;
    rig.cache.persist(rig.deadline()).await.unwrap();
    rig.node.stop(rig.deadline()).await;

    let (rig, _) = start(&storage, 1).await;
    let (parent, _paused) = (chain[0].key, storage.pause());
    assert_eq!(rig.cache.children(parent, rig.deadline()).await, Ok(0));
    let stored = rig
        .cache
        .put(&rig.domain, block(&chain[1], Some(parent)), rig.deadline());
    assert_eq!(stored.await, Ok(Stored::Copies(1)));
    let child = rig.cache.describe(chain[1].key, rig.deadline()).await;
    assert_eq!(child.unwrap().unwrap().0.parent, Some(parent));
}
