//! The server side of the QUIC transport: admits peers' connections, and limits their number and their work in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use quinn::{Connection, Incoming};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use ultrakv_actors::BootId;
use ultrakv_base::to_usize;
use ultrakv_wire::NodeId;

use super::link::{Peer, peer_node, track_activity};
use super::{QuicLimits, Shared, code, handler, post};
use crate::address_book::{ConnectionChange, ConnectionEvent, Direction};
use crate::handshakes::{HandshakeLimit, HandshakePermit};

/// The incoming connections and their limits.
pub(super) struct Inbound {
    pub(super) connections: Arc<Semaphore>,
    handshakes: Arc<HandshakeLimit>,
    per_peer_max: usize,
    held: Mutex<BTreeMap<NodeId, Vec<Held>>>,
    in_flight: Arc<InFlight>,
}

struct Held {
    connection: Connection,
    /// The incarnation that dialled it, once that is admitted.
    boot: Option<BootId>,
}

/// Counts the requests that are being handled.
#[derive(Default)]
struct InFlight {
    count: AtomicUsize,
    zero: Notify,
}

/// Counts a request while it is being served.
pub(super) struct InFlightGuard(Arc<InFlight>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.zero.notify_waiters();
        }
    }
}

impl Inbound {
    pub(super) fn new(limits: &QuicLimits) -> Self {
        Self {
            connections: Arc::new(Semaphore::new(limits.connections_max)),
            handshakes: HandshakeLimit::new(limits.handshakes_max),
            per_peer_max: limits.connections_per_peer_max,
            held: Mutex::default(),
            in_flight: Arc::default(),
        }
    }

    pub(super) fn begin(&self) -> InFlightGuard {
        self.in_flight.count.fetch_add(1, Ordering::AcqRel);
        InFlightGuard(Arc::clone(&self.in_flight))
    }

    /// Waits until no request is being served.
    pub(super) async fn idle(&self) {
        loop {
            let mut zero = std::pin::pin!(self.in_flight.zero.notified());
            // Register for the notification before checking the count, so that no wakeup is missed.
            zero.as_mut().enable();
            if self.in_flight.count.load(Ordering::Acquire) == 0 {
                return;
            }
            zero.await;
        }
    }

    /// Whether any peer has a connection.
    pub(super) fn is_used(&self) -> bool {
        !self.held.lock().is_empty()
    }

    /// Closes a peer's incoming connections.
    pub(super) fn close(&self, node: NodeId, reason: &str) {
        for held in self.held.lock().get(&node).into_iter().flatten() {
            held.connection.close(code::FORGOTTEN, reason.as_bytes());
        }
    }

    pub(super) fn set_boot(&self, node: NodeId, connection: &Connection, boot: BootId) {
        for held in self.held.lock().get_mut(&node).into_iter().flatten() {
            if held.connection.stable_id() == connection.stable_id() {
                held.boot = Some(boot);
            }
        }
    }

    /// The connections that other incarnations of a peer have dialled.
    pub(super) fn of_others(&self, node: NodeId, boot: BootId) -> Vec<Connection> {
        let held = self.held.lock();
        let of_peer = held.get(&node).into_iter().flatten();
        let others = of_peer.filter(|held| held.boot.is_some_and(|it| it != boot));
        others.map(|held| held.connection.clone()).collect()
    }

    /// Registers a connection. At the limit it closes the peer's oldest, since a peer that dials again has given that up. One that
    /// is not admitted goes first, so that a duplicate cannot displace the original.
    fn enter(&self, node: NodeId, connection: &Connection) {
        let mut held = self.held.lock();
        let of_peer = held.entry(node).or_default();
        if of_peer.len() >= self.per_peer_max {
            let unadmitted = of_peer.iter().position(|held| held.boot.is_none());
            let oldest = of_peer.remove(unadmitted.unwrap_or(0));
            oldest
                .connection
                .close(code::SUPERSEDED, b"there are newer connections");
        }
        of_peer.push(Held {
            connection: connection.clone(),
            boot: None,
        });
    }

    fn leave(&self, node: NodeId, connection: &Connection) {
        let mut held = self.held.lock();
        if let Some(of_peer) = held.get_mut(&node) {
            of_peer.retain(|one| one.connection.stable_id() != connection.stable_id());
            if of_peer.is_empty() {
                held.remove(&node);
            }
        }
    }
}

