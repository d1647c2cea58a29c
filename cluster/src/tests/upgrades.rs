//! Tests of clusters below the version from which this build serves.
//!
//! A member that is limited to one version stands in for the release that had it. The golden files cover that release's bytes.

use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use futures::future::join_all;
use ultrakv_actors::{MainFolder, Node};
use ultrakv_cluster_protocol::metadata::{COMMANDS_VERSION, MemberState, VersionRange};

use super::members::{Member, Members, plan, until};
use crate::plan::Origin;
use crate::plan::{ClusterPlan, MemberPlan, VERSIONS};
use crate::storage::Folders;
use crate::{
    ClusterHandle, ClusterStartError, ClusterTooOld, EntryAck, EntryOptions, OperateError,
};

const RELEASE_0_1_0: VersionRange = only(4);
const RELEASE_0_1_1: VersionRange = only(5);
const RELEASE_0_2_0: VersionRange = only(10);
const RELEASE_0_3_0: VersionRange = only(11);

/// The data folders of a member's first run and of its second.
const FIRST: &str = "first";
const SECOND: &str = "second";

const fn only(version: u16) -> VersionRange {
    VersionRange {
        min: version,
        max: version,
    }
}

fn version(member: &Member) -> u16 {
    member.cluster.admin().local.consensus.view().version()
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let copy = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_folder(&path, &copy);
        } else {
            fs::copy(&path, &copy).unwrap();
        }
    }
}

impl Members {
    fn first_plan(&self, number: usize, origin: Origin, versions: VersionRange) -> MemberPlan {
        MemberPlan {
            versions,
            ..plan(&self.home(number), FIRST, origin)
        }
    }

    /// Starts the node of a member that has an entry log.
    async fn start_logged_node(number: usize, member: MemberPlan) -> (Node, ClusterPlan, Folders) {
        let data = member.data.clone();
        let (node, plan) = Self::start_node(number, member).await;
        let path = data.join("main");
        let folders = Folders {
            main: Some(MainFolder::open(&path, node.clock().clone()).unwrap()),
            persistence: Some(path),
            data: Some(data),
        };
        (node, plan, folders)
    }

    /// Starts the next member, and does not wait for it to join.
    async fn launch(&mut self, member: MemberPlan) {
        let (node, plan, folders) = Self::start_logged_node(self.members.len(), member).await;
        let cluster = crate::start::start(plan, folders, &node).await.unwrap();
        self.members.push(Member { node, cluster });
    }

    /// Launches a new member. The first founds the cluster.
    async fn add(&mut self, versions: VersionRange) {
        let origin = match self.members.first() {
            None => Origin::Found,
            Some(first) => Origin::Join(vec![first.address()]),
        };
        self.launch(self.first_plan(self.members.len(), origin, versions))
            .await;
    }

    /// Launches the members of a stopped cluster on this release. Like pods, they keep their ports and get another IP address, since
    /// this process may still hold the old sockets.
    async fn restart(&mut self, ports: &[u16]) {
        let address = |port: &u16| SocketAddr::from(([127, 0, 0, 2], *port));
        for (number, port) in ports.iter().enumerate() {
            let others = ports.iter().filter(|other| *other != port);
            let seeds = others.map(|other| address(other).to_string()).collect();
            let mut member = plan(&self.home(number), SECOND, Origin::Join(seeds));
            member.bind = address(port);
            self.launch(member).await;
        }
    }

    /// Starts the first of `count` members, and waits until it serves.
    async fn found_at(count: usize, versions: VersionRange) -> Self {
        let mut cluster = Self::prepare(count);
        cluster.add(versions).await;
        cluster.settled().await;
        cluster
    }

    /// A stopped cluster of three voters, which has stored one entry, and their control ports.
    async fn stopped_at(versions: VersionRange) -> (Self, Vec<u16>) {
        let mut cluster = Self::found_at(3, versions).await;
        cluster.write_entry().await;
        cluster.add(versions).await;
        cluster.add(versions).await;
        let has_all_voters = |member: &Member| {
            let raft = member.cluster.admin().status().raft;
            raft.voters.len() == 3 && !raft.is_joint
        };
        until("all vote", || cluster.members.iter().all(has_all_voters)).await;
        assert_eq!(version(&cluster.members[0]), versions.max);

        let deadline = cluster.deadline();
        let members = std::mem::take(&mut cluster.members);
        let ports = members
            .iter()
            .map(|it| it.cluster.peers().transport_addresses().unwrap().0.port());
        let ports = ports.collect();
        join_all(members.iter().map(|it| it.cluster.shut_down(deadline))).await;
        for (number, member) in members.iter().enumerate() {
            member.node.stop(deadline).await;
            // Only the end of a process is sure to release the folder's locks.
            let home = cluster.home(number);
            copy_folder(&home.join(FIRST), &home.join(SECOND));
        }
        (cluster, ports)
    }

