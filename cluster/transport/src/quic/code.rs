//! The error codes with which connections and streams are closed. A code is never reused with another meaning.

use quinn::{ConnectionError, VarInt};

/// The node stops.
pub(super) const STOPPED: VarInt = VarInt::from_u32(0);
/// A frame names another node than the certificate of its connection.
pub(super) const WRONG_NODE: VarInt = VarInt::from_u32(1);
/// The bytes are not a valid frame.
pub(super) const NO_FRAME: VarInt = VarInt::from_u32(2);
/// The close code for a connection that the peer's newer connections replace.
pub(super) const SUPERSEDED: VarInt = VarInt::from_u32(3);
/// There are too many connections.
pub(super) const TOO_MANY: VarInt = VarInt::from_u32(4);
/// The dialled address is another node's.
pub(super) const UNEXPECTED_NODE: VarInt = VarInt::from_u32(5);
/// The peer is no member any more.
pub(super) const FORGOTTEN: VarInt = VarInt::from_u32(6);
/// The peer sent no hello, or an invalid one.
pub(super) const NO_HELLO: VarInt = VarInt::from_u32(7);
/// The stream was cancelled.
pub(super) const CANCELLED: VarInt = VarInt::from_u32(8);
/// This stream took too long.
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
