//! The error codes with which connections and streams are closed. A code is never reused with another meaning.

use quinn::{ConnectionError, VarInt};

/// The close code for the connections of a node that is stopping.
pub(super) const STOPPED: VarInt = VarInt::from_u32(0);
/// The close code for a connection on which a frame names another node than the certificate.
pub(super) const WRONG_NODE: VarInt = VarInt::from_u32(1);
/// The error code for a connection or stream whose bytes are not a valid frame.
pub(super) const NO_FRAME: VarInt = VarInt::from_u32(2);
/// The close code for a connection that the peer's newer connections replace.
pub(super) const SUPERSEDED: VarInt = VarInt::from_u32(3);
/// The close code for a connection beyond the limit on connections.
pub(super) const TOO_MANY: VarInt = VarInt::from_u32(4);
/// The close code for a connection that reached another node than the dialled one, or this node itself.
pub(super) const UNEXPECTED_NODE: VarInt = VarInt::from_u32(5);
/// The close code for the connections of a peer that has left the cluster.
pub(super) const FORGOTTEN: VarInt = VarInt::from_u32(6);
/// The close code for a connection whose peer sent no hello, or an invalid one.
pub(super) const NO_HELLO: VarInt = VarInt::from_u32(7);
/// The reset code for a stream that was cancelled.
pub(super) const CANCELLED: VarInt = VarInt::from_u32(8);
/// The stop code for a stream whose request did not arrive in time.
pub(super) const TOO_SLOW: VarInt = VarInt::from_u32(9);

/// Describes why a connection ended. The peer chooses its close reason, so that text is sanitized and truncated.
pub(super) fn reason(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(closed) => {
            let text = String::from_utf8_lossy(&closed.reason);
            let text: String = text.chars().filter(|c| !c.is_control()).take(200).collect();
            format!("closed by the peer: {text} (code {})", closed.error_code)
        }
        ConnectionError::TimedOut => "the connection timed out".to_owned(),
        ConnectionError::LocallyClosed => "closed by this node".to_owned(),
        other => other.to_string(),
    }
}