/// Accepts connections until the endpoint is closed.
pub(super) async fn accept(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let is_verified = incoming.remote_address_validated();
        let from = incoming.remote_address().ip();
        let Some(permit) = shared.inbound.handshakes.enter(from, is_verified) else {
            if !is_verified && incoming.may_retry() {
                shared.meters.handshake_failed("lane_unproven_address");
                if let Err(error) = incoming.retry() {
                    error.into_incoming().ignore();
                }
                continue;
            }
            shared.meters.handshake_failed("lane_handshakes_full");
            // Ignoring costs nothing, and a real peer retries.
            incoming.ignore();
            continue;
        };
        tokio::spawn(admit(Arc::clone(&shared), incoming, permit));
    }
}

/// Completes a handshake within its timeout, then serves the connection until it ends.
async fn admit(shared: Arc<Shared>, incoming: Incoming, handshake: HandshakePermit) {
    let from = incoming.remote_address();
    let refuse = |label: &'static str, reason: &str| {
        shared.meters.handshake_failed(label);
        tracing::debug!(%from, reason, "an incoming connection failed");
    };
    let connecting = match incoming.accept() {
        Ok(connecting) => connecting,
        Err(error) => return refuse("lane_handshake", &code::reason(&error)),
    };
    let connection = match timeout(shared.limits.handshake_within, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return refuse("lane_handshake", &code::reason(&error)),
        Err(_) => return refuse("lane_handshake_slow", "the handshake took too long"),
    };
    let node = match peer_node(&shared.identity, &connection) {
        Ok(node) => node,
        Err(reason) => {
            connection.close(code::WRONG_NODE, reason.as_bytes());
            return refuse("lane_identity", &reason);
        }
    };
    if node == shared.me() {
        connection.close(code::UNEXPECTED_NODE, b"a node cannot connect to itself");
        return refuse(
            "lane_self",
            "the peer presented this node's own certificate",
        );
    }
    let permits = Arc::clone(&shared.inbound.connections);
    let Ok(_connection_permit) = permits.try_acquire_owned() else {
        connection.close(code::TOO_MANY, b"too many connections");
        return refuse("lane_connections_full", "the connection limit is reached");
    };
    drop(handshake);
    serve(shared, connection, node).await;
}

async fn serve(shared: Arc<Shared>, connection: Connection, node: NodeId) {
    let peer = shared.peer(node);
    peer.last_received(shared.clock.now());
    peer.inbound.fetch_add(1, Ordering::Relaxed);
    shared.inbound.enter(node, &connection);
    shared.meters.connections_in.increment(1.0);
    shared.broadcast_event(ConnectionEvent {
        node,
        direction: Direction::In,
        change: ConnectionChange::Up,
    });
    let served = Arc::new(InboundConnection {
        streams: Arc::new(Semaphore::new(shared.limits.streams_per_connection_max)),
        shared: Arc::clone(&shared),
        connection: connection.clone(),
        peer: Arc::clone(&peer),
    });
    let ended = tokio::select! {
        ended = track_activity(&shared, &peer, &connection) => ended,
        ended = requests(&served) => ended,
        ended = posts(&served) => ended,
    };
    shared.inbound.leave(node, &connection);
    peer.inbound.fetch_sub(1, Ordering::Relaxed);
    shared.meters.connections_in.decrement(1.0);
    shared.broadcast_event(ConnectionEvent {
        node,
        direction: Direction::In,
        change: ConnectionChange::Down {
            reason: code::reason(&ended),
        },
    });
}

/// A connection that a peer dialled.
pub(super) struct InboundConnection {
    pub(super) shared: Arc<Shared>,
    pub(super) connection: Connection,
    pub(super) peer: Arc<Peer>,
    pub(super) streams: Arc<Semaphore>,
}

async fn requests(served: &Arc<InboundConnection>) -> quinn::ConnectionError {
    let shared = &served.shared;
    let permits = to_usize(shared.limits.requests_per_connection_max);
    // The transport bounds streams; a peer that opens and resets them must not have more tasks than streams.
    let permits = Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
    loop {
        // The semaphore is never closed. Without a permit, the next request would merely be unlimited.
        let permit = Arc::clone(&permits).acquire_owned().await.ok();
        match served.connection.accept_bi().await {
            Ok((send, recv)) => {
                tokio::spawn(handler::serve_request(
                    Arc::clone(served),
                    send,
                    recv,
                    permit,
                ));
            }
            Err(ended) => return ended,
        }
    }
}

async fn posts(served: &Arc<InboundConnection>) -> quinn::ConnectionError {
    loop {
        match served.connection.accept_uni().await {
            Ok(recv) => {
                tokio::spawn(post::read_all(
                    Arc::clone(&served.shared),
                    served.connection.clone(),
                    served.peer.node,
                    recv,
                ));
            }
            Err(ended) => return ended,
        }
    }
}
