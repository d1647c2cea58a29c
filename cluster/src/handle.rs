//! The cluster handle: the interface through which the API layers resolve services to domains and reach blocks and entries.
//!
//! Callers name services and keys, never nodes. The handle finds the nodes.

mod endpoints;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    ActorInfo, BootId, Domain, Node, PolicyReport, PrefetchHandle, RequestError, ShardReport,
};
use ultrakv_cache::{BlockKey, BlockStatus, Paging};
use ultrakv_cluster_protocol::metadata::MemberState;
use ultrakv_cluster_protocol::replica::OnlyIf;
use ultrakv_cluster_raft::ControlError;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_cluster_transport::tls::Identity;
use ultrakv_wire::NodeId;

use crate::admin::lookups::LookupCounters;
use crate::admin::report::ReportSource;
use crate::block::Blocks;
use crate::deletion::purge::Purges;
use crate::deletion::stores::Stores;
use crate::domains::UnknownService;
use crate::entry::{EntryAck, EntryError, EntryFound, EntryOptions, EntryRouter};
use crate::local::LocalNode;
use crate::membership::{ClusterTooOld, Joining, Phase};
use crate::network::addresses::PeerAddresses;
use crate::network::dispatch::Handlers;
use crate::prompt::Prompts;
use crate::rate::Rates;
use crate::start::control::ControlRuntime;
use crate::start::plan::ClusterPlan;
use crate::start::{self, ClusterStartError};
use crate::storage::Folders;

/// How long a start waits to enter the cluster. A node that has not been admitted by then opens its listeners anyway, and reports
/// that there.
const ENTER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a start waits for the disk tier. A larger one loads while the node serves.
const DISK_LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start waits for the blocks of a memory folder. That is enough for tens of millions.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stop waits for Raft, which has synced all that it acknowledged.
const RAFT_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stop waits for its peers to learn that the connections are closed.
const TRANSPORTS_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The interface to the cluster for the API layers. Cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    pub(crate) inner: Arc<Inner>,
}

ultrakv_actors::impl_send_sync!(ClusterHandle: inner);

pub(crate) struct Inner {
    pub(crate) plan: ClusterPlan,
    pub(crate) cluster_name: Option<String>,
    pub(crate) node: Node,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) purges: Arc<Purges>,
    /// The actor mesh between the nodes; `None` on a standalone node.
    pub(crate) mesh: Option<Mesh>,
    pub(crate) control_addresses: PeerAddresses,
    pub(crate) report_source: ReportSource,
    pub(crate) tenures: Arc<Tenures>,
    pub(crate) entries: EntryRouter,
    pub(crate) blocks: Blocks,
    pub(crate) rates: Rates,
    pub(crate) prompts: Arc<Prompts>,
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) lookups: LookupCounters,
    /// See [`ClusterHandle::has_joined`].
    pub(crate) has_joined: AtomicBool,
    pub(crate) _control: ControlRuntime,
}

impl ClusterHandle {
    /// Starts the node's cluster components under its supervision, and waits a limited time for it to join.
    ///
    /// # Errors
    /// [`ClusterStartError`].
    pub async fn start(plan: ClusterPlan, node: &Node) -> Result<Self, ClusterStartError> {
        Self::start_in(plan, Folders::default(), node).await
    }

    /// As [`ClusterHandle::start`], for a node that keeps its entries and metadata in these folders.
    ///
    /// # Errors
    /// [`ClusterStartError`]; see [`crate::storage::StorageError::of`].
    pub async fn start_in(
        plan: ClusterPlan,
        mut folders: Folders,
        node: &Node,
    ) -> Result<Self, ClusterStartError> {
        let of_tier = node.cache().disk().map(ultrakv_actors::MainFolder::of);
        folders.main = of_tier.or(folders.main);
        let handle = start::start(plan, folders, node).await?;
        handle.wait_until_settled(ENTER_TIMEOUT).await;
        if let Some(error) = handle.inner.joining.refusal() {
            let deadline = handle.clock().deadline(RAFT_STOP_TIMEOUT);
            handle.shut_down(deadline).await;
            return Err(error.into());
        }
        Ok(handle)
    }

