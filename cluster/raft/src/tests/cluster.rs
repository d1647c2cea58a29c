//! Tests of commands in whole clusters: proposed from any node, across leader failures, and after restarts.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ultrakv_cluster_protocol::metadata::{Command, DirectoryBatch, Done, Outcome, Refusal};

use super::fixture::{TEST_TIMEOUT, TIMING, TestCluster, id, leader_of, service, until};
use crate::log::{Disk, DiskError, MemoryDisk, Pair};
use crate::types::{RaftId, Vote};
use crate::{ControlError, RaftRole, SnapshotRules, Storage};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one_needs_no_disk_and_no_peers() {
    let mut cluster = TestCluster::new();
    cluster.store(1, Storage::Memory);
    cluster.snapshots = SnapshotRules {
        log_bytes_min: 64 << 10,
        keep_logs: 16,
    };
    let one = cluster.start(1).await;
    assert!(one.consensus.is_pristine());
    cluster.found(&one).await;
    // Founding again is idempotent.
    cluster.found(&one).await;
    until("it holds a tenure", || one.is_held()).await;
    until("its metadata are fresh", || one.tenures.metadata_fresh()).await;
    let names: Vec<String> = (0..1_000).map(|number| format!("s{number}")).collect();
    let before = one.consensus.status().last_index;
    let commands = names.iter().map(|name| service(name)).collect();
    let outcomes = one.consensus.propose(commands, cluster.deadline()).await;
    assert_eq!(outcomes.unwrap(), vec![Outcome::Applied(Done::Set); 1_000]);
    let items = one.consensus.status().last_index - before;
    assert!(
        (1..10).contains(&items),
        "{items} log items for 1 000 commands"
    );
    // The log is compacted although no snapshot is ever written.
    let filling = async {
        while one.consensus.status().purged_index <= before {
            let records = Command::Directory(DirectoryBatch(vec![7; 8 << 10]));
            let made = one.consensus.propose(vec![records], cluster.deadline());
            made.await.unwrap();
        }
    };
    let cut = tokio::time::timeout(TEST_TIMEOUT, filling).await;
    assert!(cut.is_ok(), "{:?}", one.consensus.status());
    let stopped = one.consensus.clone();
    one.tenures.shutdown().await;
    stopped.shutdown().await;
    let late = stopped.propose(vec![service("late")], cluster.deadline());
    assert_eq!(late.await, Err(ControlError::Unavailable));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_changes_and_reads_the_same_state() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    for (number, node) in nodes.iter().enumerate() {
        let name = format!("of-{number}");
        cluster.write(node, &name).await.unwrap();
        for reader in &nodes {
            reader
                .consensus
                .read_point(cluster.deadline())
                .await
                .unwrap();
            assert!(
                reader.has_service(&name),
                "what was acknowledged is read everywhere"
            );
        }
    }
    // On a busy machine the leader may change between two checks, so retry.
    let mut attempts = Vec::new();
    loop {
        let leader = leader_of(&nodes.iter().collect::<Vec<_>>()).await;
        let index = usize::try_from(leader).unwrap() - 1;
        let other = &nodes[(index + 1) % 3].consensus;
        let here = other.propose_here(vec![service("x")], cluster.deadline());
        let (here, role) = (here.await, nodes[index].consensus.status().role);
        let leader = Some(id(leader));
        if here == Err(ControlError::NotLeader { leader }) && role == RaftRole::Leader {
            break;
        }
        attempts.push((leader, role, here));
        assert!(attempts.len() < 50, "who leads is never said: {attempts:?}");
        tokio::time::sleep(TIMING.heartbeat).await;
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_commands_of_any_node_wait_for_the_interval_between_entries() {
    let mut cluster = TestCluster::new();
    cluster.version = 1;
    let nodes = cluster.cluster(2).await;
    for from in 1..7 {
        let raise = Command::VersionRaise { from, to: from + 1 };
        let raised = nodes[0].consensus.propose(vec![raise], cluster.deadline());
        assert!(raised.await.unwrap()[0].is_applied());
    }
    for (number, node) in nodes.iter().enumerate() {
        node.consensus.read_point(cluster.deadline()).await.unwrap();
        until("it has the version", || {
            node.consensus.view().version() == 7
        })
        .await;
        let began = tokio::time::Instant::now();
        for round in 0..4 {
            let commands = vec![service(&format!("s{number}-{round}"))];
            let outcomes = node.consensus.propose_batched(commands, cluster.deadline());
            assert!(outcomes.await.unwrap()[0].is_applied());
        }
        assert!(began.elapsed() >= 3 * Duration::from_millis(60));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_newer_than_the_clusters_version_is_refused_and_never_logged() {
    let mut cluster = TestCluster::new();
    cluster.version = 1;
    let nodes = cluster.cluster(2).await;
    cluster.write(&nodes[0], "a").await.unwrap();
    let set_strategy = Command::StrategySet {
        service: "a".to_owned(),
        strategy: Some("lru".to_owned()),
        options: ultrakv_config::StrategyOptions::default(),
    };
    let refusal = Refusal::VersionNotReached {
        needed: 2,
        present: 1,
    };
    for node in &nodes {
        // On a busy machine a node is occasionally marked down, which is logged too. Retry until one attempt logs nothing.
        let mut grew = Vec::new();
        while grew.last() != Some(&0) {
            assert!(
                grew.len() < 50,
                "something always came into the log: {grew:?}"
            );
            let point = node.consensus.read_point(cluster.deadline()).await.unwrap();
            let result = node
                .consensus
                .propose(vec![set_strategy.clone(), service("b")], cluster.deadline());
            let refused = vec![Outcome::Refused(refusal.clone()); 2];
            assert_eq!(result.await, Ok(refused));
            let after = node.consensus.read_point(cluster.deadline()).await.unwrap();
            grew.push(after - point);
        }
    }
    let raise = Command::VersionRaise { from: 1, to: 2 };
    for command in [raise, set_strategy] {
        let result = nodes[1]
            .consensus
            .propose(vec![command], cluster.deadline());
        assert_eq!(result.await, Ok(vec![Outcome::Applied(Done::Set)]));
        let seen = nodes[1].consensus.read_point(cluster.deadline());
        seen.await.unwrap();
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_and_founded_a_second_cluster_learns_of_the_first() {
    let mut cluster = TestCluster::new();
    let one = cluster.start(1).await;
    cluster.found(&one).await;
    let former = RaftId {
        disk: one.consensus.id().disk.wrapping_add(1),
        ..one.consensus.id()
    };
    let leader = RaftId {
        node: id(2),
        disk: 1,
    };
    let elsewhere = RaftId {
        node: id(3),
        disk: 1,
    };
    for (to, foreign_peer) in [(elsewhere, None), (former, Some(id(2)))] {
        let request = one.vote_request(to, Vote::new(7, leader), false);
        let refused = one.consensus.serve(id(2), request).await.unwrap_err();
        assert_eq!(refused.code, "raft_other_member");
        assert_eq!(one.consensus.foreign_node(), foreign_peer);
    }
    cluster.stop(one).await;
}

/// Writers continue while leaders are stopped and restarted. Acknowledged commands survive, and commands that certainly failed are
/// absent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_command_is_lost_with_its_leader() {
    let mut cluster = TestCluster::new();
    let mut nodes = cluster.cluster(3).await;
    let (mut acknowledged, mut denied) = (BTreeSet::new(), BTreeSet::new());
    for round in 0..3 {
        let all: Vec<_> = nodes.iter().collect();
        let leader = leader_of(&all).await;
        let index = nodes
            .iter()
            .position(|node| node.incarnation.node == id(leader))
            .unwrap();
        let stopping = nodes.remove(index);
        let writers: Vec<_> = nodes
            .iter()
            .map(|node| {
                let (node, deadline) = (Arc::clone(node), cluster.deadline());
                tokio::spawn(async move {
                    let mut results = Vec::new();
                    for number in 0..40 {
                        let name = format!("{round}-{}-{number}", node.incarnation.node);
                        let done = node.consensus.propose(vec![service(&name)], deadline).await;
                        results.push((name, done));
                    }
                    results
                })
            })
            .collect();
        until("writes are under way", || {
            nodes[0].has_service(&format!("{round}-{}-3", nodes[0].incarnation.node))
        })
        .await;
        cluster.stop(stopping).await;
        for writer in writers {
            for (name, done) in writer.await.unwrap() {
                match done {
                    Ok(_) => assert!(acknowledged.insert(name)),
                    Err(error) if error.is_certain() => assert!(denied.insert(name)),
                    Err(error) => assert_eq!(error, ControlError::Unknown, "{name}"),
                }
            }
        }
        let back = cluster.start(leader).await;
        assert!(!back.consensus.is_pristine());
        let survivor = u64::try_from(nodes[0].incarnation.node.to_u128()).unwrap();
        cluster.join(&back, survivor).await;
        nodes.push(back);
    }
    assert!(acknowledged.len() > 150, "{} writes", acknowledged.len());
    for node in &nodes {
        node.consensus.read_point(cluster.deadline()).await.unwrap();
        for name in &acknowledged {
            assert!(node.has_service(name), "{name} was acknowledged");
        }
        for name in &denied {
            assert!(!node.has_service(name), "{name} was certainly not done");
        }
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

/// A disk that never keeps the commit point, which is only a hint.
struct NoCommitPointDisk(MemoryDisk);

impl Disk for NoCommitPointDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.0.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], items_max: usize) -> Result<Vec<Pair>, DiskError> {
        self.0.range(from, to, items_max)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, DiskError> {
        self.0.last(from, to)
    }

    fn write(&self, mut put: Vec<Pair>, remove: Vec<Vec<u8>>) -> Result<(), DiskError> {
        put.retain(|(key, _)| key != b"m/committed");
        self.0.write(put, remove)
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.0.flush()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_serves_no_stale_read() {
    tokio::join!(restart_and_read(1), restart_and_read(3));
}

async fn restart_and_read(members: u64) {
    let mut cluster = TestCluster::new();
    let snapshots = cluster.path("hintless");
    let disk = Arc::new(NoCommitPointDisk(MemoryDisk::new()));
    cluster.store(1, Storage::Parts(disk, snapshots));
    let mut nodes = cluster.cluster(members).await;
    let one = nodes.remove(0);
    cluster.write(&one, "acknowledged").await.unwrap();
    let applied = one.consensus.applied_index();
    cluster.stop(one).await;
    let one = cluster.start(1).await;
    let point = one.consensus.read_point(cluster.deadline()).await.unwrap();
    assert!(point > applied, "{point}, and {applied} was applied before");
    assert!(one.has_service("acknowledged"));
    for node in nodes.into_iter().chain([one]) {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_of_a_newer_build_stops_the_node() {
    let mut cluster = TestCluster::new();
    let one = cluster.start(1).await;
    cluster.found(&one).await;
    let mut fatal = one.consensus.fatal();
    assert!(fatal.borrow_and_update().is_none());
    assert!(!one.consensus.append_unreadable_entry().await);
    let failure = tokio::time::timeout(Duration::from_secs(10), fatal.wait_for(Option::is_some));
    let reason = failure.await.unwrap().unwrap().clone().unwrap();
    assert!(reason.contains("version 65535"), "{reason}");
    let refused = one
        .consensus
        .propose(vec![service("x")], cluster.deadline());
    assert_matches!(refused.await, Err(ControlError::Fatal { .. }));
    assert_eq!(one.consensus.status().fatal, Some(reason));
    cluster.stop(one).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_of_consensus_stops_the_node() {
    let mut cluster = TestCluster::new();
    let one = cluster.start(1).await;
    cluster.found(&one).await;
    let mut fatal = one.consensus.fatal();
    let raft = &one.consensus.inner.raft;
    let result = raft.with_raft_state::<_, ()>(|_| panic!("told to panic"));
    assert!(result.await.is_err());
    let failure = tokio::time::timeout(TEST_TIMEOUT, fatal.wait_for(Option::is_some));
    let reason = failure.await.unwrap().unwrap().clone().unwrap();
    assert!(reason.contains("panicked"), "{reason}");
    cluster.stop(one).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_without_a_quorum_ends_at_its_deadline() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.net.cut_off(1, [2, 3]);
    cluster.net.cut_off(2, [3]);
    let within = cluster.clock.deadline(Duration::from_millis(300));
    // The old leader still considers itself leader, so the outcome is unknown.
    let isolated = nodes[0].consensus.propose(vec![service("lonely")], within);
    assert_eq!(isolated.await, Err(ControlError::Unknown));
    until("the leader knows that it is alone", || {
        nodes[0].consensus.leading().is_none()
    })
    .await;
    let within = cluster.clock.deadline(Duration::from_millis(300));
    let late = nodes[0].consensus.propose(vec![service("late")], within);
    assert_eq!(late.await, Err(ControlError::Unavailable));
    let within = cluster.clock.deadline(Duration::from_millis(300));
    assert!(nodes[1].consensus.read_point(within).await.is_err());
    cluster.net.heal();
    leader_of(&nodes.iter().collect::<Vec<_>>()).await;
    cluster.write(&nodes[0], "healed").await.unwrap();
    assert!(!nodes[0].has_service("late"));
    for node in nodes {
        cluster.stop(node).await;
    }
}

/// Concurrent proposals of maximum size are all committed. `ultrakv-raft-commits` measures their speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_batches_of_many_callers_are_all_agreed_on() {
    let mut cluster = TestCluster::new();
    for number in 1..=3 {
        let folder = cluster.path(&format!("sled-{number}"));
        cluster.store(number, Storage::Folder(folder));
    }
    let nodes = cluster.cluster(3).await;
    // Every node refuses these batches alike, but committing them costs the same.
    let batch = || {
        Command::Directory(DirectoryBatch(
            vec![7; ultrakv_cluster_protocol::directory::BATCH_BYTES_MAX],
        ))
    };
    let mut calls = Vec::new();
    for _ in 0..20 {
        let (node, deadline) = (Arc::clone(&nodes[1]), cluster.deadline());
        calls.push(tokio::spawn(async move {
            let commands = (0..8).map(|_| batch()).collect();
            let outcomes = node.consensus.propose(commands, deadline).await.unwrap();
            assert!(outcomes.len() == 8 && !outcomes[0].is_applied());
        }));
    }
    for call in calls {
        call.await.unwrap();
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}
