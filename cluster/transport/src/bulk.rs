//! The bulk transport for block bytes: requests with large payloads over TCP, with TLS unless that is explicitly disabled.
//!
//! It keeps a connection pool per peer, and enforces limits and deadlines. The same listener accepts the entry links of
//! the module `link`. Payloads are sent from where they are, and received into pooled buffers; with the module `rdma`, the receiver
//! reads them from the sender's memory instead.
//!
//! # Why TCP
//! Over loopback, QUIC moves a tenth of the bytes that TCP moves for the same CPU time, and between machines only TCP benefits
//! from kernel and network card offloads. A connection carries one request at a time, because a pipelined response would have to
//! wait behind a large payload, and because several connections use several cores.

mod channel;
mod io;
pub(crate) mod link;
mod pool;
pub(crate) mod rdma;
mod serve;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::device::BufferPool;
use ultrakv_actors::{BootId, Deadline};
use ultrakv_wire::NodeId;

use self::pool::Pool;
use super::address_book::{AddressBook, TransportError};
use super::hello::Hello;
use super::quic::Incarnations;
use super::telemetry::TransportMetrics;
use super::tls::Identity;
use crate::peer::{Caller, Gathered, MessageStream, PeerError, PeerMessage, Responder};

/// The limits of a bulk transport, which carries block bytes between nodes over TCP.
#[derive(Clone, Copy, Debug)]
pub struct BulkLimits {
    /// The most incoming connections that all peers together may hold.
    pub connections_max: usize,
    /// The most concurrent handshakes with unauthenticated peers. One address may use a quarter.
    pub handshakes_max: usize,
    /// Handshake timeout, on either side. When dialling, it applies to each address.
    pub handshake_within: Duration,
    /// The shortest pause after a dial that failed; it doubles with each.
    pub backoff_min: Duration,
    /// The longest pause after a dial that failed.
    pub backoff_max: Duration,
    /// The most connections to one peer, and so the most concurrent requests to it.
    pub connections_per_peer_max: usize,
    /// The most incoming connections from one peer.
    pub inbound_per_peer_max: usize,
    /// The most requests to one peer that may be in flight or wait for a connection.
    pub calls_per_peer_max: usize,
    /// The limit on the bytes of the requests to one peer that are in flight or wait for a connection.
    pub call_bytes_per_peer_max: usize,
    /// The limit on the bytes of incoming requests longer than 16 KiB that are being received or served, over all peers.
    pub request_bytes_max: usize,
    /// Timeout for receiving a whole request, or for sending a whole response.
    pub transfer_within: Duration,
    /// Timeout for producing a response.
    pub answer_within: Duration,
    /// How long an abandoned request may still run, so that its connection can be reused.
    pub drain_within: Duration,
    /// How long the dialling side keeps an idle connection. The accepting side waits three times as long.
    pub idle: Duration,
    /// A connection ends after this long without a TCP-level response from the other machine.
    pub silence: Duration,
}

impl Default for BulkLimits {
    fn default() -> Self {
        Self {
            connections_max: 8192,
            handshakes_max: 128,
            handshake_within: Duration::from_secs(2),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            // With TLS, a connection takes a core at each end for 1.4 GB/s.
            connections_per_peer_max: 32,
            inbound_per_peer_max: 64,
            calls_per_peer_max: 256,
            // Fits the largest block with its header, and other requests besides.
            call_bytes_per_peer_max: 512 * 1024 * 1024,
            request_bytes_max: ultrakv_actors::buffer_limit::block_pool_bytes(512 * 1024 * 1024),
            transfer_within: Duration::from_secs(20),
            answer_within: Duration::from_secs(30),
            drain_within: Duration::from_secs(2),
            idle: Duration::from_secs(20),
            silence: Duration::from_secs(4),
        }
    }
}

/// How a bulk transport authenticates its peers.
#[derive(Clone, Debug)]
pub enum BulkSecurity {
    /// Peers are authenticated by mutual TLS.
    Tls(Identity),
    /// No authentication: a peer's claimed id is trusted. Only for machines that no other host can reach.
    Plain {
        /// The id that this node claims.
        node: NodeId,
    },
}

