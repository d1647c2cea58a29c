//! Tuning a running cache: how a service's blocks are stored on all nodes, and this node's limits and eviction order.
//!
//! A service's storage strategy is replicated metadata and survives restarts. The node's limits and eviction order last only as
//! long as the process.

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BudgetError, Domain, Encoding, RequestError};
use ultrakv_cache::{Budget, PolicyKind};
use ultrakv_cluster_protocol::metadata::Command;
use ultrakv_config::{ServiceStorage, Strategy, StrategyOptions};

use crate::admin::operate::OperateError;
use crate::domains::UnknownService;
use crate::handle::ClusterHandle;

impl ClusterHandle {
    /// Returns the storage settings in effect for a service; `None` if this node's settings lack the service. A strategy that this
    /// node does not recognize is ignored.
    #[must_use]
    pub fn storage(&self, service: &str) -> Option<ServiceStorage> {
        let configured = *self.inner.plan.storages.get(service)?;
        let view = self.inner.local.consensus.view();
        let services = view.services();
        Some(match services.strategy(service).and_then(Strategy::named) {
            None => configured,
            strategy => configured.under(strategy, services.options(service)),
        })
    }

    /// Returns the domain for a service's client, and the encoding of its blocks.
    pub(crate) fn tuned_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<(Domain, Encoding), UnknownService> {
        let mut domain = self.inner.local.domains.load().domain(service, salt)?;
        let Some(storage) = self.storage(service) else {
            return Ok((domain, Encoding::Raw));
        };
        domain.read_ahead_blocks_max = Some(storage.prefetch_blocks());
        Ok((domain, Encoding::from_settings(&storage.encoding())))
    }

    /// Returns the strategy that was set for a service at run time; `None` if each node's settings apply.
    #[must_use]
    pub fn strategy(&self, service: &str) -> Option<String> {
        let view = self.inner.local.consensus.view();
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

    /// Returns this node's most recently set cache budget.
    #[must_use]
    pub fn budget(&self) -> Budget {
        self.inner.local.cache.budget()
    }

    /// Changes this node's cache budget until it stops; see [`ultrakv_actors::CacheHandle::set_budget`].
    ///
    /// # Errors
    /// If the limits cannot be met, in which case nothing changes. Also if a shard did not respond in time, in which case they
    /// still take effect.
    pub async fn set_budget(
        &self,
        budget: Budget,
        deadline: Deadline,
    ) -> Result<bool, BudgetError> {
        self.inner.local.cache.set_budget(budget, deadline).await
    }

    /// Returns this node's eviction policy.
    #[must_use]
    pub fn policy(&self) -> PolicyKind {
        self.inner.local.cache.policy()
    }

    /// Changes this node's eviction policy until it stops; see [`ultrakv_actors::CacheHandle::set_policy`].
    ///
    /// # Errors
    /// If a shard did not respond in time. The policy still takes effect.
    pub async fn set_policy(
        &self,
        policy: PolicyKind,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        self.inner.local.cache.set_policy(policy, deadline).await
    }
}
