//! A pure state machine that refuses votes that Raft itself would grant. Refusing a vote is always safe. There are two cases:
//!
//! - Before an instant until which this member has promised not to vote. Tenures may depend on that promise, from its previous
//!   incarnation or from a round that it led.
//! - For a candidate that got this member's vote several times and never became leader. openraft draws a member's election
//!   timeout once per start and has no pre-vote. A candidate that cannot win, because it reaches no other node, would otherwise
//!   keep starting elections ahead of one that can win, whose timer is reset by every vote that it grants.

use std::collections::BTreeMap;

use super::types::RaftId;

/// Consecutive votes that a candidate may get without winning before it is refused.
const FAILED_VOTES_MAX: u32 = 3;

/// Decides when to refuse a vote: tracks promises not to vote, and candidates that got votes but never won.
#[derive(Debug)]
pub(super) struct VoteGuard {
    no_vote_before_us: u64,
    /// How long a candidate that keeps failing is refused: the longest time before this member starts an election itself.
    backoff_us: u64,
    /// Per candidate, the number of votes granted and the time until which it is refused.
    failed: BTreeMap<RaftId, (u32, u64)>,
}

impl VoteGuard {
    /// Creates a guard that grants no vote before `no_vote_before_us`.
    pub(super) const fn new(no_vote_before_us: u64, election_max_us: u64) -> Self {
        Self {
            no_vote_before_us,
            backoff_us: election_max_us.saturating_mul(2),
            failed: BTreeMap::new(),
        }
    }

    /// Promises to grant no vote before `until_us`.
    pub(super) fn withhold_until(&mut self, until_us: u64) {
        self.no_vote_before_us = until_us.max(self.no_vote_before_us);
    }

    /// Whether a candidate may be given a vote now.
    pub(super) fn may_grant(&mut self, candidate: RaftId, now_us: u64) -> bool {
        let failed = self.failed.get(&candidate).copied();
        match failed {
            _ if now_us < self.no_vote_before_us => false,
            Some((FAILED_VOTES_MAX.., until_us)) if now_us < until_us => false,
            Some((FAILED_VOTES_MAX.., _)) => {
                self.failed.remove(&candidate);
                true
            }
            _ => true,
        }
    }

    /// Records a vote granted to a candidate.
    pub(super) fn record_grant(&mut self, candidate: RaftId, now_us: u64) {
        let (count, until_us) = self.failed.entry(candidate).or_default();
        *count += 1;
        *until_us = now_us.saturating_add(self.backoff_us);
    }

    /// Resets the candidates' counts of failed votes once a leader is established.
    pub(super) fn on_leader_established(&mut self) {
        self.failed.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_vote_is_granted_while_promised() {
        let mut book = VoteGuard::new(500, 400);
        book.withhold_until(300);
        assert!(!book.may_grant(1.into(), 499) && book.may_grant(1.into(), 500));
        book.withhold_until(900);
        assert!(!book.may_grant(1.into(), 899) && book.may_grant(2.into(), 900));
    }

    #[test]
    fn failing_candidate_is_refused_until_its_backoff_ends() {
        let mut book = VoteGuard::new(0, 400);
        for now_us in [0, 100, 200] {
            assert!(book.may_grant(1.into(), now_us));
            book.record_grant(1.into(), now_us);
        }
        assert!(!book.may_grant(1.into(), 999) && book.may_grant(2.into(), 300));
        assert!(book.may_grant(1.into(), 1_000));
        book.record_grant(1.into(), 1_000);
        assert!(book.may_grant(1.into(), 1_001), "the count begins anew");
        book.record_grant(1.into(), 1_001);
        book.record_grant(1.into(), 1_002);
        assert!(!book.may_grant(1.into(), 1_003));
        book.on_leader_established();
        assert!(book.may_grant(1.into(), 1_003));
    }
}