    async fn write_entry(&self) {
        let first = &self.members[0].cluster;
        let domain = first.services().domain("a", None).unwrap();
        let entries = first.entries().with_ack(EntryAck::Disk);
        let value = Bytes::from_static(b"value");
        let options = EntryOptions::kept(None);
        let put = entries.put(&domain, b"key", value, options, self.deadline());
        put.await.unwrap();
    }

    async fn assert_entry(&self) {
        for Member { cluster, .. } in &self.members {
            let domain = cluster.services().domain("a", None).unwrap();
            let found = cluster
                .entries()
                .get(&domain, b"key", self.deadline())
                .await;
            assert_eq!(found.unwrap().unwrap().value, &b"value"[..]);
        }
    }

    async fn until_raised(&self) {
        let is_raised = |member: &Member| version(member) == COMMANDS_VERSION;
        until("it is raised", || self.members.iter().all(is_raised)).await;
        self.settled().await;
    }
}

async fn check_stored_cluster(release: VersionRange) {
    let (mut cluster, ports) = Members::stopped_at(release).await;
    cluster.restart(&ports).await;
    cluster.until_raised().await;
    cluster.assert_entry().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_of_0_1_0_is_raised_and_has_its_entry() {
    check_stored_cluster(RELEASE_0_1_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_of_0_1_1_is_raised_and_has_its_entry() {
    check_stored_cluster(RELEASE_0_1_1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_of_0_2_0_is_raised_and_has_its_entry() {
    check_stored_cluster(RELEASE_0_2_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_of_0_3_0_is_raised_and_has_its_entry() {
    check_stored_cluster(RELEASE_0_3_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_served_until_a_member_that_blocks_the_raise_is_removed() {
    let (mut cluster, ports) = Members::stopped_at(RELEASE_0_1_0).await;
    cluster.restart(&ports[..2]).await;
    let first = &cluster.members[0].cluster;
    let third = ultrakv_wire::NodeId::from_u128(3);
    let awaits_third = |member: &Member| {
        let status = member.cluster.admin().status();
        let is_down = |it: &crate::Member| it.node_id == third && it.state == MemberState::Down;
        status.members.iter().any(is_down)
            && status.phase_reason.contains(&format!("waits for {third}:"))
    };
    until("it waits", || cluster.members.iter().all(awaits_third)).await;
    for member in &cluster.members {
        assert_eq!(version(member), RELEASE_0_1_0.max);
        assert!(
            member
                .cluster
                .services()
                .domain("a", None)
                .unwrap_err()
                .is_early
        );
        assert!(!member.cluster.admin().local.is_up());
        assert_eq!(member.cluster.admin().status().slots_owned, 0);
    }

    first
        .admin()
        .remove_dead(third, cluster.deadline())
        .await
        .unwrap();
    cluster.until_raised().await;
    cluster.assert_entry().await;
    cluster.write_entry().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_finds_a_running_member_of_an_earlier_release_does_not_start() {
    // This leader admits the node, as a leader of this release does that was elected by old members.
    let cluster = Members::found_at(2, RELEASE_0_2_0).await;
    let origin = Origin::Join(vec![cluster.members[0].address()]);
    let member = cluster.first_plan(1, origin, VERSIONS);
    let (node, plan, folders) = Members::start_logged_node(1, member).await;
    let error = ClusterHandle::start(plan, folders, &node).await;
    let error = error.unwrap_err();
    assert_eq!(error.code(), "cluster_too_old");
    assert_matches!(
        error,
        ClusterStartError::TooOld(ClusterTooOld {
            version: 10,
            needed: 11
        })
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_reach_a_nodes_version_does_not_admit_it() {
    // A later release meets this leader as this release meets an earlier one.
    let cluster = Members::found_at(2, VERSIONS).await;
    let later = only(COMMANDS_VERSION + 1);
    let member = cluster.first_plan(1, Origin::Wait, later);
    let (node, plan, folders) = Members::start_logged_node(1, member).await;
    let joiner = ClusterHandle::start(plan, folders, &node).await.unwrap();

    let seeds = [cluster.members[0].address()];
    let joined = joiner.admin().join(&seeds, cluster.deadline()).await;
    let expected = ClusterTooOld {
        version: COMMANDS_VERSION,
        needed: later.min,
    };
    assert_eq!(joined, Err(OperateError::TooOld(expected)));
    assert_eq!(joiner.refused().await, expected);
    assert_eq!(cluster.members[0].cluster.admin().status().members.len(), 1);
}
