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
    /// What holds for a service's blocks now; none for one that this node's settings lack. An order of a strategy that this node does
    /// not know changes nothing.
    #[must_use]
    pub fn storage(&self, service: &str) -> Option<ServiceStorage> {
        let settled = *self.inner.plan.storages.get(service)?;
        let view = self.inner.directed.consensus.view();
        let services = view.services();
        Some(match services.strategy(service).and_then(Strategy::named) {
            None => settled,
            ordered => settled.under(ordered, services.options(service)),
        })
    }

    /// The domain of a service's caller, and how its blocks are to be stored.
    pub(crate) fn tuned_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<(Domain, Encoding), UnknownService> {
        let mut domain = self.inner.directed.domains.load().domain(service, salt)?;
        let Some(storage) = self.storage(service) else {
            return Ok((domain, Encoding::Raw));
        };
        domain.read_ahead_blocks_max = Some(storage.prefetch_blocks());
        Ok((domain, Encoding::from_settings(&storage.encoding())))
    }

    /// The strategy that was ordered for a service while the cluster runs; none where each node's settings say.
    #[must_use]
    pub fn strategy(&self, service: &str) -> Option<String> {
        let view = self.inner.directed.consensus.view();
        view.services().strategy(service).map(str::to_owned)
    }

    /// Has every node store and evict a service's blocks as a strategy says, or as its settings do. What is stored stays as it is and can be
    /// read, save where another loss is accepted from now on: such blocks have keys of their own. When this returns it holds on
    /// this node, and on the others some milliseconds later; so does its order of eviction on all.
    ///
    /// # Errors
    /// When there is no such service, no majority, or no answer in time.
    pub async fn set_strategy(
        &self,
        service: &str,
        order: Option<(Strategy, StrategyOptions)>,
        deadline: Deadline,
    ) -> Result<(), OperateError> {
        let command = Command::StrategySet {
            service: service.to_owned(),
            strategy: order.map(|(strategy, _)| strategy.name().to_owned()),
            options: order.map(|(_, options)| options).unwrap_or_default(),
        };
        self.agree(command, deadline).await
    }

    /// The limits of this node, as they were last ordered.
    #[must_use]
    pub fn budget(&self) -> Budget {
        self.inner.directed.cache.budget()
    }

    /// Gives this node other limits for as long as it runs; see [`ultrakv_actors::CacheHandle::set_budget`].
    ///
    /// # Errors
    /// When they cannot be had; nothing has changed then. When a shard did not answer in time, they follow all the same.
    pub async fn set_budget(
        &self,
        budget: Budget,
        deadline: Deadline,
    ) -> Result<bool, BudgetError> {
        self.inner.directed.cache.set_budget(budget, deadline).await
    }

    /// The order of eviction on this node.
    #[must_use]
    pub fn policy(&self) -> PolicyKind {
        self.inner.directed.cache.policy()
    }

    /// Gives this node another order of eviction for as long as it runs; see [`ultrakv_actors::CacheHandle::set_policy`].
    ///
    /// # Errors
    /// When a shard did not answer in time; it follows all the same.
    pub async fn set_policy(
        &self,
        policy: PolicyKind,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        self.inner.directed.cache.set_policy(policy, deadline).await
    }
}
