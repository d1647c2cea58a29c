//! The listener: accepts connections up to a limit, enforces their timeouts, and shuts down gracefully.
//!
//! - At most `connections_max` connections are open. At the limit, the longest idle one is closed to admit a new one; if none is
//!   idle, the new one gets a 503.
//! - A connection is closed if it has not sent its first request's headers within `header_timeout`, or the next request's within
//!   `KEEP_ALIVE`, even if it sent a part of them.
//! - A connection is closed if a response is not complete `RESPONSE_GRACE` after the request's deadline.
//! - The TLS handshake counts towards the first request's header timeout.
//! - Shutdown stops accepting, lets requests in progress finish until the deadline, and then drops them.

mod activity;
mod binary;
mod connection;
mod local;
mod refuse;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use futures::future::Either;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use ultrakv_actors::clock::Clock;

use self::activity::IdleList;
use self::connection::ConnectionPlan;
use self::refuse::Refuser;

pub use self::activity::{InProgress, RequestTimer};
pub use self::binary::{BinaryHandler, Client, Stream, Transport};
pub(crate) use self::connection::Peer;
pub use self::local::{LocalSocket, LocalSocketError};
pub use self::tls::Tls;
pub use self::tls::TlsError;

/// How long a connection may stay open between two requests.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// How long past a request's deadline its response may still be sent to a slow reader.
pub(crate) const RESPONSE_GRACE: Duration = Duration::from_secs(5);

/// The listen backlog: connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1_024;

/// How long to wait after a failed accept. What fails there is the process running out of descriptors or memory, and trying
/// again at once would only burn a core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a new connection waits for the permit of the idle connection that was evicted for it.
const EVICTION_WAIT: Duration = Duration::from_millis(100);

/// The configuration of a listener.
#[derive(Debug, Clone)]
pub struct ListenerPlan {
    /// The listener's name in errors and logs.
    pub name: &'static str,
    /// The address to bind; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// The TLS configuration; `None` for plain HTTP.
    pub tls: Option<Tls>,
    /// The most connections that may be open at the same time, idle ones included.
    pub connections_max: usize,
    /// The time from accepting a connection to the end of its first request's headers.
    pub header_timeout: Duration,
    /// The time from the end of a request's headers to the last byte of its response.
    pub request_timeout: Duration,
    /// The counter of open connections, shared with status reporting.
    pub connections: OpenConnections,
}

/// The number of open connections of a listener. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct OpenConnections(Arc<AtomicUsize>);

/// A guard for one open connection; decrements the count when dropped.
struct Counted(OpenConnections);

