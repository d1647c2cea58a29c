//! The cluster's branch of the supervision tree.

use std::sync::Arc;

use ultrakv_actors::{ChildSpec, Node};
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_transport::mesh::Mesh;

use super::rebalancing;
use crate::admin::monitor;
use crate::block::{BlockMover, BlockParts};
use crate::membership::proposals::SlotProposals;
use crate::membership::{self, ReconcilerParts};
use crate::plan::ClusterPlan;
use crate::prompts;
use crate::stores::replay;
use ultrakv_actors::supervise::worker;

pub(super) fn branch(
    plan: &ClusterPlan,
    node: &Node,
    parts: &Arc<ReconcilerParts>,
    blocks: &BlockParts,
    proposals: &Arc<SlotProposals>,
) -> ChildSpec {
    let local = &parts.local;
    let mut children = vec![
        prompts::child(&parts.prompts),
        proposals_child(&local.consensus, proposals),
        rebalancing::child(plan, node, parts),
    ];
    if let Some(log) = local.host.log() {
        let host = local.host.clone();
        let log = Arc::clone(log);
        children.push(worker("entry_log", "EntryLogActor", move || {
            host.clone().write_log(Arc::clone(&log))
        }));
    }
    // Only a cluster member reports its blocks to the directory.
    if local.is_member() {
        children.push(blocks.reporting());
    }
    children.extend(parts.mover.as_ref().map(BlockMover::child));
    children.extend(parts.mesh.as_ref().map(Mesh::spec));
    children.extend(monitor::child(plan, local));
    children.push(reconciler_child(parts));
    children.push(replay::child(&parts.stores));
    ChildSpec::supervisor("cluster", "ClusterSupervisor", children)
}

fn proposals_child(consensus: &Consensus, proposals: &Arc<SlotProposals>) -> ChildSpec {
    let consensus = consensus.clone();
    let proposals = Arc::clone(proposals);
    worker("slots", "SlotActor", move || {
        let consensus = consensus.clone();
        let proposals = Arc::clone(&proposals);
        async move { proposals.run(&consensus).await }
    })
}

fn reconciler_child(parts: &Arc<ReconcilerParts>) -> ChildSpec {
    let parts = Arc::clone(parts);
    worker("membership", "MembershipActor", move || {
        membership::run(Arc::clone(&parts))
    })
}
