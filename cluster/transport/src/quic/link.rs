//! This node's outgoing connection to each peer: finds the peer's address, verifies its identity, and keeps the connection.
//!
//! A connection is dialled on first use, by one task at a time, and again after a backoff if that fails.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, VarInt};
use tokio::sync::{mpsc, watch};
use tokio::time::{interval, timeout};
use ultrakv_actors::clock::Now;
use ultrakv_actors::{BootId, Deadline};
use ultrakv_base::to_micros;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::incarnation::{MEMBER_THERE, Refusal};
use super::post::{self, Post};
use super::stream::{FrameReader, Outgoing, encode, open_frame, refused_by, write, write_reason};
use super::{QuicLimits, Shared, code};
use crate::address_book::{ConnectionChange, ConnectionEvent, Direction, PeerState};
use crate::backoff::Backoff;
use crate::hello::Hello;
use crate::peer::PeerError;
use crate::permits::Capacity;
use crate::tls::Identity;

/// The server name that TLS requires. It is not verified, because certificates name nodes.
const SERVER_NAME: &str = "ultrakv";
/// A connection that ends sooner counts as a failed dial, so that a peer that rejects this node is not hammered.
const SETTLED_MS: u64 = 2_000;
/// Interval at which a connection is checked for received packets.
const ACTIVITY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One peer, whether there is a connection or not.
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) calls: Arc<Capacity>,
    pub(super) posts: Arc<Capacity>,
    pub(super) inbound: AtomicUsize,
    pub(super) refusal: Mutex<Option<Refusal>>,
    last_received: AtomicU64,
    slot: Mutex<Slot>,
}

struct Slot {
    link: Link,
    backoff: Backoff,
    /// The address of the last connection, which is tried first.
    last_address: Option<SocketAddr>,
    /// The address from which the peer last dialled this node.
    source: Option<SocketAddr>,
}

#[derive(Default)]
enum Link {
    #[default]
    Idle,
    /// One task dials. Others wait until it drops the sender of `finished`.
    Dialling {
        finished: watch::Receiver<()>,
        posts: mpsc::Sender<Post>,
    },
    Up(Arc<Up>),
}

/// An established connection.
pub(super) struct Up {
    pub(super) connection: Connection,
    posts: mpsc::Sender<Post>,
    since: Now,
    hello: Hello,
}

impl Peer {
    pub(super) fn new(node: NodeId, limits: &QuicLimits) -> Self {
        Self {
            node,
            calls: Capacity::new(limits.calls_per_peer_max, limits.call_bytes_per_peer_max),
            posts: Capacity::new(limits.posts_per_peer_max, limits.post_bytes_per_peer_max),
            inbound: AtomicUsize::new(0),
            refusal: Mutex::default(),
            last_received: AtomicU64::new(0),
            slot: Mutex::new(Slot {
                link: Link::Idle,
                backoff: Backoff::new(limits.backoff_min, limits.backoff_max),
                last_address: None,
                source: None,
            }),
        }
    }

    /// Records that something was received from the peer.
    pub(super) fn last_received(&self, now: Now) {
        self.last_received.fetch_max(now.0, Ordering::Relaxed);
    }

    /// Records where the peer has dialled from. If it used to be reached where it dialled from, it has moved there.
    pub(super) fn dialled_from(&self, source: SocketAddr) {
        let source = canonical(source);
        let mut slot = self.slot.lock();
        let before = slot.source.replace(source);
        if before.is_some() && before == slot.last_address {
            slot.last_address = Some(source);
        }
    }

    pub(super) fn state(&self, now: Now) -> PeerState {
        let slot = self.slot.lock();
        let up = match &slot.link {
            Link::Up(up) => Some(up),
            _ => None,
        };
        let inbound = self.inbound.load(Ordering::Relaxed);
        let last_received = self.last_received.load(Ordering::Relaxed);
        PeerState {
            node: self.node,
            connected: up.is_some(),
            address: up.map(|up| up.connection.remote_address().to_string()),
            connected_ms: up.map(|up| now.0.saturating_sub(up.since.0)),
            inbound,
            rtt_us: up.map(|up| to_micros(up.connection.rtt())),
            heard_ms_ago: (last_received > 0).then(|| now.0.saturating_sub(last_received)),
            version: up.map(|up| up.hello.version.clone()),
            calls: self.calls.count(),
            failures: slot.backoff.failures(),
            last_error: slot.backoff.reason().cloned(),
            duplicate: self
                .refusal
                .lock()
                .and_then(|refusal| refusal.if_recent(now)),
        }
    }

