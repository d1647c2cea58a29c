//! Carries a mesh session's bytes in frames.

use bytes::{Bytes, BytesMut};
use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::peer::{MessageStream, PeerMessage};

/// Size of the buffer between a session and its stream, and of the longest frame.
const PIPE_BYTES: usize = 64 * 1024;

/// The session's end of a stream.
pub(super) struct SessionIo {
    peer: NodeId,
    io: DuplexStream,
}

impl ClusterBidiStream for SessionIo {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (read, write) = split(self.io);
        (Box::new(read), Box::new(write))
    }

    fn peer_label(&self) -> Option<String> {
        Some(label(self.peer))
    }
}

/// The `ractor_cluster` label of a session with a peer that the transport has authenticated.
fn label(peer: NodeId) -> String {
    format!("ultrakv-node/{peer}")
}

/// The peer of a session, if it is one of ours.
pub(super) fn parse_label(label: &str) -> Option<NodeId> {
    NodeId::parse(label.strip_prefix("ultrakv-node/")?)
}

/// Wraps session bytes in a mesh message. Also used for a stream's first frame.
pub(super) const fn mesh_message(payload: Bytes) -> PeerMessage {
    PeerMessage {
        kind: Kind::Mesh,
        header: Bytes::new(),
        payload,
    }
}

/// Returns the session's end of a stream, and the future that forwards its bytes until either side ends.
pub(super) fn carry(
    peer: NodeId,
    stream: Box<dyn MessageStream>,
) -> (SessionIo, impl Future<Output = ()> + Send) {
    let (io, ours) = duplex(PIPE_BYTES);
    (SessionIo { peer, io }, pump(peer, stream, ours))
}

/// Forwards bytes both ways. It receives nothing while it waits to send; if the peer does the same and never reads, the transport
/// gives up on it.
async fn pump(peer: NodeId, mut stream: Box<dyn MessageStream>, io: DuplexStream) {
    let (mut from_session, mut to_session) = split(io);
    let mut bytes = BytesMut::new();
    loop {
        bytes.reserve(PIPE_BYTES);
        let ended = tokio::select! {
            read = from_session.read_buf(&mut bytes) => match read {
                Ok(0) | Err(_) => None,
                Ok(_) => {
                    let sent = stream.send(mesh_message(bytes.split().freeze())).await;
                    sent.inspect_err(|error| tracing::debug!(%peer, %error, "a mesh session ended")).ok()
                }
            },
            received = stream.receive() => match received {
                Ok(Some(message)) => to_session.write_all(&message.payload).await.ok(),
                Ok(None) => None,
                Err(error) => {
                    tracing::debug!(%peer, %error, "a mesh session ended");
                    None
                }
            },
        };
        if ended.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_labels_name_a_peer() {
        let peer = NodeId::from_u128(7);
        assert_eq!(parse_label(&label(peer)), Some(peer));
        for foreign in ["127.0.0.1:5000", "external", "ultrakv-node/7", ""] {
            assert_eq!(parse_label(foreign), None);
        }
    }
}
