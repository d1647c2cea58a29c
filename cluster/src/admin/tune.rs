//! Sets how a service's blocks are stored on all nodes. The strategy is replicated metadata, and survives restarts.

use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_protocol::metadata::Command;
use ultrakv_config::{Strategy, StrategyOptions};

use super::Admin;
use crate::admin::operate::OperateError;

impl Admin {
    /// Returns the strategy that was set for a service at run time; `None` if each node's settings apply.
    #[must_use]
    pub fn strategy(&self, service: &str) -> Option<String> {
        let view = self.local.consensus.view();
        view.services().strategy(service).map(str::to_owned)
    }

    /// Sets the strategy by which every node stores and evicts a service's blocks; `None` reverts to each node's settings. Stored
    /// blocks are unchanged and stay readable, unless the accepted loss changes, since that gives blocks different keys. The
    /// strategy is in effect on this node when this returns, and on the others a few milliseconds later. Its eviction policy
    /// follows with that delay on all nodes.
    ///
    /// # Errors
    /// If the service is unknown, there is no majority, or the deadline passes.
    pub async fn set_strategy(
        &self,
        service: &str,
        choice: Option<(Strategy, StrategyOptions)>,
        deadline: Deadline,
    ) -> Result<(), OperateError> {
        let command = Command::StrategySet {
            service: service.to_owned(),
            strategy: choice.map(|(strategy, _)| strategy.name().to_owned()),
            options: choice.map(|(_, options)| options).unwrap_or_default(),
        };
        self.commit_command(command, deadline).await?;
        Ok(self.save_changes(deadline).await?)
    }
}
