//! Errors from reading or changing the cluster's metadata.

use serde::{Deserialize, Serialize};
use ultrakv_wire::NodeId;

/// Why a change or a read of the metadata failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ControlError {
    /// This node is not the leader; nothing was proposed.
    #[error("this node is not the cluster's leader")]
    NotLeader {
        /// Who leads, as far as is known here.
        leader: Option<NodeId>,
    },
    /// Nobody leads, or the leader is not reached; nothing was proposed.
    #[error("no cluster leader is reachable from this node")]
    Unavailable,
    /// As much waits as may; nothing was proposed.
    #[error("too many metadata changes are queued")]
    Busy,
    /// The time was up before anything was proposed.
    #[error("the metadata change was not proposed in time")]
    Deadline,
    /// It may have been carried out, now or later; its answer is lost.
    #[error("the outcome of the metadata change is unknown")]
    Unknown,
    /// A command that fits in no log entry, or more of them than one call may bring.
    #[error("the commands are too large to be proposed")]
    TooLarge,
    /// Consensus stopped on this node, and so must the node.
    #[error("consensus stopped on this node: {reason}")]
    Fatal {
        /// Why.
        reason: String,
    },
}

impl ControlError {
    /// A stable name for machines.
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

    /// What to do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::NotLeader { .. } => "send the request to the leader",
            Self::Unavailable => {
                "check in the cluster status that a majority of the voters is running and reachable"
            }
            Self::Busy | Self::Deadline => "try again after a moment",
            Self::Unknown => {
                "check the current state before retrying: the change may have been applied"
            }
            Self::TooLarge => "propose fewer or smaller commands at once",
            Self::Fatal { .. } => {
                "find the first consensus error in this node's log, then restart the node"
            }
        }
    }

    /// Whether it is certain that nothing was and nothing will be carried out.
    #[must_use]
    pub const fn is_certain(&self) -> bool {
        !matches!(self, Self::Unknown | Self::Fatal { .. })
    }
}
