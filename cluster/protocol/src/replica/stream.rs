//! The owner's replication stream: sends writes, collects acknowledgements, commits, and handles unresponsive replicas.

use ultrakv_cache::Now;
use ultrakv_wire::{Incarnation, NodeId};

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::{Effect, Message, Progress, Proposal, ProposalReason};
use super::owner::{Joiner, Owner, Parked, Peer, Recent, Serving, backed_off};
use super::prepared::{List, PREPARED_BYTES_MAX, PREPARED_MAX, Prepared};
use super::request::{Delay, SlotResponse};
use super::target::SlotTarget;
use super::types::{Record, Seq};
use crate::Epoch;
use crate::metadata::COPIES_MAX;

impl Replica {
    /// Runs after every event: commits the writes that all replicas have, releases their responses, makes the proposals that have
    /// become possible, and sends new writes.
    pub(super) fn settle(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        // A sole replica has already committed and acknowledged each write.
        if self.is_sole() {
            return;
        }
        loop {
            let before = self.list.committed();
            self.commit(world, effects);
            self.release(world, effects);
            if self.list.committed() == before {
                break;
            }
        }
        self.advance_serving(world.wish, world.now, effects);
        self.stream(world.now, effects);
    }

    /// Sends the commit point to the followers that have every write and have not confirmed it. A tick does that later anyway; call
    /// this when the message can share a frame with others.
    pub fn send_commit_point(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let epoch = self.epoch();
        let committed = self.list.committed();
        // A later write carries the commit point itself.
        let (Role::Owner(owner), true) = (&mut self.role, self.list.is_empty()) else {
            return;
        };
        for (to, peer) in &mut owner.peers {
            if peer.is_synced && peer.committed < committed {
                append(to, peer, epoch, committed, std::iter::empty(), now, effects);
            }
        }
    }

    fn commit(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let through = owner.prepared_by_all(&self.list);
        while self.list.committed() < through {
            match self.list.commit_next(world.store, world.now) {
                Ok(Some(write)) => owner.keep(write),
                Ok(None) => return,
                Err(_) => return self.fail(effects),
            }
        }
    }

    /// Responds to all requests that waited for writes that are now committed.
    fn release(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        let committed = self.list.committed();
        while let Some((ticket, parked)) = self.next_released(committed) {
            let response = match parked {
                Parked::Write(response) => response,
                Parked::Refusal(refusal) if world.tenure.is_held() => {
                    SlotResponse::Refused(refusal)
                }
                Parked::Refusal(_) => SlotResponse::Retry(Delay::NoTenure),
                Parked::Read(key) => {
                    self.read(ticket, key, world, effects);
                    continue;
                }
            };
            effects.push(Effect::response(ticket, response));
        }
    }

    fn next_released(&mut self, committed: Seq) -> Option<(u64, Parked)> {
        let Role::Owner(owner) = &mut self.role else {
            return None;
        };
        let first = owner.parked.first_entry()?;
        (first.key().0 <= committed).then(|| first.remove())
    }

    /// Does what the commit point allows: starts serving, or proposes a hand-over or the addition of joiners.
    ///
    /// A proposal also includes the removals that the plan requires, because every committed change makes each replica report its
    /// progress again.
    fn advance_serving(&mut self, target: &SlotTarget, now: Now, effects: &mut Vec<Effect>) {
        let me = self.me;
        let (Role::Owner(owner), Some(ownership)) = (&mut self.role, &self.ownership) else {
            return;
        };
        let committed = self.list.committed();
        let released = self.durability.released;
        let is_idle = self.list.is_empty() && self.durability.is_idle();
        match owner.serving {
            Serving::Reconciling { until } if committed >= until => owner.serving = Serving::Open,
            Serving::HandingOver { to, .. }
                if is_idle && owner.parked.is_empty() && !owner.has_proposed() =>
            {
                let others = ownership.in_sync.iter().copied();
                let in_sync = std::iter::once(to).chain(others.filter(|other| *other != to));
                let proven = |member: &Incarnation| *member == me || owner.has_all(*member);
                let proposal = Proposal {
                    epoch: ownership.epoch,
                    in_sync: without_unwanted(in_sync.collect(), target, &[to], proven),
                    why: ProposalReason::HandOver(to),
                };
                owner.propose(proposal, now, effects);
            }
            _ => {}
        }
        let can_add = owner.serving == Serving::Open && !owner.has_proposed();
        let whole = |joiner: &Joiner| {
            joiner.is_whole && joiner.peer.acked >= committed && joiner.peer.committed >= released
        };
        let joiners = owner.joiners.iter().filter(|(_, joiner)| whole(joiner));
        // Add all complete joiners at once, because a new epoch aborts every copy in progress.
        let added: Vec<Incarnation> = joiners.map(|(member, _)| *member).collect();
        if can_add && let Some(first) = added.first() {
            let in_sync: Vec<Incarnation> =
                ownership.in_sync.iter().chain(&added).copied().collect();
            // An added joiner has acknowledged everything so far, and no further write is committed without it.
            let proven = |member: &Incarnation| {
                *member == me || added.contains(member) || owner.has_all(*member)
            };
            let stay: Vec<Incarnation> = added.iter().copied().chain([me]).collect();
            let proposal = Proposal {
                epoch: ownership.epoch,
                in_sync: without_unwanted(in_sync, target, &stay, proven),
                why: ProposalReason::Add(*first),
            };
            for member in &added {
                if let Some(joiner) = owner.joiners.get_mut(member) {
                    joiner.is_required = true;
                }
            }
            owner.propose(proposal, now, effects);
        }
    }

