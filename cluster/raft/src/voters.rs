//! Chooses the Raft voters: a pure function from the leader's view to the next single membership change.
//!
//! # How many
//! The number of voters is the largest odd number, up to five, that the cluster has full members for: 1 with one or two, 3
//! with three or four, otherwise 5. An even number tolerates no more failures than the odd number below it, and has more ways to
//! fail. With two members, only one votes and the other is a learner: with two voters, losing either member would stop all
//! changes.
//!
//! Voters are added in pairs when adding one would make the number even. A joint configuration adds both at once.
//!
//! # Which
//! Voters are spread over the zones, so that with three zones none has a majority. A member that is stopping or being drained
//! hands its vote to a learner. If there is none, it gives the vote up as long as three voters remain: with fewer, a cluster that
//! was stopped node by node could only be started again by particular nodes. A cluster that may shrink accepts that, where the
//! majority would otherwise end.

use std::collections::{BTreeMap, BTreeSet};

use super::types::RaftId;

/// The maximum number of Raft voters.
pub(super) const VOTERS_MAX: usize = 5;
/// A dead or leaving voter is dropped without a replacement only when this many others remain.
pub(super) const VOTERS_KEPT: usize = 3;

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
    /// The members that are stopping or being drained.
    pub(super) leaving: BTreeSet<RaftId>,
    pub(super) zones: BTreeMap<RaftId, String>,
    /// The wanted members that never vote.
    pub(super) blocks_only: BTreeSet<RaftId>,
    /// Whether fewer than [`VOTERS_KEPT`] voters may remain when members stop.
    pub(super) may_shrink: bool,
}

impl LeaderView {
    /// How many of `voters` are in a member's zone.
    fn voters_beside(&self, id: &RaftId, voters: &BTreeSet<RaftId>) -> usize {
        let is_beside = |voter: &&RaftId| self.zones.get(voter) == self.zones.get(id);
        voters.iter().filter(is_beside).count()
    }

    /// Moves up to `count` learners from `ready` to `voters`, each from the zone that has the fewest voters.
    fn promote(&self, count: usize, ready: &mut BTreeSet<RaftId>, voters: &mut BTreeSet<RaftId>) {
        for _ in 0..count {
            let best = ready.iter().min_by_key(|id| self.voters_beside(id, voters));
            voters.extend(best.copied().and_then(|id| ready.take(&id)));
        }
    }

    /// A voter of the zone that has the most, other than the leader.
    fn most_redundant(&self, voters: &BTreeSet<RaftId>) -> Option<RaftId> {
        let others = voters.iter().copied().filter(|id| *id != self.me);
        others.max_by_key(|id| self.voters_beside(id, voters))
    }

    /// Whether a majority of these members could commit a change that makes them the voters.
    fn has_majority(&self, voters: &BTreeSet<RaftId>) -> bool {
        let is_ready = |member: &&MemberView| member.is_caught_up && voters.contains(&member.id);
        2 * self.known.iter().filter(is_ready).count() > voters.len()
    }
}

/// One change to the set of voters or learners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Sets the voters. Also completes a change that another leader began.
    SetVoters(BTreeSet<RaftId>),
    /// Adds learners.
    AddLearners(BTreeSet<RaftId>),
    /// Removes non-voting members.
    Remove(BTreeSet<RaftId>),
}

/// Returns the next change, or `None` if the membership is at its target.
pub(super) fn next(view: &LeaderView) -> Option<Step> {
    let voters = view.configs.last()?;
    if view.configs.len() > 1 {
        return Some(Step::SetVoters(voters.clone()));
    }
    let known: BTreeSet<RaftId> = view.known.iter().map(|member| member.id).collect();
    let joined = &view.wanted - &known;
    if !joined.is_empty() {
        return Some(Step::AddLearners(joined));
    }
    if let Some(voters) = better_voters(view, voters) {
        return Some(Step::SetVoters(voters));
    }
    let removable = &(&known - &view.wanted) - voters;
    (!removable.is_empty()).then_some(Step::Remove(removable))
}

