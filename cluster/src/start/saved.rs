//! Reads what a node's last run has left in its folders.

use std::path::Path;

use ultrakv_actors::Node;
use ultrakv_cluster_raft::Consensus;

use super::{ClusterStartError, NodeNetwork};
use crate::entry::EntryLog;
use crate::plan::ClusterPlan;
use crate::storage::{self, Folders};
use crate::stores::{FoundDisk, FoundMemory};

pub(super) fn find_saved(
    plan: &ClusterPlan,
    folders: &Folders,
    node: &Node,
    consensus: &Consensus,
) -> Result<(FoundDisk, FoundMemory), ClusterStartError> {
    let member_data = plan.member.as_ref().map(|member| member.data.as_path());
    let data = member_data.or(folders.data.as_deref());
    let unusable = |source| ClusterStartError::Data {
        path: data.map(Path::to_owned).unwrap_or_default(),
        source,
    };
    // A new member has no earlier run.
    let last_run = consensus
        .view()
        .members()
        .get(consensus.node())
        .map_or(node.boot_id(), |me| me.boot);
    let member_run = plan.member.is_some().then_some(last_run);
    let memory = FoundMemory::read(
        &node.cache(),
        data,
        folders.main.as_ref(),
        member_run,
        node.boot_id(),
    )
    .map_err(unusable)?;
    let mut disk = FoundDisk::read(
        plan,
        &node.cache(),
        folders.main.clone(),
        node.boot_id(),
        &memory,
    )
    .map_err(unusable)?;
    if plan.member.is_none() {
        // In both, because a later run may have only one of them.
        for folder in folders.data.iter().chain(&folders.persistence) {
            disk.check_skipped(&node.cache(), folder)
                .map_err(unusable)?;
        }
    }
    Ok((disk, memory))
}

/// Loads the entry log, or refuses the start. Also returns the plan, with every service that has entries.
pub(super) async fn open_entry_log(
    mut plan: ClusterPlan,
    folders: Folders,
    node: &Node,
    consensus: &Consensus,
    network: &NodeNetwork,
) -> Result<(ClusterPlan, Option<EntryLog>), ClusterStartError> {
    let node = node.clone();
    let consensus = consensus.clone();
    let transports = network.transports.clone();
    let load = move || {
        let log = storage::load(
            &mut plan,
            &folders,
            &node,
            &consensus,
            transports.as_deref(),
        );
        log.map(|log| (plan, log))
    };
    let loaded = tokio::task::spawn_blocking(load).await;
    let loaded = loaded.map_err(|_| ClusterStartError::Panicked)?;
    loaded.map_err(|error| ClusterStartError::Data {
        path: Path::new("<persistence.path>").join("entries"),
        source: std::io::Error::other(error),
    })
}
