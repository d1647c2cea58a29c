//! Frame errors.

use crate::NodeId;

/// Why a frame cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The stream does not begin like a frame.
    #[error("the bytes {found:02x?} do not begin a frame")]
    Magic {
        /// The bytes found instead of the magic number.
        found: [u8; 4],
    },
    /// The peer uses another frame version.
    #[error("the peer speaks frame version {theirs}, this node speaks {ours}")]
    Version {
        /// The frame version that the peer sent.
        theirs: u16,
        /// The frame version that this build uses.
        ours: u16,
    },
    /// The frame's prelude, its first 48 bytes, was damaged.
    #[error("the checksum of a frame's fixed prefix is wrong")]
    Prelude,
    /// The frame's header is longer than this transport allows.
    #[error("a header of {bytes} bytes is longer than {bytes_max}")]
    HeaderTooLarge {
        /// The length of the frame's oversized header, in bytes.
        bytes: u64,
        /// The longest header that the transport allows, in bytes.
        bytes_max: u64,
    },
    /// The frame's payload is longer than this transport allows.
    #[error("a payload of {bytes} bytes is longer than {bytes_max}")]
    PayloadTooLarge {
        /// The length of the frame's oversized payload, in bytes.
        bytes: u64,
        /// The longest payload that the transport allows, in bytes.
        bytes_max: u64,
    },
    /// The frame was damaged: its checksum does not match.
    #[error("the checksum of a frame is wrong")]
    Checksum,
    /// A whole and undamaged frame of a kind that this build does not know.
    #[error("frame kind {number} of node {node} is not known to this build")]
    UnknownKind {
        /// The unknown kind's number in the frame.
        number: u16,
        /// The node that sent the frame of an unknown kind.
        node: NodeId,
        /// The request id of the frame of an unknown kind, so that a refusal can refer to it.
        request: u64,
    },
    /// The header does not match the frame's kind.
    #[error("a header of kind {kind:?} cannot be read: {reason}")]
    Header {
        /// The kind of the frame.
        kind: super::Kind,
        /// The underlying MessagePack error.
        reason: String,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside a frame, after {bytes} of its bytes")]
    Truncated {
        /// Bytes of the frame that were received.
        bytes: u64,
    },
}

impl WireError {
    /// Whether the stream must be closed, because the start of the next frame is unknown.
    #[must_use]
    pub const fn ends_stream(&self) -> bool {
        !matches!(self, Self::UnknownKind { .. } | Self::Header { .. })
    }

    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Magic { .. } => "wire_magic",
            Self::Version { .. } => "wire_version",
            Self::Prelude => "wire_prelude",
            Self::HeaderTooLarge { .. } => "wire_header_too_large",
            Self::PayloadTooLarge { .. } => "wire_payload_too_large",
            Self::Checksum => "wire_checksum",
            Self::UnknownKind { .. } => "wire_unknown_kind",
            Self::Header { .. } => "wire_header",
            Self::Truncated { .. } => "wire_truncated",
        }
    }
}