impl BulkSecurity {
    const fn node(&self) -> NodeId {
        match self {
            Self::Tls(identity) => identity.node(),
            Self::Plain { node } => *node,
        }
    }
}

/// The startup configuration of a bulk transport.
pub struct BulkPlan {
    /// How peers are authenticated.
    pub security: BulkSecurity,
    /// This node's incarnation.
    pub boot: BootId,
    /// Which incarnations of peers may connect.
    pub incarnations: Incarnations,
    /// Where to listen; port 0 takes a free one.
    pub bind: SocketAddr,
    /// The bulk transport's limits and timeouts.
    pub limits: BulkLimits,
    /// The clock for the transport's timeouts.
    pub clock: Clock,
}

/// The state of a peer's connection pool, for status reports.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct BulkPeer {
    /// The peer whose connection pool is described.
    pub node: NodeId,
    /// The number of connections that this node dialled to the peer.
    pub connections: usize,
    /// The number of requests to the peer that are in flight or wait for a connection.
    pub calls: usize,
    /// The number of consecutive failed dials to the peer.
    pub failures: u32,
    /// Why the last dial failed.
    pub last_error: Option<String>,
}

/// A node's bulk transport. Clones share one transport, which ends with the last of them or with [`BulkTransport::close`].
///
/// It carries requests only: [`Caller::post`] drops its message and [`Caller::open`] fails.
#[derive(Clone)]
pub struct BulkTransport {
    shared: Arc<Shared>,
    address: SocketAddr,
    /// Tasks that wait for the next request end when this sender is dropped.
    stop: Arc<watch::Sender<bool>>,
}

/// The open entry link to one peer: a connection that carries entry requests and replication messages; see [`BulkTransport::entry_link`].
pub struct EntryLink<'a> {
    shared: &'a Shared,
    link: Arc<link::Link>,
}

impl EntryLink<'_> {
    /// Sends a request over the link and returns the response, like [`Caller::call`].
    ///
    /// # Errors
    /// If the link is full or closes, the peer refuses the request, or the deadline passes.
    pub async fn call(
        self,
        request: PeerMessage,
        deadline: Deadline,
    ) -> Result<PeerMessage, PeerError> {
        let response = self.link.call(self.shared, request, deadline).await;
        match &response {
            Ok(_) => self.shared.meters.requests_out.increment(1),
            Err(error) => self.shared.meters.call_failed(error.code()),
        }
        response
    }

    /// Sends a one-way message over the link, like [`Caller::post`].
    pub fn post(&self, message: &PeerMessage) -> bool {
        self.link.post(self.shared, message)
    }
}

/// State shared by all tasks of the transport.
struct Shared {
    security: BulkSecurity,
    hello: Hello,
    incarnations: Incarnations,
    limits: BulkLimits,
    clock: Clock,
    responder: Arc<dyn Responder>,
    book: Arc<dyn AddressBook>,
    pools: RwLock<BTreeMap<NodeId, Arc<Pool>>>,
    meters: TransportMetrics,
    requests: AtomicU64,
    stopping: AtomicBool,
    /// Budget for long incoming requests, in kibibytes.
    request_budget: Arc<Semaphore>,
    inbound: serve::Inbound,
    links: link::Links,
    buffers: BufferPool,
    /// Set if RDMA is enabled.
    rdma: OnceLock<rdma::Rdma>,
}

impl Shared {
    fn me(&self) -> NodeId {
        self.security.node()
    }

    fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed)
    }

    fn pool(&self, node: NodeId) -> Arc<Pool> {
        if let Some(pool) = self.pools.read().get(&node) {
            return Arc::clone(pool);
        }
        let mut pools = self.pools.write();
        let pool = pools
            .entry(node)
            .or_insert_with(|| Arc::new(Pool::new(node, &self.limits)));
        Arc::clone(pool)
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

impl BulkTransport {
    /// Starts the transport: listens, and serves requests through the responder.
    ///
    /// # Errors
    /// If the port cannot be bound.
    pub fn start(
        plan: BulkPlan,
        responder: Arc<dyn Responder>,
        book: Arc<dyn AddressBook>,
    ) -> Result<Self, TransportError> {
        let BulkPlan {
            security,
            boot,
            incarnations,
            bind,
            limits,
            clock,
        } = plan;
        let failed = |source| TransportError::Bind {
            address: bind,
            source,
        };
        let listener: TcpListener = io::listen(bind).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let kibibytes = limits.request_bytes_max / channel::KIBIBYTE;
        let shared = Arc::new(Shared {
            hello: Hello {
                // The other half is for the entry link, and for connections that the peer has closed a moment ago.
                connections_max: Some(limits.inbound_per_peer_max / 2),
                ..Hello::new(boot)
            },
            incarnations,
            security,
            clock,
            responder,
            book,
            pools: RwLock::default(),
            meters: TransportMetrics::new("bulk"),
            requests: AtomicU64::new(1),
            stopping: AtomicBool::new(false),
            request_budget: Arc::new(Semaphore::new(kibibytes.min(Semaphore::MAX_PERMITS))),
            inbound: serve::Inbound::new(&limits),
            links: RwLock::default(),
            buffers: BufferPool::default(),
            rdma: OnceLock::new(),
            limits,
        });
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(pool::prune(Arc::clone(&shared), stopped.clone()));
        tokio::spawn(serve::accept(Arc::clone(&shared), listener, stopped));
        Ok(Self {
            shared,
            address,
            stop: Arc::new(stop),
        })
    }

    /// The listen address.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.me()
    }

    /// The state of every peer that was called, for status reports.
    #[must_use]
    pub fn peers(&self) -> Vec<BulkPeer> {
        let pools: Vec<Arc<Pool>> = self.shared.pools.read().values().map(Arc::clone).collect();
        pools.iter().map(|pool| pool.state()).collect()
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

    /// Forgets a peer that is no member any more, and ends idle connections to it.
    pub fn forget(&self, node: NodeId) {
        drop(self.shared.pools.write().remove(&node));
        if let Some(rdma) = self.shared.rdma.get() {
            rdma.forget(node);
        }
        if let Some(Some(link)) = self.shared.links.read().get(&node) {
            link.close();
        }
    }

    /// Returns a caller for `peer` alone, which sends small messages and concurrent requests over the entry link. Returns `None`
    /// while there is no link, and has it opened in the background.
    #[must_use]
    pub fn entry_link(&self, peer: NodeId) -> Option<EntryLink<'_>> {
        let link = link::get(&self.shared, peer, &self.stop)?;
        let shared = &self.shared;
        Some(EntryLink { shared, link })
    }

    /// Stops the transport: refuses new requests, waits until the deadline for those being served, then ends every connection.
    pub async fn close(&self, deadline: Deadline) {
        let shared = &self.shared;
        shared.stopping.store(true, Ordering::Release);
        self.stop.send_replace(true);
        shared.pools.write().clear();
        let left = shared.clock.remaining(deadline);
        // A caller without a response by then sees its connection end.
        drop(timeout(left, shared.inbound.idle()).await);
        // Closing a socket with unread input discards what the kernel has not sent yet.
        if shared.links.read().values().any(Option::is_some) {
            tokio::time::sleep(crate::quic::CLOSE_GRACE).await;
        }
        shared.inbound.end();
    }
}

impl Caller for BulkTransport {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        self.call_gathered(peer, request.into(), deadline)
    }

    fn call_gathered(
        &self,
        peer: NodeId,
        request: Gathered,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        pool::call(&self.shared, peer, request, deadline).boxed()
    }

    fn post(&self, peer: NodeId, message: PeerMessage) -> bool {
        tracing::debug!(%peer, kind = ?message.kind, "dropped a one-way message: the bulk transport carries requests only");
        self.shared.meters.posts_dropped.increment(1);
        false
    }

    fn open(
        &self,
        peer: NodeId,
        _first: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        let reason = "the bulk transport carries only requests".to_owned();
        std::future::ready(Err(PeerError::Unreachable { peer, reason })).boxed()
    }
}
