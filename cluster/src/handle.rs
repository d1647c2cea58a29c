//! The cluster handle: the interface through which the API layers resolve services to domains and reach blocks and entries.
//!
//! Callers name services and keys, never nodes. The handle finds the nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    ActorInfo, BlockPut, BootId, Coder, Domain, LeasedBlock, Node, PolicyReport, PrefetchHandle,
    PutError, RequestError, ShardReport, Stored,
};
use ultrakv_cache::{BlockAddress, BlockKey, Paging, Standing};
use ultrakv_cluster_protocol::metadata::MemberState;
use ultrakv_cluster_protocol::replica::OnlyIf;
use ultrakv_cluster_raft::ControlError;
use ultrakv_cluster_raft::tenure::Tenures;
use ultrakv_cluster_transport::tls::Identity;
use ultrakv_wire::NodeId;

use crate::admin::report::ReportSource;
use crate::admin::stats::TrafficCounters;
use crate::block::{Ack, BlockRouter, Exists};
use crate::domains::UnknownService;
use crate::entry::{EntryAck, EntryError, EntryFound, EntryOptions, EntryRouter};
use crate::membership::{Phase, ReconcilerShared};
use crate::network::dispatch::Handlers;
use crate::rate::Rates;
use crate::start::control::ControlRuntime;
use crate::start::plan::ClusterPlan;
use crate::start::{self, ClusterStartError};
use crate::storage::Folders;

/// How long a start waits for the disk tier. A larger one loads while the node serves.
const DISK_WITHIN: Duration = Duration::from_secs(2);

/// Everything the doors may use; cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) plan: ClusterPlan,
    pub(crate) cluster_name: Option<String>,
    pub(crate) node: Node,
    pub(crate) directed: Arc<ReconcilerShared>,
    pub(crate) reported: ReportSource,
    pub(crate) tenures: Arc<Tenures>,
    pub(crate) entries: EntryRouter,
    pub(crate) blocks: BlockRouter,
    pub(crate) rates: Rates,
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) traffic: TrafficCounters,
    pub(crate) coder: Coder,
    pub(crate) _control: ControlRuntime,
}

impl ClusterHandle {
    /// Starts the node's part in its cluster, under its supervision, and waits a while for its place in it.
    ///
    /// # Errors
    /// [`ClusterStartError`].
    pub async fn start(plan: ClusterPlan, node: &Node) -> Result<Self, ClusterStartError> {
        Self::start_in(plan, Folders::default(), node).await
    }

    /// As [`ClusterHandle::start`], and also refuses to start if these folders show that entries are missing.
    ///
    /// # Errors
    /// [`ClusterStartError`]; see [`crate::storage::StorageError::of`].
    pub async fn start_in(
        plan: ClusterPlan,
        folders: Folders,
        node: &Node,
    ) -> Result<Self, ClusterStartError> {
        start::start(plan, folders, node).await
    }

    pub(crate) fn new(inner: Inner) -> Self {
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Waits until this node serves, or is told to wait itself, or the time is up.
    pub(crate) async fn settle_in(&self, within: Duration) {
        let directed = &self.inner.directed;
        let deadline = directed.clock.deadline(within);
        let mut phase = directed.phase.subscribe();
        let mut changes = directed.consensus.changes();
        loop {
            let waits = matches!(*phase.borrow_and_update(), Phase::Waiting | Phase::Left);
            if waits {
                return;
            }
            if self.is_settled() {
                return self.await_disk().await;
            }
            let left = directed.clock.remaining(deadline);
            if left.is_zero() {
                tracing::warn!(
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

    /// Gives the disk tier a moment to load and to be listed, so that a restarted node is usually warm when it reports ready.
    async fn await_disk(&self) {
        let Some(disk) = self.cache().disk() else {
            return;
        };
        let (clock, reports) = (self.clock(), self.inner.plan.reports.as_ref());
        let deadline = clock.deadline(DISK_WITHIN);
        let mut changes = self.inner.directed.consensus.changes();
        let _still_loading = disk.loaded(deadline).await;
        while reports.is_some_and(|reports| !reports.is_disk_listed())
            && !deadline.passed(clock.now())
        {
            let _no_change =
                tokio::time::timeout(Duration::from_millis(10), changes.changed()).await;
        }
    }

    /// Whether this life is up, or never will be since it is drained; knows its services, and every slot has an owner that serves.
    fn is_settled(&self) -> bool {
        let directed = &self.inner.directed;
        let view = directed.consensus.view();
        let me = view.members().get(directed.me);
        let me = me.filter(|me| me.boot == directed.boot);
        let is_drained = me.is_some_and(|me| {
            let emptied = view.emptied(directed.me);
            // Who was emptied and started again before it was missed goes on as it was; who was missed is up in a moment.
            view.jobs().draining(directed.me).is_some()
                || me.state == MemberState::Draining && emptied.is_some()
        });
        let domains = directed.domains.load();
        let knows = |service: &String| domains.domain(service, None).is_ok();
        (self.is_up() || is_drained)
            && view.slots().ownerless() == 0
            && directed.services.keys().all(knows)
    }

    /// The domain of a service's caller for entries, and for blocks of bytes that only the caller knows: nothing of it ever
    /// loses a bit. Two salts never share; no salt and an empty one do.
    ///
    /// # Errors
    /// When the cluster knows no such service.
    pub fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_bytes(encoding))
    }

    /// The domain of a service's caller for keys and values, and for what is computed from them: under the contract that the
    /// service accepts.
    ///
    /// # Errors
    /// When the cluster knows no such service.
    pub fn numbers_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_numbers(encoding))
    }

    /// A secret key that every node of the cluster derives alike for `purpose`, a text that nothing else uses: to sign what
    /// another node is to believe. None before the cluster is founded.
    #[must_use]
    pub fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        let domains = self.inner.directed.domains.load();
        domains.key(ultrakv_config::DEFAULT_SERVICE, purpose)
    }

