//! The listener: accepts connections up to a limit, enforces their timeouts, and shuts down gracefully.
//!
//! - At most `connections_max` connections are open. At the limit, the longest idle one is closed to admit a new one; if none is
//!   idle, the new one gets a 503.
//! - A connection is closed if it has not sent its first request's headers within `header_timeout`, or the next request's within
//!   `KEEP_ALIVE`, even if it sent a part of them.
//! - A connection is closed if a response is not complete `ANSWER_GRACE` after the request's deadline.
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

/// How long after its deadline an answer may still be on its way to a slow reader.
pub(crate) const ANSWER_GRACE: Duration = Duration::from_secs(5);

/// Connections the system queues before we accept them.
const BACKLOG: u32 = 1_024;

/// How long to wait after a failed accept. What fails there is the process running out of descriptors or memory, and trying
/// again at once would only burn a core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a newcomer waits for the place of a connection that was just closed for it.
const EVICTION_WAIT: Duration = Duration::from_millis(100);

/// What a door is opened with.
#[derive(Debug, Clone)]
pub struct DoorPlan {
    /// The door's name in errors and logs.
    pub name: &'static str,
    /// Where it listens; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// None where the door speaks plain HTTP.
    pub tls: Option<Tls>,
    /// Connections open at the same time, idle ones included.
    pub connections_max: usize,
    /// From a connection's first instant to the end of its first request's head.
    pub header_timeout: Duration,
    /// From the end of a head to the last byte of the answer.
    pub request_timeout: Duration,
    /// Counts the open connections, for whoever shows them.
    pub connections: OpenConnections,
}

/// How many connections a door has open now. Clones count the same door.
#[derive(Debug, Clone, Default)]
pub struct OpenConnections(Arc<AtomicUsize>);

/// One of them; leaves the count when dropped.
struct Counted(OpenConnections);

impl OpenConnections {
    /// The count.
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

/// A door that holds its address. Nobody can connect yet: the system refuses until it listens.
#[derive(Debug)]
pub struct BoundDoor {
    plan: DoorPlan,
    socket: TcpSocket,
    address: SocketAddr,
}

/// A door that listens and accepts nobody yet.
pub struct ListeningDoor {
    plan: DoorPlan,
    listener: TcpListener,
    address: SocketAddr,
    binary: Option<Arc<dyn BinaryHandler>>,
    local: Option<LocalSocket>,
}

/// A door that serves. Dropping it does not close it; [`OpenDoor::close`] does.
#[derive(Debug)]
pub struct OpenDoor {
    address: SocketAddr,
    /// No new connections, no further requests on the old ones.
    draining: CancellationToken,
    /// Requests that have begun are dropped.
    dropping: CancellationToken,
    tasks: TaskTracker,
}

impl BoundDoor {
    /// The listener's TLS, if it has any.
    #[must_use]
    pub const fn tls(&self) -> Option<&Tls> {
        self.plan.tls.as_ref()
    }

    /// Takes the address.
    ///
    /// # Errors
    /// What the system says: most often that the port is taken.
    pub fn bind(plan: DoorPlan) -> std::io::Result<Self> {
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

    /// Lets connections queue, which still can fail: another process that took the address at the same instant may listen first.
    ///
    /// # Errors
    /// What the system says.
    pub fn listen(self) -> std::io::Result<ListeningDoor> {
        Ok(ListeningDoor {
            plan: self.plan,
            listener: self.socket.listen(BACKLOG)?,
            address: self.address,
            binary: None,
            local: None,
        })
    }

    /// Where it will listen.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl ListeningDoor {
    /// Where it listens.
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
    pub fn open(self, router: Router, clock: Clock) -> OpenDoor {
        self.start(router, None, clock)
    }

    /// Starts serving only the handler's protocol, and no HTTP. A connection beyond the limit is sent `refusal`.
    pub fn open_for(
        self,
        handler: Arc<dyn BinaryHandler>,
        refusal: &[u8],
        clock: Clock,
    ) -> OpenDoor {
        self.with_binary(handler, None)
            .start(Router::new(), Some(refusal), clock)
    }

    fn start(self, router: Router, refusal: Option<&[u8]>, clock: Clock) -> OpenDoor {
        let door = OpenDoor {
            address: self.address,
            draining: CancellationToken::new(),
            dropping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let acceptor = Acceptor {
            places: Arc::new(Semaphore::new(self.plan.connections_max)),
            idle: IdleList::default(),
            refuser: Refuser::new(self.plan.name, refusal),
            connections: ConnectionPlan {
                name: self.plan.name,
                router,
                binary: self.binary,
                speaks_http: refusal.is_none(),
                tls: self.plan.tls.clone(),
                clock,
                header_timeout: self.plan.header_timeout,
                request_timeout: self.plan.request_timeout,
                draining: door.draining.clone(),
                dropping: door.dropping.clone(),
            },
            tasks: door.tasks.clone(),
            plan: self.plan,
        };
        if let Some(tls) = &acceptor.plan.tls {
            tls.follow(door.draining.clone());
        }
        door.tasks.spawn(acceptor.run(self.listener, self.local));
        door
    }
}

impl OpenDoor {
    /// Where the door listens.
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

/// The loop that lets connections in.
struct Acceptor {
    plan: DoorPlan,
    places: Arc<Semaphore>,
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
                    if let Some(place) = self.place().await {
                        let (plan, idle) = (self.connections.clone(), self.idle.clone());
                        self.spawn(place, connection::serve_local(stream, plan, idle));
                    }
                }
                Err(error) => {
                    tracing::warn!(door = self.plan.name, %error, "cannot accept a connection");
                    metrics::counter!("ultrakv_connections_failed_total", "door" => self.plan.name)
                        .increment(1);
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn admit(&self, stream: TcpStream, peer: SocketAddr) {
        let Some(place) = self.place().await else {
            // Words in plain HTTP mean nothing to a client that waits for TLS, and a handshake is what there is no room for.
            if self.plan.tls.is_none() {
                self.refuser.refuse(stream, &self.tasks);
            }
            return;
        };
        // Answers are small and waited for; a socket that cannot be told so still works.
        let _ = stream.set_nodelay(true);
        let serve = connection::serve(stream, peer, self.connections.clone(), self.idle.clone());
        self.spawn(place, serve);
    }

    fn spawn(&self, place: OwnedSemaphorePermit, serve: impl Future<Output = ()> + Send + 'static) {
        let counted = self.plan.connections.enter();
        self.tasks.spawn(async move {
            serve.await;
            drop((place, counted));
        });
    }

    /// A permit for a new connection, which is counted either way.
    async fn place(&self) -> Option<OwnedSemaphorePermit> {
        metrics::counter!("ultrakv_connections_total", "door" => self.plan.name).increment(1);
        let place = self.free_place().await;
        if place.is_none() {
            metrics::counter!("ultrakv_connections_refused_total", "door" => self.plan.name)
                .increment(1);
        }
        place
    }

    /// A free place, made by closing the connection that has been idle longest when there is none.
    async fn free_place(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            return Some(place);
        }
        if !self.idle.evict_longest() {
            return None;
        }
        metrics::counter!("ultrakv_connections_evicted_total", "door" => self.plan.name)
            .increment(1);
        let freed = Arc::clone(&self.places).acquire_owned();
        tokio::time::timeout(EVICTION_WAIT, freed).await.ok()?.ok()
    }
}