    pub(crate) fn new(inner: Inner) -> Self {
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Waits until this node serves, is in a phase that waiting does not end, or `within` has passed.
    pub(crate) async fn wait_until_settled(&self, within: Duration) {
        let local = &self.inner.local;
        let deadline = local.clock.deadline(within);
        let mut phase = self.inner.joining.phase.subscribe();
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
                    reason = self.status().phase_reason,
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
        let mut changes = self.inner.local.consensus.changes();
        if let Some(disk) = cache.disk() {
            let _still_loading = disk.loaded(deadline).await;
        }
        let Some(reports) = &self.inner.plan.reports else {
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
        let local = &self.inner.local;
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
        (self.is_up() || is_drained)
            && view.slots().ownerless() == 0
            && local.services.keys().all(has_domain)
            && self.inner.stores.disk.changes.are_restored()
    }

    /// Returns a client's domain for entries and for opaque blocks, which are always stored losslessly. Different salts never share
    /// data; no salt equals an empty one.
    ///
    /// # Errors
    /// If the service is unknown.
    pub fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_bytes(encoding))
    }

    /// Returns a client's domain for KV tensors and data computed from them, under the loss contract that the service accepts.
    ///
    /// # Errors
    /// If the service is unknown.
    pub fn numbers_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_numbers(encoding))
    }

    /// Returns a secret key that every node derives identically from `purpose`, which must be a unique text. It is used to sign
    /// data for other nodes. `None` before the cluster is founded.
    #[must_use]
    pub fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        let domains = self.inner.local.domains.load();
        domains.key(ultrakv_config::DEFAULT_SERVICE, purpose)
    }

    /// Returns a domain for the nodes' internal entries of one purpose. No client can address it, and no purge or quota affects it.
    /// `None` before the cluster is founded.
    #[must_use]
    pub fn own_domain(&self, purpose: &'static str) -> Option<Domain> {
        let secret = ultrakv_cache::DomainSecret::from_bytes(self.key(purpose)?);
        // Entries are not stored in an arena, so any arena will do.
        let arena = self
            .domain(ultrakv_config::DEFAULT_SERVICE, None)
            .ok()?
            .arena;
        Some(Domain::new(
            secret.effective(0, b""),
            arena,
            ultrakv_actors::DomainTag(secret.tag(0)),
        ))
    }

    /// The blocks of the whole cluster.
    #[must_use]
    pub fn blocks(&self) -> &Blocks {
        &self.inner.blocks
    }

    /// This node's cache, for its limits.
    #[must_use]
    pub fn cache(&self) -> &ultrakv_actors::CacheHandle {
        &self.inner.local.cache
    }

    /// Returns the entry router, with writes that are acknowledged as `ack` specifies.
    #[must_use]
    pub fn entries(&self, ack: EntryAck) -> EntryRouter {
        self.inner.entries.with_ack(ack)
    }

    /// Whether any member has an entry log.
    #[must_use]
    pub fn has_any_entry_log(&self) -> bool {
        self.inner.local.consensus.view().has_entry_logs()
    }

    /// Whether this node has an entry log.
    #[must_use]
    pub fn has_entry_log(&self) -> bool {
        self.inner.local.host.log().is_some()
    }

    /// Whether this node has an entry log that cannot be written, lags, or could not be used after a restart.
    #[must_use]
    pub fn is_entry_log_failing(&self) -> bool {
        let local = &self.inner.local;
        let report_source = local.consensus.view().entry_log(local.me);
        let log = local.host.log();
        log.is_some_and(|log| {
            log.status().is_failing
                || log.is_lagging()
                || report_source.is_some_and(|it| it.is_failing)
        })
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// If no response arrived. This never means that the entry is absent.
    pub async fn entry_get(
        &self,
        domain: &Domain,
        key: &[u8],
        deadline: Deadline,
    ) -> Result<Option<EntryFound>, EntryError> {
        self.inner.entries.get(domain, key, deadline).await
    }

    /// Writes an entry, and returns its version.
    ///
    /// # Errors
    /// If the write was refused, or its outcome is unknown.
    pub async fn entry_put(
        &self,
        domain: &Domain,
        key: &[u8],
        value: Bytes,
        options: EntryOptions,
        deadline: Deadline,
    ) -> Result<u64, EntryError> {
        let entries = &self.inner.entries;
        entries.put(domain, key, value, options, deadline).await
    }

    /// Deletes an entry, and returns whether it existed.
    ///
    /// # Errors
    /// If its condition does not hold, or the outcome is unknown.
    pub async fn entry_delete(
        &self,
        domain: &Domain,
        key: &[u8],
        only_if: OnlyIf,
        deadline: Deadline,
    ) -> Result<bool, EntryError> {
        let entries = &self.inner.entries;
        entries.delete(domain, key, only_if, deadline).await
    }

    /// Changes an entry's TTL, and returns its version, which is unchanged.
    ///
    /// # Errors
    /// If the entry is absent, its condition does not hold, or the outcome is unknown.
    pub async fn entry_touch(
        &self,
        domain: &Domain,
        key: &[u8],
        ttl_ms: Option<u64>,
        only_if: OnlyIf,
        deadline: Deadline,
    ) -> Result<u64, EntryError> {
        let entries = &self.inner.entries;
        entries.touch(domain, key, ttl_ms, only_if, deadline).await
    }

    /// Every service's name, in order.
    #[must_use]
    pub fn services(&self) -> Vec<String> {
        let domains = self.inner.local.domains.load();
        let services = domains.iter();
        services.map(|(service, _, _)| service.to_owned()).collect()
    }

    /// Returns the statistics of every shard of this node, in order.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn stats(&self, deadline: Deadline) -> Result<Vec<ShardReport>, RequestError> {
        self.inner.local.cache.stats(deadline).await
    }

    /// Returns the shard that holds a local block, and the block's eviction status. It does not count as an access, and queries no
    /// other node.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn explain(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<(usize, BlockStatus)>, RequestError> {
        self.inner.local.cache.explain(key, deadline).await
    }

    /// Returns how blocks are laid out in the pages of each shard of this node.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn pagings(&self, deadline: Deadline) -> Result<Vec<Paging>, RequestError> {
        self.inner.local.cache.pagings(deadline).await
    }

    /// Returns each local shard's eviction policy report, with the blocks that it would evict next.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn policies(
        &self,
        next_max: usize,
        deadline: Deadline,
    ) -> Result<Vec<PolicyReport>, RequestError> {
        self.inner.local.cache.policies(next_max, deadline).await
    }

    /// Records that computing `tokens` tokens after a prefix of `before` took `elapsed`. This determines the value of the blocks
    /// that save such work.
    pub fn note_computed(&self, tokens: u32, before: u64, elapsed: Duration) {
        self.inner.local.cache.computed(tokens, before, elapsed);
    }

    /// Returns the handle of this node's prefetcher.
    #[must_use]
    pub fn prefetch(&self) -> &PrefetchHandle {
        self.inner.local.cache.prefetch()
    }

    /// The supervision tree, parents before their children.
    #[must_use]
    pub fn actors(&self) -> Vec<ActorInfo> {
        self.inner.node.tree()
    }

    /// Returns this node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.local.me
    }

    /// Returns the addresses of this node's control and bulk transports; `None` on a standalone node.
    #[must_use]
    pub fn lanes(&self) -> Option<(SocketAddr, SocketAddr)> {
        let transports = self.inner.local.transports.as_ref()?;
        Some((
            transports.quic.local_addr().ok()?,
            transports.bulk.local_addr(),
        ))
    }

    /// The certificates by which this node proves its membership; none for a standalone node.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        Some(self.inner.local.transports.as_ref()?.quic.identity())
    }

    /// Returns this node's current incarnation.
    #[must_use]
    pub fn boot_id(&self) -> BootId {
        self.inner.node.boot_id()
    }

    /// The node's clock, for deadlines.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.local.clock
    }

    /// Waits until Raft has stopped permanently on this node, and returns the reason: its removal, a full or failing disk, or a log of a
    /// newer build. The node must then exit, since it gets no more metadata and restarting its actors does not help.
    pub async fn failed(&self) -> ControlError {
        let mut fatal = self.inner.local.consensus.fatal();
        let reason = tokio::select! {
            reason = fatal.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
            reason = self.discard_when_replaced() => Some(reason),
            () = self.inner.joining.forgotten() => {
                Some("the cluster removed this node while it was down; after a restart it joins again".to_owned())
            }
        };
        ControlError::Fatal {
            reason: reason.unwrap_or_default(),
        }
    }

    /// Waits until this node finds that its cluster runs on a release that is too old. The node must then exit.
    pub async fn refused(&self) -> ClusterTooOld {
        let mut phase = self.inner.joining.phase.subscribe();
        loop {
            if let Some(error) = self.inner.joining.refusal() {
                return error;
            }
            // The sender lives as long as `self`.
            let _open = phase.changed().await;
        }
    }

    /// Stops Raft and the transports on this node, seals its memory folder, and syncs its entry log. Call it after the listeners are closed
    /// and before the actors stop. The seal waits for no disk, and nothing is waited for beyond the deadline.
    pub async fn shut_down(&self, deadline: Deadline) {
        let seal_and_sync = async {
            self.close_transports(deadline).await;
            tokio::join!(self.seal_memory(deadline), self.close_entry_log(deadline));
        };
        tokio::join!(self.stop_raft(deadline), seal_and_sync);
    }

    async fn stop_raft(&self, deadline: Deadline) {
        let stop = async {
            self.inner.tenures.shutdown().await;
            self.inner.local.consensus.shutdown().await;
        };
        let within = self.clock().remaining(deadline).min(RAFT_STOP_TIMEOUT);
        if timeout(within, stop).await.is_err() {
            tracing::warn!(
                code = "stop_timed_out",
                "Raft did not stop in time; the disk of node.data may hang"
            );
        }
    }

    async fn close_transports(&self, deadline: Deadline) {
        if let Some(transports) = &self.inner.local.transports {
            let deadline = deadline.min(self.clock().deadline(TRANSPORTS_CLOSE_TIMEOUT));
            transports.quic.close(deadline).await;
            transports.bulk.close(deadline).await;
        }
    }

    async fn close_entry_log(&self, deadline: Deadline) {
        let close = self.inner.local.host.close_log();
        if timeout(self.clock().remaining(deadline), close)
            .await
            .is_err()
        {
            tracing::warn!(
                code = "entry_log_not_synced",
                "the last writes of entries did not reach the disk"
            );
        }
    }

    /// Seals the memory folder, if there is one, and returns `false` if that fails. Requests for blocks fail from then on.
    pub async fn seal_memory(&self, deadline: Deadline) -> bool {
        self.inner.stores.seal_memory(deadline).await
    }

    /// Stops the node's actors after [`Self::shut_down`], and waits up to `within` for them. Returns whether they stopped in time, and the
    /// memory folder is sealed.
    pub async fn stop_node(&self, within: Duration) -> bool {
        self.inner.stores.stop_node(&self.inner.node, within).await
    }
}

impl std::fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterHandle")
            .field("node_id", &self.inner.local.me)
            .finish_non_exhaustive()
    }
}
