//! Live node reports, which any node can gather from all others over the mesh.
//!
//! A report has the statistics that only the node itself knows; the rest is in the metadata. Building one never waits for a
//! shard.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_actors::BootId;
use ultrakv_actors::clock::{Clock, Deadline, UnixMs};
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Reporter;
use ultrakv_wire::NodeId;

use super::Admin;
use crate::block::{BlockMover, Progress};

/// A node's report on its own state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The id of the reporting node.
    pub node_id: NodeId,
    /// The node's current incarnation.
    pub boot_id: BootId,
    /// The node's configured name.
    pub name: String,
    /// The version of the node's binary.
    pub version: String,
    /// How long the node has run, in milliseconds.
    pub uptime_ms: u64,
    /// Whether the node may serve as owner at this moment.
    pub tenure_held: bool,
    /// The index of the last log entry that the node applied.
    pub applied_index: u64,
    /// An upper bound on the age of the node's metadata, in milliseconds; `None` if the metadata was never confirmed as current.
    pub metadata_age_ms: Option<u64>,
    /// The leader, according to this node.
    pub leader: Option<NodeId>,
    /// Slots that the node owns, according to its own metadata.
    pub slots_owned: u32,
    /// Slots for which the node is an in-sync follower.
    pub slots_followed: u32,
    /// The node's progress in moving blocks to their target nodes; `None` on a standalone node.
    pub moving: Option<Progress>,
}

/// A node's report, or the reason why it is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeReportResult {
    /// The node whose report was requested.
    pub node_id: NodeId,
    /// The node's report on its own state; `None` if it is missing.
    pub report: Option<NodeReport>,
    /// The error code, if the node's report could not be obtained.
    pub error: Option<&'static str>,
}

/// The sources of this node's report.
#[derive(Clone)]
pub(crate) struct ReportSource {
    pub(crate) boot: BootId,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) started: UnixMs,
    pub(crate) clock: Clock,
    pub(crate) consensus: Consensus,
    pub(crate) tenures: Arc<Tenures>,
    pub(crate) mover: Option<BlockMover>,
}

impl ReportSource {
    /// Builds this node's current report.
    pub(crate) fn report(&self) -> NodeReport {
        let node_id = self.consensus.node();
        let view = self.consensus.view();
        let counts = view.slots().counts().get(&node_id);
        let counts = counts.copied().unwrap_or_default();
        NodeReport {
            node_id,
            boot_id: self.boot,
            name: self.name.clone(),
            version: super::status::split_version(&self.version).0.to_owned(),
            uptime_ms: self.clock.unix().0.saturating_sub(self.started.0),
            tenure_held: self.tenures.cell().is_held(),
            applied_index: self.consensus.applied_index(),
            metadata_age_ms: self.tenures.metadata_age_us().map(|age_us| age_us / 1_000),
            leader: self.consensus.leader(),
            slots_owned: counts.owned,
            slots_followed: counts.following,
            moving: self.mover.as_ref().map(BlockMover::progress),
        }
    }

    /// Returns a callback that encodes the current report for the mesh.
    pub(crate) fn reporter(&self) -> Reporter {
        let source = self.clone();
        Arc::new(move || {
            let packed = rmp_serde::to_vec_named(&source.report());
            packed.map(Bytes::from).unwrap_or_default()
        })
    }
}

impl Admin {
    /// Collects a current report from every member, this node first.
    pub async fn reports(&self, deadline: Deadline) -> Vec<NodeReportResult> {
        let own = self.report_source.report();
        let mut results = vec![NodeReportResult {
            node_id: own.node_id,
            report: Some(own),
            error: None,
        }];
        if let Some(mesh) = &self.mesh {
            let response = mesh.reports(deadline).await;
            let others = response
                .into_iter()
                .filter(|(node, _)| *node != self.local.me);
            for (node_id, response) in others {
                let (report, error) = match response {
                    Ok(bytes) => match rmp_serde::from_slice(&bytes) {
                        Ok(report) => (Some(report), None),
                        // A node of another version may use a different format.
                        Err(_) => (None, Some("report_unreadable")),
                    },
                    Err(error) => (None, Some(error.code())),
                };
                results.push(NodeReportResult {
                    node_id,
                    report,
                    error,
                });
            }
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<NodeReport>("mesh.report", rmp_serde::to_vec_named);
    }
}
