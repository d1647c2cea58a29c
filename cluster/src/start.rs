//! Starts a node's cluster components in dependency order: identity, transports, Raft, tenures, entries, blocks, and the actors
//! that maintain them.
//!
//! All choices come from the plan. Requests from other nodes are served as soon as their handler has started.

mod actors;
mod check;
pub(crate) mod control;
mod dispatch;
mod error;
mod rebalancing;
mod saved;
mod subject;

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::watch;
use ultrakv_actors::{CacheHandle, Node};
use ultrakv_base::to_millis;
use ultrakv_cache::{EntryBox, SLOT_COUNT};
use ultrakv_cluster_protocol::directory::{Directory, Tier};
use ultrakv_cluster_protocol::metadata::{Addresses, MemberCapacity, MemberJoin, slot_shard};
use ultrakv_cluster_raft::tenure::{TenureCell, TenurePlan, Tenures};
use ultrakv_cluster_raft::{
    self, Consensus, ConsensusPlan, RaftTiming, SnapshotRules, Storage, VoterRules,
};
use ultrakv_cluster_transport::mesh::{Mesh, MeshPlan};
use ultrakv_cluster_transport::peer::{Caller as _, Callers, Responder};
use ultrakv_cluster_transport::tls::{ClusterName, Credentials, Identity};
use ultrakv_cluster_transport::{
    BulkLimits, BulkPlan, BulkSecurity, BulkTransport, QuicLimits, QuicPlan, QuicTransport,
    TransportError,
};
use ultrakv_wire::{Incarnation, NodeId};

pub use self::error::ClusterStartError;
use crate::admin::Admin;
use crate::admin::report::ReportSource;
use crate::admin::savings::Savings;
use crate::backup::Archives;
use crate::block::{BlockMover, BlockOptions, BlockParts, BlockReports, Blocks};
use crate::entry::{EntryHost, EntryRouter, HostLinks, HostPlan, TenureCheck};
use crate::handle::{ClusterHandle, Parts};
use crate::local::LocalNode;
use crate::local::view::ClusterView;
use crate::membership::proposals::{Records, SlotProposals};
use crate::membership::{Joining, ReconcilerParts};
use crate::network::addresses::PeerAddresses;
use crate::network::transports::{NoPeers, Transports};
use crate::peers::Peers;
use crate::plan::{ClusterPlan, MemberPlan, Origin, consensus_folder};
use crate::rate::Rates;
use crate::services::ServiceDomains;
use crate::start::control::ControlRuntime;
use crate::start::dispatch::Handlers;
use crate::start::saved::{find_saved, open_entry_log};
use crate::storage::Folders;
use crate::stores::Stores;
use crate::stores::purge::Purges;
use crate::throttle::Throttle;

/// The directory size of a standalone node, whose blocks no other node requests.
const DIRECTORY_BYTES_STANDALONE: u64 = 0;
/// How long an entry request waits for a failover, in maximum election timeouts. A failover takes about four.
const FAILOVER_ELECTIONS: u32 = 6;

/// The node's identity and its connections to other nodes.
struct NodeNetwork {
    me: NodeId,
    transports: Option<Arc<Transports>>,
    callers: Callers,
    control: PeerAddresses,
    bulk: PeerAddresses,
    addresses: Addresses,
    cluster_name: Option<ClusterName>,
    throttle: Arc<Throttle>,
}

