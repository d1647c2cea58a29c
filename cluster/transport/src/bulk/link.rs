//! Entry links: one lasting TLS connection per pair of nodes, for replication messages and forwarded entry requests.
//!
//! A link runs on the threads that serve Redis clients. So one thread reads a request, runs the shard and writes to the peers, and
//! frames that arise together share a system call. Without a link, callers use QUIC: while it connects, with an older peer, and
//! when the bulk transport is not encrypted.
//!
//! # Shape
//! The node with the lower id opens a bulk connection and sends a second `Hello`, with the header `{link: 1}`. After the `Answer`,
//! both sides send frames at any time. Request id 0 marks a one-way message, and a one-way `Hello` is a heartbeat. Any other
//! request gets an `Answer` or a `Refusal` with its id.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter, ReadHalf, WriteHalf};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};
use ultrakv_actors::{Deadline, entry_runtime};
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Decoder, Encoded, Kind, Limits};

use super::channel::{Channel, encode, open};
use super::io::Io;
use super::serve::InFlightGuard;
use super::{BulkSecurity, Shared, pool};
use crate::QuicLimits;
use crate::hello::{refusal, refused, refused_frame};
use crate::peer::{Gathered, PeerError, PeerMessage, Refused};
use crate::permits::{Capacity, CapacityPermit};
use crate::respond::{respond, stopping};

const VERSION: u32 = 1;
/// The request id of a one-way message.
const ONE_WAY: u64 = 0;
/// The most bytes of requests and responses that are written before queued one-way messages go first again.
const BATCH_BYTES: usize = 64 << 10;
/// An entry link closes after this many heartbeat intervals in which nothing arrived.
const MISSED_HEARTBEATS_MAX: u32 = 4;
/// The delay before a peer that does not support entry links is tried again.
const UNSUPPORTED_DELAY: Duration = Duration::from_secs(5);

/// The header of the request that turns a bulk connection into an entry link, which carries many small messages at once.
#[derive(Serialize, Deserialize)]
pub(crate) struct LinkRequest {
    link: u32,
}

impl LinkRequest {
    /// Whether `message` requests a link that this node can provide.
    pub(super) fn is_accepted(shared: &Shared, message: &PeerMessage) -> bool {
        message.kind == Kind::Hello
            && matches!(shared.security, BulkSecurity::Tls(_))
            && message.header::<Self>().is_ok_and(|it| it.link == VERSION)
    }
}

/// The open entry links by peer. `None` stands for a link that is being opened.
pub(super) type Links = RwLock<BTreeMap<NodeId, Option<Arc<Link>>>>;

/// An open entry link, which carries entry requests and replication messages to one peer. Its limits are those of a QUIC connection.
pub(super) struct Link {
    peer: NodeId,
    queues: Mutex<Queues>,
    has_frames: Notify,
    closing: Notify,
    missed_heartbeats: AtomicU32,
    posts: Arc<Capacity>,
    calls: Arc<Capacity>,
    served: Arc<Capacity>,
    /// Separate queue capacity for heartbeats and refusals, which full queues must not hold back.
    control: Arc<Capacity>,
}

#[derive(Default)]
struct Queues {
    /// The queued one-way messages. They go first, so that large values do not delay acknowledgements.
    posts: Vec<Queued>,
    /// The queued requests and responses.
    others: VecDeque<Queued>,
    /// The callers that wait for a response, by request id.
    pending: BTreeMap<u64, oneshot::Sender<PeerMessage>>,
    is_closed: bool,
}

/// A frame, with the permits that it holds until it is written.
struct Queued {
    frame: Encoded,
    _permit: Arc<CapacityPermit>,
    _in_progress: Option<InFlightGuard>,
}

/// Removes a call from the pending ones when its caller stops waiting.
struct PendingCall<'a>(&'a Link, u64);

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.0.queues.lock().pending.remove(&self.1);
    }
}

