//! The server side of the bulk transport: admits peers' connections, and serves one request at a time on each.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use ultrakv_actors::BootId;
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Encoded, Kind, WireError};

use super::channel::{Channel, Outgoing, ReadError, encode, open};
use super::link::{self, LinkRequest};
use super::rdma::{self, Received};
use super::{BulkLimits, Shared, io};
use crate::handshakes::{HandshakeLimit, HandshakePermit};
use crate::hello::{Hello, refusal, refused, refused_frame};
use crate::peer::{Gathered, Refused, discard};
use crate::respond::{guarded, respond, stopping};

/// Pause after `accept` fails, most likely for lack of file descriptors.
const REFUSED_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// The incoming connections and their limits.
pub(super) struct Inbound {
    pub(super) connections: Arc<Semaphore>,
    handshakes: Arc<HandshakeLimit>,
    per_peer_max: usize,
    held: Mutex<BTreeMap<NodeId, usize>>,
    /// The number of requests being served.
    in_flight: watch::Sender<usize>,
    pub(super) ended: watch::Sender<bool>,
}

impl Inbound {
    pub(super) fn new(limits: &BulkLimits) -> Self {
        Self {
            connections: Arc::new(Semaphore::new(limits.connections_max)),
            handshakes: HandshakeLimit::new(limits.handshakes_max),
            per_peer_max: limits.inbound_per_peer_max,
            held: Mutex::default(),
            in_flight: watch::Sender::new(0),
            ended: watch::Sender::new(false),
        }
    }

    /// Waits until no request is being served.
    pub(super) async fn idle(&self) {
        // The sender lives as long as this does.
        drop(
            self.in_flight
                .subscribe()
                .wait_for(|count| *count == 0)
                .await,
        );
    }

    /// Ends every connection, whatever is under way on it.
    pub(super) fn end(&self) {
        self.ended.send_replace(true);
    }

    fn enter(&self, node: NodeId) -> bool {
        let mut held = self.held.lock();
        let of_peer = held.entry(node).or_default();
        let has_capacity = *of_peer < self.per_peer_max;
        if has_capacity {
            *of_peer += 1;
        }
        has_capacity
    }

    fn leave(&self, node: NodeId) {
        let mut held = self.held.lock();
        if let Some(of_peer) = held.get_mut(&node) {
            *of_peer -= 1;
            if *of_peer == 0 {
                held.remove(&node);
            }
        }
    }
}

/// Counts a request while it is being served.
pub(super) struct InFlightGuard(watch::Sender<usize>);