/// Starts a node's cluster components, under the node's supervision.
pub(crate) async fn start(
    plan: ClusterPlan,
    folders: Folders,
    node: &Node,
) -> Result<ClusterHandle, ClusterStartError> {
    let handlers = Arc::new(Handlers::default());
    let ControlPlane {
        control,
        network,
        cluster_view,
        tenures,
        rates,
    } = start_control_plane(&plan, node, &handlers).await?;
    let consensus = cluster_view.consensus.clone();
    let proposals = Arc::new(SlotProposals::default());
    let host = entry_host(&plan, node, &network, &proposals, &tenures);
    let (plan, log) = open_entry_log(plan, folders.clone(), node, &consensus, &network).await?;
    log.into_iter().for_each(|log| host.set_log(log));
    let (disk, memory) = find_saved(&plan, &folders, node, &consensus)?;
    if !host.admit() {
        return Err(ClusterStartError::Occupied);
    }
    let entries = EntryRouter::new(&host);
    let _ = handlers.entries.set((entries.clone(), host.clone()));

    let blocks = block_parts(&plan, node, &network, &cluster_view);
    let _ = handlers.blocks.set(blocks.service());
    let local = local_node(&plan, node, host, &cluster_view);
    let _ = handlers.local.set(Arc::downgrade(&local));
    let member = plan.member.as_ref();
    let mover = member.map(|_| blocks.mover());
    let report_source = report_source(&plan, node, &consensus, &tenures, mover.as_ref());
    let mesh = mesh(node, &network, &report_source, &handlers);
    let published_index = cluster_view.published_index.clone();
    let stores = Arc::new(Stores::new(&local, member, disk, memory, published_index));
    let prompts = crate::prompts::new(&stores, &blocks, &cluster_view, mover.clone());
    let _ = handlers.prompts.set(Arc::downgrade(&prompts));
    let parts = Arc::new(ReconcilerParts {
        joining: joining(&plan, node, &network, &local),
        purges: Arc::new(Purges::new(&stores)),
        local,
        stores,
        control: network.control,
        bulk: network.bulk,
        cluster_view,
        prompts,
        throttle: network.throttle,
        mover,
        mesh,
    });
    node.attach(actors::branch(&plan, node, &parts, &blocks, &proposals))
        .await?;
    let admin = Admin {
        cluster_name: network.cluster_name.as_ref().map(ToString::to_string),
        node: node.clone(),
        local: Arc::clone(&parts.local),
        joining: Arc::clone(&parts.joining),
        stores: Arc::clone(&parts.stores),
        purges: Arc::clone(&parts.purges),
        prompts: Arc::clone(&parts.prompts),
        mesh: parts.mesh.clone(),
        control_addresses: parts.control.clone(),
        blocks: block_router(&blocks, member.is_some()),
        plan: Arc::new(plan),
        report_source,
        tenures,
        entries,
        savings: Savings::default(),
        has_joined: false.into(),
    };
    Ok(handle(admin, rates, &handlers, control))
}

fn handle(
    admin: Admin,
    rates: Rates,
    handlers: &Handlers,
    control: ControlRuntime,
) -> ClusterHandle {
    let parts = Parts {
        services: ServiceDomains {
            local: Arc::clone(&admin.local),
            storages: admin.plan.storages.clone(),
        },
        blocks: admin.blocks.clone(),
        entries: admin.entries.clone(),
        prompts: Arc::clone(&admin.prompts),
        rates,
        peers: Peers {
            local: Arc::clone(&admin.local),
            router: Arc::clone(&handlers.router),
        },
        archives: Archives {
            plan: Arc::clone(&admin.plan),
            local: Arc::clone(&admin.local),
            stores: Arc::clone(&admin.stores),
            entries: admin.entries.clone(),
            blocks: admin.blocks.clone(),
        },
        admin,
        _control: control,
    };
    ClusterHandle {
        inner: Arc::new(parts),
    }
}

fn block_router(parts: &BlockParts, is_member: bool) -> Blocks {
    let blocks = parts.router();
    // A standalone node has no peers to prefetch from.
    if is_member {
        parts.prefetch_through(&blocks);
    }
    blocks
}

/// The control plane of a node: its threads, network, Raft, tenures and rate limiter.
struct ControlPlane {
    control: ControlRuntime,
    network: NodeNetwork,
    cluster_view: ClusterView,
    tenures: Arc<Tenures>,
    rates: Rates,
}

