//! The RPC interface between nodes: requests with a response, one-way messages, and frame streams.
//!
//! [`Caller`] is the client side and [`Responder`] the server side. The transports implement the first and call the second, and
//! tests do the same with channels.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, Take};
use tokio::sync::Semaphore;
use ultrakv_actors::Deadline;
use ultrakv_base::to_usize;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, WireError};

use crate::Incarnations;

/// One message without its envelope: its kind, its header as MessagePack with named fields, and raw bytes.
#[derive(Clone, Debug)]
pub struct PeerMessage {
    /// The message kind, which determines the header type.
    pub kind: Kind,
    /// The message's header, encoded as MessagePack.
    pub header: Bytes,
    /// The message's raw payload bytes, never copied on the way.
    pub payload: Bytes,
}

impl PeerMessage {
    /// Creates a message with a serialized header.
    ///
    /// # Errors
    /// When the header cannot be written as MessagePack.
    pub fn new(kind: Kind, header: &impl Serialize, payload: Bytes) -> Result<Self, WireError> {
        let header = rmp_serde::to_vec_named(header).map_err(|error| WireError::Header {
            kind,
            reason: error.to_string(),
        })?;
        Ok(Self {
            kind,
            header: header.into(),
            payload,
        })
    }

    /// Encodes the header of a response.
    pub fn response(header: &impl Serialize, payload: Bytes) -> Result<Self, WireError> {
        Self::new(Kind::Answer, header, payload)
    }

    /// Reads the header.
    ///
    /// # Errors
    /// When it is not the header that the caller expects.
    pub fn header<T: DeserializeOwned>(&self) -> Result<T, WireError> {
        rmp_serde::from_slice(&self.header).map_err(|error| WireError::Header {
            kind: self.kind,
            reason: error.to_string(),
        })
    }

    /// The message's size that counts against byte limits.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.header.len().saturating_add(self.payload.len())
    }
}

/// A message whose payload continues in block bytes, which the bulk transport sends from where they are.
#[derive(Clone, Debug)]
pub struct Gathered {
    /// The message.
    pub message: PeerMessage,
    /// The bytes that follow its own payload. Only these may travel by RDMA, which is not encrypted.
    pub pieces: Vec<Bytes>,
}

impl Gathered {
    /// Appends `pieces` to a message's payload.
    #[must_use]
    pub const fn new(message: PeerMessage, pieces: Vec<Bytes>) -> Self {
        Self { message, pieces }
    }

    /// The message's size that counts against byte limits.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.message.len_bytes() + self.pieces.iter().map(Bytes::len).sum::<usize>()
    }

    /// Copies the pieces, if there are any, into the message's payload.
    #[must_use]
    pub fn into_message(mut self) -> PeerMessage {
        if !self.pieces.is_empty() {
            self.pieces.insert(0, self.message.payload);
            self.message.payload = self.pieces.concat().into();
        }
        self.message
    }
}

impl From<PeerMessage> for Gathered {
    fn from(message: PeerMessage) -> Self {
        Self::new(message, Vec::new())
    }
}

/// Names a peer in error messages: by its id, or as "the node" if it was dialled by address and has not responded yet.
fn describe(peer: &NodeId) -> String {
    if *peer == NodeId::default() {
        "the node".to_owned()
    } else {
        format!("node {peer}")
    }
}

/// Why a request was not sent to a peer, or got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Nothing was sent: no address, no connection, or this node is stopping.
    #[error("{} is unreachable: {reason}", describe(.peer))]
    Unreachable {
        /// The peer that could not be reached.
        peer: NodeId,
        /// Why the peer could not be reached.
        reason: String,
    },
    /// The limit on requests in flight to this peer is reached. Nothing was sent.
    #[error("too many requests to node {peer} are in flight")]
    Busy {
        /// The peer that has too many requests in flight.
        peer: NodeId,
    },
    /// No response arrived in time. The request may have been executed.
    #[error("node {peer} did not answer in time")]
    Deadline {
        /// The peer that did not respond in time.
        peer: NodeId,
    },
    /// The connection ended before the response arrived. The request may have been executed.
    #[error("the connection to node {peer} ended: {reason}")]
    Lost {
        /// The peer whose connection ended before its response.
        peer: NodeId,
        /// Why the connection to the peer ended.
        reason: String,
    },
    /// The peer understood the request, and refused it.
    #[error("node {peer} refused: {refused}")]
    Refused {
        /// The peer that refused the request.
        peer: NodeId,
        /// The peer's refusal.
        refused: Refused,
    },
    /// The peer sent an invalid or unexpected frame.
    #[error("node {peer} broke the protocol: {error}")]
    Protocol {
        /// The peer that sent the invalid or unexpected frame.
        peer: NodeId,
        /// What was wrong with the peer's frame.
        error: WireError,
    },
}