    pub(super) fn connected(&self) -> Option<(BootId, SocketAddr)> {
        match &self.slot.lock().link {
            Link::Up(up) => Some((up.hello.boot, canonical(up.connection.remote_address()))),
            _ => None,
        }
    }

    /// Whether the peer seems unreachable: there is no connection after a failed dial, or nothing was received for longer than
    /// `silence_ms_max`. It does not query the connections, whose locks the transport may hold.
    pub(super) fn is_silent(&self, now: Now, silence_ms_max: u64) -> bool {
        let last_received = self.last_received.load(Ordering::Relaxed);
        if last_received > 0 && now.0.saturating_sub(last_received) > silence_ms_max {
            return true;
        }
        let slot = self.slot.lock();
        let is_connected =
            matches!(slot.link, Link::Up(_)) || self.inbound.load(Ordering::Relaxed) > 0;
        !is_connected && slot.backoff.failures() > 0
    }

    /// Ends the connection to the peer, if there is one.
    pub(super) fn close(&self, number: VarInt, reason: &str) {
        if let Link::Up(up) = &self.slot.lock().link {
            up.connection.close(number, reason.as_bytes());
        }
    }

    /// The connection to the peer, if it leads to another incarnation than this.
    pub(super) fn connection_to_other(&self, boot: BootId) -> Option<Connection> {
        match &self.slot.lock().link {
            Link::Up(up) if up.hello.boot != boot => Some(up.connection.clone()),
            _ => None,
        }
    }

    /// Whether the established connection leads to this address.
    fn up_at(&self, address: SocketAddr) -> bool {
        matches!(&self.slot.lock().link, Link::Up(up) if up.connection.remote_address() == address)
    }

    /// Returns the queue for one-way messages, and dials if there is no connection. Returns `None` during a backoff.
    pub(super) fn post_queue(self: &Arc<Self>, shared: &Arc<Shared>) -> Option<mpsc::Sender<Post>> {
        let mut slot = self.slot.lock();
        match &slot.link {
            Link::Up(up) => return Some(up.posts.clone()),
            Link::Dialling { posts, .. } => return Some(posts.clone()),
            Link::Idle => {}
        }
        if slot.backoff.pause_reason(shared.clock.now()).is_some() {
            return None;
        }
        let (posts, _) = self.start_dialling(&mut slot, shared);
        Some(posts)
    }

    fn start_dialling(
        self: &Arc<Self>,
        slot: &mut Slot,
        shared: &Arc<Shared>,
    ) -> (mpsc::Sender<Post>, watch::Receiver<()>) {
        let (posts, queue) = mpsc::channel(shared.limits.posts_per_peer_max);
        let (done, finished) = watch::channel(());
        slot.link = Link::Dialling {
            finished: finished.clone(),
            posts: posts.clone(),
        };
        let peer = Arc::clone(self);
        let shared = Arc::clone(shared);
        let sender = posts.clone();
        let last_address = slot.last_address;
        let is_heard = self.inbound.load(Ordering::Relaxed) > 0;
        let source = slot.source.filter(|_| is_heard);
        shared.runtime.clone().spawn(async move {
            let dialled = dial(&shared, peer.node, last_address, source).await;
            peer.dialled(&shared, dialled, sender, queue);
            drop(done);
        });
        (posts, finished)
    }

    fn dialled(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        dialled: Result<(Connection, Hello), String>,
        posts: mpsc::Sender<Post>,
        mut queue: mpsc::Receiver<Post>,
    ) {
        match dialled {
            Ok((connection, hello)) => self.install(shared, connection, hello, posts, queue),
            Err(reason) => {
                tracing::debug!(peer = %self.node, reason, "a node is unreachable");
                let mut slot = self.slot.lock();
                slot.link = Link::Idle;
                slot.backoff.failed(&shared.clock, reason);
                drop(slot);
                shared
                    .meters
                    .posts_dropped
                    .increment(post::drain(&mut queue));
            }
        }
    }

    fn install(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        connection: Connection,
        hello: Hello,
        posts: mpsc::Sender<Post>,
        queue: mpsc::Receiver<Post>,
    ) {
        let now = shared.clock.now();
        self.last_received(now);
        let up = Arc::new(Up {
            connection,
            posts,
            since: now,
            hello,
        });
        let mut slot = self.slot.lock();
        slot.last_address = Some(canonical(up.connection.remote_address()));
        slot.link = Link::Up(Arc::clone(&up));
        drop(slot);
        tokio::spawn(post::write_all(
            Arc::clone(shared),
            up.connection.clone(),
            queue,
        ));
        tokio::spawn(Arc::clone(self).monitor(Arc::clone(shared), up));
    }

