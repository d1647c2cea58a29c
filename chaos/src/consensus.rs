//! The simulator's model of the metadata consensus: a pure Raft with fixed voters and learners.
//!
//! It covers terms, votes, the log, commits, and the leadership confirmation that tenures depend on. Commands are opaque.
//! `now_us` is the node's own time, which only has to be monotonic while the node runs.
//!
//! Durable state ([`Persisted`]) counts as written before any output of the same `handle` call is sent. The model has no pre-vote,
//! like a cluster during its upgrade. As in every cluster, elections come only after `election_us_max` plus a random delay, a leader
//! steps down on any higher term, and every heartbeat renews a promise not to vote for another leader.

mod elect;
mod message;
mod replicate;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use message::{
    Append, Appended, ConsensusMsg, Entry, Input, Membership, Output, Persisted, Role, Timing,
    VoteRequest,
};

use crate::network::NodeIndex;
use crate::rng::Rng;

/// The maximum number of log entries. There are no snapshots, since a run is short.
pub(crate) const LOG_ENTRIES_MAX: usize = 1 << 20;
/// The maximum number of entries in one message.
pub(crate) const BATCH_ENTRIES_MAX: usize = 64;
/// The maximum number of pending proposals, and of pending leadership confirmations, at a leader.
pub const WAITING_MAX: usize = 1_024;

/// A leader's replication state for another member.
#[derive(Debug, Clone, Copy)]
struct Peer {
    next: u64,
    matched: u64,
    /// The send time, by the leader's clock, of the latest message that the member acknowledged in this term.
    acked_us: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct PendingConfirmation {
    ticket: u64,
    t0_us: u64,
    read_index: u64,
}

/// The state that only a leader has; discarded when it steps down.
#[derive(Debug, Clone, Default)]
struct LeaderState {
    peers: BTreeMap<NodeIndex, Peer>,
    since_us: u64,
    heartbeat_due_us: u64,
    first_own_index: u64,
    proposals: BTreeMap<u64, u64>,
    confirms: VecDeque<PendingConfirmation>,
}

/// One member's Raft state machine.
#[derive(Debug, Clone)]
pub struct Consensus<C> {
    durable: Persisted<C>,
    role: Role,
    leader: Option<NodeIndex>,
    commit: u64,
    applied: u64,
    apply_due_us: Option<u64>,
    started: bool,
    promised_until_us: u64,
    election_due_us: u64,
    votes: BTreeSet<NodeIndex>,
    leading: LeaderState,
    safety_violated: bool,
}

impl<C: Clone> Consensus<C> {
    /// Creates a member with an empty log.
    #[must_use]
    pub fn new(node: NodeIndex, membership: Membership, timing: Timing) -> Self {
        Self::recover(Persisted {
            node,
            membership,
            timing,
            term: 0,
            voted_for: None,
            log: Vec::new(),
        })
    }

    /// Restores a member from its persisted state. Its commands are emitted again as [`Output::Committed`], from the first on.
    ///
    /// It refuses votes for a full promise period after its first event. A promise therefore survives a restart, although no time
    /// is persisted and the clock may have been reset.
    #[must_use]
    pub fn recover(persisted: Persisted<C>) -> Self {
        let role = persisted.membership.initial_role(persisted.node);
        Self {
            durable: persisted,
            role,
            leader: None,
            commit: 0,
            applied: 0,
            apply_due_us: None,
            started: false,
            promised_until_us: 0,
            election_due_us: 0,
            votes: BTreeSet::new(),
            leading: LeaderState::default(),
            safety_violated: false,
        }
    }

    /// The state that survives a restart.
    #[must_use]
    pub(crate) fn persisted(&self) -> Persisted<C> {
        self.durable.clone()
    }

    /// The commands of the member's log after an index, committed or not, with their indices.
    #[must_use]
    pub(crate) fn commands_after(&self, index: u64) -> Vec<(u64, &C)> {
        self.durable.commands_after(index)
    }

    /// Handles one input. `now_us` is the node's own time. [`Input::Tick`] must be sent about every 10 ms.
    pub fn handle(
        &mut self,
        input: Input<C>,
        now_us: u64,
        rng: &mut Rng,
        out: &mut Vec<Output<C>>,
    ) {
        if !self.started {
            self.started = true;
            if self.timing().promise_after_restart {
                self.promise(now_us);
            }
            self.reset_election_timer(now_us, rng);
        }
        match input {
            Input::Message(from, message) => self.receive(from, message, now_us, rng, out),
            Input::Tick => self.tick(now_us, rng, out),
            Input::Propose(command, ticket) => self.propose(command, ticket, now_us, out),
            Input::ConfirmLeadership(ticket) => self.confirm(ticket, now_us, out),
        }
        self.apply(now_us, rng, out);
        self.settle_confirms(now_us, out);
    }

