//! The caller's side of a purge: commits it through Raft, and returns once no node can serve the purged data.
//!
//! A partitioned node may still hold the old generation, and by design keeps serving blocks without a majority. A purge therefore
//! waits until that node confirms, restarts or is forgotten, and names the nodes that it is waiting for.

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_protocol::metadata::{Command, Done, Outcome, Sharing};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use crate::domains::UnknownService;
use crate::handle::ClusterHandle;
use crate::prompt::EraseError;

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

    /// Returns advice on how to resolve the error.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Unknown(error) => error.hint(),
            Self::Unordered(error) => error.hint(),
            Self::Unconfirmed { .. } => {
                "bring these nodes back, or `ultrakv node forget` one that is permanently gone; repeating the purge is safe"
            }
            Self::Stopped(_) => "repeat the purge to confirm it, which is safe",
        }
    }
}

/// The result of a purge.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PurgeReport {
    /// The service named in the purge request.
    pub service: String,
    /// The purged domain. A share group is purged as a whole.
    pub shares: String,
    /// The domain's new generation.
    pub generation: u64,
    /// The number of blocks that the purge dropped on this node.
    pub blocks: u64,
    /// The number of entries that the purge dropped on this node.
    pub entries: u64,
}

impl ClusterHandle {
    /// Makes everything that a service's domain holds unreachable on every node, and frees it. A share group is purged as a
    /// whole.
    ///
    /// # Errors
    /// When there is no such service, or when a node did not confirm in time.
    pub async fn purge(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<PurgeReport, PurgeError> {
        let local = &self.inner.local;
        let (sharing, previous_generation) = {
            let domains = local.domains.load();
            let (sharing, generation) = domains.find(service)?;
            (sharing.clone(), generation)
        };
        let generation = self
            .commit_purge(&sharing, previous_generation, deadline)
            .await?;
        self.wait_for_confirmation(&sharing, generation, deadline)
            .await?;
        let purged = self.inner.purges.purged.lock();
        let purged = purged.get(&(sharing.label(), generation));
        let purged = purged.copied().unwrap_or_default();
        Ok(PurgeReport {
            service: service.to_owned(),
            shares: sharing.label(),
            generation,
            blocks: purged.blocks,
            entries: purged.entries,
        })
    }

    /// Drops a service's blocks and cached entries on every node, and leaves its kept entries. Also returns the members that are down
    /// or sick, and do that later. What is stored meanwhile may remain.
    ///
    /// # Errors
    /// [`EraseError`]; repeating the call is safe.
    pub async fn clear_computed(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<(PurgeReport, Vec<NodeId>), EraseError> {
        let local = &self.inner.local;
        let domains = local.domains.load_full();
        let unknown = |error: UnknownService| EraseError(error.to_string());
        let (sharing, generation) = domains.find(service).map_err(unknown)?;
        let tag = domains.domain(service, None).map_err(unknown)?.tag;
        // This node goes first, only to count. Whatever it leaves goes with the committed deletion.
        let counting = tokio::time::timeout(
            self.clock().remaining(deadline) / 4,
            self.inner.purges.drop_computed(tag),
        );
        let dropped = counting.await.ok().and_then(Result::ok).unwrap_or_default();
        let pending = self.prompts().clear(tag, deadline).await?;
        let report = PurgeReport {
            service: service.to_owned(),
            shares: sharing.label(),
            generation,
            blocks: dropped.blocks,
            entries: dropped.entries,
        };
        Ok((report, pending))
    }

    /// Commits the purge and returns the new generation. A concurrent purge by another caller counts as this one.
    async fn commit_purge(
        &self,
        sharing: &Sharing,
        generation: u64,
        deadline: Deadline,
    ) -> Result<u64, PurgeError> {
        let command = Command::Purge {
            sharing: sharing.clone(),
            generation,
        };
        let consensus = &self.inner.local.consensus;
        let outcomes = consensus.propose(vec![command], deadline).await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Applied(Done::Purge { generation, .. })) => Ok(generation),
            _ => Ok(generation.saturating_add(1)),
        }
    }

    /// Waits until every incarnation that may serve the previous generation, including this one, has confirmed that it no longer does.
    pub(crate) async fn wait_for_confirmation(
        &self,
        sharing: &Sharing,
        generation: u64,
        deadline: Deadline,
    ) -> Result<(), PurgeError> {
        let local = &self.inner.local;
        let mut changes = local.consensus.changes();
        loop {
            changes.mark_unchanged();
            let view = local.consensus.view();
            let keyring = view.services().keyring(sharing);
            let is_applied = keyring.is_none_or(|keyring| keyring.generation >= generation);
            let waiting: Vec<NodeId> = keyring.map_or_else(Vec::new, |keyring| {
                let waiting = keyring.waiting_for(generation);
                waiting.map(|incarnation| incarnation.node).collect()
            });
            if is_applied && waiting.is_empty() {
                return Ok(());
            }
            let left = local.clock.remaining(deadline);
            match tokio::time::timeout(left, changes.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(PurgeError::Stopped(RequestError::Stopped)),
                Err(_) => return Err(PurgeError::Unconfirmed { waiting }),
            }
        }
    }
}
