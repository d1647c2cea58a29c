//! The hello that two nodes exchange on a new connection, and the construction of refusals.

use bytes::Bytes;
use ultrakv_actors::BootId;
use ultrakv_base::errors;
use ultrakv_wire::frame::{Kind, WireError};

use crate::peer::{PeerMessage, Refused};

/// Identifies the sender's incarnation and build.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Hello {
    /// The node's incarnation. A peer that sees a new one drops its state for the previous one.
    pub(super) boot: BootId,
    /// The build version, for display.
    pub(super) version: String,
    /// How many pooled connections the sender's bulk transport accepts from one peer, if it says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) connections_max: Option<usize>,
}

impl Hello {
    pub(super) fn new(boot: BootId) -> Self {
        Self {
            boot,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            connections_max: None,
        }
    }

    pub(super) fn to_message(&self, kind: Kind) -> Result<PeerMessage, WireError> {
        PeerMessage::new(kind, self, Bytes::new())
    }
}

/// Builds a refusal that originates in the transport.
pub(super) fn refused(code: &str, message: impl Into<String>, hint: &str) -> Refused {
    Refused {
        code: code.to_owned(),
        message: message.into(),
        hint: hint.to_owned(),
    }
}

/// The refusal for an invalid or unexpected frame.
pub(super) fn refused_frame(error: &WireError) -> Refused {
    refused(error.code(), error.to_string(), errors::hint(error.code()))
}

/// Encodes a refusal as a message. Encoding three strings cannot fail, and the receiver would reject the empty fallback header.
pub(super) fn refusal(refused: &Refused) -> PeerMessage {
    PeerMessage::new(Kind::Refusal, refused, Bytes::new()).unwrap_or(PeerMessage {
        kind: Kind::Refusal,
        header: Bytes::new(),
        payload: Bytes::new(),
    })
}