/// Starts the control plane on the high-priority threads; each component spawns its tasks on the runtime where it is created. The
/// bulk transport is not part of consensus and its work is unbounded, so it runs on the client listeners' runtime.
async fn start_control_plane(
    plan: &ClusterPlan,
    node: &Node,
    handlers: &Arc<Handlers>,
) -> Result<ControlPlane, ClusterStartError> {
    let panicked = || ClusterStartError::Panicked;
    let control =
        ControlRuntime::start(plan.member.is_some()).map_err(ClusterStartError::Threads)?;
    let network = {
        let member = plan.member.clone();
        let node = node.clone();
        let handlers = Arc::clone(handlers);
        let listener_runtime = Handle::current();
        let started = control.run(async move {
            start_network(member.as_ref(), &node, &handlers, &listener_runtime)
        });
        started.await.ok_or_else(panicked)??
    };
    let consensus = Consensus::start(consensus_plan(plan, node, &network));
    let consensus = control.run(consensus).await.ok_or_else(panicked)??;
    if plan
        .member
        .as_ref()
        .is_some_and(|member| member.shrinks_on_stop)
    {
        consensus.allow_shrinking();
    }
    // Each handler is set exactly once during startup, so `set` cannot fail.
    let _ = handlers.consensus.set(consensus.clone());
    let incarnation = Incarnation {
        node: network.me,
        boot: node.boot_id(),
    };
    let published_index = watch::Sender::new(0);
    let tenures = {
        let consensus = consensus.clone();
        let published_index = published_index.subscribe();
        control.run(async move {
            Tenures::start(consensus, TenurePlan::new(incarnation), published_index)
        })
    };
    let tenures = Arc::new(tenures.await.ok_or_else(panicked)?);
    let _ = handlers.tenures.set(Arc::clone(&tenures));
    let callers = Arc::clone(&network.callers);
    let rates = Rates::new(consensus.clone(), callers, node.entropy())?;
    let _ = handlers.rates.set(rates.clone());
    let cluster_view = ClusterView {
        consensus,
        domains: Arc::default(),
        transports: network.transports.clone(),
        copies: Arc::default(),
        revision: watch::Sender::new(0),
        published_index,
    };
    Ok(ControlPlane {
        control,
        network,
        cluster_view,
        tenures,
        rates,
    })
}

