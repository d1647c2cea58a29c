//! Reads and writes frames in sequence on one TCP connection.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_actors::device::BufferPool;
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Decoder, Encoded, Envelope, Frame, Limits, WireError};

use super::io::Io;
use super::rdma::Connection;
use crate::peer::{Gathered, PeerError, PeerMessage};

/// The unit of the budget for long requests.
pub(super) const KIBIBYTE: usize = 1024;
/// Requests up to this length are bounded by the number of connections alone.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

/// Longer frames are received into a buffer of the pool, and not into the connection's own.
const UNPOOLED_BYTES_MAX: usize = 128 * 1024;

/// Why a frame could not be read.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The received bytes are not a valid frame.
    Wire(WireError),
    /// The connection ended.
    Lost(String),
}

impl ReadError {
    pub(super) fn for_peer(self, peer: NodeId) -> PeerError {
        match self {
            Self::Wire(error) => PeerError::Protocol { peer, error },
            Self::Lost(reason) => PeerError::Lost { peer, reason },
        }
    }
}

impl From<WireError> for ReadError {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error.to_string())
    }
}

/// A connection and its read-ahead buffer.
pub(super) struct Channel {
    pub(super) io: Io,
    pub(super) decoder: Decoder,
    buffers: BufferPool,
    /// The queue pair that was set up on this connection, unless a transfer is using it.
    pub(super) rdma: Option<Connection>,
}

impl Channel {
    pub(super) fn new(io: Io, buffers: &BufferPool) -> Self {
        Self {
            io,
            decoder: Decoder::new(Limits::BULK),
            buffers: buffers.clone(),
            rdma: None,
        }
    }

    /// Waits for incoming bytes, and returns `false` if the peer closed the connection instead. Cancel-safe: received bytes stay
    /// buffered.
    pub(super) async fn readable(&mut self) -> Result<bool, ReadError> {
        if self.decoder.pending_bytes() > 0 {
            return Ok(true);
        }
        Ok(self.io.read_buf(self.decoder.buffer_mut()).await? > 0)
    }

    /// Reads the next frame and, for a long one, its permit from the budget. Returns `None` if the peer closed the connection.
    pub(super) async fn read(
        &mut self,
        budget: Option<&Arc<Semaphore>>,
    ) -> Result<Option<(Frame, Option<OwnedSemaphorePermit>)>, ReadError> {
        let mut permit = None;
        loop {
            let frame = self.decoder.next_frame()?;
            if let Some(frame) = frame {
                return Ok(Some((frame, permit)));
            }
            let frame_bytes = self.decoder.expected_bytes().unwrap_or(0);
            if permit.is_none() {
                permit = acquire_budget(budget, frame_bytes).await?;
            }
            if frame_bytes > UNPOOLED_BYTES_MAX {
                return Ok(Some((self.read_long(frame_bytes).await?, permit)));
            }
            if self.io.read_buf(self.decoder.buffer_mut()).await? == 0 {
                self.decoder.finish()?;
                return Ok(None);
            }
        }
    }

    /// Reads the rest of a frame into the buffer from which its blocks are served.
    async fn read_long(&mut self, frame_bytes: usize) -> Result<Frame, ReadError> {
        let mut buffer = self.buffers.take(frame_bytes)?;
        let start = self.decoder.take_pending();
        let (head, mut rest) = buffer.as_mut().split_at_mut(start.len());
        head.copy_from_slice(&start);
        while !rest.is_empty() {
            if self.io.read_buf(&mut rest).await? == 0 {
                let bytes = to_u64(frame_bytes - rest.len());
                return Err(WireError::Truncated { bytes }.into());
            }
        }
        Ok(Frame::decode(buffer.into(), Limits::BULK)?)
    }

    pub(super) async fn write(&mut self, frame: Encoded) -> io::Result<()> {
        self.write_pieces(&frame.into_pieces()).await
    }

    pub(super) async fn write_pieces(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        let mut rest = slices.as_mut_slice();
        while !rest.is_empty() {
            match self.io.write_vectored(rest).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
        }
        self.io.flush().await
    }

    /// Shuts down the sending side, as TLS requires.
    pub(super) async fn end(mut self) {
        // The connection is over either way.
        drop(self.io.shutdown().await);
    }

    /// Waits until the peer closes the connection, without reading from it.
    pub(super) async fn ended(&mut self) {
        self.io.ended().await;
    }

    pub(super) fn into_parts(self) -> (Io, Decoder) {
        (self.io, self.decoder)
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.decoder.pending_bytes() == 0 && self.io.is_quiet()
    }
}

/// Acquires budget for an incoming request, if it is long.
pub(super) async fn acquire_budget(
    budget: Option<&Arc<Semaphore>>,
    bytes: usize,
) -> Result<Option<OwnedSemaphorePermit>, ReadError> {
    if bytes <= UNCOUNTED_BYTES_MAX {
        return Ok(None);
    }
    let Some(budget) = budget else {
        return Ok(None);
    };
    // A larger member may send this. It would wait in vain, and hold up the requests behind it.
    if bytes.next_multiple_of(KIBIBYTE) > ultrakv_actors::buffer_limit::block_pool_bytes(usize::MAX)
    {
        return Err(ReadError::Lost(
            "a request is too large for this node's memory".to_owned(),
        ));
    }
    let kibibytes = u32::try_from(bytes.div_ceil(KIBIBYTE)).unwrap_or(u32::MAX);
    let taken = Arc::clone(budget).acquire_many_owned(kibibytes).await;
    taken
        .map(Some)
        .map_err(|_| ReadError::Lost("this node is stopping".to_owned()))
}

/// A message that is encoded as a frame, in pieces.
pub(super) struct Outgoing {
    pub(super) envelope: Envelope,
    pub(super) gathered: Gathered,
    /// What precedes and what follows the whole payload.
    ends: [Bytes; 2],
}

impl Outgoing {
    pub(super) fn new(me: NodeId, request: u64, gathered: Gathered) -> Result<Self, WireError> {
        let PeerMessage { kind, header, .. } = &gathered.message;
        let envelope = Envelope {
            kind: *kind,
            node: me,
            request,
        };
        let ends = Encoded::around(envelope, header, gathered.len_bytes() - header.len())?;
        Ok(Self {
            envelope,
            gathered,
            ends,
        })
    }

    pub(super) fn into_pieces(self) -> Vec<Bytes> {
        let [head, trailer] = self.ends;
        let Gathered { message, pieces } = self.gathered;
        let start = [head, message.payload].into_iter();
        start.chain(pieces).chain([trailer]).collect()
    }
}

/// Encodes a message as a frame, with this node's envelope.
pub(super) fn encode(
    me: NodeId,
    request: u64,
    message: &PeerMessage,
) -> Result<Encoded, WireError> {
    let envelope = Envelope {
        kind: message.kind,
        node: me,
        request,
    };
    let payload = message.payload.clone();
    Encoded::of_parts(envelope, &message.header, payload, Limits::BULK)
}

/// Splits a frame into its envelope and message.
pub(super) fn open(frame: Frame) -> (Envelope, PeerMessage) {
    let (envelope, header, payload) = frame.into_parts();
    let kind = envelope.kind;
    let message = PeerMessage {
        kind,
        header,
        payload,
    };
    (envelope, message)
}
