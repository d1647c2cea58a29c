//! The connection pool for one peer. Connections are opened on demand, carry one request at a time, and are reused.

use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metrics::Gauge;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use ultrakv_actors::Deadline;
use ultrakv_actors::clock::Now;
use ultrakv_base::{to_millis, to_u64};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, WireError, request_for};

use super::channel::{Channel, Outgoing, encode, open};
use super::{BulkLimits, BulkPeer, Shared, io, rdma};
use crate::backoff::Backoff;
use crate::hello::Hello;
use crate::peer::{Gathered, PeerError, PeerMessage, Refused};
use crate::permits::{Capacity, CapacityPermit};

/// The connections that a peer accepts if its hello names no number.
const CONNECTIONS_DEFAULT: usize = 8;
/// The most connections to one peer that are being opened, since it limits the handshakes from one address.
const DIALS_MAX: usize = 8;

/// The connections to one peer.
pub(super) struct Pool {
    node: NodeId,
    capacity: Arc<Capacity>,
    connection_permits: Arc<Semaphore>,
    dials: Semaphore,
    connections: Arc<AtomicUsize>,
    slot: Mutex<Slot>,
}

struct Slot {
    idle: Vec<IdleConnection>,
    backoff: Backoff,
    /// The number of connection permits, taken or not.
    permits: usize,
}

/// An idle connection.
struct IdleConnection {
    connection: PooledConnection,
    since: Now,
}

impl IdleConnection {
    fn is_reusable(&self, now: Now, idle: Duration) -> bool {
        let idle = to_millis(idle);
        now.0.saturating_sub(self.since.0) < idle && self.connection.channel.is_quiet()
    }
}

/// A connection that is counted for as long as it exists.
struct PooledConnection {
    channel: Channel,
    connections: Arc<AtomicUsize>,
    meter: Gauge,
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        self.meter.decrement(1.0);
    }
}

impl Pool {
    pub(super) fn new(node: NodeId, limits: &BulkLimits) -> Self {
        let permits = limits.connections_per_peer_max.min(CONNECTIONS_DEFAULT);
        Self {
            node,
            capacity: Capacity::new(limits.calls_per_peer_max, limits.call_bytes_per_peer_max),
            connection_permits: Arc::new(Semaphore::new(permits)),
            dials: Semaphore::new(DIALS_MAX),
            connections: Arc::default(),
            slot: Mutex::new(Slot {
                idle: Vec::new(),
                backoff: Backoff::new(limits.backoff_min, limits.backoff_max),
                permits,
            }),
        }
    }

    pub(super) fn state(&self) -> BulkPeer {
        let slot = self.slot.lock();
        BulkPeer {
            node: self.node,
            connections: self.connections.load(Ordering::Relaxed),
            calls: self.capacity.count(),
            failures: slot.backoff.failures(),
            last_error: slot.backoff.reason().cloned(),
        }
    }

    /// Takes an idle connection that is still open. Those that were idle too long are dropped, so that the peer's idle timeout
    /// never fires while a request is on its way.
    fn take_idle(&self, shared: &Shared) -> Option<PooledConnection> {
        let now = shared.clock.now();
        loop {
            let candidate = self.slot.lock().idle.pop()?;
            if candidate.is_reusable(now, shared.limits.idle) {
                return Some(candidate.connection);
            }
        }
    }

    /// Drops connections that were idle too long or that the peer closed.
    pub(super) fn prune(&self, now: Now, idle: Duration) {
        self.slot
            .lock()
            .idle
            .retain(|candidate| candidate.is_reusable(now, idle));
    }

    /// Allows as many connections as both ends do. Permits that are in use are withdrawn at a later call.
    fn follow_hello(&self, limits: &BulkLimits, hello: &Hello) {
        let accepted = hello.connections_max.unwrap_or(CONNECTIONS_DEFAULT);
        let wanted = accepted.min(limits.connections_per_peer_max).max(1);
        let mut slot = self.slot.lock();
        if wanted > slot.permits {
            self.connection_permits.add_permits(wanted - slot.permits);
            slot.permits = wanted;
        } else {
            slot.permits -= self
                .connection_permits
                .forget_permits(slot.permits - wanted);
        }
    }

    fn release(&self, shared: &Shared, connection: PooledConnection) {
        if shared.is_stopping() {
            return;
        }
        let since = shared.clock.now();
        self.slot
            .lock()
            .idle
            .push(IdleConnection { connection, since });
    }

