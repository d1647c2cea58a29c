//! One node's Raft status, as reported to operators.

use std::time::Duration;

use openraft::{Instant as _, RaftMetrics, ServerState};
use ultrakv_wire::NodeId;

use super::types::{RaftId, RaftTypes};

/// The time since a majority last acknowledged this member as its leader, if one has in this term. The only voter needs no message.
pub(super) fn unacknowledged(metrics: &RaftMetrics<RaftTypes>) -> Option<Duration> {
    let is_only_voter = metrics.membership_config.voter_ids().eq([metrics.id]);
    if is_only_voter && metrics.state == ServerState::Leader {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

/// A member's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RaftRole {
    /// The member replicates the log without voting.
    Learner,
    /// The member replicates the log and votes.
    Follower,
    /// The member is running for election.
    Candidate,
    /// The member leads the cluster.
    Leader,
    /// Raft has stopped.
    Stopped,
}

impl From<ServerState> for RaftRole {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Learner => Self::Learner,
            ServerState::Follower => Self::Follower,
            ServerState::Candidate => Self::Candidate,
            ServerState::Leader => Self::Leader,
            ServerState::Shutdown => Self::Stopped,
        }
    }
}

/// Consensus as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct RaftStatus {
    /// This member's Raft id.
    pub id: RaftId,
    /// This member's role.
    pub role: RaftRole,
    /// The current Raft term.
    pub term: u64,
    /// The leader, if there is one with a quorum.
    pub leader: Option<NodeId>,
    /// Whether this member is the leader but has lost its quorum. It sends nothing, so that another leader can be elected.
    pub is_without_quorum: bool,
    /// Index of the last local log entry.
    pub last_index: u64,
    /// Index of the last locally applied entry.
    pub applied_index: u64,
    /// Index of the last entry that the newest snapshot covers.
    pub snapshot_index: u64,
    /// Index of the last purged entry.
    pub purged_index: u64,
    /// The voting members.
    pub voters: Vec<RaftId>,
    /// The non-voting members.
    pub learners: Vec<RaftId>,
    /// Whether a change of voters is in progress (joint consensus).
    pub is_joint: bool,
    /// Time since a quorum last acknowledged the leader. Set on the leader only.
    pub millis_since_quorum_ack: Option<u64>,
    /// Why consensus stopped; the node must then stop too.
    pub fatal: Option<String>,
}

impl RaftStatus {
    /// Whether `node` is a voter.
    pub fn has_voter(&self, node: NodeId) -> bool {
        self.voters.iter().any(|id| id.node == node)
    }

    /// Whether `node` is a voter or a learner.
    pub fn knows(&self, node: NodeId) -> bool {
        self.has_voter(node) || self.learners.iter().any(|id| id.node == node)
    }
}