/// Returns a better voter set, if there is one.
fn better_voters(view: &LeaderView, voters: &BTreeSet<RaftId>) -> Option<BTreeSet<RaftId>> {
    let is_dead = |id: &RaftId| {
        view.known
            .iter()
            .any(|member| member.id == *id && member.is_dead)
    };
    let mut ready: BTreeSet<RaftId> = view
        .known
        .iter()
        .filter(|member| member.is_caught_up && !member.is_dead)
        .map(|member| member.id)
        .filter(|id| view.wanted.contains(id) && !voters.contains(id) && !view.leaving.contains(id))
        .filter(|id| !view.blocks_only.contains(id))
        .collect();
    // A voter that left or lost its disk never returns, and only makes a quorum harder to reach.
    let mut next: BTreeSet<RaftId> = voters.intersection(&view.wanted).copied().collect();
    let departed = voters.len() - next.len();
    let target = odd_voter_count(view.wanted.difference(&view.blocks_only).count());
    view.promote(departed, &mut ready, &mut next);
    // Replace one dead voter at a time with a caught-up learner, or drop it if enough voters remain.
    if departed == 0
        && let Some(dead) = next
            .iter()
            .copied()
            .find(|id| *id != view.me && is_dead(id))
        && (!ready.is_empty() || next.len() > VOTERS_KEPT.max(target))
    {
        next.remove(&dead);
        view.promote(1, &mut ready, &mut next);
    }
    if next.len() < target {
        let missing = target - next.len();
        let pair = odd_voter_count(next.len() + ready.len()).saturating_sub(next.len());
        view.promote(missing.min(pair), &mut ready, &mut next);
    }
    while next.len() > target {
        let dead = next.iter().copied().find(|id| is_dead(id));
        let Some(id) = dead.or_else(|| view.most_redundant(&next)) else {
            break;
        };
        next.remove(&id);
    }
    if next == *voters {
        next = without_leaving(view, voters, ready.clone())
            .or_else(|| more_spread(view, voters, ready))
            .filter(|next| view.has_majority(next))
            .or_else(|| shrunk(view, voters))?;
    }
    (!next.is_empty()).then_some(next)
}

/// Returns the voters after the leaving ones have handed over their votes, if any can.
fn without_leaving(
    view: &LeaderView,
    voters: &BTreeSet<RaftId>,
    mut ready: BTreeSet<RaftId>,
) -> Option<BTreeSet<RaftId>> {
    let mut next = voters.clone();
    for id in voters.intersection(&view.leaving) {
        if !ready.is_empty() || next.len() > VOTERS_KEPT {
            next.remove(id);
            view.promote(1, &mut ready, &mut next);
        }
    }
    (next != *voters).then_some(next)
}

/// Returns the voters that stay and respond, if they would have no majority once the leaving ones have stopped.
fn shrunk(view: &LeaderView, voters: &BTreeSet<RaftId>) -> Option<BTreeSet<RaftId>> {
    if !view.may_shrink || !view.has_majority(voters) {
        return None;
    }
    let ready = view
        .known
        .iter()
        .filter(|member| member.is_caught_up)
        .map(|member| member.id);
    let staying: BTreeSet<RaftId> = ready
        .filter(|id| voters.contains(id) && !view.leaving.contains(id))
        .collect();
    (2 * staying.len() <= voters.len()).then_some(staying)
}

/// Returns the voters with one of them replaced by a learner from a zone that has at least two voters fewer, if there is one.
fn more_spread(
    view: &LeaderView,
    voters: &BTreeSet<RaftId>,
    mut ready: BTreeSet<RaftId>,
) -> Option<BTreeSet<RaftId>> {
    let redundant = view.most_redundant(voters)?;
    let most = view.voters_beside(&redundant, voters);
    ready.retain(|id| view.voters_beside(id, voters) + 2 <= most);
    let mut next = voters.clone();
    view.promote(1, &mut ready, &mut next);
    (next != *voters && next.remove(&redundant)).then_some(next)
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