    /// Sends each other replica the writes that it was not sent yet.
    fn stream(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let epoch = self.epoch();
        let committed = self.list.committed();
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let Owner {
            peers,
            joiners,
            recent,
            ..
        } = &mut **owner;
        let last = self.list.last();
        for (to, peer) in peers.iter_mut() {
            if peer.is_synced && peer.sent < last {
                let writes = self.list.above(peer.sent);
                append(to, peer, epoch, committed, writes, now, effects);
            }
        }
        for (to, joiner) in joiners.iter_mut() {
            let peer = &mut joiner.peer;
            if peer.sent < last {
                let writes = writes_above(recent, &self.list, peer.sent);
                append(to, peer, epoch, committed, writes, now, effects);
            }
        }
    }

    /// Sends all prepared writes to every member that has not acknowledged in this epoch.
    pub(super) fn sync_all(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let (Role::Owner(owner), Some(ownership)) = (&mut self.role, &self.ownership) else {
            return;
        };
        for (to, peer) in owner.peers.iter_mut().filter(|(_, peer)| !peer.is_synced) {
            peer.record_resend(now);
            let records = self.list.above(self.list.committed());
            effects.push(Effect::Send {
                to: *to,
                message: Message::Sync {
                    ownership: ownership.clone(),
                    committed: self.list.committed(),
                    records: records.map(|write| write.record(now)).collect(),
                },
            });
        }
    }

    /// Handles another replica's acknowledgement.
    pub(super) fn on_ack(
        &mut self,
        from: Incarnation,
        progress: Progress,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        world.rooms.record(from, progress.room_bytes);
        let now = world.now;
        let last = self.list.last();
        let epoch = self.epoch();
        let by_node = self.faults.boot_id_ignored();
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let through = progress.through.min(last);
        let committed = progress.committed;
        if let Some(peer) = owner.peer_mut(from, by_node) {
            if !peer.is_synced {
                peer.is_synced = true;
                peer.sent = through;
                peer.outstanding_since = now;
                peer.repeats = 0;
            }
            if std::mem::take(&mut peer.is_probed) {
                peer.repeats = 0;
            }
            advance(peer, through, committed, now);
        } else if let Some(joiner) = owner.joiners.get_mut(&from) {
            if joiner.copy == progress.copy {
                advance(&mut joiner.peer, through, committed, now);
                joiner.is_whole |= progress.is_whole;
                if !joiner.peer.has_outstanding(last) {
                    joiner.peer.outstanding_since = now;
                }
            }
        } else if progress.copy > 0 {
            // The joiner was unresponsive for too long and was dropped here. Without a reply it would wait forever.
            let request_id = progress.copy;
            owner.invalidated(from, request_id);
            effects.push(Effect::Send {
                to: from,
                message: Message::CopyVoid {
                    epoch,
                    ask: request_id,
                },
            });
        }
    }

    /// Resends unacknowledged messages and gives up on unresponsive replicas.
    pub(super) fn tick_owner(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        self.expire(world);
        let now = world.now;
        self.sync_silent(now, effects);
        self.append_again(now, effects);
        let silence_ms_max = self
            .timing
            .silence_ms_max
            .saturating_add(world.tenure.slack_ms());
        self.drop_silent_joiners(now, silence_ms_max);
        self.remove_silent(now, silence_ms_max, effects);
        if let Role::Owner(owner) = &mut self.role {
            owner.propose_again(self.timing.propose_ms, now, effects);
        }
    }

