//! The mesh actor: owns the `ractor_cluster` node server, this node's report actors, and a session with each peer.
//!
//! It is never on the data path. If it or one of its children fails, all sessions end, and the restarted actor opens them again.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::ready;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, SupervisionEvent};
use ractor_cluster::node::{NodeConnectionMode, NodeServerSessionInformation};
use ractor_cluster::{NodeEventSubscription, NodeServer, NodeServerMessage};
use tokio::task::JoinHandle;
use ultrakv_actors::clock::Now;
use ultrakv_wire::NodeId;

use super::report::{REPORT_BYTES_MAX, ReportActor};
use super::stream::{SessionIo, carry, mesh_message, parse_label};
use super::{MeshInstance, Shared};

/// Interval between checks for missing sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for opening a stream.
const OPEN_WITHIN: Duration = Duration::from_secs(3);
/// The time within which a stream must become a mesh session, or be ended.
const READY_MS: u64 = 5_000;
/// A session that ends later than this after it was opened is reopened immediately.
const SETTLED_MS: u64 = 2_000;
/// Maximum size of a `ractor_cluster` message: a report plus overhead.
const FRAME_BYTES_MAX: u64 = 2 * 1024 * 1024;
const _: () = assert!(
    REPORT_BYTES_MAX < 2 * 1024 * 1024,
    "a report must fit a message"
);

pub(super) struct MeshActor {
    shared: Arc<Shared>,
}

/// The mesh actor's messages.
pub(super) enum MeshMsg {
    /// Check for missing sessions.
    CheckSessions,
    /// A peer opened a stream.
    Accepted { peer: NodeId, io: SessionIo },
    /// A stream that this node opened to a peer is now open.
    Opened { peer: NodeId, io: SessionIo },
    /// The mesh session with a peer can be used.
    Ready { peer: NodeId, session: u64 },
    /// The mesh session with a peer ended.
    Ended { peer: NodeId, session: u64 },
}

impl ractor::Message for MeshMsg {}

pub(super) struct MeshState {
    server: ActorRef<NodeServerMessage>,
    /// Streams that this node opened or is opening.
    opened: BTreeMap<NodeId, Opened>,
    _sessions: SessionsGuard,
}

struct Opened {
    task: JoinHandle<()>,
    since: Now,
    is_ready: bool,
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MeshActor {
    pub(super) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Closes stale streams and opens missing ones.
    fn check_sessions(&self, myself: &ActorRef<MeshMsg>, state: &mut MeshState) {
        let now = self.shared.plan.clock.now();
        let peers = Arc::clone(&self.shared.peers.borrow());
        state.opened.retain(|peer, opened| {
            let late = !opened.is_ready && now.0.saturating_sub(opened.since.0) > READY_MS;
            peers.contains(peer) && !opened.task.is_finished() && !late
        });
        for peer in peers.iter().copied() {
            if peer > self.shared.plan.node && !state.opened.contains_key(&peer) {
                let task = tokio::spawn(open(Arc::clone(&self.shared), myself.clone(), peer));
                let opened = Opened {
                    task,
                    since: now,
                    is_ready: false,
                };
                state.opened.insert(peer, opened);
            }
        }
    }
}

/// Opens a stream and carries it until it ends.
async fn open(shared: Arc<Shared>, mesh: ActorRef<MeshMsg>, peer: NodeId) {
    let deadline = shared.plan.clock.deadline(OPEN_WITHIN);
    let opened = shared
        .plan
        .lane
        .open(peer, mesh_message(Bytes::new()), deadline);
    match opened.await {
        Ok(stream) => {
            let (io, forwarding) = carry(peer, stream);
            if mesh.cast(MeshMsg::Opened { peer, io }).is_ok() {
                forwarding.await;
            }
        }
        Err(error) => tracing::debug!(%peer, %error, "failed to open a mesh session with a node"),
    }
}

impl Actor for MeshActor {
    type Msg = MeshMsg;
    type State = MeshState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        let plan = &self.shared.plan;
        // The same on every node of a cluster, and not a secret: the transport has already authenticated the peer.
        let cookie = format!("ultrakv mesh of {}", plan.cluster);
        let server = NodeServer::new(
            0,
            cookie,
            plan.node.to_string(),
            plan.cluster.to_string(),
            None,
            Some(NodeConnectionMode::Isolated),
        )
        .with_listen_addr(IpAddr::V4(Ipv4Addr::LOCALHOST))
        .with_max_inbound_frame_size(FRAME_BYTES_MAX);
        let (server, _) = Actor::spawn_linked(None, server, (), myself.get_cell()).await?;
        let reporter = Arc::clone(&plan.reporter);
        let shared = Arc::clone(&self.shared);
        let report = ReportActor {
            reporter: Arc::new(move || ready(reporter()).boxed()),
        };
        let group = self.shared.group(plan.node);
        Actor::spawn_linked(None, report, group, myself.get_cell()).await?;
        // Statistics wait for the shards, so they have their own actor.
        let stats = ReportActor {
            reporter: Arc::new(move || Arc::clone(&shared).stats().boxed()),
        };
        let group = self.shared.stats_group(plan.node);
        Actor::spawn_linked(None, stats, group, myself.get_cell()).await?;
        server.cast(NodeServerMessage::SubscribeToEvents {
            id: "mesh".to_owned(),
            subscription: Box::new(Events(myself.clone())),
        })?;
        Ok(MeshState {
            server,
            opened: BTreeMap::new(),
            _sessions: SessionsGuard {
                shared: Arc::clone(&self.shared),
                actor: myself.get_id(),
            },
        })
    }

