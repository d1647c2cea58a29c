//! Reads and writes frames in sequence on a QUIC stream.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quinn::{Connection, ReadError, RecvStream, SendStream, WriteError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Decoder, Encoded, Envelope, Frame, Kind, Limits, WireError};

use super::{Shared, code};
use crate::peer::{MessageStream, PeerError, PeerMessage, Refused};

/// The bit that is set in the request id of every frame of a stream of frames.
pub(super) const STREAM_BIT: u64 = 1 << 63;
/// The unit of the budget for long requests.
pub(super) const KIBIBYTE: usize = 1024;

/// Frames up to this length are sent as one piece: a copy is cheaper than three.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// Requests up to this length are bounded by their number alone.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;
/// Most bytes that are read from a stream at once.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// Why a frame could not be read.
#[derive(Debug)]
pub(super) enum FrameReadError {
    /// The received bytes are not a valid frame.
    Wire(WireError),
    /// The peer reset the stream.
    Reset(u64),
    /// The connection ended.
    Lost(String),
}

impl FrameReadError {
    pub(super) fn for_peer(self, peer: NodeId) -> PeerError {
        match self {
            Self::Wire(error) => PeerError::Protocol { peer, error },
            Self::Reset(number) => PeerError::Lost {
                peer,
                reason: format!("the peer reset the stream (code {number})"),
            },
            Self::Lost(reason) => PeerError::Lost { peer, reason },
        }
    }
}

impl From<WireError> for FrameReadError {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

/// Reads frames from one stream.
pub(super) struct FrameReader {
    recv: RecvStream,
    decoder: Decoder,
    budget: Option<Arc<Semaphore>>,
    held: Option<OwnedSemaphorePermit>,
}

impl FrameReader {
    pub(super) fn new(recv: RecvStream) -> Self {
        Self {
            recv,
            decoder: Decoder::new(Limits::SMALL),
            budget: None,
            held: None,
        }
    }

    /// Creates a reader whose first long frame waits for a permit from the budget, which it holds until it is dropped.
    pub(super) fn with_budget(recv: RecvStream, budget: Arc<Semaphore>) -> Self {
        Self {
            budget: Some(budget),
            ..Self::new(recv)
        }
    }

    /// Reads the next frame, or `None` at the end of the stream. Cancel-safe: received bytes stay buffered.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>, FrameReadError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            if let Some(bytes) = self.decoder.expected_bytes() {
                self.acquire_budget(bytes).await?;
                self.decoder.buffer_mut();
            }
            match self.recv.read_chunk(CHUNK_BYTES_MAX, true).await {
                Ok(Some(chunk)) => self.decoder.push(&chunk.bytes),
                Ok(None) => {
                    self.decoder.finish()?;
                    return Ok(None);
                }
                Err(ReadError::Reset(number)) => {
                    return Err(FrameReadError::Reset(number.into_inner()));
                }
                Err(ReadError::ConnectionLost(error)) => {
                    return Err(FrameReadError::Lost(code::reason(&error)));
                }
                Err(error) => return Err(FrameReadError::Lost(error.to_string())),
            }
        }
    }

    async fn acquire_budget(&mut self, bytes: usize) -> Result<(), FrameReadError> {
        if bytes <= UNCOUNTED_BYTES_MAX || self.held.is_some() {
            return Ok(());
        }
        let Some(budget) = &self.budget else {
            return Ok(());
        };
        let kibibytes = u32::try_from(bytes.div_ceil(KIBIBYTE)).unwrap_or(u32::MAX);
        let held = Arc::clone(budget).acquire_many_owned(kibibytes).await;
        self.held =
            Some(held.map_err(|_| FrameReadError::Lost("this node is stopping".to_owned()))?);
        Ok(())
    }

    /// Whether received bytes remain after the frames read so far.
    pub(super) fn has_more(&self) -> bool {
        self.decoder.pending_bytes() > 0
    }

    /// Signals the peer to stop sending.
    pub(super) fn stop(&mut self, number: quinn::VarInt) {
        // A stream that ended by itself has nothing to stop.
        drop(self.recv.stop(number));
    }
}

/// Writes one frame.
pub(super) async fn write(send: &mut SendStream, frame: Encoded) -> Result<(), WriteError> {
    if frame.len_bytes() <= COPY_BYTES_MAX {
        return send.write_chunk(Bytes::from(frame.to_vec())).await;
    }
    send.write_all_chunks(&mut frame.into_pieces()).await
}

/// Describes why a write failed.
pub(super) fn write_reason(error: &WriteError) -> String {
    match error {
        WriteError::ConnectionLost(error) => code::reason(error),
        WriteError::Stopped(number) => {
            format!("the peer stopped the stream (code {number})")
        }
        other => other.to_string(),
    }
}