/// Returns the open link to `peer`. If there is none, starts to open it when that is this node's task.
pub(super) fn get(
    shared: &Arc<Shared>,
    peer: NodeId,
    stop: &watch::Sender<bool>,
) -> Option<Arc<Link>> {
    if let Some(link) = shared.links.read().get(&peer) {
        return link.clone();
    }
    let is_encrypted = matches!(shared.security, BulkSecurity::Tls(_));
    if is_encrypted && shared.me() < peer && !shared.is_stopping() {
        shared.links.write().entry(peer).or_insert_with(|| {
            entry_runtime().spawn(connect(Arc::clone(shared), peer, stop.subscribe()));
            None
        });
    }
    None
}

async fn connect(shared: Arc<Shared>, peer: NodeId, stop: watch::Receiver<bool>) {
    let upgrade = async {
        let mut channel = pool::dial(&shared, peer).await.ok()?;
        let request = PeerMessage::new(Kind::Hello, &LinkRequest { link: VERSION }, Bytes::new());
        let frame = encode(shared.me(), shared.next_request(), &request.ok()?).ok()?;
        channel.write(frame).await.ok()?;
        let (response, _) = channel.read(None).await.ok()??;
        Some((channel, response.envelope.kind))
    };
    match timeout(shared.limits.transfer_within, upgrade).await {
        Ok(Some((channel, Kind::Answer))) => {
            shared.meters.connections_out.increment(1.0);
            run(Arc::clone(&shared), channel, peer, stop).await;
            shared.meters.connections_out.decrement(1.0);
            // A peer that ends every link at once must not cause a handshake for each message.
            shared.links.write().entry(peer).or_insert(None);
            sleep(shared.limits.backoff_min).await;
        }
        Ok(Some(_)) => sleep(UNSUPPORTED_DELAY).await,
        Ok(None) | Err(_) => sleep(shared.limits.backoff_max).await,
    }
    let mut links = shared.links.write();
    links.retain(|node, link| *node != peer || link.is_some());
}

/// Runs a link on the current runtime until it fails, is replaced, or the transport ends.
pub(super) async fn run(
    shared: Arc<Shared>,
    channel: Channel,
    peer: NodeId,
    mut stop: watch::Receiver<bool>,
) {
    let limits = QuicLimits::default();
    let link = Arc::new(Link {
        peer,
        queues: Mutex::default(),
        has_frames: Notify::new(),
        closing: Notify::new(),
        missed_heartbeats: AtomicU32::new(0),
        posts: Capacity::new(limits.posts_per_peer_max, limits.post_bytes_per_peer_max),
        calls: Capacity::new(limits.calls_per_peer_max, limits.call_bytes_per_peer_max),
        served: Capacity::new(limits.calls_per_peer_max, limits.call_bytes_per_peer_max),
        control: Capacity::new(limits.calls_per_peer_max, usize::MAX),
    });
    let replaced = shared.links.write().insert(peer, Some(Arc::clone(&link)));
    if let Some(Some(replaced)) = replaced {
        replaced.close();
    }
    let transfer = async {
        let (mut io, decoder) = channel.into_parts();
        io.move_to_current_runtime()?;
        let (reader, writer) = tokio::io::split(io);
        tokio::select! {
            result = link.read(&shared, reader, decoder) => result,
            result = link.write(&shared, writer) => result,
        }
    };
    let mut ended = shared.inbound.ended.subscribe();
    let interrupted = async {
        tokio::select! {
            () = link.exchange_heartbeats(&shared) => {}
            () = link.closing.notified() => {}
            _ = ended.wait_for(|ended| *ended) => {}
            // Completes when the last handle of the transport is dropped.
            _ = stop.wait_for(|_| false) => {}
        }
    };
    // In a set, it is polled only when it was woken, and not with every frame.
    let mut interrupted = FuturesUnordered::from_iter([interrupted]);
    tokio::select! {
        result = transfer => tracing::debug!(%peer, ?result, "an entry link ended"),
        _ = interrupted.next() => tracing::debug!(%peer, "closed an entry link"),
    }
    let is_this = |it: &Option<Arc<Link>>| it.as_ref().is_some_and(|it| Arc::ptr_eq(it, &link));
    shared.links.write().retain(|_, it| !is_this(it));
    *link.queues.lock() = Queues {
        is_closed: true,
        ..Queues::default()
    };
}

