//! Errors common to all requests to the node.
//!
//! Outcomes such as a miss or a declined block are values, not errors. The API layers map these codes to their own protocols.

/// A request did not get an answer from the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// As many requests as the node allows are in flight: none was queued, nothing happened.
    #[error("the node has reached its limit of requests in flight")]
    Busy,
    /// The request's time was up; it may have been carried out or not.
    #[error("the request's deadline passed before it completed")]
    Deadline,
    /// The part that would have answered is not running, or stopped before it answered.
    #[error("the component that handles this request is not running")]
    Stopped,
}

impl RequestError {
    /// A stable name for machines.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Deadline => "deadline",
            Self::Stopped => "stopped",
        }
    }

    /// What the caller can do about it.
    #[must_use]
    pub const fn hint(self) -> &'static str {
        match self {
            Self::Busy => "slow down, then retry; no part of the request was executed",
            Self::Deadline => "allow the request more time, or send fewer requests at once",
            Self::Stopped => {
                "retry shortly: the component is restarting, or the node is shutting down"
            }
        }
    }
}
