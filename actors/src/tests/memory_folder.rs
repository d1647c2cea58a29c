//! Tests of a node whose blocks are in a memory folder.

use std::path::Path;

use super::*;
use crate::{Gpus, MemoryFolder, RequestError};

async fn start(path: &Path) -> Rig {
    let plan = plan(32 * BLOCK_BYTES, 1);
    let folder = MemoryFolder::open(path, &plan, &Gpus::default(), None).unwrap();
    Rig::of(
        Node::start_in(plan, None, Gpus::default(), Some(folder))
            .await
            .unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_shard_writes_nothing_while_earlier_readers_hold_pages() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let rig = start(folder.path()).await;
    let chain = rig.chain(1, 2);
    rig.put_chain(&chain[..1]).await;
    let held = rig.get(&chain[..1]).await.remove(0).unwrap();
    let shard = "node/cache/shard-0";
    assert!(rig.node.panic(shard));
    rig.node
        .wait_for_tree(|tree| {
            tree.iter().any(|it| {
                it.path == shard && it.restarts > 0 && it.status == crate::ActorState::Running
            })
        })
        .await;
    assert_eq!(rig.put(&chain[1]).await, Ok(Stored::NotAdmitted));
    assert!(is_right(&chain[0], &held));
    drop(held);
    rig.cache.erase_where(|_| false).await.unwrap();
    assert!(
        std::fs::read(folder.path().join("memory-0"))
            .unwrap()
            .iter()
            .all(|byte| *byte == 0)
    );
    rig.put_chain(&chain).await;
}

async fn save(rig: &Rig) {
    let domains = [(rig.domain.arena, rig.domain.tag)].into();
    let saved = rig.cache.save_memory(domains, Vec::new(), rig.deadline());
    saved.await.unwrap();
}

async fn start_again(path: &Path) -> Rig {
    // The end of a process would release it.
    std::fs::remove_file(path.join("lock")).unwrap();
    start(path).await
}

async fn restore(rig: &Rig) {
    let arenas = [(rig.domain.tag, rig.domain.arena)].into();
    rig.cache.restore_memory(&arenas, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_confirms_no_deletion_after_the_seal() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let rig = start(folder.path()).await;
    let chain = rig.chain(1, 3);
    rig.put_chain(&chain[..2]).await;
    save(&rig).await;
    let cache = &rig.cache;
    assert!(rig.put(&chain[2]).await.is_err());
    assert!(cache.remove_anywhere(&chain, rig.deadline()).await.is_err());
    assert!(cache.erase_where(|_| true).await.is_err());
    assert!(cache.purge(rig.domain.arena, rig.deadline()).await.is_err());
    assert!(rig.node.stop(rig.deadline()).await);

    let rig = start_again(folder.path()).await;
    restore(&rig).await;
    assert_eq!(rig.matched(&chain).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_folder_is_sealed_after_the_actors_have_failed() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let rig = start(folder.path()).await;
    let chain = rig.chain(1, 2);
    rig.put_chain(&chain).await;
    assert!(rig.node.kill("node"));
    rig.node.stopped().await;
    save(&rig).await;

    let rig = start_again(folder.path()).await;
    restore(&rig).await;
    assert_eq!(rig.matched(&chain).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_and_deletions_cannot_overtake_a_restore() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let rig = start(folder.path()).await;
    let chain = rig.chain(1, 4);
    rig.put_chain(&chain[..3]).await;
    assert!(rig.node.stop(rig.deadline()).await);
    save(&rig).await;

    let rig = start_again(folder.path()).await;
    assert_eq!(rig.put(&chain[3]).await, Ok(Stored::NotAdmitted));
    let soon = rig.node.clock().deadline(Duration::from_millis(20));
    assert_eq!(
        rig.cache.remove_anywhere(&chain, soon).await,
        Err(RequestError::Deadline)
    );
    let (removed, ()) = tokio::join!(
        rig.cache.remove_anywhere(&chain[2..], rig.deadline()),
        restore(&rig)
    );
    assert_eq!((removed, rig.matched(&chain).await), (Ok(1), 2));
}
