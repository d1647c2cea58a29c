//! Tests of members that join, leave, lag and lose their disks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::testing::log_id;
use ultrakv_cluster_protocol::metadata::{
    ClusterId, Command, DirectoryBatch, MemberState, Outcome, Refusal, State,
};
use ultrakv_cluster_transport::peer::{PeerMessage, Refused};
use ultrakv_wire::frame::Kind;

use super::fixture::{TEST_TIMEOUT, TIMING, TestCluster, id, leader_of, pipe, until};
use crate::SnapshotRules;
use crate::rpc::{PieceHead, SnapshotHead, pack};
use crate::snapshot::SnapshotFile;
use crate::types::{RaftId, RaftTypes, SnapshotMeta, Vote};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lags_gets_a_snapshot_over_one_stream() {
    let mut cluster = TestCluster::new();
    cluster.snapshots = SnapshotRules {
        log_bytes_min: 16 << 10,
        keep_logs: 16,
    };
    let nodes = cluster.cluster(3).await;
    cluster.net.cut_off(3, [1, 2]);
    let behind = nodes[2].consensus.status().last_index;
    for number in 0..10 {
        cluster
            .write(&nodes[0], &format!("s{number}"))
            .await
            .unwrap();
    }
    let filling = async {
        while nodes[0].consensus.status().purged_index <= behind {
            let records = Command::Directory(DirectoryBatch(vec![7; 4 << 10]));
            let made = nodes[0]
                .consensus
                .propose(vec![records], cluster.deadline());
            made.await.unwrap();
        }
    };
    let filled = tokio::time::timeout(TEST_TIMEOUT, filling).await;
    assert!(filled.is_ok(), "the log is never cut");
    assert_eq!(cluster.net.seen(id(3), Kind::RaftSnapshot), 0);
    cluster.net.heal();
    nodes[2]
        .consensus
        .read_point(cluster.deadline())
        .await
        .unwrap();
    assert!(
        cluster.net.seen(id(3), Kind::RaftSnapshot) >= 2,
        "a head and a piece at least"
    );
    // The status reports a snapshot shortly after it is installed.
    let reported = async {
        while nodes[2].consensus.status().snapshot_index <= behind {
            tokio::task::yield_now().await;
        }
    };
    let reported = tokio::time::timeout(TEST_TIMEOUT, reported).await;
    assert!(reported.is_ok(), "{:?}", nodes[2].consensus.status());
    for number in 0..10 {
        assert!(nodes[2].has_service(&format!("s{number}")));
    }
    // The member continues from the snapshot, also after a restart.
    let [one, two, three] = <[Arc<_>; 3]>::try_from(nodes).ok().unwrap();
    cluster.stop(three).await;
    let three = cluster.start(3).await;
    cluster.join(&three, 1).await;
    three
        .consensus
        .read_point(cluster.deadline())
        .await
        .unwrap();
    assert!(three.has_service("s9"));
    for node in [one, two, three] {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_disk_is_a_new_learner_and_votes_again_later() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let [one, two, three] = <[Arc<_>; 3]>::try_from(nodes).ok().unwrap();
    let lost = three.consensus.id();
    cluster.stop(three).await;
    cluster.lose_disk(3);
    let three = cluster.start(3).await;
    assert!(three.consensus.is_pristine());
    let found = three.consensus.id();
    assert!(found.node == lost.node && found.disk != lost.disk);
    until("its former life is down", || {
        !one.consensus.view().members().is_alive(id(3))
    })
    .await;
    cluster.join(&three, 2).await;
    until(
        "it votes under its new id, and the old one is forgotten",
        || {
            let status = one.consensus.status();
            status.voters.contains(&found)
                && !status.voters.contains(&lost)
                && !status.learners.contains(&lost)
                && status.voters.len() == 3
        },
    )
    .await;
    // The node refuses messages for its former member id.
    let rpc = openraft::raft::AppendEntriesRequest {
        vote: one.consensus.inner.raft.metrics().borrow_watched().vote,
        prev_log_id: None,
        entries: vec![],
        leader_commit: None,
    };
    let request = pack(lost, rpc.clone(), 1).unwrap().message;
    let refused = three.consensus.serve(id(1), request).await.unwrap_err();
    assert_eq!(refused.code, "raft_other_member");
    let request = pack(found, rpc, 1).unwrap().message;
    let refused = three
        .consensus
        .serve(id(2), request.clone())
        .await
        .unwrap_err();
    assert_eq!(refused.code, "raft_other_node");
    assert!(three.consensus.serve(id(1), request).await.is_ok());
    let noise = PeerMessage {
        kind: Kind::RaftAppend,
        header: Bytes::from_static(b"\xc1noise"),
        payload: Bytes::new(),
    };
    let refused = three.consensus.serve(id(1), noise).await.unwrap_err();
    assert_eq!(refused.code, "raft_unreadable");
    for node in [one, two, three] {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_another_cluster_wrote_is_not_let_in() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let [one, two, three] = <[Arc<_>; 3]>::try_from(nodes).ok().unwrap();
    cluster.stop(one).await;
    cluster.stop(two).await;
    until("it knows no leader", || three.consensus.leader().is_none()).await;
    let founder = cluster.start(4).await;
    cluster.found_as(&founder, ClusterId(8)).await;
    let (via, about) = ([id(4)], cluster.join_request(&three));
    let joined = three.consensus.join(&via, about, cluster.deadline()).await;
    let refused = Outcome::Refused(Refusal::OtherCluster);
    assert_eq!(joined.unwrap().outcome, refused);
    assert!(founder.consensus.view().members().get(id(3)).is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_voter_is_replaced_by_a_learner_and_removed_after_leaving() {
    let mut cluster = TestCluster::new();
    cluster.voters.dead_after = Duration::from_secs(2);
    let mut nodes = cluster.cluster(4).await;
    let learner = nodes[0].consensus.status().learners;
    assert_eq!(learner.len(), 1);
    let index = nodes
        .iter()
        .position(|node| node.consensus.id() == learner[0])
        .unwrap();
    // Neither the learner nor the leader.
    let dead = (1..4).find(|other| *other != index).unwrap();
    let dead = nodes.remove(dead);
    let (dead_id, dead_incarnation) = (dead.consensus.id(), dead.incarnation);
    cluster.stop(dead).await;
    until("the learner votes in its place", || {
        let status = nodes[0].consensus.status();
        status.voters.contains(&learner[0]) && !status.voters.contains(&dead_id)
    })
    .await;
    let number = u64::try_from(dead_incarnation.node.to_u128()).unwrap();
    until("it is down", || {
        nodes[0].state_of(number) == Some(MemberState::Down)
    })
    .await;
    let leave = Command::member_leave(dead_incarnation);
    let left = nodes[1].consensus.propose(vec![leave], cluster.deadline());
    assert!(left.await.unwrap()[0].is_applied());
    until("it is forgotten", || {
        let status = nodes[0].consensus.status();
        !status.learners.contains(&dead_id) && status.voters.len() == 3
    })
    .await;
    leader_of(&nodes.iter().collect::<Vec<_>>()).await;
    for node in nodes {
        cluster.stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmations_of_leadership_add_no_heartbeats_to_a_learner() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(4).await;
    let learner = nodes[0].consensus.status().learners[0].node;
    let watch = cluster.clock.stopwatch();
    let first_index = nodes[0].consensus.status().last_index;
    let before = cluster.net.seen(learner, Kind::RaftAppend);
    for _ in 0..200 {
        let confirmed = nodes[0].consensus.read_point(cluster.deadline());
        confirmed.await.unwrap();
    }
    let sent = cluster.net.seen(learner, Kind::RaftAppend) - before;
    let intervals = watch.elapsed().as_millis() / TIMING.heartbeat.as_millis();
    // A log entry takes two messages, and some were under way at the start.
    let entries = nodes[0].consensus.status().last_index - first_index;
    let sent_max = intervals + 2 * u128::from(entries) + 20;
    assert!(u128::try_from(sent).unwrap() <= sent_max, "{sent} messages");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_leaves_is_replaced() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(4).await;
    let leader = nodes[0].incarnation;
    let drain = Command::member_state(leader, MemberState::Up, MemberState::Draining);
    let commands = vec![drain, Command::member_leave(leader)];
    let left = nodes[1].consensus.propose(commands, cluster.deadline());
    assert!(left.await.unwrap().iter().all(Outcome::is_applied));
    until("another member leads", || {
        let status = nodes[1].consensus.status();
        !status.knows(id(1)) && status.leader.is_some_and(|leader| leader != id(1))
    })
    .await;
    cluster.write(&nodes[1], "after").await.unwrap();
}

fn empty_snapshot(cluster: &TestCluster, meta: &SnapshotMeta) -> Vec<u8> {
    let file = SnapshotFile::at(cluster.path("sent"));
    let mut freeze = State::new().freeze().unwrap();
    let chunks = std::iter::from_fn(|| freeze.next_chunk().map(Bytes::from));
    file.write(meta, chunks).unwrap();
    std::fs::read(file.path()).unwrap()
}

/// A stream that is cut, out of order, too long or damaged is refused, leaves no file, and stops nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_snapshot_is_never_installed() {
    let mut cluster = TestCluster::new();
    let one = cluster.start(1).await;
    let started = cluster.clock.stopwatch();
    let leader = RaftId {
        node: id(2),
        disk: 5,
    };
    let vote = Vote::new_committed(4, leader);
    let meta = SnapshotMeta {
        last_log_id: Some(log_id::<RaftTypes>(4, leader, 9)),
        ..SnapshotMeta::default()
    };
    let whole = empty_snapshot(&cluster, &meta);
    let send = async |pieces: Vec<(u64, Vec<u8>)>| {
        let head = SnapshotHead {
            to: one.consensus.id(),
            vote,
            meta: meta.clone().into(),
            file_bytes: u64::try_from(whole.len()).unwrap(),
        };
        let (mut ours, theirs) = pipe(&cluster.net, id(2), id(1));
        let first = PeerMessage::new(Kind::RaftSnapshot, &head, Bytes::new()).unwrap();
        let serving = one.consensus.serve_stream(id(2), first, theirs);
        let sending = async {
            for (at, piece) in pieces {
                let piece = PeerMessage::new(Kind::RaftSnapshot, &PieceHead { at }, piece.into());
                // After a refusal the receiver accepts no more pieces.
                let _ = ours.send(piece.unwrap()).await;
            }
            ours.receive().await.unwrap()
        };
        let (last, ()) = tokio::join!(sending, serving);
        last.map(|last| match last.kind {
            Kind::Refusal => last.header::<Refused>().unwrap().code,
            _ => "taken".to_owned(),
        })
    };
    let half = whole.len() / 2;
    let mut flipped = whole.clone();
    flipped[half] ^= 1;
    let longer = [whole.clone(), vec![0]].concat();
    let bad = [
        vec![(1, whole.clone())],
        vec![(0, whole[..half].to_vec()), (0, whole[half..].to_vec())],
        vec![(0, longer)],
        vec![(0, vec![])],
        vec![(0, flipped)],
    ];
    for pieces in bad {
        let code = send(pieces).await;
        assert_eq!(code.as_deref(), Some("raft_snapshot_damaged"));
        assert_eq!(one.consensus.status().snapshot_index, 0);
    }
    let taken = send(vec![
        (0, whole[..half].to_vec()),
        (u64::try_from(half).unwrap(), whole[half..].to_vec()),
    ]);
    let is_free = || started.elapsed() > TIMING.election_max;
    until("the promise of its start is over", is_free).await;
    assert_eq!(taken.await.as_deref(), Some("taken"));
    let request = one.vote_request(one.consensus.id(), Vote::new(5, leader), false);
    let refused = one.consensus.serve(id(2), request).await.unwrap_err();
    assert_eq!(refused.code, "raft_vote_bound", "it has heard a leader");
    until("it is installed", || {
        one.consensus.status().snapshot_index == 9
    })
    .await;
    assert!(one.consensus.status().fatal.is_none());
    assert_eq!(cluster.temp_snapshots(1), 0, "no half file is left");
    cluster.stop(one).await;
}
