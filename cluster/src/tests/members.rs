//! Tests with several whole members in one process, on real transports and Raft logs, for behaviour that spans their handles.

use crate::storage::Folders;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ultrakv_actors::{Clock, Deadline, Node, NodePlan};
use ultrakv_cache::Budget;
use ultrakv_cluster_protocol::rebalance::RebalancerRules;
use ultrakv_cluster_raft::RaftTiming;
use ultrakv_cluster_transport::tls::{Authority, ClusterName, Credentials, Subject};
use ultrakv_wire::NodeId;

use crate::handle::ClusterHandle;
use crate::plan::Origin;
use crate::plan::{ClusterPlan, MemberPlan, VERSIONS};

/// Raft timing for tests that share two cores with others, so that no member is declared down for being slow.
const LENIENT_TIMING: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(1_000),
    election_max: Duration::from_millis(2_500),
    snapshot: Duration::from_secs(60),
};

/// One member of a test cluster.
pub(crate) struct Member {
    /// The node, whose actors run until it is dropped.
    pub(super) node: Node,
    pub(crate) cluster: ClusterHandle,
}

impl Member {
    pub(super) fn address(&self) -> String {
        self.cluster
            .peers()
            .transport_addresses()
            .unwrap()
            .0
            .to_string()
    }
}

/// The members of one cluster; the first founded it.
pub(crate) struct Members {
    folder: tempfile::TempDir,
    pub(crate) members: Vec<Member>,
}

impl Members {
    /// Certificates for `count` members, none of which runs yet.
    pub(super) fn prepare(count: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let now = Clock::machine().unix();
        let name = ClusterName::parse("tests").unwrap();
        let (authority, issued) = Authority::create(name, now).unwrap();
        for number in 0..count {
            let home = folder.path().join(number.to_string());
            std::fs::create_dir_all(home.join("certs")).unwrap();
            let id = NodeId::from_u128(u128::try_from(number).unwrap() + 1);
            let of_node = authority.issue(&Subject::Node(id), 1, now).unwrap();
            Credentials::write(&home.join("certs"), &issued.cert_pem, &of_node, false).unwrap();
        }
        Self {
            folder,
            members: Vec::new(),
        }
    }

    /// Starts `count` members with one service named `a`, and waits until each serves its slots.
    pub(crate) async fn start(count: usize) -> Self {
        let mut members = Self::prepare(count);
        for number in 0..count {
            let origin = match members.members.first() {
                None => Origin::Found,
                Some(founder) => Origin::Join(vec![founder.address()]),
            };
            let member = members.begin(number, "data", origin).await;
            members.members.push(member);
        }
        members.settled().await;
        members
    }

    /// Stops a member and restarts it with only its certificates, configured to found a cluster with the others as seeds.
    pub(crate) async fn found_again(&mut self, number: usize) {
        let deadline = self.deadline();
        let former = self.members.remove(number);
        former.cluster.shut_down(deadline).await;
        former.node.stop(deadline).await;
        let others = self.members.iter().map(Member::address).collect();
        let origin = Origin::FoundOrJoin(others);
        let member = self.begin(number, "another-disk", origin).await;
        self.members.insert(number, member);
    }

    /// The folder of a member's certificates and data.
    pub(super) fn home(&self, number: usize) -> PathBuf {
        self.folder.path().join(number.to_string())
    }

    async fn begin(&self, number: usize, data: &str, origin: Origin) -> Member {
        let member = plan(&self.home(number), data, origin);
        let (node, plan) = Self::start_node(number, member).await;
        let cluster = ClusterHandle::start(plan, Folders::default(), &node)
            .await
            .unwrap();
        Member { node, cluster }
    }

    /// Starts a member's node, and returns the plan of its cluster components.
    pub(super) async fn start_node(number: usize, member: MemberPlan) -> (Node, ClusterPlan) {
        let reports = crate::start::block_reports(1, 0);
        let watcher = std::sync::Arc::clone(&reports);
        let node = Node::start(NodePlan {
            watcher: Some(watcher),
            ..NodePlan::host(Budget::of_bytes(16 << 20), 4096, 1)
        });
        let node = node.await.unwrap();
        let plan = ClusterPlan {
            node_name: format!("node-{number}"),
            version: "1.2.3".to_owned(),
            services: [("a".to_owned(), None)].into(),
            storages: [].into(),
            quotas: [].into(),
            member: Some(member),
            reports: Some(reports),
        };
        (node, plan)
    }

    /// Waits until every member serves, has its part of the slots, and none moves or is about to.
    pub(crate) async fn settled(&self) {
        let count = self.members.len();
        let is_settled = |member: &Member| {
            let status = member.cluster.admin().status();
            let is_whole = status.members.len() == count && status.slots_unsettled == 0;
            let has_part = |node: &crate::admin::operate::NodeLayout| {
                node.owned > 0 && node.owned == node.quota
            };
            is_whole
                && member
                    .cluster
                    .admin()
                    .jobs()
                    .iter()
                    .all(|job| job.state.is_over())
                && member.cluster.admin().layout().nodes.iter().all(has_part)
                && member
                    .cluster
                    .admin()
                    .readiness()
                    .iter()
                    .all(|check| check.ok)
        };
        until("the cluster settles", || {
            self.members.iter().all(is_settled)
        })
        .await;
    }

    pub(crate) fn deadline(&self) -> Deadline {
        let first = &self.members[0].cluster;
        first.clock().deadline(Duration::from_secs(60))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_takes_all_slots_when_an_initial_member_never_joins() {
    let mut cluster = Members::prepare(2);
    let idle = cluster.begin(1, "data", Origin::Wait).await;
    let origin = Origin::FoundOrJoin(vec![idle.address()]);
    let founder = cluster.begin(0, "data", origin).await;
    cluster.members.push(founder);
    cluster.settled().await;
    let owned = cluster.members[0].cluster.admin().layout().nodes[0].owned;
    assert_eq!(owned, u32::from(ultrakv_cache::SLOT_COUNT));
}

/// Polls a condition for which no event is available.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waited = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(300), waited).await;
    assert!(waited.is_ok(), "not in five minutes: {what}");
}

pub(super) fn plan(home: &Path, data: &str, origin: Origin) -> MemberPlan {
    let any_port = "127.0.0.1:0".parse().unwrap();
    MemberPlan {
        versions: VERSIONS,
        is_blocks_only: false,
        shrinks_on_stop: false,
        has_local_socket: false,
        certs: home.join("certs"),
        data: home.join(data),
        bind: any_port,
        bulk_bind: any_port,
        advertise: None,
        bulk_advertise: None,
        client_address: String::new(),
        bulk_plain: false,
        rdma: None,
        origin,
        zone: String::new(),
        timing: LENIENT_TIMING,
        rebalancer: RebalancerRules {
            copies: 1,
            ..RebalancerRules::default()
        },
        blocks: crate::block::BlockOptions::default(),
        directory_bytes_max: 16 << 20,
        forget_after_ms: u64::MAX,
    }
}
