//! Tests of the promise not to vote on every path to an election, and of pre-votes.

use openraft::raft::VoteResponse;
use ultrakv_cluster_protocol::metadata::PRE_VOTE_SINCE;
use ultrakv_wire::frame::Kind;

use super::fixture::{Node, TEST_TIMEOUT, TIMING, TestCluster, id, leader_of, until};
use crate::Storage;
use crate::types::{RaftTypes, Vote};

/// Whether `voter` grants a vote or a pre-vote to `candidate` in a much later term, or the code of its refusal.
async fn ask(voter: &Node, candidate: &Node, is_pre_vote: bool) -> Result<bool, String> {
    let vote = Vote::new(1_000, candidate.consensus.id());
    let request = voter.vote_request(voter.consensus.id(), vote, is_pre_vote);
    let response = voter.consensus.serve(candidate.consensus.node(), request);
    let response = response.await.map_err(|refused| refused.code)?;
    let response: VoteResponse<RaftTypes> = response.header().unwrap();
    Ok(response.vote_granted)
}

async fn assert_bound(voter: &Node, candidate: &Node) {
    for is_pre_vote in [true, false] {
        let refused = ask(voter, candidate, is_pre_vote).await;
        assert_eq!(refused, Err("raft_vote_bound".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_voter_withholds_its_vote_for_the_longest_timeout() {
    let mut cluster = TestCluster::new();
    let folder = cluster.path("sled");
    cluster.store(3, Storage::Folder(folder));
    let nodes = cluster.cluster(3).await;
    let [one, two, three] = <[_; 3]>::try_from(nodes).ok().unwrap();
    cluster.write(&two, "before").await.unwrap();
    until("it knows of the commit", || three.has_service("before")).await;
    let me = three.consensus.id();
    let term = three.consensus.status().term;
    cluster.stop(three).await;
    cluster.net.cut_off(3, [1, 2]);
    let began = cluster.clock.stopwatch();
    let three = cluster.start(3).await;
    assert_eq!(three.consensus.id(), me, "its disk is the same");
    assert!(three.has_service("before"));
    assert_bound(&three, &two).await;
    while ask(&three, &two, true).await != Ok(true) {
        assert!(began.elapsed() < TEST_TIMEOUT, "its promise never ends");
        tokio::time::sleep(TIMING.heartbeat).await;
    }
    assert!(began.elapsed() >= TIMING.election_max);
    assert_eq!(three.consensus.status().term, term, "it was a pre-vote");
    assert_eq!(ask(&three, &two, false).await, Ok(true));
    cluster.net.heal();
    leader_of(&[&one, &two, &three]).await;
    cluster.write(&three, "after").await.unwrap();
    for node in [one, two, three] {
        cluster.stop(node).await;
    }
}

/// openraft alone would vote for the former leader, and then for any other candidate, while the former's tenures last.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promise_holds_against_the_leader_itself_and_binds_the_leader() {
    let mut cluster = TestCluster::new();
    let nodes = cluster.cluster(3).await;
    let began = cluster.clock.stopwatch();
    until("the promises of the start are over", || {
        began.elapsed() > TIMING.election_max
    })
    .await;
    assert_bound(&nodes[1], &nodes[0]).await;
    assert_bound(&nodes[0], &nodes[1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_does_not_run_against_its_successor() {
    let mut cluster = TestCluster::new();
    let mut nodes = cluster.cluster(3).await;
    let one = nodes.remove(0);
    let term = one.consensus.status().term;
    cluster.stop(one).await;
    until("the others have elected one", || {
        nodes.iter().any(|node| node.consensus.leading().is_some())
    })
    .await;
    // It can only send, and so learns nothing of its successor.
    cluster.net.cut(2, 1);
    cluster.net.cut(3, 1);
    let before = cluster.net.seen(id(2), Kind::RaftVote);
    let one = cluster.start(1).await;
    until("it has asked twice", || {
        cluster.net.seen(id(2), Kind::RaftVote) >= before + 2
    })
    .await;
    assert_eq!(one.consensus.status().term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_pre_vote_is_sent_while_a_member_may_lack_it() {
    let mut cluster = TestCluster::new();
    cluster.version = PRE_VOTE_SINCE - 1;
    let nodes = cluster.cluster(3).await;
    let term = nodes[2].consensus.status().term;
    cluster.net.cut_off(3, [1, 2]);
    until("it runs for election", || {
        nodes[2].consensus.status().term > term
    })
    .await;
}