    async fn connection(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        deadline: Deadline,
    ) -> Result<PooledConnection, PeerError> {
        let unreachable = |reason: String| PeerError::Unreachable {
            peer: self.node,
            reason,
        };
        if shared.is_stopping() {
            return Err(unreachable("this node is stopping".to_owned()));
        }
        if self.node == shared.me() {
            return Err(unreachable("that is this node itself".to_owned()));
        }
        if let Some(connection) = self.take_idle(shared) {
            return Ok(connection);
        }
        let Ok(_dial) = timeout(shared.clock.remaining(deadline), self.dials.acquire()).await
        else {
            return Err(unreachable("no connection in time".to_owned()));
        };
        // A request may have ended meanwhile.
        if let Some(connection) = self.take_idle(shared) {
            return Ok(connection);
        }
        let pause = self.slot.lock().backoff.pause_reason(shared.clock.now());
        if let Some(reason) = pause {
            return Err(unreachable(reason));
        }
        let left = shared.clock.remaining(deadline);
        let Ok(dialled) = timeout(left, dial(shared, self.node)).await else {
            return Err(unreachable("no connection in time".to_owned()));
        };
        match dialled {
            Ok(channel) => {
                self.slot.lock().backoff.reset();
                self.connections.fetch_add(1, Ordering::Relaxed);
                shared.meters.connections_out.increment(1.0);
                Ok(PooledConnection {
                    channel,
                    connections: Arc::clone(&self.connections),
                    meter: shared.meters.connections_out.clone(),
                })
            }
            Err(reason) => {
                shared.meters.handshake_failed("lane_dial");
                tracing::debug!(peer = %self.node, reason, "a node is unreachable");
                let mut slot = self.slot.lock();
                slot.backoff.failed(&shared.clock, reason.clone());
                drop(slot);
                Err(unreachable(reason))
            }
        }
    }
}

/// Prunes idle connections and buffers periodically, and tests failed RDMA links again, until the transport stops.
pub(super) async fn prune(shared: Arc<Shared>, mut stop: watch::Receiver<bool>) {
    let idle = shared.limits.idle;
    loop {
        tokio::select! {
            _ = stop.changed() => return,
            () = sleep(idle) => {}
        }
        let now = shared.clock.now();
        for pool in shared.pools.read().values() {
            pool.prune(now, idle);
        }
        shared.buffers.release_unused();
        rdma::test_failed_links(&shared);
    }
}

/// Sends a request and waits for the response until the deadline.
pub(super) async fn call(
    shared: &Arc<Shared>,
    node: NodeId,
    message: Gathered,
    deadline: Deadline,
) -> Result<PeerMessage, PeerError> {
    let result = call_inner(shared, node, message, deadline).await;
    match &result {
        Ok(_) => shared.meters.requests_out.increment(1),
        Err(error) => shared.meters.call_failed(error.code()),
    }
    result
}

async fn call_inner(
    shared: &Arc<Shared>,
    node: NodeId,
    message: Gathered,
    deadline: Deadline,
) -> Result<PeerMessage, PeerError> {
    let pool = shared.pool(node);
    let busy = || PeerError::Busy { peer: node };
    let bytes = message.len_bytes();
    let call_permit = pool.capacity.take(bytes).ok_or_else(busy)?;
    let request = request_for(shared.next_request(), &message.message.header);
    let frame = Outgoing::new(shared.me(), request, message);
    let frame = frame.map_err(|error| PeerError::Protocol { peer: node, error })?;
    let left = shared.clock.remaining(deadline);
    let connection_permit =
        timeout(left, Arc::clone(&pool.connection_permits).acquire_owned()).await;
    let connection_permit = connection_permit
        .ok()
        .and_then(Result::ok)
        .ok_or_else(busy)?;
    let connection = pool.connection(shared, deadline).await?;
    let exchange = Exchange {
        shared: Arc::clone(shared),
        pool,
        request,
        connection,
        _permits: (call_permit, connection_permit),
    };
    shared.meters.bytes_out.increment(to_u64(bytes));
    // An abandoned exchange finishes in the background, so that its connection can be reused. A new connection costs more than the
    // rest of a response, unless that takes long.
    let within = shared.limits.drain_within;
    let mut exchange = DropGuard::new(Box::pin(exchange.run(frame)), |exchange| {
        if let Ok(runtime) = Handle::try_current() {
            drop(runtime.spawn(timeout(within, exchange)));
        }
    });
    let left = shared.clock.remaining(deadline);
    let Ok(response) = timeout(left, &mut *exchange).await else {
        return Err(PeerError::Deadline { peer: node });
    };
    drop(DropGuard::dismiss(exchange));
    response
}