impl OpenConnections {
    /// Returns the number of open connections.
    pub fn now(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn enter(&self) -> Counted {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(self.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A socket that is bound but not listening yet. The system refuses connections to it.
#[derive(Debug)]
pub struct BoundListener {
    plan: ListenerPlan,
    socket: TcpSocket,
    address: SocketAddr,
}

/// A listening socket that does not accept connections yet.
pub struct ListeningSocket {
    plan: ListenerPlan,
    listener: TcpListener,
    address: SocketAddr,
    binary: Option<Arc<dyn BinaryHandler>>,
    local: Option<LocalSocket>,
}

/// A listener that is serving. Dropping it does not close it; [`RunningListener::close`] does.
#[derive(Debug)]
pub struct RunningListener {
    address: SocketAddr,
    /// Cancelled to stop the listener from accepting connections, and further requests on open connections.
    draining: CancellationToken,
    /// Cancelled to drop the requests in progress.
    dropping: CancellationToken,
    tasks: TaskTracker,
}

impl BoundListener {
    /// The listener's TLS, if it has any.
    #[must_use]
    pub const fn tls(&self) -> Option<&Tls> {
        self.plan.tls.as_ref()
    }

    /// Binds the address.
    ///
    /// # Errors
    /// The system's error, most often that the port is in use.
    pub fn bind(plan: ListenerPlan) -> std::io::Result<Self> {
        let socket = if plan.bind.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        // Without it a restart would wait out the old connections' TIME_WAIT. On Linux it does not let two listeners share a
        // port, so a taken port is still an error.
        socket.set_reuseaddr(true)?;
        socket.bind(plan.bind)?;
        let address = socket.local_addr()?;
        Ok(Self {
            plan,
            socket,
            address,
        })
    }

    /// Starts listening, so that connections queue. This can still fail: another process that bound the address at the same instant
    /// may listen first.
    ///
    /// # Errors
    /// The system's error.
    pub fn listen(self) -> std::io::Result<ListeningSocket> {
        Ok(ListeningSocket {
            plan: self.plan,
            listener: self.socket.listen(BACKLOG)?,
            address: self.address,
            binary: None,
            local: None,
        })
    }

    /// Returns the bound address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl ListeningSocket {
    /// Returns the bound address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Also serves the binary protocol: on the same port, and on `local`.
    #[must_use]
    pub fn with_binary(self, handler: Arc<dyn BinaryHandler>, local: Option<LocalSocket>) -> Self {
        Self {
            binary: Some(handler),
            local,
            ..self
        }
    }

    /// Starts serving.
    pub fn open(self, router: Router, clock: Clock) -> RunningListener {
        self.start(router, None, clock)
    }

    /// Starts serving only the handler's protocol, and no HTTP. A connection beyond the limit is sent `refusal`.
    pub fn open_for(
        self,
        handler: Arc<dyn BinaryHandler>,
        refusal: &[u8],
        clock: Clock,
    ) -> RunningListener {
        self.with_binary(handler, None)
            .start(Router::new(), Some(refusal), clock)
    }

    fn start(self, router: Router, refusal: Option<&[u8]>, clock: Clock) -> RunningListener {
        let running = RunningListener {
            address: self.address,
            draining: CancellationToken::new(),
            dropping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let acceptor = Acceptor {
            permits: Arc::new(Semaphore::new(self.plan.connections_max)),
            idle: IdleList::default(),
            refuser: Refuser::new(self.plan.name, refusal),
            connections: ConnectionPlan {
                name: self.plan.name,
                router,
                binary: self.binary,
                serves_http: refusal.is_none(),
                tls: self.plan.tls.clone(),
                clock,
                header_timeout: self.plan.header_timeout,
                request_timeout: self.plan.request_timeout,
                draining: running.draining.clone(),
                dropping: running.dropping.clone(),
            },
            tasks: running.tasks.clone(),
            plan: self.plan,
        };
        if let Some(tls) = &acceptor.plan.tls {
            tls.follow(running.draining.clone());
        }
        running.tasks.spawn(acceptor.run(self.listener, self.local));
        running
    }
}

impl RunningListener {
    /// Returns the bound address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting and waits for the requests that have begun, at most for `grace`; then drops the rest.
    ///
    /// Returns whether every request was finished.
    pub async fn close(&self, grace: Duration) -> bool {
        self.draining.cancel();
        self.tasks.close();
        let finished = tokio::time::timeout(grace, self.tasks.wait()).await.is_ok();
        self.dropping.cancel();
        self.tasks.wait().await;
        finished
    }
}

/// The accept loop of a listener.
struct Acceptor {
    plan: ListenerPlan,
    permits: Arc<Semaphore>,
    idle: IdleList,
    refuser: Refuser,
    connections: ConnectionPlan,
    tasks: TaskTracker,
}

impl Acceptor {
    async fn run(self, listener: TcpListener, local: Option<LocalSocket>) {
        while !self.connections.draining.is_cancelled() {
            let accept_local = async { Some(local.as_ref()?.accept().await) };
            let accepted = tokio::select! {
                () = self.connections.draining.cancelled() => return,
                accepted = listener.accept() => accepted.map(Either::Left),
                Some(accepted) = accept_local => accepted.map(Either::Right),
            };
            match accepted {
                Ok(Either::Left((stream, peer))) => self.admit(stream, peer).await,
                Ok(Either::Right(stream)) => {
                    if let Some(permit) = self.acquire_permit().await {
                        let plan = self.connections.clone();
                        let idle = self.idle.clone();
                        self.spawn(permit, connection::serve_local(stream, plan, idle));
                    }
                }
                Err(error) => {
                    tracing::warn!(code = "accept_failed", door = self.plan.name, %error, "cannot accept a connection");
                    metrics::counter!("ultrakv_connections_failed_total", "door" => self.plan.name)
                        .increment(1);
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn admit(&self, stream: TcpStream, peer: SocketAddr) {
        let Some(permit) = self.acquire_permit().await else {
            // A TLS client cannot read a plain HTTP refusal, and there is no capacity for a handshake.
            if self.plan.tls.is_none() {
                self.refuser.refuse(stream, &self.tasks);
            }
            return;
        };
        // Responses are small and latency-sensitive. The socket still works if setting `TCP_NODELAY` fails.
        let _ = stream.set_nodelay(true);
        let serve = connection::serve(stream, peer, self.connections.clone(), self.idle.clone());
        self.spawn(permit, serve);
    }

    fn spawn(
        &self,
        permit: OwnedSemaphorePermit,
        serve: impl Future<Output = ()> + Send + 'static,
    ) {
        let counted = self.plan.connections.enter();
        self.tasks.spawn(async move {
            serve.await;
            drop((permit, counted));
        });
    }

    /// Acquires a permit for a new connection, and counts the connection whether or not it gets one.
    async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        metrics::counter!("ultrakv_connections_total", "door" => self.plan.name).increment(1);
        let permit = self.acquire_or_evict().await;
        if permit.is_none() {
            metrics::counter!("ultrakv_connections_refused_total", "door" => self.plan.name)
                .increment(1);
        }
        permit
    }

    /// Acquires a permit. If none is free, evicts the connection that has been idle longest.
    async fn acquire_or_evict(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            return Some(permit);
        }
        if !self.idle.evict_longest() {
            return None;
        }
        metrics::counter!("ultrakv_connections_evicted_total", "door" => self.plan.name)
            .increment(1);
        let freed = Arc::clone(&self.permits).acquire_owned();
        tokio::time::timeout(EVICTION_WAIT, freed).await.ok()?.ok()
    }
}
