//! One-way messages (*posts*): a bounded queue per peer, many frames per write, and one stream per connection.
//!
//! They arrive in order as long as the stream lasts. Posting never waits for the peer.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quinn::Connection;
use tokio::sync::mpsc;
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::WireError;

use super::stream::{encode, open_frame};
use super::{Shared, code};
use crate::peer::PeerMessage;
use crate::permits::CapacityPermit;

/// The most frames in one write.
const BATCH_MAX: usize = 256;
/// The size in bytes at which a batch of one-way messages is written.
const BATCH_BYTES_MAX: usize = 64 * 1024;

/// A queued frame and its share of the queue's capacity.
pub(super) struct Post {
    frame: Bytes,
    /// The frame's share of the queue's capacity, released when the frame is written or dropped.
    _permit: CapacityPermit,
}

/// Queues a message for a peer, if the queue has capacity and a connection exists or is being dialled.
pub(super) fn post(shared: &Arc<Shared>, node: NodeId, message: PeerMessage) -> bool {
    let queued = queue(shared, node, &message).is_some();
    if !queued {
        shared.meters.posts_dropped.increment(1);
    }
    queued
}

fn queue(shared: &Arc<Shared>, node: NodeId, message: &PeerMessage) -> Option<()> {
    if node == shared.me() || shared.is_stopping() {
        return None;
    }
    let peer = shared.peer(node);
    let permit = peer.posts.take(message.len_bytes())?;
    let frame = encode(shared, 0, message);
    let frame = frame.inspect_err(|error| {
        tracing::warn!(code = error.code(), %error, "a message to a peer cannot be sent");
    });
    let frame = Bytes::from(frame.ok()?.to_vec());
    let queue = peer.post_queue(shared)?;
    queue
        .try_send(Post {
            frame,
            _permit: permit,
        })
        .ok()
}

/// Writes what is queued for one connection, until that ends.
pub(super) async fn write_all(
    shared: Arc<Shared>,
    connection: Connection,
    mut queue: mpsc::Receiver<Post>,
) {
    let dropped = tokio::select! {
        ended = connection.closed() => {
            tracing::debug!(reason = code::reason(&ended), "the connection closed; its one-way message stream ends");
            0
        }
        dropped = write_queue(&shared, &connection, &mut queue) => dropped,
    };
    let lost = dropped.saturating_add(drain(&mut queue));
    shared.meters.posts_dropped.increment(lost);
}

/// Discards a queue's messages and returns their number.
pub(super) fn drain(queue: &mut mpsc::Receiver<Post>) -> u64 {
    queue.close();
    let mut lost: u64 = 0;
    while queue.try_recv().is_ok() {
        lost = lost.saturating_add(1);
    }
    lost
}

/// Writes queued frames until the queue or the stream ends. Returns the number of frames taken but not written.
async fn write_queue(
    shared: &Shared,
    connection: &Connection,
    queue: &mut mpsc::Receiver<Post>,
) -> u64 {
    let mut batch = Vec::with_capacity(BATCH_MAX);
    let mut stream = None;
    loop {
        batch.clear();
        if queue.recv_many(&mut batch, BATCH_MAX).await == 0 {
            return 0;
        }
        let send = match &mut stream {
            Some(send) => send,
            None => match connection.open_uni().await {
                Ok(send) => stream.insert(send),
                Err(_) => return to_u64(batch.len()),
            },
        };
        let mut rest = batch.as_slice();
        while let Some((first, after)) = rest.split_first() {
            let (piece, left) = piece(first, after);
            let bytes = to_u64(piece.len());
            if send.write_chunk(piece).await.is_err() {
                return to_u64(rest.len());
            }
            shared.meters.bytes_out.increment(bytes);
            rest = left;
        }
    }
}

/// Joins the first frame with as many following ones as fit in one write, and returns the remaining frames.
fn piece<'a>(first: &Post, after: &'a [Post]) -> (Bytes, &'a [Post]) {
    let mut bytes = first.frame.len();
    let mut fit = 0;
    for post in after {
        bytes = bytes.saturating_add(post.frame.len());
        if bytes > BATCH_BYTES_MAX {
            break;
        }
        fit += 1;
    }
    let (now, later) = after.split_at_checked(fit).unwrap_or((after, &[]));
    if now.is_empty() {
        return (first.frame.clone(), later);
    }
    let mut piece = BytesMut::with_capacity(bytes.min(BATCH_BYTES_MAX));
    piece.extend_from_slice(&first.frame);
    for post in now {
        piece.extend_from_slice(&post.frame);
    }
    (piece.freeze(), later)
}

/// Receives a peer's one-way messages on one stream until it ends. An invalid frame closes the connection.
pub(super) async fn read_all(
    shared: Arc<Shared>,
    connection: Connection,
    peer: NodeId,
    recv: quinn::RecvStream,
) {
    let mut reader = super::stream::FrameReader::new(recv);
    loop {
        match reader.next().await {
            Ok(Some(frame)) => {
                let Ok((_, message)) = open_frame(&shared, &connection, peer, frame) else {
                    return;
                };
                dispatch(&shared, peer, message);
            }
            Ok(None) => return,
            Err(super::stream::FrameReadError::Wire(error)) => {
                shared.meters.frame_refused(error.code());
                // A newer peer may post kinds that this build does not know; they are lost, as posts may be.
                if matches!(error, WireError::UnknownKind { .. }) {
                    continue;
                }
                tracing::warn!(%peer, code = error.code(), %error, "a peer sent a malformed one-way message");
                connection.close(code::NO_FRAME, error.to_string().as_bytes());
                return;
            }
            Err(_) => return,
        }
    }
}

fn dispatch(shared: &Shared, peer: NodeId, message: PeerMessage) {
    let taken = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        shared.responder.take(peer, message);
    }));
    if taken.is_err() {
        shared.meters.response_failed("lane_panic");
        tracing::error!(code = "panic", %peer, "the handler of a peer's one-way message panicked");
    }
}