/// Returns the sources of this node's report.
fn report_source(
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

/// Creates the actor mesh, and has it handle its requests; `None` on a standalone node.
fn mesh(
    node: &Node,
    network: &NodeNetwork,
    report_source: &ReportSource,
    handlers: &Handlers,
) -> Option<Mesh> {
    let cluster = network.cluster_name.clone()?;
    let mesh = Mesh::new(MeshPlan {
        cluster,
        node: network.me,
        lane: Arc::clone(&network.callers),
        reporter: report_source.reporter(),
        clock: node.clock().clone(),
    });
    let _ = handlers.mesh.set(mesh.clone());
    Some(mesh)
}

/// Creates the host of this node's slot replicas.
fn entry_host(
    plan: &ClusterPlan,
    node: &Node,
    network: &NodeNetwork,
    proposals: &Arc<SlotProposals>,
    tenures: &Tenures,
) -> EntryHost {
    let links = HostLinks {
        cache: node.cache(),
        clock: node.clock().clone(),
        callers: Arc::clone(&network.callers),
        proposer: Arc::<SlotProposals>::clone(proposals),
        tenure: Arc::new(NodeTenure(tenures.cell())),
        throttle: Arc::clone(&network.throttle),
    };
    let mut host = HostPlan::of(network.me);
    if let Some(member) = &plan.member {
        // An election may take two timeouts. The winner then allows one for the others to respond, and one more until its
        // leadership is certain.
        let failover = member
            .timing
            .election_max
            .saturating_mul(FAILOVER_ELECTIONS);
        let failover_ms = to_millis(failover);
        host.unserved_ms_max = host.unserved_ms_max.max(failover_ms);
        // Where Raft is given more time, so are replicas. Otherwise they are removed, copied and removed again.
        let timing = &mut host.timing;
        let election_ms = failover_ms / u64::from(FAILOVER_ELECTIONS);
        timing.silence_ms_max = timing.silence_ms_max.max(election_ms);
        timing.propose_ms = timing.propose_ms.max(election_ms / 4);
    }
    EntryHost::new(host, links)
}

fn local_node(
    plan: &ClusterPlan,
    node: &Node,
    host: EntryHost,
    view: &ClusterView,
) -> Arc<LocalNode> {
    Arc::new(LocalNode {
        me: view.consensus.node(),
        boot: node.boot_id(),
        versions: plan.versions(),
        services: plan.services.clone(),
        quotas: plan.quotas.clone(),
        has_refused_services: false.into(),
        consensus: view.consensus.clone(),
        cache: node.cache(),
        host,
        transports: view.transports.clone(),
        domains: Arc::clone(&view.domains),
        copies: Arc::clone(&view.copies),
        clock: node.clock().clone(),
        entropy: node.entropy().clone(),
    })
}

fn joining(
    plan: &ClusterPlan,
    node: &Node,
    network: &NodeNetwork,
    local: &Arc<LocalNode>,
) -> Arc<Joining> {
    let join_info = join_info(plan, node, network, &local.consensus);
    let (origin, directory_bytes_max) = match &plan.member {
        Some(member) => (member.origin.clone(), member.directory_bytes_max),
        None => (Origin::Found, DIRECTORY_BYTES_STANDALONE),
    };
    Arc::new(Joining::new(local, join_info, origin, directory_bytes_max))
}

/// Determines the node's id and, for a cluster member, starts its transports. The bulk transport runs on the client listeners' runtime.
fn start_network(
    member: Option<&MemberPlan>,
    node: &Node,
    handlers: &Arc<Handlers>,
    listener_runtime: &Handle,
) -> Result<NodeNetwork, ClusterStartError> {
    let control = PeerAddresses::default();
    let bulk = PeerAddresses::default();
    let Some(member) = member else {
        return Ok(NodeNetwork {
            me: NodeId::draw(node.entropy())?,
            transports: None,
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
    let me = identity.node();
    let cluster_name = identity.cluster().clone();
    let responder: Arc<dyn Responder> = Arc::<Handlers>::clone(handlers);
    let quic = QuicPlan {
        identity: identity.clone(),
        boot: node.boot_id(),
        bind: member.bind,
        limits: QuicLimits::default(),
        clock: node.clock().clone(),
    };
    let quic = QuicTransport::start(quic, Arc::clone(&responder), Arc::new(control.clone()))?;
    let blocks = BulkPlan {
        security: bulk_security(member, identity),
        boot: node.boot_id(),
        incarnations: quic.incarnations(),
        bind: member.bulk_bind,
        limits: BulkLimits::default(),
        clock: node.clock().clone(),
    };
    let blocks = {
        let _runtime_guard = listener_runtime.enter();
        BulkTransport::start(blocks, responder, Arc::new(bulk.clone()))?
    };
    if let Some(options) = &member.rdma {
        blocks.enable_rdma(options);
    }
    let advertised = |given: &Option<String>, bound: std::net::SocketAddr| {
        given.clone().unwrap_or_else(|| bound.to_string())
    };
    let address = |source| TransportError::Bind {
        address: member.bind,
        source,
    };
    let addresses = Addresses {
        control: advertised(&member.advertise, quic.local_addr().map_err(address)?),
        bulk: advertised(&member.bulk_advertise, blocks.local_addr()),
        http: member.client_address.clone(),
    };
    let transports = Arc::new(Transports { quic, bulk: blocks });
    Ok(NodeNetwork {
        me,
        callers: Arc::<Transports>::clone(&transports),
        transports: Some(transports),
        control,
        bulk,
        addresses,
        cluster_name: Some(cluster_name),
        throttle: Arc::default(),
    })
}

fn bulk_security(member: &MemberPlan, identity: Identity) -> BulkSecurity {
    if !member.bulk_plain {
        return BulkSecurity::Tls(identity);
    }
    tracing::warn!(
        code = "bulk_unencrypted",
        "cluster.bulk_plain: block bytes travel between nodes without encryption"
    );
    let node = identity.node();
    BulkSecurity::Plain { node }
}

fn consensus_plan(plan: &ClusterPlan, node: &Node, network: &NodeNetwork) -> ConsensusPlan {
    let member = plan.member.as_ref();
    ConsensusPlan {
        node: network.me,
        storage: member.map_or(Storage::Memory, |member| {
            Storage::Folder(consensus_folder(&member.data))
        }),
        timing: member.map_or_else(RaftTiming::alone, |member| member.timing),
        snapshots: member.map_or_else(SnapshotRules::in_memory, |_| SnapshotRules::default()),
        voters: VoterRules::default(),
        callers: Arc::clone(&network.callers),
        clock: node.clock().clone(),
        entropy: node.entropy().clone(),
    }
}

/// Returns the description with which this node joins.
fn join_info(
    plan: &ClusterPlan,
    node: &Node,
    network: &NodeNetwork,
    consensus: &Consensus,
) -> MemberJoin {
    let cache = node.cache();
    MemberJoin {
        node: network.me,
        disk: consensus.id().disk,
        boot: node.boot_id(),
        name: plan.node_name.clone(),
        binary: plan.version.clone(),
        versions: plan.versions(),
        addresses: network.addresses.clone(),
        capacity: MemberCapacity {
            shards: entry_shards(plan, &cache),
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

/// The number of shards that this node offers for entries.
fn entry_shards(plan: &ClusterPlan, cache: &CacheHandle) -> u16 {
    if plan.is_blocks_only() {
        return 0;
    }
    let shards = u16::try_from(cache.shards()).unwrap_or(u16::MAX);
    let is_even = (0..SLOT_COUNT).all(|slot| {
        slot_shard(slot, shards).map(usize::from) == Some(cache.box_shard(EntryBox(slot)))
    });
    // Others cannot tell which of several weighted shards hosts a slot. A shard that never registers keeps them from guessing.
    shards.saturating_add(u16::from(!is_even))
}

fn block_parts(
    plan: &ClusterPlan,
    node: &Node,
    network: &NodeNetwork,
    cluster_view: &ClusterView,
) -> BlockParts {
    let options = plan
        .member
        .as_ref()
        .map_or_else(BlockOptions::default, |member| member.blocks);
    let reports = plan.reports.clone();
    let reports = reports.unwrap_or_else(|| block_reports(node.cache().shards(), 0));
    if plan
        .member
        .as_ref()
        .is_some_and(|member| member.has_local_socket)
    {
        reports.set_machine_id();
    }
    // An empty directory is used until the cluster is founded, and while a snapshot is being installed.
    let empty_directory = Directory::new(0);
    let consensus = cluster_view.consensus.clone();
    BlockParts {
        me: network.me,
        cache: node.cache(),
        clock: node.clock().clone(),
        reports,
        directory: Arc::new(move || {
            let view = consensus.view();
            let directory = view.directory().map(Arc::clone);
            directory.unwrap_or_else(|| Arc::clone(&empty_directory))
        }),
        sink: Arc::new(Records(cluster_view.consensus.clone())),
        layout: Arc::new(cluster_view.clone()),
        arenas: Arc::new(cluster_view.clone()),
        copies: Arc::clone(&cluster_view.copies),
        callers: Arc::clone(&network.callers),
        throttle: Arc::clone(&network.throttle),
        options,
    }
}

/// Creates the buffer for a node's block changes. A member's node must be started with it as its watcher.
#[must_use]
pub fn block_reports(shards: usize, gpus: usize) -> Arc<BlockReports> {
    let waiting_max = BlockOptions::default().report_waiting_max;
    Arc::new(BlockReports::new(shards, Tier::Host, waiting_max).with_gpus(gpus))
}

/// The node's tenure, as the entry host checks it.
struct NodeTenure(Arc<TenureCell>);

impl TenureCheck for NodeTenure {
    fn is_held(&self) -> bool {
        self.0.is_held()
    }

    fn slack_ms(&self) -> u64 {
        self.0.slack_us() / 1_000
    }
}
