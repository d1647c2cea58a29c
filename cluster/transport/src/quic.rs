//! The QUIC transport for small messages: one endpoint per node, which implements [`Caller`] and calls a [`Responder`].
//!
//! It manages connections, and the limits and deadlines of requests, one-way messages (*posts*) and streams.
//!
//! # Connections
//! Each side dials its own connection: a node sends requests on the one that it dialled, and responds on the one that the peer
//! dialled. The second connection costs a few kilobytes and two keep-alives a second per pair. In return, simultaneous dials need
//! no tie-break, and peers notice a node that cannot be dialled, which its own outgoing connection would otherwise hide.
//!
//! # Shape
//! A request is a bidirectional stream with one frame in each direction; the response is an `Answer` or a `Refusal`. Posts are
//! frames on one long-lived unidirectional stream. A frame stream is a bidirectional stream whose request ids have the top bit
//! set.

mod call;
mod code;
pub(crate) mod endpoint;
mod handler;
mod incarnation;
mod link;
mod post;
mod serve;
mod stream;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use quinn::{ClientConfig, Endpoint};
use tokio::sync::{Semaphore, broadcast};
use tokio::time::timeout;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{BootId, Deadline};
use ultrakv_wire::NodeId;

pub use self::incarnation::Incarnations;
use self::link::Peer;
use super::address_book::{AddressBook, ConnectionEvent, PeerState, TransportError};
use super::hello::Hello;
use super::telemetry::TransportMetrics;
use super::tls::Identity;
use crate::peer::{Caller, MessageStream, PeerError, PeerMessage, Responder};

/// Events buffered for a slow subscriber: enough for each connection of a large cluster once.
const EVENTS_MAX: usize = 1024;
/// Connections to addresses whose node is not known yet that may be dialled at once.
const INTRODUCTIONS_MAX: usize = 8;

/// The limits of a QUIC transport.
#[derive(Clone, Copy, Debug)]
pub struct QuicLimits {
    /// The most incoming connections that all peers together may hold.
    pub connections_max: usize,
    /// The most incoming connections from one peer. A new one replaces the oldest.
    pub connections_per_peer_max: usize,
    /// The most concurrent handshakes with unauthenticated peers. Above half of it, a peer must validate its address. One address may use
    /// at most a quarter.
    pub handshakes_max: usize,
    /// Handshake timeout, on either side. When dialling, it applies to each address.
    pub handshake_within: Duration,
    /// The shortest pause after a dial that failed; it doubles with each.
    pub backoff_min: Duration,
    /// The longest pause after a dial that failed.
    pub backoff_max: Duration,
    /// The most outgoing requests in flight to one peer.
    pub calls_per_peer_max: usize,
    /// The limit on the bytes of the outgoing requests in flight to one peer.
    pub call_bytes_per_peer_max: usize,
    /// The most one-way messages queued for one peer.
    pub posts_per_peer_max: usize,
    /// The limit on the bytes of the one-way messages queued for one peer.
    pub post_bytes_per_peer_max: usize,
    /// The most incoming requests per connection that are being received or served.
    pub requests_per_connection_max: u32,
    /// Streams of frames that one connection may have open.
    pub streams_per_connection_max: usize,
    /// The limit on the bytes of incoming requests longer than 16 KiB that are being received or served, over all peers.
    pub request_bytes_max: usize,
    /// Timeout for receiving a whole request.
    pub read_within: Duration,
    /// Timeout for producing a response, and again for sending it.
    pub answer_within: Duration,
    /// The longest time that a stream of frames waits for a peer that does not read.
    pub stall_within: Duration,
    /// Keep-alive interval of an idle connection.
    pub keep_alive: Duration,
    /// A connection ends after this long without any packet.
    pub idle: Duration,
    /// The requested size of each socket buffer. The system may grant less.
    pub socket_buffer_bytes: usize,
    /// The largest packet that is tried. Ten packets go to the kernel at once and must fit 65 507 bytes.
    pub packet_bytes_max: u16,
}

impl Default for QuicLimits {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            connections_per_peer_max: 4,
            handshakes_max: 128,
            handshake_within: Duration::from_secs(2),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            calls_per_peer_max: 1024,
            call_bytes_per_peer_max: 64 * 1024 * 1024,
            posts_per_peer_max: 4096,
            post_bytes_per_peer_max: 8 * 1024 * 1024,
            requests_per_connection_max: 1024,
            streams_per_connection_max: 16,
            request_bytes_max: 256 * 1024 * 1024,
            read_within: Duration::from_secs(10),
            answer_within: Duration::from_secs(30),
            stall_within: Duration::from_secs(30),
            keep_alive: Duration::from_secs(1),
            idle: Duration::from_secs(3),
            socket_buffer_bytes: 8 * 1024 * 1024,
            packet_bytes_max: 6_500,
        }
    }
}