    /// A domain for entries that the nodes keep for one purpose of their own: no caller can name it, and no purge or quota touches it.
    /// None before the cluster is founded.
    #[must_use]
    pub fn own_domain(&self, purpose: &'static str) -> Option<Domain> {
        let secret = ultrakv_cache::DomainSecret::from_bytes(self.key(purpose)?);
        // Entries lie in no arena, so any will do.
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

    /// How many leading blocks of a chain are cached, wherever that is.
    ///
    /// # Errors
    /// When no answer came; the caller computes as if none were.
    pub async fn match_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.inner
            .blocks
            .match_prefix(domain, chain, deadline)
            .await
    }

    /// Each of these blocks, where it is cached.
    ///
    /// # Errors
    /// When no answer came; the caller treats all as missing.
    pub async fn get(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let blocks = self.inner.blocks.get(domain, addresses, deadline).await?;
        self.count_reads(addresses.len(), blocks.iter().flatten().count());
        let coder = &self.inner.coder;
        Ok(coder.decode(domain, addresses, blocks, deadline).await)
    }

    /// The leading blocks of a chain that are cached.
    ///
    /// # Errors
    /// When no answer came; the caller computes as if none were.
    pub async fn get_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<LeasedBlock>, RequestError> {
        let blocks = self
            .inner
            .blocks
            .get_prefix(domain, chain, deadline)
            .await?;
        self.count_reads(chain.len(), blocks.len());
        let blocks = blocks.into_iter().map(Some).collect();
        let blocks = self.inner.coder.decode(domain, chain, blocks, deadline);
        Ok(blocks.await.into_iter().map_while(|block| block).collect())
    }

    /// Which of these blocks are cached, without moving any; with a lease they stay for that long.
    ///
    /// # Errors
    /// When no answer came; the caller treats all as missing.
    pub async fn exists(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        lease_ms: Option<u32>,
        deadline: Deadline,
    ) -> Result<Exists, RequestError> {
        let blocks = &self.inner.blocks;
        blocks.exists(domain, addresses, lease_ms, deadline).await
    }

