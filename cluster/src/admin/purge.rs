//! The caller's side of a purge: commits it through Raft, and returns once no node can serve the purged data.

use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_protocol::metadata::{Command, Done, Outcome, Sharing};
use ultrakv_wire::NodeId;

use super::Admin;
use crate::domains::UnknownService;
use crate::local::purge::PurgeError;
use crate::prompt::EraseError;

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

impl Admin {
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
        let local = &self.local;
        let (sharing, previous_generation) = {
            let domains = local.domains.load();
            let (sharing, generation) = domains.find(service)?;
            (sharing.clone(), generation)
        };
        let generation = self
            .commit_purge(&sharing, previous_generation, deadline)
            .await?;
        local.await_purge(&sharing, generation, deadline).await?;
        let purged = self.purges.purged.lock();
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
        let local = &self.local;
        let domains = local.domains.load_full();
        let unknown = |error: UnknownService| EraseError(error.to_string());
        let (sharing, generation) = domains.find(service).map_err(unknown)?;
        let tag = domains.domain(service, None).map_err(unknown)?.tag;
        // This node goes first, only to count. Whatever it leaves goes with the committed deletion.
        let counting = tokio::time::timeout(
            self.local.clock.remaining(deadline) / 4,
            self.purges.drop_computed(tag),
        );
        let dropped = counting.await.ok().and_then(Result::ok).unwrap_or_default();
        let pending = self.prompts.clear(tag, deadline).await?;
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
        let consensus = &self.local.consensus;
        let outcomes = consensus.propose(vec![command], deadline).await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Applied(Done::Purge { generation, .. })) => Ok(generation),
            _ => Ok(generation.saturating_add(1)),
        }
    }
}