impl Link {
    pub(super) fn close(&self) {
        self.closing.notify_one();
    }

    /// Queues a one-way message. Returns false if it was dropped.
    pub(super) fn post(&self, shared: &Shared, message: &PeerMessage) -> bool {
        let is_queued = self
            .queue_first(shared, &self.posts, ONE_WAY, message)
            .is_some();
        if !is_queued {
            shared.meters.posts_dropped.increment(1);
        }
        is_queued
    }

    fn queue_first(
        &self,
        shared: &Shared,
        capacity: &Arc<Capacity>,
        id: u64,
        message: &PeerMessage,
    ) -> Option<()> {
        let queued = Queued {
            _permit: Arc::new(capacity.take(message.len_bytes())?),
            frame: encode(shared.me(), id, message).ok()?,
            _in_progress: None,
        };
        self.queue(|queues| queues.posts.push(queued))
    }

    /// Adds to the queues and wakes the writer, unless the link has closed.
    fn queue(&self, add: impl FnOnce(&mut Queues)) -> Option<()> {
        let mut queues = self.queues.lock();
        (!queues.is_closed).then(|| add(&mut queues))?;
        drop(queues);
        self.has_frames.notify_one();
        Some(())
    }

    /// Sends a request, and waits for its response until the deadline.
    pub(super) async fn call(
        &self,
        shared: &Shared,
        request: PeerMessage,
        deadline: Deadline,
    ) -> Result<PeerMessage, PeerError> {
        let peer = self.peer;
        let id = shared.next_request();
        let permit = self.calls.take(request.len_bytes());
        let permit = Arc::new(permit.ok_or(PeerError::Busy { peer })?);
        let frame = encode(shared.me(), id, &request);
        let queued = Queued {
            frame: frame.map_err(|error| PeerError::Protocol { peer, error })?,
            _permit: Arc::clone(&permit),
            _in_progress: None,
        };
        let (sender, response) = oneshot::channel();
        let reason = || "the entry link closed".to_owned();
        let sent = self.queue(|queues| {
            queues.others.push_back(queued);
            queues.pending.insert(id, sender);
        });
        sent.ok_or_else(|| PeerError::Unreachable {
            peer,
            reason: reason(),
        })?;
        let _pending = PendingCall(self, id);
        match timeout(shared.clock.remaining(deadline), response).await {
            Ok(Ok(response)) if response.kind == Kind::Answer => Ok(response),
            Ok(Ok(response)) => Err(match response.header::<Refused>() {
                Ok(refused) => PeerError::Refused { peer, refused },
                Err(error) => PeerError::Protocol { peer, error },
            }),
            Ok(Err(_)) => Err(PeerError::Lost {
                peer,
                reason: reason(),
            }),
            Err(_) => Err(PeerError::Deadline { peer }),
        }
    }

    async fn write(&self, shared: &Shared, writer: WriteHalf<Io>) -> io::Result<()> {
        let mut writer = BufWriter::with_capacity(BATCH_BYTES, writer);
        let mut batch = Vec::new();
        loop {
            self.has_frames.notified().await;
            // Tasks that are ready run first, so that their frames join this write.
            tokio::task::yield_now().await;
            while self.take_batch(&mut batch) {
                for Queued { frame, .. } in &batch {
                    shared.meters.bytes_out.increment(to_u64(frame.len_bytes()));
                    for piece in frame.clone().into_pieces() {
                        writer.write_all(&piece).await?;
                    }
                }
                writer.flush().await?;
                batch.clear();
            }
        }
    }

    /// Moves the next frames into the empty `batch`. Returns whether there were any.
    fn take_batch(&self, batch: &mut Vec<Queued>) -> bool {
        let mut queues = self.queues.lock();
        let mut bytes = 0;
        std::mem::swap(batch, &mut queues.posts);
        while bytes < BATCH_BYTES
            && let Some(queued) = queues.others.pop_front()
        {
            bytes += queued.frame.len_bytes();
            batch.push(queued);
        }
        !batch.is_empty()
    }