impl InFlightGuard {
    pub(super) fn begin(inbound: &Inbound) -> Self {
        inbound.in_flight.send_modify(|count| *count += 1);
        Self(inbound.in_flight.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Accepts connections until the transport stops.
pub(super) async fn accept(
    shared: Arc<Shared>,
    listener: TcpListener,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        let accepted = tokio::select! {
            _ = stop.changed() => return,
            accepted = listener.accept() => accepted,
        };
        let (socket, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(code = "accept_failed", %error, "failed to accept a peer connection");
                sleep(REFUSED_PAUSE).await;
                continue;
            }
        };
        // The TCP handshake has completed, so the address is not spoofed.
        match shared.inbound.handshakes.enter(from.ip(), true) {
            Some(handshake_permit) => {
                tokio::spawn(admit(
                    Arc::clone(&shared),
                    socket,
                    handshake_permit,
                    stop.clone(),
                ));
            }
            None => shared.meters.handshake_failed("lane_handshakes_full"),
        }
    }
}

/// Completes TLS and the hello within the handshake timeout, then serves the connection until it ends.
async fn admit(
    shared: Arc<Shared>,
    socket: TcpStream,
    handshake_permit: HandshakePermit,
    stop: watch::Receiver<bool>,
) {
    let within = shared.limits.handshake_within;
    let greeted = timeout(within, handshake(&shared, socket)).await;
    let GreetedPeer {
        mut channel,
        node,
        boot,
        request,
    } = match greeted {
        Ok(Ok(greeted)) => greeted,
        Ok(Err((code, reason))) => {
            shared.meters.handshake_failed(code);
            tracing::debug!(code, reason, "an incoming connection failed");
            return;
        }
        Err(_) => return shared.meters.handshake_failed("lane_handshake_slow"),
    };
    if let Err(rejection) = shared.incarnations.admit(node, boot).await {
        shared.meters.handshake_failed("lane_identity");
        return reject(&shared, channel, request, &rejection).await;
    }
    let connection_permit = Arc::clone(&shared.inbound.connections).try_acquire_owned();
    drop(handshake_permit);
    let full = |reason| {
        shared.meters.handshake_failed("lane_connections_full");
        refused(
            "lane_connections_full",
            reason,
            "wait until other connections have ended",
        )
    };
    let Ok(_connection_permit) = connection_permit else {
        let rejection = full("too many connections");
        return reject(&shared, channel, request, &rejection).await;
    };
    if !shared.inbound.enter(node) {
        let rejection = full("this peer has as many connections as it may");
        return reject(&shared, channel, request, &rejection).await;
    }
    let hello = shared.hello.to_message(Kind::Answer);
    let hello = hello.map(Gathered::from).map_err(|it| refused_frame(&it));
    if reply(&shared, &mut channel, node, request, hello).await {
        serve_until_closed(&shared, channel, node, stop).await;
    }
    shared.inbound.leave(node);
}

/// Serves a connection until it ends or the transport closes.
async fn serve_until_closed(
    shared: &Arc<Shared>,
    channel: Channel,
    node: NodeId,
    stop: watch::Receiver<bool>,
) {
    shared.meters.connections_in.increment(1.0);
    let mut ended = shared.inbound.ended.subscribe();
    tokio::select! {
        () = serve(shared, channel, node, stop) => {}
        _ = ended.wait_for(|ended| *ended) => {}
    }
    shared.meters.connections_in.decrement(1.0);
}

/// Sends a refusal and ends the connection.
async fn reject(shared: &Shared, mut channel: Channel, request: u64, rejection: &Refused) {
    if let Ok(frame) = encode(shared.me(), request, &refusal(rejection)) {
        let sent = timeout(shared.limits.handshake_within, async {
            drop(channel.write(frame).await);
            channel.end().await;
        });
        // Best effort: the peer may not be reading.
        drop(sent.await);
    }
}

/// A peer that has sent its hello and waits for the response.
struct GreetedPeer {
    channel: Channel,
    node: NodeId,
    boot: BootId,
    request: u64,
}

/// Authenticates the dialling peer and reads its hello.
async fn handshake(
    shared: &Arc<Shared>,
    socket: TcpStream,
) -> Result<GreetedPeer, (&'static str, String)> {
    let greeted = io::accept(&shared.security, socket, &shared.limits).await;
    let (io, certified) = greeted.map_err(|reason| ("lane_handshake", reason))?;
    let mut channel = Channel::new(io, &shared.buffers);
    let empty_budget = Arc::new(Semaphore::new(0));
    let (envelope, hello) = match channel.read(Some(&empty_budget)).await {
        Ok(Some((frame, _))) => open(frame),
        Ok(None) => return Err(("lane_hello", "the peer ended the connection".to_owned())),
        Err(ReadError::Lost(reason)) => return Err(("lane_hello", reason)),
        Err(ReadError::Wire(error)) => {
            refuse_and_close(shared, channel, &error).await;
            return Err((error.code(), error.to_string()));
        }
    };
    let node = envelope.node;
    let wrong = if certified.is_some_and(|certified| certified != node) {
        Some("the hello names another node than the certificate")
    } else if node == shared.me() {
        Some("a node cannot connect to itself")
    } else if hello.kind != Kind::Hello {
        Some("the first frame is no hello")
    } else {
        None
    };
    let hello = match wrong {
        Some(reason) => Err(WireError::Header {
            kind: hello.kind,
            reason: reason.to_owned(),
        }),
        None => hello.header::<Hello>(),
    };
    match hello {
        Ok(hello) => Ok(GreetedPeer {
            channel,
            node,
            boot: hello.boot,
            request: envelope.request,
        }),
        Err(error) => {
            refuse_and_close(shared, channel, &error).await;
            Err(("lane_hello", error.to_string()))
        }
    }
}

/// Sends a peer the error in its frame and ends the connection, because later bytes cannot be trusted.
async fn refuse_and_close(shared: &Shared, mut channel: Channel, error: &WireError) {
    shared.meters.frame_refused(error.code());
    let rejection = refusal(&refused_frame(error));
    if let Ok(frame) = encode(shared.me(), 0, &rejection) {
        let within = shared.limits.handshake_within;
        let sent = timeout(within, async {
            drop(channel.write(frame).await);
            channel.end().await;
        });
        // Best effort: the peer may not be reading.
        drop(sent.await);
    }
}

/// Serves a connection's requests in sequence.
async fn serve(
    shared: &Arc<Shared>,
    mut channel: Channel,
    node: NodeId,
    mut stop: watch::Receiver<bool>,
) {
    let idle_timeout = shared.limits.idle.saturating_mul(3);
    loop {
        let woken = tokio::select! {
            biased;
            woken = timeout(idle_timeout, channel.readable()) => woken,
            _ = stop.changed() => return channel.end().await,
        };
        // An idle timeout, a close and an error are handled alike: the peer dials again.
        let Ok(Ok(true)) = woken else {
            return;
        };
        match serve_early(shared, &mut channel, node).await {
            Ok(false) => {}
            Ok(true) => continue,
            Err(ReadError::Lost(_)) => return,
            Err(ReadError::Wire(error)) => return refuse_and_close(shared, channel, &error).await,
        }
        let read = rdma::receive(shared, &mut channel, node, Some(&shared.request_budget));
        let received = match timeout(shared.limits.transfer_within, read).await {
            Ok(Ok(Some(read))) => read,
            Ok(Ok(None) | Err(ReadError::Lost(_))) => return,
            Ok(Err(ReadError::Wire(error))) => {
                let is_recoverable = !error.ends_stream();
                tracing::debug!(peer = %node, code = error.code(), %error, "a frame was refused");
                let WireError::UnknownKind { request, .. } = error else {
                    return refuse_and_close(shared, channel, &error).await;
                };
                shared.meters.frame_refused(error.code());
                let rejection = Err(refused_frame(&error));
                if is_recoverable && reply(shared, &mut channel, node, request, rejection).await {
                    continue;
                }
                return;
            }
            Err(_) => return shared.meters.frame_refused("lane_slow"),
        };
        if LinkRequest::is_accepted(shared, &received.message) {
            let request = received.envelope.request;
            let accepted = Ok(received.message.into());
            if reply(shared, &mut channel, node, request, accepted).await {
                let link = link::run(Arc::clone(shared), channel, node, stop);
                drop(ultrakv_actors::entry_runtime().spawn(link).await);
            }
            return;
        }
        if !serve_request(shared, &mut channel, node, received).await {
            drop(timeout(shared.limits.handshake_within, channel.end()).await);
            return;
        }
    }
}

/// Serves the next request while its payload arrives, if it is a block write that allows it. Returns whether it did.
async fn serve_early(
    shared: &Arc<Shared>,
    channel: &mut Channel,
    node: NodeId,
) -> Result<bool, ReadError> {
    let Some((responder, budget)) = shared.responder.payload_responder() else {
        return Ok(false);
    };
    let mut permit = None;
    let head = channel.decoder.take_head(|envelope, length| {
        if (envelope.kind, envelope.node) == (Kind::BlockWrite, node) && !shared.is_stopping() {
            permit = budget
                .try_acquire_many(u32::try_from(length).unwrap_or(u32::MAX))
                .ok();
        }
        permit.is_some()
    });
    let Some((head, length)) = head else {
        return Ok(false);
    };
    let _in_flight = InFlightGuard::begin(&shared.inbound);
    let within = shared.limits.transfer_within;
    let until = shared.clock.deadline(within);
    let (envelope, mut message) = open(head);
    let arrived = std::mem::take(&mut message.payload);
    let [_, expected] = Encoded::around(envelope, &message.header, length)?;
    let bytes = to_u64(message.len_bytes() + length);
    let mut frame = (&*arrived).chain(&mut channel.io);
    let mut rest = (&mut frame).take(to_u64(length));
    let payload: &mut (dyn AsyncRead + Send + Unpin) = &mut rest;
    let payload = payload.take(to_u64(length));
    let response = async move { responder.respond_early(node, message, payload).await };
    let response = guarded(response, &shared.meters, within, node).await;
    drop(permit);
    let unread = rest.limit();
    let trailer = async {
        discard((&mut frame).take(unread)).await?;
        frame.read_u64_le().await
    };
    let Ok(trailer) = timeout(shared.clock.remaining(until), trailer).await else {
        shared.meters.frame_refused("lane_slow");
        return Err(ReadError::Lost("the payload is late".to_owned()));
    };
    if trailer?.to_le_bytes() != *expected {
        return Err(WireError::Checksum.into());
    }
    shared.meters.bytes_in.increment(bytes);
    if reply(shared, channel, node, envelope.request, response).await {
        Ok(true)
    } else {
        Err(ReadError::Lost("the response was not sent".to_owned()))
    }
}

/// Serves one request, unless its caller disconnects first. Returns `false` if the connection must end.
async fn serve_request(
    shared: &Arc<Shared>,
    channel: &mut Channel,
    node: NodeId,
    received: Received,
) -> bool {
    let Received {
        envelope,
        message,
        budget: _budget,
        ..
    } = received;
    let _in_flight = InFlightGuard::begin(&shared.inbound);
    shared
        .meters
        .bytes_in
        .increment(to_u64(message.len_bytes()));
    if envelope.node != node {
        shared.meters.frame_refused("lane_wrong_node");
        let reason = format!(
            "a frame names node {}, the connection is node {node}'s",
            envelope.node
        );
        let rejection = refused("lane_wrong_node", reason, "report it with both logs");
        reply(shared, channel, node, 0, Err(rejection)).await;
        return false;
    }
    let response = if shared.is_stopping() {
        Err(stopping())
    } else if let Some(request) = rdma::Request::of(&message) {
        rdma::serve(shared, channel, request).await
    } else {
        let within = shared.limits.answer_within;
        let response = respond(&*shared.responder, &shared.meters, within, node, message);
        tokio::select! {
            biased;
            response = response => response,
            // Stop working on an abandoned request, which would still count against the peer's limits.
            () = channel.ended() => {
                shared.meters.response_failed("lane_cancelled");
                return false;
            }
        }
    };
    reply(shared, channel, node, envelope.request, response).await
}

/// Sends a response within the transfer timeout. Returns `false` if the connection must end.
async fn reply(
    shared: &Arc<Shared>,
    channel: &mut Channel,
    node: NodeId,
    request: u64,
    response: Result<Gathered, Refused>,
) -> bool {
    let response = match response {
        Ok(mut response) => {
            response.message.kind = Kind::Answer;
            response
        }
        Err(rejection) => refusal(&rejection).into(),
    };
    let bytes = to_u64(response.len_bytes());
    let frame = Outgoing::new(shared.me(), request, response).or_else(|error| {
        shared.meters.response_failed(error.code());
        tracing::error!(code = error.code(), %error, "an answer to a peer cannot be sent");
        Outgoing::new(shared.me(), request, refusal(&refused_frame(&error)).into())
    });
    let Ok(frame) = frame else {
        return false;
    };
    let written = rdma::send(shared, channel, node, frame);
    let written = timeout(shared.limits.transfer_within, written).await;
    if written.is_err() {
        shared.meters.response_failed("lane_send_slow");
    }
    let written = matches!(written, Ok(Ok(())));
    if written {
        shared.meters.requests_in.increment(1);
        shared.meters.bytes_out.increment(bytes);
    }
    written
}
