//! The actor mesh: finds and calls another node's actors, over one frame stream per pair of nodes.
//!
//! It opens and reopens `ractor_cluster` sessions, tracks which nodes are present, and exposes two report actors per node. It must never
//! carry data, because its queues are unbounded and a long message would delay all others.
//!
//! # Trust
//! The library's own handshake is not relied on for authentication. Streams come from a transport that has authenticated the
//! peer. The library always opens a port of its own; that port is bound to loopback, and sessions that arrive there are closed at
//! once.
//!
//! # Several nodes in one process
//! The library's names and groups are process-wide. Each node's actor therefore has a group named after the node, and is called
//! only through the session with that node, so that nodes that share a process, as in tests, stay separate.

mod node;
mod report;
mod stream;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use ractor::rpc::CallResult;
use ractor::{ActorId, ActorRef, pg};
use tokio::sync::{broadcast, watch};
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{ChildSpec, Deadline};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use self::node::{MeshActor, MeshMsg};
use self::report::ReportMsg;
use super::tls::ClusterName;
use crate::peer::{Callers, MessageStream, PeerMessage};

/// Presence events that wait for a slow listener.
const EVENTS_MAX: usize = 1024;

/// Builds a node's report of itself: a few kilobytes, immediately, from statistics already at hand.
pub type Reporter = Arc<dyn Fn() -> Bytes + Send + Sync>;

/// Makes a node's statistics: some kilobytes, within a bounded time.
pub type StatsReporter = dyn Fn() -> BoxFuture<'static, Bytes> + Send + Sync;

/// The startup configuration of the mesh.
#[derive(Clone)]
pub struct MeshPlan {
    /// The cluster's name; nodes of another cluster get no session.
    pub cluster: ClusterName,
    /// This node's id.
    pub node: NodeId,
    /// The QUIC transport that carries the streams.
    pub lane: Callers,
    /// Builds this node's report.
    pub reporter: Reporter,
    /// The clock for the mesh's timeouts.
    pub clock: Clock,
}

/// A peer's session began or ended. A lost session suggests a failure but never proves one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The peer's actors can be called.
    Seen(NodeId),
    /// The peer's actors can no longer be called.
    Lost(NodeId),
}

/// Why a peer gave no report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// There is no session with the peer.
    #[error("there is no session with the node")]
    Absent,
    /// The peer did not respond in time.
    #[error("the node did not answer in time")]
    Deadline,
    /// The peer's session or actor ended before it responded.
    #[error("the node disconnected during the request")]
    Lost,
}

impl ReportError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Absent => "report_absent",
            Self::Deadline => "report_deadline",
            Self::Lost => "report_lost",
        }
    }
}

/// A node's mesh, through which actors call actors on other nodes. Clones share one mesh.
#[derive(Clone)]
pub struct Mesh {
    shared: Arc<Shared>,
}

/// State that survives restarts of the mesh actor.
struct Shared {
    plan: MeshPlan,
    peers: watch::Sender<Arc<[NodeId]>>,
    instance: ArcSwapOption<MeshInstance>,
    /// The peers whose sessions are ready, and the sessions' numbers in `ractor_cluster`.
    ready: Mutex<BTreeMap<NodeId, u64>>,
    presence: broadcast::Sender<Presence>,
    /// The source of this node's statistics. The reference is weak, because the reporter holds the node that holds the mesh.
    stats: Mutex<Option<Weak<StatsReporter>>>,
}

struct MeshInstance {
    actor: ActorRef<MeshMsg>,
}

impl Shared {
    /// The name of the actor group in which a node's own actor is found.
    fn group(&self, node: NodeId) -> String {
        format!("ultrakv/{}/{node}", self.plan.cluster)
    }

    /// Where a node's statistics actor is found. The name carries the version of their format, so a node without that
    /// version is never called.
    fn stats_group(&self, node: NodeId) -> String {
        format!("{}/stats-v1", self.group(node))
    }

    /// This node's statistics; empty while nothing reports them.
    async fn stats(self: Arc<Self>) -> Bytes {
        let reporter = self.stats.lock().as_ref().and_then(Weak::upgrade);
        match reporter {
            Some(reporter) => reporter().await,
            None => Bytes::new(),
        }
    }

    /// Broadcasts a presence event. Having no subscriber is not an error.
    fn broadcast_presence(&self, presence: Presence) {
        drop(self.presence.send(presence));
    }

    fn seen(&self, node: NodeId, session: u64) {
        if self.ready.lock().insert(node, session).is_none() {
            self.broadcast_presence(Presence::Seen(node));
        }
    }

    fn lost(&self, node: NodeId, session: u64) {
        let mut ready = self.ready.lock();
        if ready.get(&node) == Some(&session) {
            ready.remove(&node);
            drop(ready);
            self.broadcast_presence(Presence::Lost(node));
        }
    }

    fn all_lost(&self) {
        let lost = std::mem::take(&mut *self.ready.lock());
        for node in lost.into_keys() {
            self.broadcast_presence(Presence::Lost(node));
        }
    }
}