/// The startup configuration of a QUIC transport.
pub struct QuicPlan {
    /// The certificates that the node presents and trusts.
    pub identity: Identity,
    /// This node's incarnation.
    pub boot: BootId,
    /// Where to listen; port 0 takes a free one.
    pub bind: SocketAddr,
    /// The QUIC transport's limits and timeouts.
    pub limits: QuicLimits,
    /// The clock for the transport's timeouts.
    pub clock: Clock,
}

/// A node's QUIC transport. Clones share one transport, which ends with the last of them or with [`QuicTransport::close`].
#[derive(Clone)]
pub struct QuicTransport {
    shared: Arc<Shared>,
    _close_guard: Arc<CloseGuard>,
}

/// State shared by all tasks of the transport.
struct Shared {
    identity: Identity,
    hello: Hello,
    limits: QuicLimits,
    clock: Clock,
    endpoint: Endpoint,
    client: ClientConfig,
    responder: Arc<dyn Responder>,
    book: Arc<dyn AddressBook>,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    events: broadcast::Sender<ConnectionEvent>,
    meters: TransportMetrics,
    requests: AtomicU64,
    stopping: AtomicBool,
    /// Whether a peer has refused this node as a duplicate, which is logged once.
    was_refused: AtomicBool,
    /// Budget for long incoming requests, in kibibytes.
    request_budget: Arc<Semaphore>,
    introductions: Semaphore,
    inbound: serve::Inbound,
    /// The runtime on which the transport was started. Connections run there whichever thread caused them, so that client load cannot delay
    /// Raft.
    runtime: tokio::runtime::Handle,
}

impl Shared {
    fn me(&self) -> NodeId {
        self.identity.node()
    }

    fn next_request(&self) -> u64 {
        // Wrapping after 2^63 requests cannot collide with one that is still in flight.
        self.requests.fetch_add(1, Ordering::Relaxed) & !stream::STREAM_BIT
    }

    fn peer(&self, node: NodeId) -> Arc<Peer> {
        if let Some(peer) = self.peers.read().get(&node) {
            return Arc::clone(peer);
        }
        let mut peers = self.peers.write();
        let peer = peers
            .entry(node)
            .or_insert_with(|| Arc::new(Peer::new(node, &self.limits)));
        Arc::clone(peer)
    }

    /// Broadcasts a connection event. Having no subscriber is not an error.
    fn broadcast_event(&self, event: ConnectionEvent) {
        drop(self.events.send(event));
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

/// Closes the endpoint when the transport's last clone is dropped. The tasks hold only the shared state.
struct CloseGuard {
    endpoint: Endpoint,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.endpoint.close(code::STOPPED, b"the node stops");
    }
}

impl QuicTransport {
    /// Starts the transport: listens, and serves requests through the responder.
    ///
    /// # Errors
    /// If the port cannot be bound, or an underlying library rejects the settings.
    pub fn start(
        plan: QuicPlan,
        responder: Arc<dyn Responder>,
        book: Arc<dyn AddressBook>,
    ) -> Result<Self, TransportError> {
        let QuicPlan {
            identity,
            boot,
            bind,
            limits,
            clock,
        } = plan;
        let (endpoint, client) = endpoint::make(&identity, bind, &limits)?;
        let kibibytes = limits.request_bytes_max / stream::KIBIBYTE;
        let shared = Arc::new(Shared {
            hello: Hello::new(boot),
            identity,
            clock,
            client,
            responder,
            book,
            peers: RwLock::default(),
            events: broadcast::Sender::new(EVENTS_MAX),
            meters: TransportMetrics::new("quic"),
            requests: AtomicU64::new(1),
            stopping: AtomicBool::new(false),
            was_refused: AtomicBool::new(false),
            request_budget: Arc::new(Semaphore::new(kibibytes.min(Semaphore::MAX_PERMITS))),
            introductions: Semaphore::new(INTRODUCTIONS_MAX),
            inbound: serve::Inbound::new(&limits),
            runtime: tokio::runtime::Handle::current(),
            endpoint: endpoint.clone(),
            limits,
        });
        tokio::spawn(serve::accept(Arc::clone(&shared)));
        Ok(Self {
            shared,
            _close_guard: Arc::new(CloseGuard { endpoint }),
        })
    }

