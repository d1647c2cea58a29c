//! Tests of tenures over real Raft and a faulty network.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use ultrakv_cluster_protocol::metadata::{Command, MemberState, Sharing};
use ultrakv_cluster_protocol::tenure::TenureRequest;
use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::frame::Kind;

use crate::tests::fixture::{Node, TIMING, TestCluster, id, leader_of, until};

/// Checks on every change of one node's view that any node marked down in it holds no tenure.
fn guard(viewer: &Arc<Node>, watched: &[Arc<Node>]) -> JoinHandle<usize> {
    let (viewer, watched) = (Arc::clone(viewer), watched.to_vec());
    tokio::spawn(async move {
        let mut changes = viewer.consensus.changes();
        let mut seen = 0;
        while changes.changed().await.is_ok() {
            for other in &watched {
                let number = u64::try_from(other.incarnation.node.to_u128()).unwrap();
                // Read the tenure first: a node that is down now may be up and granted a tenure a moment later.
                let is_held = other.is_held();
                if viewer.state_of(number) == Some(MemberState::Down) {
                    seen += 1;
                    let is_still_held = other.is_held();
                    assert!(
                        !(is_held && is_still_held),
                        "{number} is down and holds a tenure"
                    );
                }
            }
        }
        seen
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_node_is_down_after_its_tenure_and_recovers() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let guards: Vec<_> = nodes.iter().map(|viewer| guard(viewer, &nodes)).collect();
    let boot = nodes[2].incarnation.boot;
    for _ in 0..2 {
        let took = cluster.clock.stopwatch();
        cluster.net.cut_off(3, [1, 2]);
        until("its tenure ends", || !nodes[2].is_held()).await;
        until("it is called down", || {
            nodes[0].state_of(3) == Some(MemberState::Down)
        })
        .await;
        println!("a node that is cut off is down after {:?}", took.elapsed());
        assert!(!nodes[2].is_held());
        until("the others hold theirs", || {
            nodes[0].is_held() && nodes[1].is_held()
        })
        .await;
        cluster.net.heal();
        until(
            "it is up again in the same life, and holds a tenure",
            || {
                let view = nodes[0].consensus.view();
                let record = view.members().get(id(3)).unwrap();
                record.boot == boot && record.state == MemberState::Up && nodes[2].is_held()
            },
        )
        .await;
    }
    for guard in guards {
        guard.abort();
        assert!(guard.await.is_err_and(|error| error.is_cancelled()));
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_leader_is_marked_down_and_others_keep_serving() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let guards: Vec<_> = nodes.iter().map(|viewer| guard(viewer, &nodes)).collect();
    let took = cluster.clock.stopwatch();
    cluster.net.cut_off(1, [2, 3]);
    until("the old leader is down and holds nothing", || {
        nodes[1].state_of(1) == Some(MemberState::Down) && !nodes[0].is_held()
    })
    .await;
    until("the others hold tenures of the new one", || {
        nodes[1].is_held() && nodes[2].is_held()
    })
    .await;
    println!("a lost leader's slots are free after {:?}", took.elapsed());
    assert_eq!(nodes[1].state_of(2), Some(MemberState::Up));
    assert_eq!(nodes[1].state_of(3), Some(MemberState::Up));
    // The old leader does not know that, and its metadata ages.
    assert_eq!(nodes[0].state_of(1), Some(MemberState::Up));
    let age_us = nodes[0].tenures.metadata_age_us().unwrap();
    assert!(age_us > 1_000_000 && age_us > nodes[1].tenures.metadata_age_us().unwrap());
    cluster.net.heal();
    until("it is up again", || {
        nodes[1].state_of(1) == Some(MemberState::Up) && nodes[0].is_held()
    })
    .await;
    leader_of(&nodes.iter().collect::<Vec<_>>()).await;
    for guard in guards {
        guard.abort();
        assert!(guard.await.is_err_and(|error| error.is_cancelled()));
    }
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_network_marks_no_node_down() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let member_states = || {
        let view = nodes[0].consensus.view();
        let records = (1..=3).map(|number| view.members().get(id(number)).unwrap());
        let member_states = records.map(|record| (record.changed_index, record.state));
        member_states.collect::<Vec<_>>()
    };
    let are_held = || nodes.iter().all(|node| node.is_held());
    for watch in 1.. {
        until("all are up and hold tenures", || {
            let mut member_states = member_states().into_iter();
            are_held() && member_states.all(|(_, state)| state == MemberState::Up)
        })
        .await;
        let (before, calm) = (member_states(), cluster.clock.stopwatch());
        let (mut last_poll, mut pause, mut gaps) = (calm, Duration::ZERO, 0);
        until("some time has passed", || {
            pause = pause.max(last_poll.elapsed());
            last_poll = cluster.clock.stopwatch();
            gaps += usize::from(!are_held());
            calm.elapsed() > TIMING.election_max * 3
        })
        .await;
        if gaps == 0 && member_states() == before {
            break;
        }
        // A run in which the machine stalled proves nothing and is repeated.
        assert!(
            pause > TIMING.heartbeat && watch < 20,
            "{gaps} looks found no tenure; the machine stood still for {pause:?} at most"
        );
    }
    until("their metadata are fresh", || {
        nodes.iter().all(|node| node.tenures.metadata_fresh())
    })
    .await;
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_waits_for_down_node_until_it_is_removed() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    cluster.write(&nodes[0], "a").await.unwrap();
    cluster.net.cut_off(3, [1, 2]);
    let sharing = Sharing::Alone("a".to_owned());
    let purge = Command::Purge {
        sharing: sharing.clone(),
        generation: 0,
    };
    let propose = |command| {
        let deadline = cluster.deadline();
        let consensus = nodes[1].consensus.clone();
        async move { consensus.propose(vec![command], deadline).await.unwrap()[0].is_applied() }
    };
    assert!(propose(purge).await);
    let isolated = nodes[2].incarnation;
    let waits = || {
        let view = nodes[0].consensus.view();
        let keyring = view.services().keyring(&sharing).unwrap();
        let mut waiting = keyring.waiting_for(1);
        waiting.any(|incarnation| incarnation == isolated)
    };
    let state = || {
        let view = nodes[0].consensus.view();
        view.members().get(isolated.node).unwrap().state
    };
    until("it is down", || state() == MemberState::Down).await;
    assert!(waits(), "it may serve what was purged");
    assert!(propose(Command::member_leave(isolated)).await);
    until("nobody waits for it", || !waits()).await;
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_for_another_node_or_to_a_follower_is_refused() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(2).await;
    let request = TenureRequest {
        holder: nodes[1].incarnation,
        number: 1 << 40,
        applied_index: u64::MAX,
    };
    let message = PeerMessage::new(Kind::Tenure, &request, bytes::Bytes::new()).unwrap();
    let refused = nodes[0].tenures.serve(id(3), &message).await.unwrap_err();
    assert_eq!(refused.code, "tenure_other_node");
    let refused = nodes[1].tenures.serve(id(2), &message).await.unwrap_err();
    assert_eq!(refused.code, "tenure_not_granted");
    assert!(nodes[0].tenures.serve(id(2), &message).await.is_ok());
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[test]
fn messages_keep_their_golden_bytes() {
    crate::golden::check::<TenureRequest>("tenure", rmp_serde::to_vec_named);
    crate::golden::check::<super::TenureResponse>("tenure.response", rmp_serde::to_vec_named);
}