impl Mesh {
    /// A mesh that begins when its actor is started; see [`Mesh::spec`].
    #[must_use]
    pub fn new(plan: MeshPlan) -> Self {
        Self {
            shared: Arc::new(Shared {
                plan,
                peers: watch::Sender::new(Arc::from([])),
                instance: ArcSwapOption::empty(),
                ready: Mutex::default(),
                presence: broadcast::Sender::new(EVENTS_MAX),
                stats: Mutex::default(),
            }),
        }
    }

    /// The actor to put under the supervisor `cluster`.
    #[must_use]
    pub fn spec(&self) -> ChildSpec {
        let shared = Arc::clone(&self.shared);
        ChildSpec::actor("mesh", "MeshActor", move |_| {
            (MeshActor::new(Arc::clone(&shared)), ())
        })
    }

    /// Sets the cluster's nodes; call it on each membership change. Of two nodes, the one with the lower id opens the stream.
    pub fn set_peers(&self, peers: impl Into<Arc<[NodeId]>>) {
        self.shared.peers.send_replace(peers.into());
    }

    /// Takes a stream of kind [`Kind::Mesh`] that a peer opened, until its end; for the node's responder.
    pub async fn accept(&self, peer: NodeId, first: PeerMessage, stream: Box<dyn MessageStream>) {
        if first.kind != Kind::Mesh || peer >= self.shared.plan.node {
            tracing::debug!(%peer, "ignored an unexpected mesh stream");
            return;
        }
        let Some(instance) = self.shared.instance.load_full() else {
            return;
        };
        let (io, forwarding) = stream::carry(peer, stream);
        // An actor that stops drops the other end, and the stream ends at once.
        if instance.actor.cast(MeshMsg::Accepted { peer, io }).is_ok() {
            forwarding.await;
        }
    }

    /// The nodes whose actors can be called now.
    #[must_use]
    pub fn present(&self) -> Vec<NodeId> {
        self.shared.ready.lock().keys().copied().collect()
    }

    /// Subscribes to presence events. A subscriber that lags by 1 024 events is notified of how many it missed.
    #[must_use]
    pub fn presence(&self) -> broadcast::Receiver<Presence> {
        self.shared.presence.subscribe()
    }

    /// Requests the reports of this node and of all nodes of [`Mesh::set_peers`] concurrently, and returns them in id order.
    pub async fn reports(&self, deadline: Deadline) -> Vec<(NodeId, Result<Bytes, ReportError>)> {
        let me = self.shared.plan.node;
        let mut nodes: Vec<NodeId> = self.shared.peers.borrow().to_vec();
        nodes.push(me);
        nodes.sort_unstable();
        nodes.dedup();
        let requests = nodes.into_iter().map(|node| async move {
            let report = if node == me {
                Ok((self.shared.plan.reporter)())
            } else {
                self.report(node, deadline).await
            };
            (node, report)
        });
        join_all(requests).await
    }

    /// Requests one node's report.
    ///
    /// # Errors
    /// If the node is not present or does not respond in time.
    pub async fn report(&self, node: NodeId, deadline: Deadline) -> Result<Bytes, ReportError> {
        self.call(node, self.shared.group(node), deadline).await
    }

    /// Serves other nodes' [`Mesh::ask_stats`] for as long as `reporter` exists.
    pub fn serve_stats(&self, reporter: Weak<StatsReporter>) {
        *self.shared.stats.lock() = Some(reporter);
    }

    /// Requests another node's statistics; they are empty while it has no reporter.
    ///
    /// # Errors
    /// As [`Mesh::ask`]. A node that is too old to report statistics is absent.
    pub async fn stats(&self, node: NodeId, deadline: Deadline) -> Result<Bytes, ReportError> {
        self.call(node, self.shared.stats_group(node), deadline)
            .await
    }

    async fn call(
        &self,
        node: NodeId,
        group: String,
        deadline: Deadline,
    ) -> Result<Bytes, ReportError> {
        let session = self.shared.ready.lock().get(&node).copied();
        let session = session.ok_or(ReportError::Absent)?;
        // Peers announce group members themselves, so trust only an actor from that node's own session.
        let found = pg::get_members(&group).into_iter();
        let mut found = found.filter(
            |actor| matches!(actor.get_id(), ActorId::Remote { node_id, .. } if node_id == session),
        );
        let actor: ActorRef<ReportMsg> = found.next().ok_or(ReportError::Absent)?.into();
        let left = self.shared.plan.clock.remaining(deadline);
        match actor.call(ReportMsg::Report, Some(left)).await {
            Ok(CallResult::Success(report)) => Ok(report.into()),
            Ok(CallResult::Timeout) => Err(ReportError::Deadline),
            Ok(CallResult::SenderError) | Err(_) => Err(ReportError::Lost),
        }
    }

    /// Starts the mesh actor without a supervisor.
    #[cfg(test)]
    pub(super) async fn start_alone(&self) -> ractor::ActorCell {
        let actor = MeshActor::new(Arc::clone(&self.shared));
        let started = ractor::Actor::spawn(None, actor, ()).await;
        started.unwrap().0.get_cell()
    }
}