    fn sync_silent(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let resend_ms = self.timing.resend_ms;
        let Role::Owner(owner) = &self.role else {
            return;
        };
        let mut peers = owner.peers.values();
        if peers.any(|peer| !peer.is_synced && peer.is_due(resend_ms, now)) {
            self.sync_all(now, effects);
        }
    }

    fn append_again(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let epoch = self.epoch();
        let resend_ms = self.timing.resend_ms;
        let last = self.list.last();
        let committed = self.list.committed();
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let Owner {
            peers,
            joiners,
            recent,
            ..
        } = &mut **owner;
        let is_due = |peer: &Peer| {
            let is_behind = peer.acked < last || peer.committed < committed;
            (is_behind || peer.is_probed) && peer.is_due(resend_ms, now)
        };
        for (to, peer) in peers.iter_mut().filter(|(_, peer)| peer.is_synced) {
            if is_due(peer) {
                let writes = self.list.above(peer.acked);
                append(to, peer, epoch, committed, writes, now, effects);
                peer.record_resend(now);
            }
        }
        let mut left_behind = Vec::new();
        for (to, joiner) in joiners.iter_mut() {
            let peer = &mut joiner.peer;
            if !is_due(peer) {
                continue;
            }
            let mut writes = writes_above(recent, &self.list, peer.acked).peekable();
            let has_gap = match writes.peek() {
                Some(first) => first.seq() > peer.acked.next(),
                None => peer.acked < last,
            };
            if has_gap {
                left_behind.push((*to, joiner.request_id));
            } else {
                append(to, peer, epoch, committed, writes, now, effects);
                peer.record_resend(now);
            }
        }
        for (to, request_id) in left_behind {
            owner.joiners.remove(&to);
            owner.invalidated(to, request_id);
            let message = Message::CopyVoid {
                epoch,
                ask: request_id,
            };
            effects.push(Effect::Send { to, message });
        }
    }

    /// Drops unresponsive joiners whose addition was not proposed. They restart their copy when they next make contact.
    fn drop_silent_joiners(&mut self, now: Now, silence_ms_max: u64) {
        let last = self.list.last();
        if let Role::Owner(owner) = &mut self.role {
            let is_silent = |joiner: &Joiner| {
                let silent_ms = now.since_ms(joiner.peer.outstanding_since);
                !joiner.is_required
                    && joiner.peer.has_outstanding(last)
                    && silent_ms >= silence_ms_max
            };
            let silent: Vec<(Incarnation, u64)> = owner
                .joiners
                .extract_if(.., |_, joiner| is_silent(joiner))
                .map(|(member, joiner)| (member, joiner.request_id))
                .collect();
            for (member, request_id) in silent {
                owner.invalidated(member, request_id);
            }
        }
    }

    /// Proposes to remove members whose acknowledgement is overdue. No write is acknowledged before Raft decides. A proposal that
    /// may never apply (an unresponsive joiner, or a hand-over that Raft refuses) is settled by a new epoch.
    fn remove_silent(&mut self, now: Now, silence_ms_max: u64, effects: &mut Vec<Effect>) {
        let last = self.list.last();
        let (Role::Owner(owner), Some(ownership)) = (&mut self.role, &self.ownership) else {
            return;
        };
        let is_silent = |peer: &Peer| {
            peer.has_outstanding(last) && now.since_ms(peer.outstanding_since) >= silence_ms_max
        };
        let silent = |member: &Incarnation| owner.peers.get(member).is_some_and(is_silent);
        let first = ownership.in_sync.iter().copied().find(silent);
        // A joiner repeats its acknowledgement until it is added, so one that has died is silent even in a slot without writes.
        let idle_ms_max =
            silence_ms_max.saturating_add(backed_off(self.timing.resend_ms, u32::MAX));
        let is_gone =
            |peer: &Peer| is_silent(peer) || now.since_ms(peer.outstanding_since) >= idle_ms_max;
        let is_joiner_silent = |joiner: &Joiner| joiner.is_required && is_gone(&joiner.peer);
        // The record of a joiner's earlier incarnation would count against the limit on joiners for good.
        let joining_nodes = || owner.joiners.keys().map(|joiner| joiner.node);
        let has_restarted_joiner = joining_nodes()
            .zip(joining_nodes().skip(1))
            .any(|(node, next)| node == next);
        let is_stuck = match owner.serving {
            Serving::HandingOver { since, .. } => now.since_ms(since) >= silence_ms_max,
            Serving::Reconciling { .. } | Serving::Open => false,
        };
        let why = match first {
            Some(member) => ProposalReason::Remove(member),
            None if is_stuck
                || has_restarted_joiner
                || owner.joiners.values().any(is_joiner_silent) =>
            {
                ProposalReason::Renew
            }
            None => return,
        };
        let members = ownership.in_sync.iter().copied();
        let in_sync = members.filter(|member| !silent(member)).collect();
        let proposal = Proposal {
            epoch: ownership.epoch,
            in_sync,
            why,
        };
        owner.propose(proposal, now, effects);
    }
}

