//! What operators ask of a cluster: status, membership changes, tokens, quotas, pins, purges and storage strategies.

pub(crate) mod access;
mod diagnosis;
mod explain;
pub(crate) mod limits;
pub(crate) mod monitor;
pub(crate) mod operate;
pub(crate) mod pins;
pub(crate) mod purge;
pub(crate) mod quota;
mod rdma;
pub(crate) mod report;
pub(crate) mod savings;
pub(crate) mod slots;
mod stats;
pub(crate) mod status;
mod tune;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use ultrakv_actors::Node;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Mesh;

use self::report::ReportSource;
use self::savings::Savings;
use crate::block::Blocks;
use crate::entry::EntryRouter;
use crate::local::LocalNode;
use crate::membership::Joining;
use crate::network::addresses::PeerAddresses;
use crate::plan::ClusterPlan;
use crate::prompt::Prompts;
use crate::stores::Stores;
use crate::stores::purge::Purges;

/// Reports on the cluster, and changes it.
pub struct Admin {
    pub(crate) plan: Arc<ClusterPlan>,
    pub(crate) cluster_name: Option<String>,
    pub(crate) node: Node,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) purges: Arc<Purges>,
    /// The actor mesh between the nodes; `None` on a standalone node.
    pub(crate) mesh: Option<Mesh>,
    pub(crate) control_addresses: PeerAddresses,
    pub(crate) report_source: ReportSource,
    pub(crate) tenures: Arc<Tenures>,
    pub(crate) entries: EntryRouter,
    pub(crate) blocks: Blocks,
    pub(crate) prompts: Arc<Prompts>,
    pub(crate) savings: Savings,
    /// See [`Self::has_joined`].
    pub(crate) has_joined: AtomicBool,
}
