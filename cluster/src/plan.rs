//! A node's cluster configuration as plain values. Only [`ClusterPlan::from_settings`] depends on the settings.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ultrakv_base::{to_millis, to_usize};
use ultrakv_cache::{PolicyKind, Quota};
use ultrakv_cluster_protocol::metadata::{COMMANDS_VERSION, SERVES_SINCE, VersionRange};
use ultrakv_cluster_protocol::rebalance::RebalancerRules;
use ultrakv_cluster_raft::RaftTiming;
use ultrakv_cluster_transport::RdmaOptions;
use ultrakv_config::{HardwareSettings, ServiceStorage};

use crate::block::{BlockOptions, BlockReports};

/// The cluster versions at which this build serves.
pub(crate) const VERSIONS: VersionRange = VersionRange {
    min: SERVES_SINCE,
    max: COMMANDS_VERSION,
};

/// A node's cluster configuration.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// The name of this node in status and logs.
    pub node_name: String,
    /// The version of the binary.
    pub version: String,
    /// Every service, and its share group when it has one.
    pub services: BTreeMap<String, Option<String>>,
    /// How each service's blocks are stored. Those of a service without an entry are stored unencoded.
    pub storages: BTreeMap<String, ServiceStorage>,
    /// Each service's cluster-wide quota, used if the metadata sets none.
    pub quotas: BTreeMap<String, Quota>,
    /// The membership configuration; `None` for a standalone node, whose cluster ends with the process.
    pub member: Option<MemberPlan>,
    /// The buffer for the shards' block changes, which must be the watcher that the node was started with. `None` on a node whose
    /// blocks no other node requests.
    pub reports: Option<Arc<BlockReports>>,
}

/// How a node with an empty store enters its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The node founds a new cluster.
    Found,
    /// The node founds a cluster, unless one of these seeds (`host:port`) is already in one, which it then joins.
    FoundOrJoin(Vec<String>),
    /// The node joins through one of these members (`host:port`).
    Join(Vec<String>),
    /// The node waits for a request to join a cluster.
    Wait,
}

/// The configuration of a cluster member.
#[derive(Clone, Debug)]
pub struct MemberPlan {
    pub(crate) certs: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) bind: SocketAddr,
    pub(crate) bulk_bind: SocketAddr,
    pub(crate) advertise: Option<String>,
    pub(crate) bulk_advertise: Option<String>,
    /// Where clients reach the HTTP listener; empty when unknown.
    pub(crate) client_address: String,
    pub(crate) bulk_plain: bool,
    /// Set if RDMA is enabled.
    pub(crate) rdma: Option<RdmaOptions>,
    pub(crate) origin: Origin,
    pub(crate) zone: String,
    pub(crate) timing: RaftTiming,
    pub(crate) rebalancer: RebalancerRules,
    pub(crate) blocks: BlockOptions,
    pub(crate) directory_bytes_max: u64,
    pub(crate) forget_after_ms: u64,
    pub(crate) is_blocks_only: bool,
    pub(crate) shrinks_on_stop: bool,
    /// Whether clients on the member's machine reach it through a Unix socket.
    pub(crate) has_local_socket: bool,
    /// [`VERSIONS`], except where a test stands in for another release.
    pub(crate) versions: VersionRange,
}

impl ClusterPlan {
    /// Builds the plan from the settings.
    #[must_use]
    pub fn from_settings(settings: &ultrakv_config::Settings, version: &str) -> Self {
        let services = settings.services.iter();
        let names = settings.services.keys();
        let data = settings.node.data.clone();
        Self {
            node_name: settings.node.name.clone(),
            version: version.to_owned(),
            services: services
                .map(|(name, service)| (name.clone(), service.share_group.clone()))
                .collect(),
            storages: names
                .map(|name| (name.clone(), settings.storage(name)))
                .collect(),
            quotas: quotas(settings),
            // Settings with certificates and without a data folder do not load.
            member: data.and_then(|data| member(settings, data)),
            reports: None,
        }
    }

    pub(crate) fn versions(&self) -> VersionRange {
        let member = self.member.as_ref();
        member.map_or(VERSIONS, |member| member.versions)
    }