    async fn read(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        mut reader: ReadHalf<Io>,
        mut decoder: Decoder,
    ) -> io::Result<()> {
        let invalid = |code: &'static str| {
            shared.meters.frame_refused(code);
            io::Error::other(code)
        };
        let frame_bytes_max = 2 * u64::from(Limits::SMALL.payload_bytes_max);
        loop {
            while let Some(frame) = decoder.next_frame().map_err(|it| invalid(it.code()))? {
                let (envelope, message) = open(frame);
                if envelope.node != self.peer {
                    return Err(invalid("lane_wrong_node"));
                }
                shared
                    .meters
                    .bytes_in
                    .increment(to_u64(message.len_bytes()));
                self.dispatch(shared, envelope.request, message);
                tokio::task::consume_budget().await;
            }
            if to_u64(decoder.expected_bytes().unwrap_or(0)) > frame_bytes_max {
                return Err(invalid("wire_payload_too_large"));
            }
            if reader.read_buf(decoder.buffer_mut()).await? == 0 {
                return Ok(());
            }
            self.missed_heartbeats.store(0, Ordering::Relaxed);
        }
    }

    fn dispatch(self: &Arc<Self>, shared: &Arc<Shared>, id: u64, message: PeerMessage) {
        match (message.kind, id) {
            (Kind::Answer | Kind::Refusal, _) => {
                let caller = self.queues.lock().pending.remove(&id);
                // A caller that has timed out needs no response.
                drop(caller.map(|caller| caller.send(message)));
            }
            (Kind::Hello, ONE_WAY) => {}
            (_, ONE_WAY) => {
                let take = AssertUnwindSafe(|| shared.responder.take(self.peer, message));
                if catch_unwind(take).is_err() {
                    shared.meters.response_failed("lane_panic");
                }
            }
            _ => match self.served.take(message.len_bytes()) {
                Some(permit) => {
                    let link = Arc::clone(self);
                    let shared = Arc::clone(shared);
                    tokio::spawn(async move { link.serve(&shared, id, message, permit).await });
                }
                None => {
                    let busy = refused("busy", "too many requests", "try again after a moment");
                    self.queue_first(shared, &self.control, id, &refusal(&busy));
                }
            },
        }
    }

    async fn serve(&self, shared: &Shared, id: u64, request: PeerMessage, permit: CapacityPermit) {
        let in_progress = InFlightGuard::begin(&shared.inbound);
        let responder = &*shared.responder;
        let limit = shared.limits.answer_within;
        let response = if shared.is_stopping() {
            Err(stopping())
        } else {
            respond(responder, &shared.meters, limit, self.peer, request).await
        };
        let kind = Kind::Answer;
        let response = response.map(Gathered::into_message);
        let response = response.map_or_else(|it| refusal(&it), |it| PeerMessage { kind, ..it });
        let frame = encode(shared.me(), id, &response)
            .or_else(|error| encode(shared.me(), id, &refusal(&refused_frame(&error))));
        if let Ok(frame) = frame {
            shared.meters.requests_in.increment(1);
            self.queue(|queues| {
                queues.others.push_back(Queued {
                    frame,
                    _permit: Arc::new(permit),
                    _in_progress: Some(in_progress),
                });
            });
        }
    }

    /// Sends heartbeats, and returns when the peer has been silent for too long.
    async fn exchange_heartbeats(&self, shared: &Shared) {
        let heartbeat = PeerMessage {
            kind: Kind::Hello,
            header: Bytes::new(),
            payload: Bytes::new(),
        };
        // Intervals are counted instead of time, so that a pause of this process does not close the link.
        while self.missed_heartbeats.fetch_add(1, Ordering::Relaxed) < MISSED_HEARTBEATS_MAX {
            self.queue_first(shared, &self.control, ONE_WAY, &heartbeat);
            sleep(shared.limits.silence / MISSED_HEARTBEATS_MAX).await;
        }
    }
}
