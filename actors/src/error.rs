//! Errors common to all requests to the node.
//!
//! Outcomes such as a miss or a declined block are values, not errors. The API layers map these codes to their own protocols.

/// A request got no response from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The limit of requests in flight was reached; the request was neither queued nor executed.
    #[error("the node has reached its limit of requests in flight")]
    Busy,
    /// The deadline passed; the request may or may not have been executed.
    #[error("the request's deadline passed before it completed")]
    Deadline,
    /// The component that handles the request is not running, or stopped before it replied.
    #[error("the component that handles this request is not running")]
    Stopped,
}

impl RequestError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Deadline => "deadline",
            Self::Stopped => "stopped",
        }
    }
}
