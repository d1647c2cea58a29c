//! Sends a request to a peer, on a QUIC stream of its own.

use std::sync::Arc;

use quinn::Connection;
use tokio::time::timeout;
use ultrakv_actors::Deadline;
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Encoded, Kind, WireError};

use super::link::{Peer, Up, connected};
use super::stream::{
    FrameReader, Outgoing, QuicMessageStream, STREAM_BIT, encode, open_frame, refused_by, write,
    write_reason,
};
use super::{Shared, code};
use crate::peer::{MessageStream, PeerError, PeerMessage};

/// Attempts per request: a connection that ended before anything was sent is dialled again, once.
const TRIES: usize = 2;

/// Sends a request and waits for the response until the deadline. Dropping the future cancels the request at the peer.
pub(super) async fn call(
    shared: &Arc<Shared>,
    node: NodeId,
    message: PeerMessage,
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
    message: PeerMessage,
    deadline: Deadline,
) -> Result<PeerMessage, PeerError> {
    let peer = shared.peer(node);
    let bytes = message.len_bytes();
    let _permit = peer
        .calls
        .take(bytes)
        .ok_or(PeerError::Busy { peer: node })?;
    let request = shared.next_request();
    let frame = encode(shared, request, &message);
    let frame = frame.map_err(|error| PeerError::Protocol { peer: node, error })?;
    let (up, streams) = streams(shared, &peer, deadline).await?;
    let response = timeout(shared.clock.remaining(deadline), async {
        let Some((send, recv)) = streams else {
            return Err(PeerError::Busy { peer: node });
        };
        let mut send = Outgoing::new(send);
        deliver(node, &mut send, frame).await?;
        shared.meters.bytes_out.increment(to_u64(bytes));
        read_response(shared, &up.connection, node, request, recv).await
    });
    response
        .await
        .unwrap_or(Err(PeerError::Deadline { peer: node }))
}

type Streams = Option<(quinn::SendStream, quinn::RecvStream)>;

/// Opens a new stream on the peer's connection. The stream is `None` if the peer's stream limit allows none before the deadline.
async fn streams(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    deadline: Deadline,
) -> Result<(Arc<Up>, Streams), PeerError> {
    let mut reason = String::new();
    for _ in 0..TRIES {
        let up = connected(shared, peer, deadline).await?;
        let left = shared.clock.remaining(deadline);
        match timeout(left, up.connection.open_bi()).await {
            Ok(Ok(streams)) => return Ok((up, Some(streams))),
            Ok(Err(error)) => {
                reason = code::reason(&error);
                peer.ended(shared, &up, &reason);
            }
            Err(_) => return Ok((up, None)),
        }
    }
    Err(PeerError::Unreachable {
        peer: peer.node,
        reason,
    })
}

async fn deliver(node: NodeId, send: &mut Outgoing, frame: Encoded) -> Result<(), PeerError> {
    match write(&mut send.send, frame).await {
        Ok(()) => {
            send.finish();
            Ok(())
        }
        // The peer stopped reading the request, and its response gives the reason.
        Err(quinn::WriteError::Stopped(_)) => Ok(()),
        Err(error) => Err(PeerError::Lost {
            peer: node,
            reason: write_reason(&error),
        }),
    }
}

async fn read_response(
    shared: &Shared,
    connection: &Connection,
    node: NodeId,
    request: u64,
    recv: quinn::RecvStream,
) -> Result<PeerMessage, PeerError> {
    let mut reader = FrameReader::new(recv);
    let frame = reader.next().await.map_err(|fault| {
        let error = fault.for_peer(node);
        if let PeerError::Protocol { error, .. } = &error {
            shared.meters.frame_refused(error.code());
        }
        error
    })?;
    let frame = frame.ok_or_else(|| PeerError::Lost {
        peer: node,
        reason: "the peer ended the stream without an answer".to_owned(),
    })?;
    let (response_id, message) = open_frame(shared, connection, node, frame)?;
    // A refusal of an unreadable request cannot carry its id, but the stream identifies it.
    match message.kind {
        Kind::Refusal => Err(refused_by(node, &message)),
        Kind::Answer if response_id == request => Ok(message),
        kind => Err(PeerError::Protocol {
            peer: node,
            error: WireError::Header {
                kind,
                reason: format!(
                    "expected the response to request {request}, but got one to request {response_id}"
                ),
            },
        }),
    }
}

/// Opens a stream of frames.
pub(super) async fn open(
    shared: &Arc<Shared>,
    node: NodeId,
    first: PeerMessage,
    deadline: Deadline,
) -> Result<Box<dyn MessageStream>, PeerError> {
    let peer = shared.peer(node);
    let (up, streams) = streams(shared, &peer, deadline).await?;
    let (send, recv) = streams.ok_or(PeerError::Busy { peer: node })?;
    // Lower the priority, because other traffic matters more than a snapshot. This fails only on a closed stream.
    drop(send.set_priority(-1));
    let mut stream = QuicMessageStream {
        shared: Arc::clone(shared),
        connection: up.connection.clone(),
        peer: node,
        request: shared.next_request() | STREAM_BIT,
        send: Outgoing::new(send),
        reader: FrameReader::new(recv),
        permit: None,
        torn: false,
    };
    let left = shared.clock.remaining(deadline);
    match timeout(left, stream.write(first)).await {
        Ok(written) => written?,
        Err(_) => return Err(PeerError::Deadline { peer: node }),
    }
    Ok(Box::new(stream))
}