/// One request on its connection.
struct Exchange {
    shared: Arc<Shared>,
    pool: Arc<Pool>,
    request: u64,
    connection: PooledConnection,
    /// The request's and the connection's permits. They are released with the connection, not when the caller gives up.
    _permits: (CapacityPermit, OwnedSemaphorePermit),
}

impl Exchange {
    async fn run(mut self, frame: Outgoing) -> Result<PeerMessage, PeerError> {
        let peer = self.pool.node;
        let channel = &mut self.connection.channel;
        let connected = rdma::connect_if_tested(&self.shared, channel, peer).await;
        connected.map_err(|fault| fault.for_peer(peer))?;
        let written = rdma::send(&self.shared, channel, peer, frame).await;
        // A peer that refuses a request stops reading it, but sends its refusal before it closes.
        let read = rdma::receive(&self.shared, channel, peer, None).await;
        let lost = |reason: String| PeerError::Lost { peer, reason };
        let (envelope, response) = match (written, read) {
            (_, Ok(Some(received))) => (received.envelope, received.message),
            (Err(fault), _) | (Ok(()), Err(fault)) => return Err(fault.for_peer(peer)),
            (Ok(()), Ok(None)) => return Err(lost("ended by the peer".to_owned())),
        };
        let bytes = to_u64(response.len_bytes());
        self.shared.meters.bytes_in.increment(bytes);
        let is_expected = envelope.node == peer && envelope.request == self.request;
        match response.kind {
            Kind::Answer if is_expected => {
                self.pool.release(&self.shared, self.connection);
                Ok(response)
            }
            Kind::Refusal if envelope.node == peer => {
                let refused = response.header::<Refused>();
                let refused = refused.map_err(|error| PeerError::Protocol { peer, error })?;
                // After a refusal of an invalid frame, the connection cannot be reused.
                if is_expected {
                    self.pool.release(&self.shared, self.connection);
                }
                Err(PeerError::Refused { peer, refused })
            }
            kind => {
                let reason = format!(
                    "expected the response to request {}, but got one to request {} from node {}",
                    self.request, envelope.request, envelope.node
                );
                self.shared.meters.frame_refused("wire_header");
                let error = WireError::Header { kind, reason };
                Err(PeerError::Protocol { peer, error })
            }
        }
    }
}

/// Tries a node's addresses one after the other.
pub(super) async fn dial(shared: &Arc<Shared>, node: NodeId) -> Result<Channel, String> {
    let mut reason = "no address is known".to_owned();
    for address in shared.book.addresses(node) {
        let limit = shared.limits.handshake_within;
        match timeout(limit, handshake(shared, address, node)).await {
            Ok(Ok(channel)) => return Ok(channel),
            Ok(Err(error)) => reason = format!("{address}: {error}"),
            Err(_) => reason = format!("{address}: no answer in time"),
        }
    }
    shared.book.report_unreachable(node);
    Err(reason)
}

async fn handshake(
    shared: &Arc<Shared>,
    address: SocketAddr,
    expected: NodeId,
) -> Result<Channel, String> {
    let (io, certified) = io::connect(&shared.security, address, &shared.limits).await?;
    let wrong_node = |node: NodeId| format!("node {node} answered instead");
    if let Some(node) = certified
        && node != expected
    {
        return Err(wrong_node(node));
    }
    let mut channel = Channel::new(io, &shared.buffers);
    let request = shared.next_request();
    let message = shared.hello.to_message(Kind::Hello);
    let message = message.and_then(|message| encode(shared.me(), request, &message));
    let message = message.map_err(|error| error.to_string())?;
    let written = channel.write(message).await;
    let read = channel.read(None).await;
    let frame = match read {
        Ok(Some((frame, _))) => frame,
        Ok(None) => return Err("the peer ended the connection".to_owned()),
        Err(fault) => return Err(fault.for_peer(expected).to_string()),
    };
    written.map_err(|error| error.to_string())?;
    let (envelope, response) = open(frame);
    if envelope.node != expected {
        return Err(wrong_node(envelope.node));
    }
    if response.kind == Kind::Refusal {
        let refused = response.header::<Refused>();
        return Err(refused.map_or_else(
            |error| error.to_string(),
            |refused_by_peer| refused_by_peer.to_string(),
        ));
    }
    let hello = response.header::<Hello>();
    let hello = hello.map_err(|error| error.to_string())?;
    if let Some(pool) = shared.pools.read().get(&expected) {
        pool.follow_hello(&shared.limits, &hello);
    }
    Ok(channel)
}
