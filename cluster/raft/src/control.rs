//! Errors from reading or changing the cluster's metadata.

use serde::{Deserialize, Serialize};
use ultrakv_wire::NodeId;

/// Why a change or a read of the metadata failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ControlError {
    /// This node is not the leader; nothing was proposed.
    #[error("this node is not the cluster's leader")]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// There is no leader, or it is unreachable; nothing was proposed.
    #[error("no cluster leader is reachable from this node")]
    Unavailable,
    /// The proposal queue is full; nothing was proposed.
    #[error("too many metadata changes are queued")]
    Busy,
    /// The deadline passed before anything was proposed.
    #[error("the metadata change was not proposed in time")]
    Deadline,
    /// The change may have been applied, or may still be; its response was lost.
    #[error("the outcome of the metadata change is unknown")]
    Unknown,
    /// A command does not fit in a log entry, or one call has too many commands.
    #[error("the commands are too large to be proposed")]
    TooLarge,
    /// Consensus stopped on this node, and so must the node.
    #[error("consensus stopped on this node: {reason}")]
    Fatal {
        /// Why consensus stopped on this node.
        reason: String,
    },
}

impl ControlError {
    /// The stable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NotLeader { .. } => "control_not_leader",
            Self::Unavailable => "control_unavailable",
            Self::Busy => "control_busy",
            Self::Deadline => "control_deadline",
            Self::Unknown => "control_unknown",
            Self::TooLarge => "control_too_large",
            Self::Fatal { .. } => "control_fatal",
        }
    }

    /// Whether it is certain that nothing was or will be applied.
    #[must_use]
    pub const fn is_certain(&self) -> bool {
        !matches!(self, Self::Unknown | Self::Fatal { .. })
    }
}
