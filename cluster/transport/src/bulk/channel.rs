//! Reads and writes frames in sequence on one TCP connection.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Decoder, Encoded, Envelope, Frame, Limits, WireError};

use super::io::Io;
use crate::peer::{PeerError, PeerMessage};

/// The unit of the budget for long requests.
pub(super) const KIBIBYTE: usize = 1024;
/// Requests up to this length are bounded by the number of connections alone.
const UNCOUNTED_BYTES_MAX: usize = 16 * 1024;

/// The buffer memory that a connection keeps for its next frame: a 4 MiB block plus overhead.
const KEPT_BYTES_MAX: usize = 5 * 1024 * 1024;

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
    io: Io,
    decoder: Decoder,
    /// The length of the longest frame whose memory may still be held.
    frame_bytes: usize,
}

impl Channel {
    pub(super) fn new(io: Io) -> Self {
        Self {
            io,
            decoder: Decoder::new(Limits::BULK),
            frame_bytes: 0,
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
                self.release_buffer();
                return Ok(Some((frame, permit)));
            }
            self.frame_bytes = self
                .decoder
                .expected_bytes()
                .unwrap_or(0)
                .max(self.frame_bytes);
            if let Some(budget) = budget.filter(|_| permit.is_none()) {
                permit = self.acquire_budget(budget).await?;
            }
            if self.io.read_buf(self.decoder.buffer_mut()).await? == 0 {
                self.decoder.finish()?;
                return Ok(None);
            }
        }
    }

    /// Acquires budget for the frame being read, once it is known to be long.
    async fn acquire_budget(
        &self,
        budget: &Arc<Semaphore>,
    ) -> Result<Option<OwnedSemaphorePermit>, ReadError> {
        let expected = self.decoder.expected_bytes();
        let Some(bytes) = expected.filter(|bytes| *bytes > UNCOUNTED_BYTES_MAX) else {
            return Ok(None);
        };
        let kibibytes = u32::try_from(bytes.div_ceil(KIBIBYTE)).unwrap_or(u32::MAX);
        let taken = Arc::clone(budget).acquire_many_owned(kibibytes).await;
        taken
            .map(Some)
            .map_err(|_| ReadError::Lost("this node is stopping".to_owned()))
    }

    /// Frees the buffer after a very long frame, so that an idle connection does not keep it. Smaller buffers are reused once the
    /// payload is dropped, because fresh memory costs as much as copying the bytes.
    fn release_buffer(&mut self) {
        let kept = self.decoder.pending_bytes();
        if kept == 0 && self.frame_bytes > KEPT_BYTES_MAX {
            self.decoder = Decoder::new(Limits::BULK);
            self.frame_bytes = 0;
        }
    }

    pub(super) async fn write(&mut self, frame: Encoded) -> io::Result<()> {
        self.io.write_all_buf(&mut frame.into_buf()).await?;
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