/// Records a peer's acknowledged progress.
fn advance(peer: &mut Peer, through: Seq, committed: Seq, now: Now) {
    if committed > peer.committed || through > peer.acked {
        peer.repeats = 0;
    }
    peer.committed = peer.committed.max(committed);
    if through > peer.acked {
        peer.acked = through;
        peer.sent = peer.sent.max(through);
        peer.outstanding_since = now;
    }
}

/// Iterates over the writes after `seq`: the committed ones that are kept for joiners, then the prepared ones.
fn writes_above<'a>(
    recent: &'a Recent,
    list: &'a List,
    seq: Seq,
) -> impl Iterator<Item = &'a Prepared> {
    recent.above(seq).chain(list.above(seq))
}

/// Returns `in_sync` without the members that the plan can spare, given which members are `proven` to have every write. The members
/// in `stay` always remain.
fn without_unwanted(
    in_sync: Vec<Incarnation>,
    target: &SlotTarget,
    stay: &[Incarnation],
    proven: impl Fn(&Incarnation) -> bool,
) -> Vec<Incarnation> {
    let has_all = |node: NodeId| {
        let mut members = in_sync.iter();
        members.any(|member| member.node == node && proven(member))
    };
    let is_removed = |member: &Incarnation| {
        !stay.contains(member) && target.is_dispensable(member.node, has_all)
    };
    let mut kept: Vec<Incarnation> = in_sync
        .iter()
        .copied()
        .filter(|it| !is_removed(it))
        .collect();
    // Plans that change faster than a slot moves each leave a replica behind, and Raft refuses a set that is too large.
    let is_unplanned = |it: &Incarnation| !stay.contains(it) && !target.plan.contains(&it.node);
    while kept.len() > COPIES_MAX
        && let Some(surplus) = kept.iter().position(is_unplanned)
    {
        kept.remove(surplus);
    }
    kept
}

/// Sends as many writes as fit one message.
pub(super) fn append<'a>(
    to: &Incarnation,
    peer: &mut Peer,
    epoch: Epoch,
    committed: Seq,
    writes: impl Iterator<Item = &'a Prepared>,
    now: Now,
    effects: &mut Vec<Effect>,
) {
    let mut records: Vec<Record> = Vec::new();
    let mut bytes: usize = 0;
    for write in writes.take(PREPARED_MAX) {
        bytes += write.bytes();
        if bytes > PREPARED_BYTES_MAX {
            break;
        }
        records.push(write.record(now));
    }
    if let Some(last) = records.last() {
        let was_idle = peer.acked >= peer.sent;
        peer.sent = peer.sent.max(last.version.seq());
        if was_idle {
            peer.outstanding_since = now;
        }
    }
    peer.sent_at = now;
    effects.push(Effect::Send {
        to: *to,
        message: Message::Append {
            epoch,
            committed,
            records,
        },
    });
}

#[cfg(test)]
mod tests {
    use ultrakv_wire::BootId;

    use super::*;

    #[test]
    fn a_full_set_drops_an_unplanned_replica_for_a_joiner() {
        let member = |number| Incarnation {
            node: NodeId::from_u128(number),
            boot: BootId::from_u128(number),
        };
        // Node 1 is the owner, 9 joins, and 10 has yet to.
        let target = SlotTarget::new(&[2, 9, 10].map(NodeId::from_u128).into(), |_| true);
        let in_sync = (1..=9).map(member).collect();
        let kept = without_unwanted(in_sync, &target, &[member(9), member(1)], |_| true);
        assert_eq!(kept, [1, 2, 4, 5, 6, 7, 8, 9].map(member));
    }
}