    pub(crate) fn is_blocks_only(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.is_blocks_only)
    }

    /// Advertises the HTTP listener, so that clients can come straight to this member: as `binary.advertise`, else as the
    /// address it is `bound` to, with the host that peers use in place of a wildcard.
    #[must_use]
    pub fn advertising(mut self, settings: &ultrakv_config::Settings, bound: SocketAddr) -> Self {
        if let Some(member) = &mut self.member {
            let peers = member.advertise.clone().unwrap_or(member.bind.to_string());
            let own = match peers.rsplit_once(':') {
                Some((host, _)) if bound.ip().is_unspecified() => {
                    format!("{host}:{}", bound.port())
                }
                _ => bound.to_string(),
            };
            member.client_address = settings.binary.advertise.clone().unwrap_or(own);
            member.has_local_socket = settings.binary.local;
        }
        self
    }
}

fn quotas(settings: &ultrakv_config::Settings) -> BTreeMap<String, Quota> {
    let services = settings.services.iter();
    services
        .map(|(name, service)| {
            let quota = Quota {
                bytes_max: service.bytes_max.unwrap_or(u64::MAX),
                tokens_max: service.tokens_max,
                policy: service
                    .strategy
                    .and_then(|own| PolicyKind::named(own.policy())),
            };
            (name.clone(), quota)
        })
        .collect()
}

/// `[::]` in place of `0.0.0.0`, if the name that peers dial has only IPv6 addresses.
fn listen_address(bind: SocketAddr, advertised: Option<&str>) -> SocketAddr {
    let is_any = bind.ip() == Ipv4Addr::UNSPECIFIED;
    if !is_any {
        return bind;
    }
    let Some(advertised) = advertised else {
        return bind;
    };
    // A pod's full name may not be in DNS yet, but its first label is in /etc/hosts.
    let label = advertised.split(['.', ':']).next().unwrap_or_default();
    let found = advertised.to_socket_addrs();
    let found = found.or_else(|_| (label, 0).to_socket_addrs());
    if found.is_ok_and(|mut found| found.all(|address| address.is_ipv6())) {
        (Ipv6Addr::UNSPECIFIED, bind.port()).into()
    } else {
        bind
    }
}

fn rdma(settings: &HardwareSettings) -> Option<RdmaOptions> {
    let mut options = RdmaOptions::default();
    options.devices.clone_from(&settings.rdma_devices);
    options.gid_index = settings.rdma_gid_index;
    options.traffic_class = settings.rdma_traffic_class;
    options.bytes_per_second = settings.rdma_bytes_per_second;
    settings.rdma.then_some(options)
}

fn member(all: &ultrakv_config::Settings, data: PathBuf) -> Option<MemberPlan> {
    let settings = &all.cluster;
    let certs = settings.certs.clone()?;
    let millis = |ms: u32| Duration::from_millis(u64::from(ms));
    let delay_ms = to_millis(settings.repair_delay);
    Some(MemberPlan {
        versions: VERSIONS,
        certs,
        data,
        bind: listen_address(settings.bind, settings.advertise.as_deref()),
        bulk_bind: listen_address(settings.bulk_bind, settings.bulk_advertise.as_deref()),
        advertise: settings.advertise.clone(),
        bulk_advertise: settings.bulk_advertise.clone(),
        client_address: String::new(),
        bulk_plain: settings.bulk_plain,
        rdma: rdma(&all.hardware),
        origin: match (settings.found, settings.join.as_slice()) {
            (true, []) => Origin::Found,
            (true, seeds) => Origin::FoundOrJoin(seeds.to_vec()),
            (false, []) => Origin::Wait,
            (false, seeds) => Origin::Join(seeds.to_vec()),
        },
        zone: settings.zone.clone().unwrap_or_default(),
        timing: RaftTiming {
            heartbeat: millis(settings.heartbeat_ms),
            election_min: millis(settings.election_ms_min),
            election_max: millis(settings.election_ms_max),
            ..RaftTiming::default()
        },
        rebalancer: RebalancerRules {
            copies: to_usize(settings.copies),
            grace_ms: delay_ms,
            ..RebalancerRules::default()
        },
        blocks: BlockOptions {
            copies: to_usize(settings.block_copies),
            copy_on_second_hit: settings.copy_on_second_hit,
            repair_after_ms: delay_ms,
            move_bytes_per_s: settings.move_bytes_per_second,
            ..BlockOptions::default()
        },
        directory_bytes_max: settings.directory_bytes_max,
        forget_after_ms: to_millis(settings.forget_after),
        is_blocks_only: settings.blocks_only,
        shrinks_on_stop: settings.shrink_on_stop,
        has_local_socket: false,
    })
}

/// Where consensus keeps its files in a node's data folder.
pub(crate) fn consensus_folder(data: &Path) -> PathBuf {
    data.join("raft")
}
