//! Waits until no node can serve the data of a committed purge.
//!
//! A partitioned node may still hold the old generation, and by design keeps serving blocks without a majority. A purge therefore
//! waits until that node confirms, restarts or is forgotten, and names the nodes that it is waiting for.

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_protocol::metadata::Sharing;
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use super::LocalNode;
use crate::domains::UnknownService;

/// Why a purge was not confirmed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PurgeError {
    /// The purge names a service that does not exist.
    #[error(transparent)]
    Unknown(#[from] UnknownService),
    /// The purge was not committed, or its outcome is unknown.
    #[error("the purge could not be confirmed as committed: {0}")]
    Unordered(#[from] ControlError),
    /// The purge was committed, but some nodes did not confirm it in time. The purged data is unreachable through all other nodes.
    #[error("the purge was not confirmed by {}", names(.waiting))]
    Unconfirmed {
        /// The nodes that have not confirmed the purge.
        waiting: Vec<NodeId>,
    },
    /// This node stopped during the purge.
    #[error("the purge was not confirmed: {0}")]
    Stopped(RequestError),
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    names.join(", ")
}

impl PurgeError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unknown(error) => error.code(),
            Self::Unordered(error) => error.code(),
            Self::Unconfirmed { .. } | Self::Stopped(_) => "purge_unconfirmed",
        }
    }
}

impl LocalNode {
    /// Waits until every incarnation that may serve the previous generation, including this one, has confirmed that it no longer does.
    pub(crate) async fn await_purge(
        &self,
        sharing: &Sharing,
        generation: u64,
        deadline: Deadline,
    ) -> Result<(), PurgeError> {
        let mut changes = self.consensus.changes();
        loop {
            changes.mark_unchanged();
            let view = self.consensus.view();
            let keyring = view.services().keyring(sharing);
            let is_applied = keyring.is_none_or(|keyring| keyring.generation >= generation);
            let waiting: Vec<NodeId> = keyring.map_or_else(Vec::new, |keyring| {
                let waiting = keyring.waiting_for(generation);
                waiting.map(|incarnation| incarnation.node).collect()
            });
            if is_applied && waiting.is_empty() {
                return Ok(());
            }
            let left = self.clock.remaining(deadline);
            match tokio::time::timeout(left, changes.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(PurgeError::Stopped(RequestError::Stopped)),
                Err(_) => return Err(PurgeError::Unconfirmed { waiting }),
            }
        }
    }
}
