//! Tests of a member that has restarted before the cluster marked it down, and has not opened its arenas yet.

use std::path::Path;

use ultrakv_actors::{Disk, Gpus, MemoryFolder, RequestError};

use super::*;

const BYTES_MAX: u64 = 4 << 20;

fn plan() -> NodePlan {
    NodePlan::host(Budget::of_bytes(BYTES_MAX), PAGE, 1)
}

async fn start_in_folder(path: &Path) -> Node {
    let plan = plan();
    let folder = MemoryFolder::open(path, &plan, &Gpus::default(), None).unwrap();
    let started = Node::start_in(plan, None, Gpus::default(), Some(folder));
    started.await.unwrap()
}

/// Sends a deletion to `restarted`, which takes the place of node B and has no arena.
async fn remove_at(restarted: &Node) -> Result<usize, RequestError> {
    let fixture = Fixture::start(options()).await;
    let parts = BlockParts {
        cache: restarted.cache(),
        arenas: Arc::new(Tags::default()),
        ..fixture.members[B].parts.clone()
    };
    fixture.net.services.lock().insert(node(B), parts.service());
    let blocks = named_at(&fixture, B, 2);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    router.remove(&domain, &blocks, fixture.deadline(A)).await
}

#[tokio::test]
async fn deletion_fails_until_the_disk_is_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let plan = plan();
    let disk = Disk::open(
        folder.path(),
        &ultrakv_config::PersistenceSettings {
            bytes_max: Some(64 << 20),
            ..Default::default()
        },
        BYTES_MAX,
        plan.clock.clone(),
    )
    .unwrap();
    let restarted = Node::start_in(plan, Some(disk.clone()), Gpus::default(), None)
        .await
        .unwrap();
    assert_eq!(remove_at(&restarted).await, Err(RequestError::Busy));

    assert!(disk.load(Some(Vec::new())).await);
    assert_eq!(remove_at(&restarted).await, Ok(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_fails_until_the_memory_is_restored() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let stopped = start_in_folder(folder.path()).await;
    let cache = stopped.cache();
    let deadline = stopped.clock().deadline(TIMEOUT);
    assert!(stopped.stop(deadline).await);
    let saved = cache.save_memory(BTreeMap::new(), Vec::new(), deadline);
    saved.await.unwrap();
    // The end of a process would release the lock.
    std::fs::remove_file(folder.path().join("lock")).unwrap();

    let restarted = start_in_folder(folder.path()).await;
    assert_eq!(remove_at(&restarted).await, Err(RequestError::Busy));

    let cache = restarted.cache();
    cache.restore_memory(&BTreeMap::new(), &[]).await;
    assert_eq!(remove_at(&restarted).await, Ok(0));
}

#[tokio::test]
async fn deletion_succeeds_at_a_member_without_files() {
    let restarted = Node::start(plan()).await.unwrap();
    assert_eq!(remove_at(&restarted).await, Ok(0));
}
