//! Tests of one-way and partial partitions: a leader is elected within a bound, and there are never two at once.

use std::time::Duration;

use ultrakv_cluster_protocol::metadata::PRE_VOTE_SINCE;

use super::fixture::{TIMING, TestCluster, id, leader_of, until};
use crate::ControlError;

/// The old leader reaches node 2 but receives nothing; node 3 reaches only node 2. Unless the old leader falls silent, node 2
/// follows it forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_receives_nothing_is_replaced() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.write(&nodes[0], "before").await.unwrap();
    cluster.net.cut(2, 1);
    cluster.net.cut_off(1, [3]);
    let took = cluster.clock.stopwatch();
    until("the others have elected one", || {
        let leader = nodes[1].consensus.leader();
        leader.is_some_and(|leader| leader != id(1)) && nodes[2].consensus.leader() == leader
    })
    .await;
    println!("a lonely leader is replaced after {:?}", took.elapsed());
    cluster.write(&nodes[2], "between").await.unwrap();
    assert!(!nodes[0].is_held(), "its tenure is long over");
    let status = nodes[0].consensus.status();
    assert!(nodes[0].consensus.leader() != Some(id(1)), "{status:?}");
    cluster.net.heal();
    leader_of(&nodes.iter().collect::<Vec<_>>()).await;
    cluster.write(&nodes[0], "after").await.unwrap();
    nodes[0]
        .consensus
        .read_point(cluster.deadline())
        .await
        .unwrap();
    assert!(nodes[0].has_service("between") && nodes[0].has_service("after"));
    for node in nodes {
        cluster.stop(node).await;
    }
}

/// Five voters; the leader and two others see only the bridge between the sides. The connected majority elects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bridge_does_not_keep_a_majority_from_electing() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(5).await;
    // 1 and 2 on one side, 4 and 5 on the other, 3 sees all.
    for left in [1, 2] {
        cluster.net.cut_off(left, [4, 5]);
    }
    cluster.write(&nodes[2], "bridge").await.unwrap();
    for node in [0, 1, 2] {
        nodes[node]
            .consensus
            .read_point(cluster.deadline())
            .await
            .unwrap();
    }
    // Now the leader can only send to the bridge, and receives nothing.
    cluster.net.cut(3, 1);
    cluster.net.cut_off(1, [2]);
    until("somebody else leads", || {
        let leader = nodes[2].consensus.leader();
        leader.is_some_and(|leader| leader != id(1))
    })
    .await;
    cluster.write(&nodes[2], "majority").await.unwrap();
    cluster.net.heal();
    leader_of(&nodes.iter().collect::<Vec<_>>()).await;
    for node in &nodes {
        node.consensus.read_point(cluster.deadline()).await.unwrap();
        assert!(node.has_service("majority") && node.has_service("bridge"));
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_changes_nothing_and_serves_nothing() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.net.cut_off(1, [2, 3]);
    let within = cluster.clock.deadline(Duration::from_millis(500));
    let lost = nodes[0]
        .consensus
        .propose(vec![super::fixture::service("lost")], within);
    assert_eq!(lost.await, Err(ControlError::Unknown));
    until("the others have elected one", || {
        let leader = nodes[1].consensus.leader();
        leader.is_some_and(|leader| leader != id(1))
    })
    .await;
    cluster.write(&nodes[1], "kept").await.unwrap();
    until("the old leader has no tenure", || !nodes[0].is_held()).await;
    let reading = nodes[0]
        .consensus
        .read_point(cluster.clock.deadline(Duration::from_millis(300)));
    assert!(reading.await.is_err(), "no reader is told of the past");
    cluster.net.heal();
    nodes[0]
        .consensus
        .read_point(cluster.deadline())
        .await
        .unwrap();
    assert!(nodes[0].has_service("kept"));
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_a_deposed_leader_logged_is_not_proposed_again() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.net.cut_off(1, [2, 3]);
    let overwriting = async {
        until("the others have elected one", || {
            let leader = nodes[1].consensus.leader();
            leader.is_some_and(|leader| leader != id(1))
        })
        .await;
        cluster.net.heal();
    };
    let (lost, ()) = tokio::join!(cluster.write(&nodes[0], "lost"), overwriting);
    assert_eq!(lost, Err(ControlError::Unknown));
}

/// Followers on a slow machine wait longer for their leader, so it must be silent for longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_receives_nothing_is_replaced_on_slow_machines() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.net.cut(2, 1);
    cluster.net.cut(3, 1);
    until("the others have elected one", || {
        for node in &nodes {
            let delays = node.consensus.delays();
            delays.record(node.consensus.node(), TIMING.heartbeat * 2);
        }
        let leader = nodes[1].consensus.leader();
        leader.is_some_and(|leader| leader != id(1))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn candidate_that_receives_nothing_holds_up_no_election() {
    let (_, new_terms) = tokio::join!(
        elect_beside_a_deaf_candidate(PRE_VOTE_SINCE - 1),
        elect_beside_a_deaf_candidate(PRE_VOTE_SINCE)
    );
    assert_eq!(new_terms, 0, "it got no pre-vote");
}

/// Node 3 reaches the others and gets no response, so it can never win. Returns how many terms it has begun.
async fn elect_beside_a_deaf_candidate(version: u16) -> u64 {
    let mut cluster = TestCluster::new();
    cluster.version = version;
    let mut nodes = cluster.cluster(5).await;
    for other in [1, 2, 4, 5] {
        cluster.net.cut(other, 3);
    }
    let term = nodes[2].consensus.status().term;
    cluster.stop(nodes.remove(0)).await;
    cluster.write(&nodes[0], "elected").await.unwrap();
    nodes[1].consensus.status().term - term
}