    /// Monitors a connection until it ends.
    async fn monitor(self: Arc<Self>, shared: Arc<Shared>, up: Arc<Up>) {
        shared.meters.connections_out.increment(1.0);
        shared.broadcast_event(ConnectionEvent {
            node: self.node,
            direction: Direction::Out,
            change: ConnectionChange::Up,
        });
        let ended = track_activity(&shared, &self, &up.connection).await;
        let reason = code::reason(&ended);
        self.ended(&shared, &up, &reason);
        shared.meters.connections_out.decrement(1.0);
        shared.broadcast_event(ConnectionEvent {
            node: self.node,
            direction: Direction::Out,
            change: ConnectionChange::Down { reason },
        });
    }

    /// Forgets a connection that has ended. Only the first call for it has an effect.
    pub(super) fn ended(&self, shared: &Shared, up: &Arc<Up>, reason: &str) {
        let mut slot = self.slot.lock();
        if !matches!(&slot.link, Link::Up(present) if Arc::ptr_eq(present, up)) {
            return;
        }
        slot.link = Link::Idle;
        if shared.clock.now().0.saturating_sub(up.since.0) < SETTLED_MS {
            slot.backoff.failed(&shared.clock, reason.to_owned());
        } else {
            slot.backoff.ended(reason.to_owned());
        }
    }
}

/// Records when packets are received on a connection, until it ends.
pub(super) async fn track_activity(
    shared: &Shared,
    peer: &Peer,
    connection: &Connection,
) -> ConnectionError {
    let mut ticks = interval(ACTIVITY_POLL_INTERVAL);
    let mut seen = 0;
    loop {
        tokio::select! {
            ended = connection.closed() => return ended,
            _ = ticks.tick() => {
                let packets = connection.stats().udp_rx.datagrams;
                if packets != seen {
                    seen = packets;
                    peer.last_received(shared.clock.now());
                }
            }
        }
    }
}

/// The connection to a peer; dials, and waits for it until the deadline.
pub(super) async fn connected(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    deadline: Deadline,
) -> Result<Arc<Up>, PeerError> {
    let unreachable = |reason: &str| PeerError::Unreachable {
        peer: peer.node,
        reason: reason.to_owned(),
    };
    loop {
        if shared.is_stopping() {
            return Err(unreachable("this node is stopping"));
        }
        let mut finished = {
            let mut slot = peer.slot.lock();
            match &slot.link {
                Link::Up(up) => return Ok(Arc::clone(up)),
                Link::Dialling { finished, .. } => finished.clone(),
                Link::Idle if peer.node == shared.me() => {
                    return Err(unreachable("that is this node itself"));
                }
                Link::Idle => match slot.backoff.pause_reason(shared.clock.now()) {
                    Some(reason) => return Err(unreachable(&reason)),
                    None => peer.start_dialling(&mut slot, shared).1,
                },
            }
        };
        let left = shared.clock.remaining(deadline);
        // The dialling task signals completion by dropping its sender.
        if timeout(left, finished.changed()).await.is_err() {
            return Err(unreachable("no connection in time"));
        }
    }
}

/// A socket that takes both kinds of address reports those of IPv4 in the form of IPv6.
pub(super) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Tries a node's addresses one after the other.
async fn dial(
    shared: &Arc<Shared>,
    node: NodeId,
    last_address: Option<SocketAddr>,
    source: Option<SocketAddr>,
) -> Result<(Connection, Hello), String> {
    let mut addresses = shared.book.addresses(node);
    let listed = addresses.clone();
    // A restarted container has a new address, while DNS caches keep the old one for half a minute. Another port means a proxy.
    if let Some(source) = source
        && addresses.iter().any(|it| it.port() == source.port())
        && !addresses.contains(&source)
    {
        addresses.push(source);
        shared.book.report_unreachable(node);
    }
    // Try the last working address first, if it is still among them.
    if let Some(at) = addresses
        .iter()
        .position(|address| Some(*address) == last_address)
    {
        addresses.swap(0, at);
    }
    let mut reason = "no address is known".to_owned();
    for address in addresses {
        match handshake(shared, address, Some(node)).await {
            Ok((_, connection, hello)) => return Ok((connection, hello)),
            Err(error) if listed.contains(&address) => reason = format!("{address}: {error}"),
            // Behind NAT the source leads nowhere, which would hide the true cause.
            Err(_) => {}
        }
    }
    shared.book.report_unreachable(node);
    Err(reason)
}

