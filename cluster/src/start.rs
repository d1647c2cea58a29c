//! Starts a node's cluster components in dependency order: identity, transports, Raft, tenures, entries, blocks, and the actors
//! that maintain them.
//!
//! All choices come from the plan. Requests from other nodes are served as soon as their handler has started.

mod check;
pub(crate) mod control;
pub(crate) mod monitor;
pub(crate) mod plan;
mod rebalancing;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use ultrakv_actors::{ChildSpec, EntropyError, Node, StartError};
use ultrakv_cluster_protocol::directory::{Directory, Tier};
use ultrakv_cluster_protocol::metadata::{
    Addresses, COMMANDS_VERSION, MemberCapacity, MemberJoin, VersionRange,
};
use ultrakv_cluster_raft::tenure::{TenureCell, TenurePlan, Tenures};
use ultrakv_cluster_raft::{
    self, Consensus, ConsensusError, ConsensusPlan, RaftTiming, SnapshotRules, Storage, VoterRules,
};
use ultrakv_cluster_transport::mesh::{Mesh, MeshPlan};
use ultrakv_cluster_transport::peer::{Callers, Responder};
use ultrakv_cluster_transport::tls::{CertsError, ClusterName, Credentials, Identity};
use ultrakv_cluster_transport::{
    BulkLane, BulkLimits, BulkPlan, BulkSecurity, LaneError, QuicLane, QuicLimits, QuicPlan,
};
use ultrakv_wire::{Incarnation, NodeId};

use crate::admin::report::ReportSource;
use crate::admin::stats::TrafficCounters;
use crate::block::{BlockMover, BlockOptions, BlockParts, BlockReports};
use crate::entry::{EntryHost, EntryLog, EntryRouter, HostLinks, HostPlan, Tenured};
use crate::handle::{ClusterHandle, Inner};
use crate::membership;
use crate::membership::layout::ClusterView;
use crate::membership::proposals::{Records, SlotProposals};
use crate::membership::worker::duty;
use crate::membership::{FoundDisk, Origin, Phase, ReconcilerShared};
use crate::network::addresses::PeerAddresses;
use crate::network::dispatch::{Handlers, NoPeers, Transports};
use crate::rate::Rates;
use crate::start::control::ControlRuntime;
use crate::start::plan::{ClusterPlan, MemberPlan};
use crate::storage::{self, Folders};
use crate::throttle::Throttle;

/// How long a start waits for its place in the cluster. A node that was not let in by then opens its doors all the same, and
/// says so there.
const ENTER_WITHIN: Duration = Duration::from_secs(20);
/// The directory of a cluster of one, whose blocks nobody else asks for.
const DIRECTORY_BYTES_ALONE: u64 = 0;
/// How long a question waits for a failover, in longest election timeouts: one takes about four.
const FAILOVER_ELECTIONS: u32 = 6;

