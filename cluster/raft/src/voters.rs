//! Chooses the Raft voters: a pure function from the leader's view to the next single membership change.
//!
//! # How many
//! The number of voters is the largest odd number, up to five, that the cluster has members for: 1 with one or two members, 3
//! with three or four, otherwise 5. An even number tolerates no more failures than the odd number below it, and has more ways to
//! fail. With two members, only one votes and the other is a learner: with two voters, losing either member would stop all
//! changes.
//!
//! Voters are added in pairs when adding one would make the number even. A joint configuration adds both at once.

use std::collections::BTreeSet;

use super::types::RaftId;

/// The maximum number of Raft voters.
pub(super) const VOTERS_MAX: usize = 5;
/// A dead voter is dropped without a replacement only when this many others remain.
const VOTERS_KEPT: usize = 3;

/// A member as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberView {
    pub(super) id: RaftId,
    /// Whether the member has not responded for so long that it should be replaced as a voter.
    pub(super) is_dead: bool,
    /// Whether the member has nearly all of the log and is responding.
    pub(super) is_caught_up: bool,
}

/// The leader's view of the Raft membership.
#[derive(Clone, Debug, Default)]
pub(super) struct LeaderView {
    /// The leader's own Raft id.
    pub(super) me: RaftId,
    /// The configurations of voters, more than one while they change.
    pub(super) configs: Vec<BTreeSet<RaftId>>,
    /// All voters and learners in the Raft membership.
    pub(super) known: Vec<MemberView>,
    /// The target membership: members that have not left, with their current disks.
    pub(super) wanted: BTreeSet<RaftId>,
}

/// One change to the set of voters or learners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Sets the voters. Also completes a change that another leader began.
    SetVoters(BTreeSet<RaftId>),
    /// Adds a learner.
    AddLearner(RaftId),
    /// Removes a non-voting member.
    Remove(RaftId),
}

/// Returns the next change, or `None` if the membership is at its target.
pub(super) fn next(view: &LeaderView) -> Option<Step> {
    let voters = view.configs.last()?;
    if view.configs.len() > 1 {
        return Some(Step::SetVoters(voters.clone()));
    }
    let known: BTreeSet<RaftId> = view.known.iter().map(|member| member.id).collect();
    if let Some(id) = view.wanted.difference(&known).next() {
        return Some(Step::AddLearner(*id));
    }
    if let Some(voters) = better_voters(view, voters) {
        return Some(Step::SetVoters(voters));
    }
    let removable = known
        .iter()
        .find(|id| !view.wanted.contains(id) && !voters.contains(id));
    removable.map(|id| Step::Remove(*id))
}

/// Returns a better voter set, if there is one.
fn better_voters(view: &LeaderView, voters: &BTreeSet<RaftId>) -> Option<BTreeSet<RaftId>> {
    let is_dead = |id: &RaftId| {
        view.known
            .iter()
            .any(|member| member.id == *id && member.is_dead)
    };
    let mut ready: Vec<RaftId> = view
        .known
        .iter()
        .filter(|member| member.is_caught_up && !member.is_dead)
        .map(|member| member.id)
        .filter(|id| view.wanted.contains(id) && !voters.contains(id))
        .rev()
        .collect();
    // A voter that left or lost its disk never returns, and only makes a quorum harder to reach.
    let departed: BTreeSet<RaftId> = voters.difference(&view.wanted).copied().collect();
    let mut next: BTreeSet<RaftId> = voters.difference(&departed).copied().collect();
    let target = odd_voter_count(view.wanted.len());
    next.extend(ready.split_off(ready.len() - departed.len().min(ready.len())));
    // Replace one dead voter at a time with a caught-up learner, or drop it if enough voters remain.
    if departed.is_empty()
        && let Some(dead) = next
            .iter()
            .copied()
            .find(|id| *id != view.me && is_dead(id))
        && (!ready.is_empty() || next.len() > VOTERS_KEPT.max(target))
    {
        next.remove(&dead);
        next.extend(ready.pop());
    }
    if next.len() < target {
        let missing = target - next.len();
        let pair = odd_voter_count(next.len() + ready.len()).saturating_sub(next.len());
        next.extend(ready.split_off(ready.len() - missing.min(pair).min(ready.len())));
    }
    while next.len() > target {
        let dead = next.iter().copied().find(|id| is_dead(id));
        let other = next.iter().copied().rev().find(|id| *id != view.me);
        let Some(id) = dead.or(other) else { break };
        next.remove(&id);
    }
    (!next.is_empty() && next != *voters).then_some(next)
}

/// The largest odd number of voters that `members` members allow.
fn odd_voter_count(members: usize) -> usize {
    let most = members.min(VOTERS_MAX);
    if most.is_multiple_of(2) {
        most.saturating_sub(1)
    } else {
        most
    }
}

#[cfg(test)]
mod tests;
