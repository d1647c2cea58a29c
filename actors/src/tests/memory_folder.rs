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

#[tokio::test(flavor = "multi_thread")]
async fn stores_and_deletions_cannot_overtake_a_restore() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let rig = start(folder.path()).await;
    let chain = rig.chain(1, 4);
    rig.put_chain(&chain[..3]).await;
    assert!(rig.node.stop(rig.deadline()).await);
    let domains = [(rig.domain.arena, rig.domain.tag)].into();
    rig.cache
        .save_memory(domains, Vec::new(), rig.deadline())
        .await
        .unwrap();
    // The end of a process would release it.
    std::fs::remove_file(folder.path().join("lock")).unwrap();

    let rig = start(folder.path()).await;
    assert_eq!(rig.put(&chain[3]).await, Ok(Stored::NotAdmitted));
    let soon = rig.node.clock().deadline(Duration::from_millis(20));
    assert_eq!(
        rig.cache.remove_anywhere(&chain, soon).await,
        Err(RequestError::Deadline)
    );
    let arenas = [(rig.domain.tag, rig.domain.arena)].into();
    let (removed, ()) = tokio::join!(
        rig.cache.remove_anywhere(&chain[2..], rig.deadline()),
        rig.cache.restore_memory(&arenas, &[])
    );
    assert_eq!((removed, rig.matched(&chain).await), (Ok(1), 2));
}
