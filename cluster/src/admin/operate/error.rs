//! Errors of cluster operations, with their codes and hints.

use ultrakv_actors::RequestError;
use ultrakv_cluster_protocol::metadata::{JobId, JobState, MemberState, Refusal};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use crate::admin::access::AccessError;
use crate::membership::ClusterTooOld;

/// Why an operation on the cluster was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperateError {
    /// The node was started without certificates.
    #[error("this node is a cluster of one: it was started without certificates")]
    NoCluster,
    /// The member cannot drain or leave, because no other member could take its slots.
    #[error("{0} is the last member: no other node could take its slots")]
    LastMember(NodeId),
    /// The operation names a member that does not exist.
    #[error("there is no member {0}")]
    UnknownNode(NodeId),
    /// The operation names a job that does not exist.
    #[error("there is no job {0}")]
    UnknownJob(JobId),
    /// A running job concerns the same member, or both jobs are cluster-wide.
    #[error("the conflicting job {0} is still running")]
    JobRunning(JobId),
    /// The job can no longer be changed.
    #[error("job {id} has already ended: it is {}", .state.name())]
    JobOver {
        /// The id of the job that has already ended.
        id: JobId,
        /// The state in which the job ended.
        state: JobState,
    },
    /// The member's state does not allow the operation.
    #[error("{node} is {state}; this operation needs a member that is {needed}")]
    WrongState {
        /// The member whose state does not allow the operation.
        node: NodeId,
        /// The member's current state.
        state: MemberState,
        /// The member states that the operation requires.
        needed: &'static str,
    },
    /// The node is a member already.
    #[error("this node is already a member of the cluster {cluster}")]
    Member {
        /// The name of the cluster that the node is already a member of.
        cluster: String,
    },
    /// A seed, the address of a node to join through, is not a valid `host:port` address.
    #[error("{seed:?} is not the host and port of a member")]
    BadSeed {
        /// The seed that is not a valid `host:port` address.
        seed: String,
    },
    /// None of the seeds, the nodes to join through, responded.
    #[error("no seed answered: {reason}")]
    NoSeed {
        /// The response or failure of each seed node that was contacted.
        reason: String,
    },
    /// No majority of the voters is reachable, so the cluster cannot be changed.
    #[error("no majority of the voters is reachable")]
    NoQuorum,
    /// The cluster to join runs on a release that is too old.
    #[error(transparent)]
    TooOld(#[from] ClusterTooOld),
    /// The metadata state machine refused the operation.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The change could not be saved.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// No response arrived; the operation may have been applied.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl OperateError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoCluster => "no_cluster",
            Self::LastMember(_) => "last_member",
            Self::UnknownNode(_) => "unknown_member",
            Self::UnknownJob(_) => "unknown_job",
            Self::JobRunning(_) => "job_running",
            Self::JobOver { .. } => "job_over",
            Self::WrongState { .. } => "member_state",
            Self::Member { .. } => "member_already",
            Self::BadSeed { .. } => "seed_invalid",
            Self::NoSeed { .. } => "no_seed",
            Self::NoQuorum => "no_quorum",
            Self::TooOld(error) => error.code(),
            Self::Refused(refusal) => refusal.code(),
            Self::Access(error) => error.code(),
            Self::Request(error) => error.code(),
        }
    }
}

impl From<ControlError> for OperateError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::NotLeader { .. } | ControlError::Unavailable => Self::NoQuorum,
            ControlError::Busy | ControlError::TooLarge => RequestError::Busy.into(),
            ControlError::Deadline | ControlError::Unknown => RequestError::Deadline.into(),
            ControlError::Fatal { .. } => RequestError::Stopped.into(),
        }
    }
}
