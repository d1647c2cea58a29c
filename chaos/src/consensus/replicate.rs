//! Log replication, commit, and leadership confirmation.

use super::message::{Append, Appended, ConsensusMsg, Entry, Output, Role};
use super::{BATCH_ENTRIES_MAX, Consensus, LOG_ENTRIES_MAX, PendingConfirmation, WAITING_MAX};
use crate::network::NodeIndex;
use crate::rng::Rng;

impl<C: Clone> Consensus<C> {
    pub(super) fn propose(
        &mut self,
        command: C,
        ticket: u64,
        now_us: u64,
        out: &mut Vec<Output<C>>,
    ) {
        let full = self.leading.proposals.len() >= WAITING_MAX
            || self.durable.log.len() >= LOG_ENTRIES_MAX;
        if self.role != Role::Leader || full {
            out.push(Output::Proposed(ticket, None));
            return;
        }
        self.append_own(Some(command));
        self.leading.proposals.insert(self.last_index(), ticket);
        self.broadcast(now_us, out);
        self.advance_commit();
    }

    /// Starts a new heartbeat round, whose responses prove that this member was the leader after `now_us`.
    pub(super) fn confirm(&mut self, ticket: u64, now_us: u64, out: &mut Vec<Output<C>>) {
        if self.role != Role::Leader || self.leading.confirms.len() >= WAITING_MAX {
            out.push(Output::LeadershipConfirmed(ticket, None));
            return;
        }
        self.leading.confirms.push_back(PendingConfirmation {
            ticket,
            t0_us: now_us,
            read_index: self.commit.max(self.leading.first_own_index),
        });
        self.broadcast(now_us, out);
    }

    /// Completes the confirmations that have succeeded or timed out.
    pub(super) fn settle_confirms(&mut self, now_us: u64, out: &mut Vec<Output<C>>) {
        if self.leading.confirms.is_empty() {
            return;
        }
        let acked_us = self.quorum_acked_us(now_us);
        let applied = self.applied;
        let limit_us = self.timing().election_us_max;
        self.leading.confirms.retain(|confirm| {
            let proved = acked_us >= confirm.t0_us && applied >= confirm.read_index;
            let late = now_us.saturating_sub(confirm.t0_us) > limit_us;
            if proved || late {
                let t0_us = proved.then_some(confirm.t0_us);
                out.push(Output::LeadershipConfirmed(confirm.ticket, t0_us));
            }
            !(proved || late)
        });
    }

    pub(super) fn append_own(&mut self, command: Option<C>) {
        let term = self.term();
        self.durable.log.push(Entry { term, command });
    }

    pub(super) fn broadcast(&mut self, now_us: u64, out: &mut Vec<Output<C>>) {
        // The leader is a voter too: its own promise backs the tenures that depend on this round.
        self.promise(now_us);
        self.leading.heartbeat_due_us = now_us.saturating_add(self.timing().heartbeat_us);
        let peers: Vec<(NodeIndex, u64)> = self
            .leading
            .peers
            .iter()
            .map(|(node, peer)| (*node, peer.next))
            .collect();
        for (node, next) in peers {
            self.send_append(node, next, now_us, out);
        }
    }

    fn send_append(&self, to: NodeIndex, next: u64, now_us: u64, out: &mut Vec<Output<C>>) {
        let prev_index = next.saturating_sub(1);
        let skipped = usize::try_from(prev_index).unwrap_or(usize::MAX);
        let entries = self.durable.log.iter().skip(skipped);
        let append = Append {
            term: self.term(),
            prev_index,
            prev_term: self.term_at(prev_index).unwrap_or(0),
            entries: entries.take(BATCH_ENTRIES_MAX).cloned().collect(),
            commit: self.commit,
            sent_us: now_us,
        };
        out.push(Output::Send(to, ConsensusMsg::Append(append)));
    }