    /// This member's current role.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The member's current Raft term.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.durable.term
    }

    /// The last known leader, possibly this member; only a hint.
    #[must_use]
    pub(crate) const fn leader_hint(&self) -> Option<NodeIndex> {
        self.leader
    }

    /// The highest log index that has been applied.
    #[must_use]
    pub const fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Whether this member detected a safety violation: a committed entry overwritten, or two leaders in one term.
    #[must_use]
    pub(crate) const fn is_contradicted(&self) -> bool {
        self.safety_violated
    }

    const fn node(&self) -> NodeIndex {
        self.durable.node
    }

    const fn timing(&self) -> Timing {
        self.durable.timing
    }

    fn last_index(&self) -> u64 {
        u64::try_from(self.durable.log.len()).unwrap_or(u64::MAX)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        self.entry_at(index).map(|entry| entry.term)
    }

    fn entry_at(&self, index: u64) -> Option<&Entry<C>> {
        let at = usize::try_from(index.checked_sub(1)?).ok()?;
        self.durable.log.get(at)
    }

    fn majority(&self) -> usize {
        self.durable.membership.voters.len() / 2 + 1
    }

    /// Returns the largest value that a majority of voters reaches, counting this member with `own`.
    fn reached_by_majority(&self, own: u64, of: impl Fn(&Peer) -> u64) -> u64 {
        let voters = &self.durable.membership.voters;
        let mut values: Vec<u64> = self
            .leading
            .peers
            .iter()
            .filter(|(node, _)| voters.contains(node))
            .map(|(_, peer)| of(peer))
            .chain([own])
            .collect();
        values.sort_unstable_by(|left, right| right.cmp(left));
        values.get(self.majority() - 1).copied().unwrap_or(0)
    }

    /// The send time of the leader's latest message that a majority has acknowledged.
    fn quorum_acked_us(&self, now_us: u64) -> u64 {
        self.reached_by_majority(now_us, |peer| peer.acked_us.unwrap_or(0))
    }

    /// Makes the member refuse all votes, including its own, for the promise period.
    fn promise(&mut self, now_us: u64) {
        let until_us = now_us.saturating_add(self.timing().promise_us);
        self.promised_until_us = self.promised_until_us.max(until_us);
    }

    fn reset_election_timer(&mut self, now_us: u64, rng: &mut Rng) {
        let timing = self.timing();
        let drawn_us = rng.between(timing.election_us_min, timing.election_us_max);
        self.election_due_us = now_us
            .saturating_add(timing.election_us_max)
            .saturating_add(drawn_us);
    }

    fn tick(&mut self, now_us: u64, rng: &mut Rng, out: &mut Vec<Output<C>>) {
        match self.role {
            Role::Learner => {}
            Role::Follower | Role::Candidate => {
                if now_us >= self.election_due_us && now_us >= self.promised_until_us {
                    self.start_election(now_us, rng, out);
                }
            }
            Role::Leader => {
                let last_ack_us = self.quorum_acked_us(now_us).max(self.leading.since_us);
                let quorum_loss_us = self.timing().quorum_loss_us;
                if quorum_loss_us.is_some_and(|limit| now_us.saturating_sub(last_ack_us) > limit) {
                    self.step_down(self.term(), now_us, rng, out);
                } else if now_us >= self.leading.heartbeat_due_us {
                    self.broadcast(now_us, out);
                }
            }
        }
    }

    fn receive(
        &mut self,
        from: NodeIndex,
        message: ConsensusMsg<C>,
        now_us: u64,
        rng: &mut Rng,
        out: &mut Vec<Output<C>>,
    ) {
        match message {
            ConsensusMsg::RequestVote(request) => {
                self.handle_vote_request(from, request, now_us, rng, out);
            }
            ConsensusMsg::Vote { term, granted } => {
                self.count_vote(from, term, granted, now_us, rng, out);
            }
            ConsensusMsg::Append(append) => self.handle_append(from, append, now_us, rng, out),
            ConsensusMsg::Appended(appended) => {
                if appended.term > self.term() {
                    self.step_down(appended.term, now_us, rng, out);
                } else {
                    self.handle_appended(from, appended, now_us, out);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
