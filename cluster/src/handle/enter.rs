//! Starts a node's cluster components, and waits until the node serves.

use std::time::Duration;

use tokio::time::timeout;
use ultrakv_actors::{MainFolder, Node};
use ultrakv_cluster_protocol::metadata::MemberState;

use super::ClusterHandle;
use super::stop::RAFT_STOP_TIMEOUT;
use crate::membership::Phase;
use crate::plan::ClusterPlan;
use crate::start::{self, ClusterStartError};
use crate::storage::Folders;

/// How long a start waits to enter the cluster. A node that has not been admitted by then opens its listeners anyway, and reports
/// that there.
const ENTER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a start waits for the disk tier. A larger one loads while the node serves.
const DISK_LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start waits for the blocks of a memory folder. That is enough for tens of millions.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

impl ClusterHandle {
    /// Starts the node's cluster components under its supervision, and waits a limited time for it to join. The node keeps its entries
    /// and metadata in `folders`.
    ///
    /// # Errors
    /// See [`ClusterStartError::storage_error`].
    pub async fn start(
        plan: ClusterPlan,
        mut folders: Folders,
        node: &Node,
    ) -> Result<Self, ClusterStartError> {
        let of_tier = node.cache().disk().map(MainFolder::of);
        folders.main = of_tier.or(folders.main);
        let handle = start::start(plan, folders, node).await?;
        handle.wait_until_settled(ENTER_TIMEOUT).await;
        if let Some(error) = handle.admin().joining.refusal() {
            let deadline = handle.clock().deadline(RAFT_STOP_TIMEOUT);
            handle.shut_down(deadline).await;
            return Err(error.into());
        }
        Ok(handle)
    }

    /// Waits until this node serves, is in a phase that waiting does not end, or `within` has passed.
    pub(crate) async fn wait_until_settled(&self, within: Duration) {
        let local = &self.admin().local;
        let deadline = local.clock.deadline(within);
        let mut phase = self.admin().joining.phase.subscribe();
        let mut changes = local.consensus.changes();
        loop {
            let is_final = matches!(
                *phase.borrow_and_update(),
                Phase::Waiting | Phase::Left | Phase::TooOld(_)
            );
            if is_final {
                return;
            }
            if self.is_settled() {
                return self.await_blocks().await;
            }
            let left = local.clock.remaining(deadline);
            if left.is_zero() {
                tracing::warn!(
                    code = "not_joined",
                    reason = self.admin().status().phase_reason,
                    "the node has not joined its cluster yet; its listeners open anyway and report that"
                );
                return;
            }
            tokio::select! {
                _ = phase.changed() => {}
                _ = changes.changed() => {}
                () = tokio::time::sleep(left.min(Duration::from_millis(50))) => {}
            }
        }
    }

    /// Gives the last run's blocks time to load and to be listed, so that a restarted node is usually warm when it reports ready.
    async fn await_blocks(&self) {
        let cache = self.cache();
        let clock = self.clock();
        let _still_restoring = cache.memory_restored(clock.deadline(RESTORE_TIMEOUT)).await;
        let deadline = clock.deadline(DISK_LOAD_TIMEOUT);
        let mut changes = self.admin().local.consensus.changes();
        if let Some(disk) = cache.disk() {
            let _still_loading = disk.loaded(deadline).await;
        }
        let Some(reports) = &self.admin().plan.reports else {
            return;
        };
        let is_unlisted = || {
            cache.disk().is_some() && !reports.is_disk_listed()
                || cache.memory_folder().is_some() && !reports.is_idle()
        };
        while is_unlisted() && !deadline.passed(clock.now()) {
            let _no_change = timeout(Duration::from_millis(10), changes.changed()).await;
        }
    }

    /// Returns whether this incarnation is up or drained, its services have domains, and every slot has an owner.
    fn is_settled(&self) -> bool {
        let local = &self.admin().local;
        let view = local.consensus.view();
        let me = view.members().get(local.me);
        let me = me.filter(|me| me.boot == local.boot);
        let is_drained = me.is_some_and(|me| {
            let emptied = view.emptied(local.me);
            // A drained node that restarted before it was marked down stays drained. One that was marked down will be up in a moment.
            view.jobs().draining(local.me).is_some()
                || me.state == MemberState::Draining && emptied.is_some()
        });
        let domains = local.domains.load();
        let mut refused = Vec::new();
        if local
            .has_refused_services
            .load(std::sync::atomic::Ordering::SeqCst)
        {
            refused = local.refused_services(&view);
        }
        let has_domain =
            |service: &String| domains.domain(service, None).is_ok() || refused.contains(service);
        (local.is_up() || is_drained)
            && view.slots().ownerless() == 0
            && local.services.keys().all(has_domain)
            && self.admin().stores.disk.changes.are_restored()
    }
}