    pub(super) fn handle_append(
        &mut self,
        from: NodeIndex,
        append: Append<C>,
        now_us: u64,
        rng: &mut Rng,
        out: &mut Vec<Output<C>>,
    ) {
        let mut response = Appended {
            term: self.term(),
            matched: None,
            hint: 0,
            sent_us: append.sent_us,
        };
        if append.term < self.term() {
            out.push(Output::Send(from, ConsensusMsg::Appended(response)));
            return;
        }
        if append.term == self.term() && self.role == Role::Leader {
            // Two leaders in one term, which voting must rule out.
            self.safety_violated = true;
            return;
        }
        self.step_down(append.term, now_us, rng, out);
        self.leader = Some(from);
        self.promise(now_us);
        self.reset_election_timer(now_us, rng);
        response.term = self.term();
        if self.term_at(append.prev_index) == Some(append.prev_term) {
            response.matched = Some(self.take_entries(append));
        } else {
            response.hint = self.guess_match(append.prev_index);
        }
        out.push(Output::Send(from, ConsensusMsg::Appended(response)));
    }

    /// Appends the leader's entries, and returns the index up to which the logs are known to match.
    fn take_entries(&mut self, append: Append<C>) -> u64 {
        let mut index = append.prev_index;
        for entry in append.entries {
            index += 1;
            match self.term_at(index) {
                // An old message may arrive late: a matching entry is kept, and so are the entries after it.
                Some(term) if term == entry.term => continue,
                Some(_) => {
                    self.safety_violated |= index <= self.commit;
                    let kept = usize::try_from(index - 1).unwrap_or(usize::MAX);
                    self.durable.log.truncate(kept);
                }
                None => {}
            }
            self.durable.log.push(entry);
        }
        self.commit = self.commit.max(append.commit.min(index));
        index
    }

    /// Returns an index below `prev_index` at which the logs may match, skipping the whole conflicting term.
    fn guess_match(&self, prev_index: u64) -> u64 {
        let Some(disagreeing) = self.term_at(prev_index) else {
            return self.last_index();
        };
        let mut index = prev_index;
        while index > self.commit && self.term_at(index) == Some(disagreeing) {
            index -= 1;
        }
        index
    }

    pub(super) fn handle_appended(
        &mut self,
        from: NodeIndex,
        appended: Appended,
        now_us: u64,
        out: &mut Vec<Output<C>>,
    ) {
        if self.role != Role::Leader || appended.term != self.term() {
            return;
        }
        let last_index = self.last_index();
        let Some(peer) = self.leading.peers.get_mut(&from) else {
            return;
        };
        peer.acked_us = peer.acked_us.max(Some(appended.sent_us));
        let send_from = match appended.matched {
            Some(matched) => {
                let further = matched > peer.matched;
                peer.matched = peer.matched.max(matched);
                peer.next = peer.next.max(peer.matched + 1);
                (further && peer.next <= last_index).then_some(peer.next)
            }
            None => {
                peer.next = peer.next.min(appended.hint + 1).max(peer.matched + 1);
                Some(peer.next)
            }
        };
        if let Some(next) = send_from {
            self.send_append(from, next, now_us, out);
        }
        self.advance_commit();
    }

    /// Commits what a majority has, but only up to an entry of the leader's own term: an older one may still be replaced.
    pub(super) fn advance_commit(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let reached = self.reached_by_majority(self.last_index(), |peer| peer.matched);
        if reached > self.commit && self.term_at(reached) == Some(self.term()) {
            self.commit = reached;
        }
    }

    pub(super) fn apply(&mut self, now_us: u64, rng: &mut Rng, out: &mut Vec<Output<C>>) {
        if self.commit <= self.applied {
            return;
        }
        let due_us = match self.apply_due_us {
            Some(due_us) => due_us,
            None => now_us.saturating_add(rng.between(0, self.timing().apply_lag_us_max)),
        };
        self.apply_due_us = Some(due_us);
        if now_us < due_us {
            return;
        }
        self.apply_due_us = None;
        while self.applied < self.commit {
            self.applied += 1;
            let index = self.applied;
            if let Some(command) = self.entry_at(index).and_then(|entry| entry.command.clone()) {
                out.push(Output::Committed { index, command });
            }
            if let Some(ticket) = self.leading.proposals.remove(&index) {
                out.push(Output::Proposed(ticket, Some(index)));
            }
        }
    }
}