    /// The listen address.
    ///
    /// # Errors
    /// If the operating system cannot report it.
    pub fn local_addr(&self) -> Result<SocketAddr, std::io::Error> {
        self.shared.endpoint.local_addr()
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.me()
    }

    /// The certificates that this node presents and trusts.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// Sends a request to the node at an address, and returns its id with the response. Used to join through a seed.
    ///
    /// # Errors
    /// As [`Caller::call`]. Until the peer's id is known, errors name node 0 and give the address in their reason.
    #[cfg(test)]
    pub(crate) async fn call_address(
        &self,
        address: SocketAddr,
        request: PeerMessage,
        deadline: Deadline,
    ) -> Result<(NodeId, PeerMessage), PeerError> {
        let node = link::introduce(&self.shared, address, deadline).await?;
        let response = call::call(&self.shared, node, request, deadline).await?;
        Ok((node, response))
    }

    /// Connects to the node at an address and returns its id, by which it can be called from then on.
    pub async fn introduce(
        &self,
        address: SocketAddr,
        deadline: Deadline,
    ) -> Result<NodeId, PeerError> {
        link::introduce(&self.shared, address, deadline).await
    }

    /// The state of every peer contacted so far, for status reports.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerState> {
        let peers: Vec<Arc<Peer>> = self.shared.peers.read().values().map(Arc::clone).collect();
        let now = self.shared.clock.now();
        peers.iter().map(|peer| peer.state(now)).collect()
    }

    /// The incarnation and the address of a peer to which this node has an outgoing connection.
    #[must_use]
    pub fn connected(&self, node: NodeId) -> Option<(BootId, SocketAddr)> {
        let peer = self.shared.peers.read().get(&node).map(Arc::clone)?;
        peer.connected()
    }

    /// Whether a known peer seems unreachable, or has sent nothing for `silence_ms_max`. Very cheap, because it is called for every
    /// block that other nodes hold.
    #[must_use]
    pub fn is_silent(&self, node: NodeId, silence_ms_max: u64) -> bool {
        let now = self.shared.clock.now();
        let peers = self.shared.peers.read();
        let peer = peers.get(&node);
        peer.is_some_and(|peer| peer.is_silent(now, silence_ms_max))
    }

    /// The number of incoming connections, and its limit.
    #[must_use]
    pub fn inbound_connections(&self) -> (usize, usize) {
        let max = self.shared.limits.connections_max;
        (
            max - self.shared.inbound.connections.available_permits(),
            max,
        )
    }

    /// Closes all connections with a former member and forgets it.
    pub fn forget(&self, node: NodeId) {
        let peer = self.shared.peers.write().remove(&node);
        if let Some(peer) = peer {
            peer.close(code::FORGOTTEN, "no member any more");
        }
        self.shared.inbound.close(node, "no member any more");
    }

    /// Subscribes to connection events. A subscriber that lags by 1 024 events is notified of how many it missed.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<ConnectionEvent> {
        self.shared.events.subscribe()
    }

    /// Stops the transport: refuses new requests, waits until the deadline for those being served, then ends every connection.
    pub async fn close(&self, deadline: Deadline) {
        let shared = &self.shared;
        shared.stopping.store(true, Ordering::Release);
        shared.endpoint.set_server_config(None);
        let left = shared.clock.remaining(deadline);
        // A caller without a response by then sees its connection end.
        drop(timeout(left, shared.inbound.idle()).await);
        // A response written just before the shutdown began did not wait for its acknowledgement.
        if shared.inbound.is_used() {
            tokio::time::sleep(CLOSE_GRACE).await;
        }
        shared.endpoint.close(code::STOPPED, b"the node stops");
        // Peers that miss the close find out by their idle timeout.
        let left = shared.clock.remaining(deadline).max(CLOSE_GRACE);
        drop(timeout(left, shared.endpoint.wait_idle()).await);
    }
}

/// Time for peers to receive the last responses and the connection close, even after the deadline.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_millis(100);

impl Caller for QuicTransport {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        call::call(&self.shared, peer, request, deadline).boxed()
    }

    fn post(&self, peer: NodeId, message: PeerMessage) -> bool {
        post::post(&self.shared, peer, message)
    }

    fn open(
        &self,
        peer: NodeId,
        first: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        call::open(&self.shared, peer, first, deadline).boxed()
    }

    fn incarnations(&self) -> Incarnations {
        Incarnations(Arc::downgrade(&self.shared))
    }
}