/// The cluster did not start.
#[derive(Debug, thiserror::Error)]
pub enum ClusterStartError {
    /// No randomness for ids and secrets.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// An actor did not start.
    #[error(transparent)]
    Actor(#[from] StartError),
    /// The node's certificates cannot be used.
    #[error(transparent)]
    Certs(#[from] CertsError),
    /// A lane did not start.
    #[error(transparent)]
    Lane(#[from] LaneError),
    /// Consensus did not start.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// The threads of consensus did not start.
    #[error("the consensus threads could not be started")]
    Threads(#[source] std::io::Error),
    /// A part panicked while it started.
    #[error("a cluster component panicked during startup")]
    Panicked,
    /// The data folder cannot be written, or another node uses it.
    #[error("the data folder {} cannot be used", .path.display())]
    Data {
        /// The folder.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Another cluster was started on this node already.
    #[error("the node's shards have another cluster's entries")]
    Occupied,
}

impl ClusterStartError {
    /// A stable name for machines.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Entropy(_) => "no_entropy",
            Self::Actor(_) => "actor_start",
            Self::Certs(error) => error.code(),
            Self::Lane(error) => error.code(),
            Self::Consensus(error) => error.code(),
            Self::Threads(_) => "cluster_threads",
            Self::Data { .. } => "data_folder",
            Self::Panicked => "cluster_panicked",
            Self::Occupied => "cluster_occupied",
        }
    }

    /// What the operator can do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Entropy(_) => "check that the system has a source of randomness",
            Self::Actor(_) => "check the log for the actor that failed and the cause",
            Self::Certs(error) => error.hint(),
            Self::Lane(error) => error.hint(),
            Self::Consensus(error) => error.hint(),
            Self::Threads(_) => "raise the thread or memory limit",
            Self::Data { .. } => {
                "set node.data to a folder that this user can write and no other node uses"
            }
            Self::Panicked => "report it with the log",
            Self::Occupied => "start only one cluster per node",
        }
    }
}

/// The node's identity and its connections to other nodes.
struct NodeNetwork {
    me: NodeId,
    lanes: Option<Arc<Transports>>,
    callers: Callers,
    control: PeerAddresses,
    bulk: PeerAddresses,
    addresses: Addresses,
    cluster_name: Option<ClusterName>,
    throttle: Arc<Throttle>,
}

/// Starts a node's part in its cluster, under the node's supervision.
pub(crate) async fn start(
    plan: ClusterPlan,
    folders: Folders,
    node: &Node,
) -> Result<ClusterHandle, ClusterStartError> {
    let desks = Arc::new(Handlers::default());
    let ControlPlane {
        control,
        outside,
        consensus,
        tenures,
        rates,
        told,
    } = agree(&plan, node, &desks).await?;
    let proposals = Arc::new(SlotProposals::default());
    let host = entry_host(&plan, node, &outside, &proposals, &tenures);
    let log = open_entry_log(&plan, folders, node, &consensus, &outside).await?;
    if let Some(log) = log {
        host.set_log(log);
    }
    let disk = find_disk(&plan, node)?;
    if !host.admit() {
        return Err(ClusterStartError::Occupied);
    }
    let entries = EntryRouter::new(&host);
    let _ = desks.entries.set((entries.clone(), host.clone()));

    let surroundings = ClusterView {
        consensus: consensus.clone(),
        domains: Arc::default(),
        lanes: outside.lanes.clone(),
        revision: watch::Sender::new(0),
        told,
    };
    let parts = block_parts(&plan, node, &outside, &surroundings);
    let _ = desks.blocks.set(parts.service());
    let mover = plan.member.as_ref().map(|_| parts.mover());

    let reported = reported(&plan, node, &consensus, &tenures, mover.as_ref());
    let mesh = mesh(node, &outside, &reported);
    if let Some(mesh) = &mesh {
        let _ = desks.mesh.set(mesh.clone());
    }
    let cluster_name = outside.cluster_name.as_ref().map(ToString::to_string);
    let directed = Arc::new(ReconcilerShared {
        mesh,
        disk,
        ..directed(&plan, node, outside, host, surroundings, mover)
    });
    let _ = desks.backup.set(Arc::downgrade(&directed));
    node.attach(branch(&plan, node, &directed, &parts, &proposals))
        .await?;
    let blocks = parts.router();
    // Alone there is nobody to fetch from.
    if directed.mover.is_some() {
        parts.prefetch_through(&blocks);
    }
    let handle = ClusterHandle::new(Inner {
        plan,
        cluster_name,
        node: node.clone(),
        directed,
        reported,
        _control: control,
        tenures,
        entries,
        blocks,
        rates,
        handlers: desks,
        traffic: TrafficCounters::default(),
        coder: node.cache().coder().clone(),
    });
    handle.settle_in(ENTER_WITHIN).await;
    Ok(handle)
}

/// The cluster's branch of the supervision tree.
fn branch(
    plan: &ClusterPlan,
    node: &Node,
    directed: &Arc<ReconcilerShared>,
    parts: &BlockParts,
    proposals: &Arc<SlotProposals>,
) -> ChildSpec {
    let mut children = vec![
        proposing(&directed.consensus, proposals),
        rebalancing::child(plan, node, directed),
    ];
    if let Some(log) = directed.host.log() {
        let (host, log) = (directed.host.clone(), Arc::clone(log));
        children.push(duty("entry_log", "EntryLogActor", move || {
            host.clone().write_log(Arc::clone(&log))
        }));
    }
    // Only where there are others is anybody told of blocks.
    if directed.mover.is_some() {
        children.push(parts.reporting());
    }
    children.extend(directed.mover.as_ref().map(BlockMover::child));
    children.extend(directed.mesh.as_ref().map(Mesh::spec));
    children.extend(monitor::child(plan, directed));
    children.push(directing(directed));
    ChildSpec::supervisor("cluster", "ClusterSupervisor", children)
}

fn find_disk(plan: &ClusterPlan, node: &Node) -> Result<FoundDisk, ClusterStartError> {
    let data = plan.member.as_ref().map(|member| member.data.as_path());
    FoundDisk::read(&node.cache(), data, node.boot_id()).map_err(|source| ClusterStartError::Data {
        path: data.map(Path::to_owned).unwrap_or_default(),
        source,
    })
}

/// Loads the entry log of a node that has a disk tier, or refuses the start.
async fn open_entry_log(
    plan: &ClusterPlan,
    folders: Folders,
    node: &Node,
    consensus: &Consensus,
    outside: &NodeNetwork,
) -> Result<Option<EntryLog>, ClusterStartError> {
    let (plan, node, consensus) = (plan.clone(), node.clone(), consensus.clone());
    let transports = outside.lanes.clone();
    let load = move || storage::load(&plan, &folders, &node, &consensus, transports.as_deref());
    let loaded = tokio::task::spawn_blocking(load).await;
    let loaded = loaded.map_err(|_| ClusterStartError::Panicked)?;
    loaded.map_err(|error| ClusterStartError::Data {
        path: Path::new("<persistence.path>").join("entries"),
        source: std::io::Error::other(error),
    })
}

/// The control plane of a node: its threads, network, Raft, tenures and rate limiter.
struct ControlPlane {
    control: ControlRuntime,
    outside: NodeNetwork,
    consensus: Consensus,
    tenures: Arc<Tenures>,
    rates: Rates,
    told: watch::Sender<u64>,
}

/// Starts what agrees, on the threads that go ahead: what each part spawns runs where the part is made. The lane of block bytes
/// does not agree on anything, and works for as long as others ask: it runs where doors do.
async fn agree(
    plan: &ClusterPlan,
    node: &Node,
    desks: &Arc<Handlers>,
) -> Result<ControlPlane, ClusterStartError> {
    let panicked = || ClusterStartError::Panicked;
    let control =
        ControlRuntime::start(plan.member.is_some()).map_err(ClusterStartError::Threads)?;
    let outside = {
        let (member, node, desks) = (plan.member.clone(), node.clone(), Arc::clone(desks));
        let doors = Handle::current();
        let reached = control.run(async move { reach_out(member.as_ref(), &node, &desks, &doors) });
        reached.await.ok_or_else(panicked)??
    };
    let consensus = Consensus::start(consensus_plan(plan, node, &outside));
    let consensus = control.run(consensus).await.ok_or_else(panicked)??;
    // A desk that is set stays set: each is set once, on the way up.
    let _ = desks.consensus.set(consensus.clone());
    let life = Incarnation {
        node: outside.me,
        boot: node.boot_id(),
    };
    let told = watch::Sender::new(0);
    let tenures = {
        let (consensus, told) = (consensus.clone(), told.subscribe());
        control.run(async move { Tenures::start(consensus, TenurePlan::new(life), told) })
    };
    let tenures = Arc::new(tenures.await.ok_or_else(panicked)?);
    let _ = desks.tenures.set(Arc::clone(&tenures));
    let callers = Arc::clone(&outside.callers);
    let rates = Rates::new(consensus.clone(), callers, node.entropy())?;
    let _ = desks.rates.set(rates.clone());
    Ok(ControlPlane {
        control,
        outside,
        consensus,
        tenures,
        rates,
        told,
    })
}

/// What this node will say of itself.
fn reported(
    plan: &ClusterPlan,
    node: &Node,
    consensus: &Consensus,
    tenures: &Arc<Tenures>,
    mover: Option<&BlockMover>,
) -> ReportSource {
    ReportSource {
        boot: node.boot_id(),
        name: plan.node_name.clone(),
        version: plan.version.clone(),
        started: node.clock().unix(),
        clock: node.clock().clone(),
        consensus: consensus.clone(),
        tenures: Arc::clone(tenures),
        mover: mover.cloned(),
    }
}

/// The mesh of actors, where there are others.
fn mesh(node: &Node, outside: &NodeNetwork, reported: &ReportSource) -> Option<Mesh> {
    let cluster = outside.cluster_name.clone()?;
    Some(Mesh::new(MeshPlan {
        cluster,
        node: outside.me,
        lane: Arc::clone(&outside.callers),
        reporter: reported.reporter(),
        clock: node.clock().clone(),
    }))
}

/// The replicas of this node's slots.
fn entry_host(
    plan: &ClusterPlan,
    node: &Node,
    outside: &NodeNetwork,
    proposals: &Arc<SlotProposals>,
    tenures: &Tenures,
) -> EntryHost {
    let links = HostLinks {
        cache: node.cache(),
        clock: node.clock().clone(),
        callers: Arc::clone(&outside.callers),
        proposer: Arc::<SlotProposals>::clone(proposals),
        tenure: Arc::new(NodeTenure(tenures.cell())),
        throttle: Arc::clone(&outside.throttle),
    };
    let mut host = HostPlan::of(outside.me);
    if let Some(member) = &plan.member {
        // An election may take two; its winner gives the others one to be heard of, and one more until it is sure of itself.
        let failover = member
            .timing
            .election_max
            .saturating_mul(FAILOVER_ELECTIONS);
        let failover_ms = u64::try_from(failover.as_millis()).unwrap_or(u64::MAX);
        host.unserved_ms_max = host.unserved_ms_max.max(failover_ms);
    }
    EntryHost::new(host, links)
}

/// What the director keeps true.
fn directed(
    plan: &ClusterPlan,
    node: &Node,
    outside: NodeNetwork,
    host: EntryHost,
    surroundings: ClusterView,
    mover: Option<BlockMover>,
) -> ReconcilerShared {
    let member = plan.member.as_ref();
    ReconcilerShared {
        me: outside.me,
        boot: node.boot_id(),
        initial_members: OnceLock::new(),
        about: about(plan, node, &outside, &surroundings.consensus),
        origin: Mutex::new(member.map_or(Origin::Found, |member| member.origin.clone())),
        services: plan.services.clone(),
        quotas: plan.quotas.clone(),
        directory_bytes_max: member
            .map_or(DIRECTORY_BYTES_ALONE, |member| member.directory_bytes_max),
        consensus: surroundings.consensus.clone(),
        cache: node.cache(),
        host,
        lanes: outside.lanes,
        control: outside.control,
        bulk: outside.bulk,
        domains: Arc::clone(&surroundings.domains),
        surroundings,
        mover,
        throttle: outside.throttle,
        mesh: None,
        phase: watch::Sender::new(Phase::Starting),
        stepping_aside: watch::Sender::new(false),
        purged: Mutex::default(),
        leftovers: Mutex::default(),
        disk: FoundDisk::default(),
        saving: tokio::sync::Mutex::default(),
        clock: node.clock().clone(),
        entropy: node.entropy().clone(),
    }
}

/// Who the node is, and its lanes when it has a cluster to speak with; that of block bytes on the runtime of the doors.
fn reach_out(
    member: Option<&MemberPlan>,
    node: &Node,
    desks: &Arc<Handlers>,
    doors: &Handle,
) -> Result<NodeNetwork, ClusterStartError> {
    let (control, bulk) = (PeerAddresses::default(), PeerAddresses::default());
    let Some(member) = member else {
        return Ok(NodeNetwork {
            me: NodeId::draw(node.entropy())?,
            lanes: None,
            callers: Arc::new(NoPeers),
            control,
            bulk,
            addresses: Addresses::default(),
            cluster_name: None,
            throttle: Arc::default(),
        });
    };
    let credentials = Credentials::load(&member.certs, node.clock().unix())?;
    let identity = Identity::new(&credentials)?;
    let (me, cluster_name) = (identity.node(), identity.cluster().clone());
    let responder: Arc<dyn Responder> = Arc::<Handlers>::clone(desks);
    let quic = QuicPlan {
        identity: identity.clone(),
        boot: node.boot_id(),
        bind: member.bind,
        limits: QuicLimits::default(),
        clock: node.clock().clone(),
    };
    let quic = QuicLane::start(quic, Arc::clone(&responder), Arc::new(control.clone()))?;
    let security = if member.bulk_plain {
        tracing::warn!("cluster.bulk_plain: block bytes travel between nodes without encryption");
        BulkSecurity::Plain { node: me }
    } else {
        BulkSecurity::Tls(identity)
    };
    let blocks = BulkPlan {
        security,
        boot: node.boot_id(),
        bind: member.bulk_bind,
        limits: BulkLimits::default(),
        clock: node.clock().clone(),
    };
    let blocks = {
        let _at_doors = doors.enter();
        BulkLane::start(blocks, responder, Arc::new(bulk.clone()))?
    };
    let told = |given: &Option<String>, bound: std::net::SocketAddr| {
        given.clone().unwrap_or_else(|| bound.to_string())
    };
    let address = |source| LaneError::Bind {
        address: member.bind,
        source,
    };
    let addresses = Addresses {
        control: told(&member.advertise, quic.local_addr().map_err(address)?),
        bulk: told(&member.bulk_advertise, blocks.local_addr()),
        door: member.client_address.clone(),
    };
    let lanes = Arc::new(Transports { quic, bulk: blocks });
    Ok(NodeNetwork {
        me,
        callers: Arc::<Transports>::clone(&lanes),
        lanes: Some(lanes),
        control,
        bulk,
        addresses,
        cluster_name: Some(cluster_name),
        throttle: Arc::default(),
    })
}

fn consensus_plan(plan: &ClusterPlan, node: &Node, outside: &NodeNetwork) -> ConsensusPlan {
    let member = plan.member.as_ref();
    ConsensusPlan {
        node: outside.me,
        storage: member.map_or(Storage::Memory, |member| {
            Storage::Folder(consensus_folder(&member.data))
        }),
        timing: member.map_or_else(RaftTiming::alone, |member| member.timing),
        snapshots: member.map_or_else(SnapshotRules::in_memory, |_| SnapshotRules::default()),
        voters: VoterRules::default(),
        callers: Arc::clone(&outside.callers),
        clock: node.clock().clone(),
        entropy: node.entropy().clone(),
    }
}

/// Where consensus keeps its files in a node's data folder.
pub(crate) fn consensus_folder(data: &Path) -> PathBuf {
    data.join("raft")
}

/// Where the log of a node lies.
pub(crate) fn log_folder(data: &Path) -> PathBuf {
    ultrakv_cluster_raft::log_folder(&consensus_folder(data))
}

/// What this node tells of itself.
fn about(
    plan: &ClusterPlan,
    node: &Node,
    outside: &NodeNetwork,
    consensus: &Consensus,
) -> MemberJoin {
    let cache = node.cache();
    MemberJoin {
        node: outside.me,
        disk: consensus.id().disk,
        boot: node.boot_id(),
        name: plan.node_name.clone(),
        binary: plan.version.clone(),
        versions: VersionRange {
            min: 1,
            max: COMMANDS_VERSION,
        },
        addresses: outside.addresses.clone(),
        capacity: MemberCapacity {
            shards: u16::try_from(cache.shards()).unwrap_or(u16::MAX),
            bytes_max: cache.bytes_max(),
            tokens_max: cache.tokens_max(),
        },
        zone: plan
            .member
            .as_ref()
            .map_or_else(String::new, |member| member.zone.clone()),
        at_unix_ms: node.clock().unix().0,
    }
}

fn block_parts(
    plan: &ClusterPlan,
    node: &Node,
    outside: &NodeNetwork,
    surroundings: &ClusterView,
) -> BlockParts {
    let options = plan
        .member
        .as_ref()
        .map_or_else(BlockOptions::default, |member| member.blocks);
    let reports = plan.reports.clone();
    let reports = reports.unwrap_or_else(|| block_reports(node.cache().shards()));
    if plan
        .member
        .as_ref()
        .is_some_and(|member| member.has_local_socket)
    {
        reports.name_machine();
    }
    // Until the cluster is founded, and where a snapshot is being installed, nothing is listed.
    let nothing = Directory::new(0);
    let consensus = surroundings.consensus.clone();
    BlockParts {
        me: outside.me,
        cache: node.cache(),
        clock: node.clock().clone(),
        reports,
        directory: Arc::new(move || {
            let view = consensus.view();
            let directory = view.directory().map(Arc::clone);
            directory.unwrap_or_else(|| Arc::clone(&nothing))
        }),
        sink: Arc::new(Records(surroundings.consensus.clone())),
        layout: Arc::new(surroundings.clone()),
        arenas: Arc::new(surroundings.clone()),
        callers: Arc::clone(&outside.callers),
        throttle: Arc::clone(&outside.throttle),
        options,
    }
}

/// What a node's shards tell of their blocks: the watcher that a member's node is started with.
#[must_use]
pub fn block_reports(shards: usize) -> Arc<BlockReports> {
    block_reports_with_gpus(shards, 0)
}

/// As [`block_reports`], for a node that also has GPU shards.
#[must_use]
pub fn block_reports_with_gpus(shards: usize, gpus: usize) -> Arc<BlockReports> {
    let waiting_max = BlockOptions::default().report_waiting_max;
    Arc::new(BlockReports::new(shards, Tier::Host, waiting_max).with_gpus(gpus))
}

/// The node's tenure, as the entry host checks it.
struct NodeTenure(Arc<TenureCell>);

impl Tenured for NodeTenure {
    fn is_held(&self) -> bool {
        self.0.is_held()
    }
}

fn proposing(consensus: &Consensus, proposals: &Arc<SlotProposals>) -> ChildSpec {
    let (consensus, proposals) = (consensus.clone(), Arc::clone(proposals));
    duty("slots", "SlotActor", move || {
        let (consensus, proposals) = (consensus.clone(), Arc::clone(&proposals));
        async move { proposals.run(&consensus).await }
    })
}

fn directing(directed: &Arc<ReconcilerShared>) -> ChildSpec {
    let directed = Arc::clone(directed);
    duty("membership", "MembershipActor", move || {
        membership::run(Arc::clone(&directed))
    })
}