    async fn post_start(
        &self,
        myself: ActorRef<Self::Msg>,
        _state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        self.shared.instance.store(Some(Arc::new(MeshInstance {
            actor: myself.clone(),
        })));
        // The timer ends with the actor.
        drop(myself.send_interval(CHECK_INTERVAL, || MeshMsg::CheckSessions));
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            MeshMsg::CheckSessions => self.check_sessions(&myself, state),
            MeshMsg::Accepted { peer, io } => {
                tracing::debug!(%peer, "accepted a mesh session");
                state
                    .server
                    .cast(NodeServerMessage::ConnectionOpenedExternal {
                        stream: Box::new(io),
                        is_server: true,
                    })?;
            }
            MeshMsg::Opened { peer, io } => {
                // A stream that was given up meanwhile ends when this end of it is dropped.
                if state.opened.contains_key(&peer) {
                    ractor_cluster::client_connect_external(&state.server, Box::new(io)).await?;
                }
            }
            MeshMsg::Ready { peer, session } => {
                if let Some(opened) = state.opened.get_mut(&peer) {
                    opened.is_ready = true;
                }
                self.shared.seen(peer, session);
            }
            MeshMsg::Ended { peer, session } => {
                self.shared.lost(peer, session);
                // A session that never became ready, or only briefly, waits for the next check, because a starting peer refuses some.
                let now = self.shared.plan.clock.now();
                let was_stable = |opened: &Opened| {
                    opened.is_ready && now.0.saturating_sub(opened.since.0) > SETTLED_MS
                };
                if state.opened.get(&peer).is_some_and(was_stable) {
                    self.check_sessions(&myself, state);
                }
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        _state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(_, error) => Err(error),
            SupervisionEvent::ActorTerminated(..) => Err("a mesh actor terminated".into()),
            _ => Ok(()),
        }
    }
}

/// Ends the sessions when the mesh actor stops, for whatever reason.
struct SessionsGuard {
    shared: Arc<Shared>,
    actor: ActorId,
}

impl Drop for SessionsGuard {
    fn drop(&mut self) {
        let instance = self.shared.instance.load_full();
        if instance.is_some_and(|instance| instance.actor.get_id() == self.actor) {
            self.shared.instance.store(None);
            self.shared.all_lost();
        }
    }
}

/// Forwards session events to the mesh actor. It runs on the library's own actor, so it does no other work.
struct Events(ActorRef<MeshMsg>);

impl Events {
    fn forward(&self, message: MeshMsg) {
        // A mesh that stopped has no sessions.
        drop(self.0.cast(message));
    }
}

impl NodeEventSubscription for Events {
    fn node_session_opened(&self, session: NodeServerSessionInformation) {
        if parse_label(&session.peer_addr).is_none() {
            tracing::warn!(
                code = "peer_unauthenticated",
                from = session.peer_addr,
                "closing a mesh session from an unauthenticated peer"
            );
            session
                .actor
                .stop(Some("no transport has authenticated it".to_owned()));
        }
    }

    fn node_session_disconnected(&self, session: NodeServerSessionInformation) {
        if let Some(peer) = parse_label(&session.peer_addr) {
            self.forward(MeshMsg::Ended {
                peer,
                session: session.node_id,
            });
        }
    }

    fn node_session_authenticated(&self, _session: NodeServerSessionInformation) {}

    fn node_session_ready(&self, session: NodeServerSessionInformation) {
        if let Some(peer) = parse_label(&session.peer_addr) {
            self.forward(MeshMsg::Ready {
                peer,
                session: session.node_id,
            });
        }
    }
}