impl PeerError {
    /// Whether the peer certainly never received the request.
    #[must_use]
    pub const fn is_unsent(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Busy { .. })
    }

    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "peer_unreachable",
            Self::Busy { .. } => "peer_busy",
            Self::Deadline { .. } => "peer_deadline",
            Self::Lost { .. } => "peer_lost",
            Self::Refused { .. } => "peer_refused",
            Self::Protocol { .. } => "peer_protocol",
        }
    }
}

/// The header of a response of kind [`Kind::Refusal`].
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, thiserror::Error)]
#[error("{message} ({code})")]
pub struct Refused {
    /// The stable, machine-readable error code.
    pub code: String,
    /// A human-readable sentence that explains the refusal.
    pub message: String,
    /// Advice on how to resolve the problem.
    pub hint: String,
}

/// A stream of frames between two nodes, in order, each way. Dropping it ends it.
pub trait MessageStream: Send {
    /// Sends the next message, waiting while the peer applies backpressure.
    ///
    /// # Errors
    /// If the stream has ended.
    fn send(&mut self, message: PeerMessage) -> BoxFuture<'_, Result<(), PeerError>>;

    /// Receives the next message, or `None` once the peer has finished sending.
    ///
    /// # Errors
    /// If the stream broke.
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<PeerMessage>, PeerError>>;
}

/// The client side of RPCs to other nodes. It resolves their addresses itself.
pub trait Caller: Send + Sync + 'static {
    /// Sends a request and waits for the response until the deadline.
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>>;

    /// As [`Self::call`], for a request with block bytes.
    fn call_gathered(
        &self,
        peer: NodeId,
        request: Gathered,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        self.call(peer, request.into_message(), deadline)
    }

    /// Sends a one-way message that may be lost, without waiting. Returns whether it was queued.
    fn post(&self, peer: NodeId, message: PeerMessage) -> bool;

    /// Opens a stream of frames whose first is `first`.
    fn open(
        &self,
        peer: NodeId,
        first: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>>;

    /// Which incarnations of peers this node admits.
    fn incarnations(&self) -> Incarnations {
        Incarnations::default()
    }
}

/// The server side of RPCs. The transport has authenticated `peer` by its certificate.
pub trait Responder: Send + Sync + 'static {
    /// Handles a peer's request, and returns the response.
    fn answer(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<PeerMessage, Refused>>;

    /// As [`Self::answer`], for a responder whose responses may have block bytes. The transports call this one.
    fn respond(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<Gathered, Refused>> {
        Box::pin(self.answer(peer, request).map_ok(Gathered::from))
    }

    /// The handler of block writes whose payload is still arriving, and its budget of payload bytes. Without either, they are buffered
    /// like all other requests.
    fn payload_responder(&self) -> Option<(&dyn PayloadResponder, &Semaphore)> {
        None
    }

    /// Handles a one-way message. Must not block.
    fn take(&self, peer: NodeId, message: PeerMessage);

    /// Serves a stream that a peer opened with `first`, until it ends.
    fn stream(
        &self,
        peer: NodeId,
        first: PeerMessage,
        stream: Box<dyn MessageStream>,
    ) -> BoxFuture<'_, ()>;
}

/// A request's payload, as it arrives. Its limit is the number of bytes that are left.
pub type Payload<'a> = Take<&'a mut (dyn AsyncRead + Send + Unpin)>;

/// A [`Responder`] that reads payloads into memory of its own.
pub trait PayloadResponder: Sync {
    /// As [`Responder::respond`], for a request without its payload. The transport discards what is left unread.
    fn respond_early<'a>(
        &'a self,
        peer: NodeId,
        request: PeerMessage,
        payload: Payload<'a>,
    ) -> BoxFuture<'a, Result<Gathered, Refused>>;
}

/// Reads the rest of a payload, or of a part of one, and drops it.
///
/// # Errors
/// If the connection fails or ends first.
pub async fn discard(rest: Take<impl AsyncRead + Unpin>) -> std::io::Result<()> {
    let capacity = to_usize(rest.limit().clamp(1, 128 << 10));
    let mut rest = tokio::io::BufReader::with_capacity(capacity, rest);
    tokio::io::copy_buf(&mut rest, &mut tokio::io::sink()).await?;
    match rest.get_ref().limit() {
        0 => Ok(()),
        _ => Err(std::io::ErrorKind::UnexpectedEof.into()),
    }
}

/// A shared [`Caller`].
pub type Callers = Arc<dyn Caller>;