/// Connects to an address and exchanges hellos, so that a peer refuses this node before any request is sent.
pub(super) async fn handshake(
    shared: &Arc<Shared>,
    address: SocketAddr,
    expected: Option<NodeId>,
) -> Result<(NodeId, Connection, Hello), String> {
    let limit = shared.limits.handshake_within;
    let reached = timeout(limit, async {
        let connecting = shared
            .endpoint
            .connect_with(shared.client.clone(), address, SERVER_NAME)
            .map_err(|error| error.to_string())?;
        let connection = connecting.await.map_err(|error| code::reason(&error))?;
        let node = peer_node(&shared.identity, &connection)?;
        if expected.is_some_and(|expected| expected != node) {
            let reason = format!("node {node} answered instead");
            connection.close(code::UNEXPECTED_NODE, b"another node was meant");
            return Err(reason);
        }
        if node == shared.me() {
            connection.close(code::UNEXPECTED_NODE, b"a node cannot connect to itself");
            return Err("that is this node itself".to_owned());
        }
        let hello = greet(shared, &connection, node).await;
        let hello = hello.inspect_err(|_| connection.close(code::NO_HELLO, b"no hello"))?;
        Ok((node, connection, hello))
    });
    let reached = reached.await;
    let reached = reached.unwrap_or_else(|_| Err("no answer in time".to_owned()));
    reached.inspect_err(|_| shared.meters.handshake_failed("lane_dial"))
}

/// The node of a connection's certificate.
pub(super) fn peer_node(identity: &Identity, connection: &Connection) -> Result<NodeId, String> {
    let certificates = connection.peer_identity();
    let certificates = certificates.and_then(|certificates| {
        certificates
            .downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>()
            .ok()
    });
    let certificates =
        certificates.ok_or_else(|| "the peer presented no certificate".to_owned())?;
    identity
        .peer(&certificates)
        .map_err(|error| error.to_string())
}

async fn greet(
    shared: &Arc<Shared>,
    connection: &Connection,
    node: NodeId,
) -> Result<Hello, String> {
    let request = shared.next_request();
    let message = shared.hello.to_message(Kind::Hello);
    let message = message.and_then(|message| encode(shared, request, &message));
    let message = message.map_err(|error| error.to_string())?;
    let opened = connection.open_bi().await;
    let (send, recv) = opened.map_err(|error| code::reason(&error))?;
    let mut send = Outgoing::new(send);
    let written = write(&mut send.send, message).await;
    written.map_err(|error| write_reason(&error))?;
    send.finish();
    let frame = FrameReader::new(recv).next().await;
    let frame = frame.map_err(|fault| fault.for_peer(node).to_string())?;
    let frame = frame.ok_or_else(|| "the peer sent no hello".to_owned())?;
    let opened = open_frame(shared, connection, node, frame);
    let (_, response) = opened.map_err(|error| error.to_string())?;
    if response.kind == Kind::Refusal {
        let error = refused_by(node, &response);
        if matches!(&error, PeerError::Refused { refused, .. } if refused.code == MEMBER_THERE)
            && !shared.was_refused.swap(true, Ordering::Relaxed)
        {
            tracing::error!(code = MEMBER_THERE, %error, "this node is a duplicate of a running member");
        }
        return Err(error.to_string());
    }
    response
        .header::<Hello>()
        .map_err(|error| error.to_string())
}

/// Connects to an address whose node is unknown, and keeps the connection for that node unless it already has one.
pub(super) async fn introduce(
    shared: &Arc<Shared>,
    address: SocketAddr,
    deadline: Deadline,
) -> Result<NodeId, PeerError> {
    let known = shared
        .peers
        .read()
        .values()
        .find(|peer| peer.up_at(address))
        .map(|peer| peer.node);
    if let Some(node) = known {
        return Ok(node);
    }
    let unreachable = |reason: String| PeerError::Unreachable {
        peer: NodeId::default(),
        reason: format!("{address}: {reason}"),
    };
    if shared.is_stopping() {
        return Err(unreachable("this node is stopping".to_owned()));
    }
    let reached = timeout(shared.clock.remaining(deadline), async {
        // The semaphore is never closed; if it were, one dial more does no harm.
        let _permit = shared.introductions.acquire().await;
        handshake(shared, address, None).await
    });
    let reached = reached.await;
    let reached = reached.unwrap_or_else(|_| Err("no connection in time".to_owned()));
    let (node, connection, hello) = reached.map_err(unreachable)?;
    let peer = shared.peer(node);
    let has_connection = {
        let slot = peer.slot.lock();
        matches!(slot.link, Link::Up(_) | Link::Dialling { .. })
    };
    if has_connection {
        connection.close(code::SUPERSEDED, b"there is a connection already");
        return Ok(node);
    }
    let (posts, queue) = mpsc::channel(shared.limits.posts_per_peer_max);
    peer.install(shared, connection, hello, posts, queue);
    Ok(node)
}
