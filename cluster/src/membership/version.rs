//! What a node does in a cluster whose version is below the one from which it serves.
//!
//! Such a cluster either still runs on an earlier release, and the node refuses to be part of it. Or it was stopped and starts on this
//! one, and the node waits until the leader has raised the version.

use ultrakv_cluster_protocol::metadata::{MemberRecord, View};
use ultrakv_wire::NodeId;

use super::Phase;
use crate::local::LocalNode;

/// The cluster runs on a release that is too old for this node to join it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at version {version} and has running members of an earlier release; this node needs version {needed}"
)]
pub struct ClusterTooOld {
    /// The cluster's version.
    pub version: u16,
    /// The version from which this node serves.
    pub needed: u16,
}

impl ClusterTooOld {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        "cluster_too_old"
    }
}

impl LocalNode {
    /// The phase of a node that is registered in a cluster in which it may not serve yet.
    pub(super) fn phase_before_raise(&self, view: &View) -> Phase {
        let version = view.version();
        let needed = self.versions.min;
        let mut awaited = Vec::new();
        for (node, record) in view.members().present() {
            if record.versions.max >= needed {
                continue;
            }
            // An old leader would have refused this node, but this node may have won an election among old members.
            if self.is_running(node, record) {
                return Phase::TooOld(ClusterTooOld { version, needed });
            }
            awaited.push(node.to_string());
        }
        let mut reason = format!("raising the cluster's version from {version} to {needed}");
        if !awaited.is_empty() {
            reason = format!(
                "{reason}, which waits for {}: start each on this release, or remove it with `ultrakv node forget`",
                awaited.join(", ")
            );
        }
        Phase::Entering { reason }
    }

    /// Whether this node is connected to the incarnation that a record describes. A member that was started again has another.
    fn is_running(&self, node: NodeId, record: &MemberRecord) -> bool {
        let transports = self.transports.as_ref();
        let connected = transports.and_then(|it| it.quic.connected(node));
        connected.is_some_and(|(boot, _)| boot == record.boot)
    }
}