/// A send stream that is reset on drop unless it was finished, so that a partial frame never looks complete.
pub(super) struct Outgoing {
    pub(super) send: SendStream,
    finished: bool,
}

impl Outgoing {
    pub(super) const fn new(send: SendStream) -> Self {
        Self {
            send,
            finished: false,
        }
    }

    pub(super) fn finish(&mut self) {
        self.finished = true;
        // A peer that stopped the stream needs no end of it.
        drop(self.send.finish());
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if !self.finished {
            drop(self.send.reset(code::CANCELLED));
        }
    }
}

/// A stream of frames over one QUIC stream.
pub(super) struct QuicMessageStream {
    pub(super) shared: Arc<Shared>,
    pub(super) connection: Connection,
    pub(super) peer: NodeId,
    pub(super) request: u64,
    pub(super) send: Outgoing,
    pub(super) reader: FrameReader,
    /// The permit that limits the number of streams, released with this stream.
    pub(super) permit: Option<OwnedSemaphorePermit>,
    /// Whether a frame was begun and not written whole.
    pub(super) torn: bool,
}

impl QuicMessageStream {
    /// Writes one message, and fails if the peer does not read in time.
    pub(super) async fn write(&mut self, message: PeerMessage) -> Result<(), PeerError> {
        let peer = self.peer;
        let frame = encode(&self.shared, self.request, &message)
            .map_err(|error| PeerError::Protocol { peer, error })?;
        let within: Duration = self.shared.limits.stall_within;
        self.torn = true;
        match timeout(within, write(&mut self.send.send, frame)).await {
            Ok(Ok(())) => {
                self.torn = false;
                Ok(())
            }
            Ok(Err(error)) => Err(PeerError::Lost {
                peer,
                reason: write_reason(&error),
            }),
            Err(_) => Err(PeerError::Lost {
                peer,
                reason: "the peer is not reading".to_owned(),
            }),
        }
    }

    async fn read(&mut self) -> Result<Option<PeerMessage>, PeerError> {
        let peer = self.peer;
        let next = self.reader.next().await;
        let Some(frame) = next.map_err(|fault| fault.for_peer(peer))? else {
            return Ok(None);
        };
        let message = open_frame(&self.shared, &self.connection, peer, frame)?.1;
        if message.kind == Kind::Refusal {
            return Err(refused_by(peer, &message));
        }
        Ok(Some(message))
    }
}

impl Drop for QuicMessageStream {
    fn drop(&mut self) {
        // A partly written frame must not look like a clean end of the stream.
        if !self.torn {
            self.send.finish();
        }
        drop(self.permit.take());
    }
}

impl MessageStream for QuicMessageStream {
    fn send(&mut self, message: PeerMessage) -> BoxFuture<'_, Result<(), PeerError>> {
        self.write(message).boxed()
    }

    fn receive(&mut self) -> BoxFuture<'_, Result<Option<PeerMessage>, PeerError>> {
        self.read().boxed()
    }
}

/// Encodes a message as a frame, with this node's envelope.
pub(super) fn encode(
    shared: &Shared,
    request: u64,
    message: &PeerMessage,
) -> Result<Encoded, WireError> {
    let envelope = Envelope {
        kind: message.kind,
        node: shared.me(),
        request,
    };
    let payload = message.payload.clone();
    Encoded::of_parts(envelope, &message.header, payload, Limits::SMALL)
}

/// Returns a frame's request id and message. Closes the connection if the envelope names a different node than the certificate.
pub(super) fn open_frame(
    shared: &Shared,
    connection: &Connection,
    peer: NodeId,
    frame: Frame,
) -> Result<(u64, PeerMessage), PeerError> {
    let (envelope, header, payload) = frame.into_parts();
    if envelope.node != peer {
        shared.meters.frame_refused("lane_wrong_node");
        let reason = format!(
            "a frame names node {}, the certificate node {peer}",
            envelope.node
        );
        connection.close(code::WRONG_NODE, reason.as_bytes());
        return Err(PeerError::Lost { peer, reason });
    }
    let message = PeerMessage {
        kind: envelope.kind,
        header,
        payload,
    };
    let bytes = to_u64(message.len_bytes());
    shared.meters.bytes_in.increment(bytes);
    Ok((envelope.request, message))
}

/// Converts a refusal message into its error.
pub(super) fn refused_by(peer: NodeId, message: &PeerMessage) -> PeerError {
    match message.header::<Refused>() {
        Ok(refused) => PeerError::Refused { peer, refused },
        Err(error) => PeerError::Protocol { peer, error },
    }
}
