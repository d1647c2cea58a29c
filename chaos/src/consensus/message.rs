//! The simulated consensus's data types: inputs, outputs, messages and persistent state.

use std::collections::BTreeSet;

use crate::network::NodeIndex;

/// The timing parameters of the consensus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between a leader's heartbeats.
    pub heartbeat_us: u64,
    /// The minimum of the random election delay.
    pub election_us_min: u64,
    /// The maximum of the random election delay; followers also wait this long before that delay begins.
    pub election_us_max: u64,
    /// How long a voter refuses all votes after it received a leader's message or was the leader itself.
    pub promise_us: u64,
    /// Whether a voter also refuses votes after a start. Disabled only to demonstrate the resulting violation.
    pub promise_after_restart: bool,
    /// A leader steps down after this long without a response from a majority; `None` disables that.
    pub quorum_loss_us: Option<u64>,
    /// The maximum delay between committing a command and applying it.
    pub apply_lag_us_max: u64,
}

impl Timing {
    /// Heartbeats every 60 ms, a random election delay of 200 to 400 ms, and a promise of 90 % of its maximum. That is the shortest
    /// promise that keeps tenures safe, and so the strictest test.
    #[must_use]
    pub const fn standard() -> Self {
        Self {
            heartbeat_us: 60_000,
            election_us_min: 200_000,
            election_us_max: 400_000,
            promise_us: 360_000,
            promise_after_restart: true,
            quorum_loss_us: Some(400_000),
            apply_lag_us_max: 2_000,
        }
    }
}

/// The voters and learners of the simulated Raft cluster; fixed for a run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    /// The members whose votes and acknowledgements count.
    pub voters: BTreeSet<NodeIndex>,
    /// The members that only replicate.
    pub learners: BTreeSet<NodeIndex>,
}

impl Membership {
    /// Creates a membership of `count` voters, numbered from 0, without learners.
    #[must_use]
    pub fn voters(count: u8) -> Self {
        Self {
            voters: (0..count).collect(),
            learners: BTreeSet::new(),
        }
    }

    pub(super) fn initial_role(&self, node: NodeIndex) -> Role {
        if self.voters.contains(&node) {
            Role::Follower
        } else {
            Role::Learner
        }
    }

    pub(super) fn others(&self, node: NodeIndex) -> impl Iterator<Item = NodeIndex> {
        self.voters
            .union(&self.learners)
            .copied()
            .filter(move |other| *other != node)
    }
}

/// A member's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A member that replicates the leader's log, and never votes.
    Learner,
    /// A member that replicates the leader's log, and votes.
    Follower,
    /// A member that requests votes to become the leader.
    Candidate,
    /// The leader of its term, though a newer leader may have been elected since.
    Leader,
}

/// One entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry<C> {
    /// The term of the leader that wrote the log entry.
    pub term: u64,
    /// The log entry's command; `None` in the entry by which a leader begins its term.
    pub command: Option<C>,
}

/// A member's persisted state and its configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Persisted<C> {
    pub(super) node: NodeIndex,
    pub(super) membership: Membership,
    pub(super) timing: Timing,
    pub(super) term: u64,
    pub(super) voted_for: Option<NodeIndex>,
    pub(super) log: Vec<Entry<C>>,
}

impl<C> Persisted<C> {
    /// The commands of the member's log after an index, committed or not, with their indices.
    #[must_use]
    pub(crate) fn commands_after(&self, index: u64) -> Vec<(u64, &C)> {
        let skipped = usize::try_from(index).unwrap_or(usize::MAX);
        let entries = (index + 1..).zip(self.log.iter().skip(skipped));
        let commands = entries.map(|(index, entry)| entry.command.as_ref().map(|it| (index, it)));
        commands.flatten().collect()
    }
}

/// An input to a member's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input<C> {
    /// A message from another member.
    Message(NodeIndex, ConsensusMsg<C>),
    /// A timer tick, which tells the member that time has passed.
    Tick,
    /// A local request to commit a command, with a ticket that identifies the request.
    Propose(C, u64),
    /// A local request to confirm that this member is the leader *now*, with a ticket that identifies the request.
    ConfirmLeadership(u64),
}

/// An output of a member's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output<C> {
    /// A message to send to another member.
    Send(NodeIndex, ConsensusMsg<C>),
    /// The next committed command, in the order of their indices; indices of leaders' own entries are skipped.
    Committed {
        /// The log index of the committed command.
        index: u64,
        /// The committed command.
        command: C,
    },
    /// The result of a proposal: the index at which it was committed and applied here. With `None` it may still commit, unless this
    /// member was not the leader when it was proposed.
    Proposed(u64, Option<u64>),
    /// The result of a leadership confirmation: a local time at or after which this member was the leader. A majority's promises
    /// cover the period from then on, and everything committed by then is applied here. `None` if the confirmation failed.
    LeadershipConfirmed(u64, Option<u64>),
    /// The member's role changed.
    RoleChanged(Role),
}

/// A message between members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsensusMsg<C> {
    /// A candidate's request for a vote.
    RequestVote(VoteRequest),
    /// A voter's response to a request for its vote.
    Vote {
        /// The voter's term.
        term: u64,
        /// Whether the vote was granted to the candidate in the voter's term.
        granted: bool,
    },
    /// A leader's heartbeat, with entries or without.
    Append(Append<C>),
    /// A follower's response to an append.
    Appended(Appended),
}

/// A candidate's request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoteRequest {
    /// The candidate's term.
    pub term: u64,
    /// The index of the candidate's last log entry.
    pub last_index: u64,
    /// The term of the candidate's last log entry.
    pub last_term: u64,
}

/// A leader's `AppendEntries` request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append<C> {
    /// The leader's term.
    pub term: u64,
    /// The index of the log entry before those that the leader sends.
    pub prev_index: u64,
    /// The term of the entry at `prev_index`.
    pub prev_term: u64,
    /// The log entries that follow `prev_index`.
    pub entries: Vec<Entry<C>>,
    /// The leader's commit index.
    pub commit: u64,
    /// The send time by the leader's clock; the follower only echoes it.
    pub sent_us: u64,
}

/// A follower's response to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The responding follower's term.
    pub term: u64,
    /// The index up to which the follower's log matches the leader's; `None` if it lacks the entry before those sent.
    pub matched: Option<u64>,
    /// If `matched` is `None`, the index up to which the logs may match.
    pub hint: u64,
    /// The send time of the leader's append request, echoed by the follower.
    pub sent_us: u64,
}