    /// Stores a block at the nodes that its slot is for; it can be read from here at least when this returns.
    ///
    /// # Errors
    /// When it cannot fit, when everything else is in use, or when no answer came.
    pub async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        self.put_with(domain, put, Ack::default(), deadline).await
    }

    /// As [`ClusterHandle::put`], answered when as much is done as is asked.
    ///
    /// # Errors
    /// As [`ClusterHandle::put`].
    pub async fn put_with(
        &self,
        domain: &Domain,
        put: BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        // Alone, nobody else is told of it, and whoever can ask finds it as soon as it is stored.
        let is_alone = self.inner.directed.lanes.is_none();
        let ack = match ack {
            Ack::Committed if is_alone => Ack::One,
            ack => ack,
        };
        let put = self.inner.coder.encode(domain, put, deadline).await;
        let stored = self
            .inner
            .blocks
            .put_with(domain, put, ack, deadline)
            .await?;
        if !matches!(stored, Stored::Known) {
            self.count_write();
        }
        Ok(stored)
    }

    /// Says that a chain is expected to be used in about so many milliseconds, wherever it is. A hint: policies that look ahead keep it
    /// rather than what nobody expects.
    ///
    /// # Errors
    /// When no answer came; nothing need be done about it.
    pub async fn expect(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        ms: u64,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        self.inner
            .blocks
            .expect(domain, addresses, ms, deadline)
            .await
    }

    /// The entries, with writes that are acknowledged like this.
    #[must_use]
    pub fn entries(&self, ack: EntryAck) -> EntryRouter {
        self.inner.entries.with_ack(ack)
    }

    /// [`EntryAck::Disk`] if every member has an entry log that works, and otherwise [`EntryAck::All`].
    #[must_use]
    pub fn strongest_entry_ack(&self) -> EntryAck {
        let view = self.inner.directed.consensus.view();
        let has_log = |node| view.entry_log(node).is_some_and(|log| !log.is_failing);
        // A member reports its log before its shards.
        let mut members = view.members().present();
        let are_all_logging = members.all(|(node, it)| has_log(node) || it.shards.is_empty());
        if has_log(self.node_id()) && are_all_logging {
            EntryAck::Disk
        } else {
            EntryAck::All
        }
    }

    /// Whether this node has an entry log that cannot be written, or could not be used after a restart.
    #[must_use]
    pub fn is_entry_log_failing(&self) -> bool {
        let directed = &self.inner.directed;
        let reported = directed.consensus.view().entry_log(directed.me);
        let log = directed.host.log();
        log.is_some_and(|log| log.status().is_failing || reported.is_some_and(|it| it.is_failing))
    }

    /// An entry.
    ///
    /// # Errors
    /// When no answer came; never to be taken for "absent".
    pub async fn entry_get(
        &self,
        domain: &Domain,
        key: &[u8],
        deadline: Deadline,
    ) -> Result<Option<EntryFound>, EntryError> {
        self.inner.entries.get(domain, key, deadline).await
    }

    /// Writes an entry; answers its version.
    ///
    /// # Errors
    /// When it was refused, or when it is not known whether it was carried out.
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

    /// Deletes an entry; answers whether there was one.
    ///
    /// # Errors
    /// When its condition does not hold, or when it is not known whether it was carried out.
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

    /// Gives an entry another time to live; answers its version, which stays.
    ///
    /// # Errors
    /// When there is none or its condition does not hold, or when it is not known whether it was carried out.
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
        let domains = self.inner.directed.domains.load();
        let services = domains.iter();
        services.map(|(service, _, _)| service.to_owned()).collect()
    }

    /// The figures of every shard of this node, in order.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn stats(&self, deadline: Deadline) -> Result<Vec<ShardReport>, RequestError> {
        self.inner.directed.cache.stats(deadline).await
    }

    /// How a block of this node stands in the order of eviction, and which of its shards holds it. No use of the block, and
    /// nobody else is asked: each node knows its own.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn explain(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<(usize, Standing)>, RequestError> {
        self.inner.directed.cache.explain(key, deadline).await
    }

    /// How blocks lie in the pages of every shard of this node.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn pagings(&self, deadline: Deadline) -> Result<Vec<Paging>, RequestError> {
        self.inner.directed.cache.pagings(deadline).await
    }

    /// What the policy of every shard of this node does, and which blocks of each would go next.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn policies(
        &self,
        next_max: usize,
        deadline: Deadline,
    ) -> Result<Vec<PolicyReport>, RequestError> {
        self.inner.directed.cache.policies(next_max, deadline).await
    }

    /// So many tokens behind so many others were computed here in so long: what blocks are worth that save them.
    pub fn note_computed(&self, tokens: u32, before: u64, elapsed: Duration) {
        self.inner.directed.cache.computed(tokens, before, elapsed);
    }

    /// What this node fetches from others before it is asked for.
    #[must_use]
    pub fn prefetch(&self) -> &PrefetchHandle {
        self.inner.directed.cache.prefetch()
    }

    /// The supervision tree, parents before their children.
    #[must_use]
    pub fn actors(&self) -> Vec<ActorInfo> {
        self.inner.node.tree()
    }

    /// This node, as it is known in its cluster.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.directed.me
    }

    /// Where this node listens for others: control, and block bytes; none of a cluster of one.
    #[must_use]
    pub fn lanes(&self) -> Option<(SocketAddr, SocketAddr)> {
        let lanes = self.inner.directed.lanes.as_ref()?;
        Some((lanes.quic.local_addr().ok()?, lanes.bulk.local_addr()))
    }

    /// The certificates by which this node proves its membership; none for a standalone node.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        Some(self.inner.directed.lanes.as_ref()?.quic.identity())
    }

    /// The present life of this node.
    #[must_use]
    pub fn boot_id(&self) -> BootId {
        self.inner.node.boot_id()
    }

    /// The node's clock, for deadlines.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.directed.clock
    }

    /// Waits until consensus has stopped for good on this node, and tells why: its disk is full or fails, or a newer build wrote
    /// to the log. The node must end then: it hears of nothing any more, and no restart of its actors helps.
    pub async fn failed(&self) -> ControlError {
        let mut fatal = self.inner.directed.consensus.fatal();
        let reason = fatal.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        ControlError::Fatal {
            reason: reason.unwrap_or_default(),
        }
    }

    /// Ends consensus and the lanes on this node and syncs its entry log, after its doors are closed and before its actors stop.
    pub async fn shut_down(&self, deadline: Deadline) {
        let directed = &self.inner.directed;
        self.inner.tenures.shutdown().await;
        directed.consensus.shutdown().await;
        if let Some(lanes) = &directed.lanes {
            lanes.quic.close(deadline).await;
            lanes.bulk.close(deadline).await;
        }
        directed.host.close_log().await;
    }
}

impl std::fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterHandle")
            .field("node_id", &self.inner.directed.me)
            .finish_non_exhaustive()
    }
}
