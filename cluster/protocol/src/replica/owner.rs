//! The owner's state besides its write list: the other replicas' progress, pending responses, and pending Raft proposals.

use std::collections::{BTreeMap, VecDeque};

use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::Now;
use ultrakv_wire::Incarnation;

use super::environment::Store;
use super::machine::{Replica, Role};
use super::message::{Effect, Proposal, ProposalReason};
use super::prepared::{List, Prepared};
use super::request::{Refusal, SlotResponse};
use super::types::{Key, Ownership, Seq};

/// Maximum responses per slot that wait for a commit.
pub const PARKED_MAX: usize = 1024;

/// Replicas that may join one slot at a time.
pub const JOINERS_MAX: usize = 2;

/// Maximum committed writes kept for joiners. A joiner that lags further restarts its copy.
const RECENT_MAX: usize = 1024;

/// Bytes of committed writes kept for joiners, at most.
const RECENT_BYTES_MAX: usize = 4 << 20;

/// Whether an owner accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Serving {
    /// The owner accepts no requests until `until` is committed, because the former owner may have acknowledged writes up to it.
    Reconciling { until: Seq },
    /// The owner accepts requests.
    Open,
    /// The owner accepts no requests, because ownership is moving. Once the hand-over is proposed, only a new epoch ends this state, since
    /// it may be committed.
    HandingOver { to: Incarnation, since: Now },
}

/// The resend delay after `repeats` resends, with capped exponential backoff.
pub(super) const fn backed_off(resend_ms: u64, repeats: u32) -> u64 {
    const DOUBLINGS_MAX: u32 = 3;
    let doublings = if repeats < DOUBLINGS_MAX {
        repeats
    } else {
        DOUBLINGS_MAX
    };
    resend_ms << doublings
}

/// The owner's record of another replica's progress.
#[derive(Debug)]
pub(super) struct Peer {
    /// Whether the peer has acknowledged in this epoch, so that its prepared writes equal the owner's up to `acked`.
    pub(super) is_synced: bool,
    pub(super) acked: Seq,
    pub(super) sent: Seq,
    /// The commit point that the peer last reported.
    pub(super) committed: Seq,
    pub(super) sent_at: Now,
    /// Resends since the peer's last progress.
    pub(super) repeats: u32,
    /// Since when an acknowledgement has been outstanding without progress.
    pub(super) outstanding_since: Now,
    /// Whether a capacity probe was sent to the peer and has had no response.
    pub(super) is_probed: bool,
}

impl Peer {
    pub(super) const fn new(committed: Seq, is_synced: bool, now: Now) -> Self {
        Self {
            is_synced,
            acked: committed,
            sent: committed,
            committed: Seq(0),
            sent_at: now,
            repeats: 0,
            outstanding_since: now,
            is_probed: false,
        }
    }

    pub(super) fn has_outstanding(&self, last: Seq) -> bool {
        !self.is_synced || self.acked < last || self.is_probed
    }

    /// Whether a resend is due. Resends back off, so that a peer that is slow because thousands of slots send to it at once is not
    /// flooded with duplicates.
    pub(super) const fn is_due(&self, resend_ms: u64, now: Now) -> bool {
        now.since_ms(self.sent_at) >= backed_off(resend_ms, self.repeats)
    }

    pub(super) const fn record_resend(&mut self, now: Now) {
        self.sent_at = now;
        self.repeats = self.repeats.saturating_add(1);
    }
}

/// The owner's record of a joining replica.
#[derive(Debug)]
pub(super) struct Joiner {
    pub(super) peer: Peer,
    /// The number of the request that began the joiner's copy.
    pub(super) copy: u64,
    /// The number of the joiner's last request.
    pub(super) request_id: u64,
    /// Whether the joining replica has every write up to `acked`.
    pub(super) is_whole: bool,
    /// Whether the joiner's addition was proposed. No write is then committed without it, since it may already be a member.
    pub(super) is_required: bool,
}

/// A response that waits for a commit.
#[derive(Debug)]
pub(super) enum Parked {
    /// The response to a numbered write, which waits until that write is committed.
    Write(SlotResponse),
    /// A refusal that depends on a prepared write.
    Refusal(Refusal),
    /// A read of a key that has a pending write.
    Read(Key),
}

/// Committed writes that joiners may still need.
#[derive(Debug, Default)]
pub(super) struct Recent {
    writes: VecDeque<Prepared>,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, write: Prepared) {
        self.bytes += write.bytes();
        self.writes.push_back(write);
        while self.writes.len() > RECENT_MAX || self.bytes > RECENT_BYTES_MAX {
            let Some(oldest) = self.writes.pop_front() else {
                break;
            };
            self.bytes = self.bytes.checked_sub(oldest.bytes()).debug_unwrap_or(0);
        }
    }

    fn forget(&mut self) {
        self.writes.clear();
        self.bytes = 0;
    }

    pub(super) fn above(&self, seq: Seq) -> impl Iterator<Item = &Prepared> {
        self.writes.iter().filter(move |write| write.seq() > seq)
    }
}

/// The owner's side of a slot.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) serving: Serving,
    pub(super) peers: BTreeMap<Incarnation, Peer>,
    pub(super) joiners: BTreeMap<Incarnation, Joiner>,
    /// Responses that wait for a commit, with their tickets, ordered by the sequence number that they wait for and then by arrival.
    pub(super) parked: BTreeMap<(Seq, u64), (u64, Parked)>,
    arrivals: u64,
    pub(super) recent: Recent,
    proposal: Option<(Proposal, Now)>,
    /// Per joiner, the highest request number whose copy was invalidated. Such a copy is never resumed or proposed to Raft, so the
    /// joiner may discard it.
    invalidated: BTreeMap<Incarnation, u64>,
}

impl Owner {
    /// Whether a request belongs to an invalidated copy.
    pub(super) fn is_invalidated(&self, joiner: Incarnation, request_id: u64) -> bool {
        self.invalidated
            .get(&joiner)
            .is_some_and(|invalidated| request_id <= *invalidated)
    }

    /// Invalidates a joiner's copy, up to this request number.
    pub(super) fn invalidated(&mut self, joiner: Incarnation, request_id: u64) {
        let invalidated = self.invalidated.entry(joiner).or_default();
        *invalidated = request_id.max(*invalidated);
    }

    pub(super) fn park(&mut self, at: Seq, ticket: u64, parked: Parked) {
        self.arrivals += 1;
        self.parked.insert((at, self.arrivals), (ticket, parked));
    }

    /// Looks up a member's progress. `by_node` ignores the boot id, which is an injected bug.
    pub(super) fn peer_mut(&mut self, from: Incarnation, by_node: bool) -> Option<&mut Peer> {
        if by_node {
            let mut peers = self.peers.iter_mut();
            return peers
                .find(|(peer, _)| peer.node == from.node)
                .map(|(_, peer)| peer);
        }
        self.peers.get_mut(&from)
    }

    /// Returns the last sequence number that every member, and every joiner that may already be one, has prepared.
    pub(super) fn prepared_by_all(&self, list: &List) -> Seq {
        let required = self.joiners.values().filter(|joiner| joiner.is_required);
        let peers = self.peers.values();
        peers
            .chain(required.map(|joiner| &joiner.peer))
            .map(|peer| if peer.is_synced { peer.acked } else { Seq(0) })
            .fold(list.last(), Seq::min)
    }

    /// Whether a member has acknowledged in this epoch, and so has every acknowledged write.
    pub(super) fn has_all(&self, member: Incarnation) -> bool {
        self.peers.get(&member).is_some_and(|peer| peer.is_synced)
    }

    /// Keeps a committed write while any replica is joining.
    pub(super) fn keep(&mut self, write: Prepared) {
        if self.joiners.is_empty() {
            self.recent.forget();
        } else {
            self.recent.push(write);
        }
    }

    pub(super) fn needs_tick(&self, list: &List) -> bool {
        let committed = list.committed();
        !list.is_empty()
            || !self.joiners.is_empty()
            || self.proposal.is_some()
            || self.serving != Serving::Open
            || self
                .peers
                .values()
                .any(|peer| !peer.is_synced || peer.committed < committed || peer.is_probed)
    }

    /// Proposes a change unless the same one is pending. A later proposal of the same epoch replaces the earlier one here, and Raft
    /// applies at most one of them.
    pub(super) fn propose(&mut self, proposal: Proposal, now: Now, effects: &mut Vec<Effect>) {
        let is_pending = self
            .proposal
            .as_ref()
            .is_some_and(|(pending, _)| *pending == proposal);
        if !is_pending {
            effects.push(Effect::Propose(proposal.clone()));
            self.proposal = Some((proposal, now));
        }
    }

    /// Whether a proposal is undecided.
    pub(super) const fn has_proposed(&self) -> bool {
        self.proposal.is_some()
    }

    pub(super) fn propose_again(&mut self, after_ms: u64, now: Now, effects: &mut Vec<Effect>) {
        if let Some((proposal, at)) = &mut self.proposal
            && now.since_ms(*at) >= after_ms
        {
            *at = now;
            effects.push(Effect::Propose(proposal.clone()));
        }
    }

    /// Responds to all parked requests because this replica no longer owns the slot. A numbered write may be in the next owner's
    /// list, so its outcome is unknown.
    pub(super) fn abandon(self, new: &Ownership, effects: &mut Vec<Effect>) {
        for (ticket, parked) in self.parked.into_values() {
            let response = match parked {
                Parked::Write(_) => SlotResponse::Unknown,
                Parked::Refusal(_) | Parked::Read(_) => SlotResponse::Moved(new.clone()),
            };
            effects.push(Effect::response(ticket, response));
        }
    }
}

impl Replica {
    /// Becomes, or stays, owner at a new epoch. The other replicas count only once they have acknowledged this one's prepared writes again.
    pub(super) fn own(
        &mut self,
        previous: Option<Box<Owner>>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let Some(ownership) = &self.ownership else {
            return;
        };
        let until = self.list.last();
        let (serving, parked, arrivals) = match previous.map(|previous| *previous) {
            Some(previous) if matches!(previous.serving, Serving::Reconciling { .. }) => {
                (previous.serving, previous.parked, previous.arrivals)
            }
            Some(previous) => (Serving::Open, previous.parked, previous.arrivals),
            None => (Serving::Reconciling { until }, BTreeMap::new(), 0),
        };
        let others = ownership.in_sync.iter().copied();
        let peers = others
            .filter(|member| !self.is_me(*member))
            .map(|member| (member, Peer::new(self.list.committed(), false, now)))
            .collect();
        self.role = Role::Owner(Box::new(Owner {
            serving,
            peers,
            joiners: BTreeMap::new(),
            parked,
            arrivals,
            recent: Recent::default(),
            proposal: None,
            invalidated: BTreeMap::new(),
        }));
        self.sync_all(now, effects);
    }

    /// Starts a hand-over and stops accepting requests. [`Replica::settle`] proposes it once no write is in flight.
    pub(super) fn hand_over(&mut self, to: Incarnation, now: Now) {
        if self.can_hand_over(to)
            && let Role::Owner(owner) = &mut self.role
        {
            owner.serving = Serving::HandingOver { to, since: now };
        }
    }

    /// If this replica is the serving owner of a slot without entries or pending writes, stops serving and proposes that the slot
    /// starts again on its targets, which needs no copy. Returns whether it did.
    pub fn move_if_empty(
        &mut self,
        store: &mut dyn Store,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let epoch = self.epoch();
        let to = self.me;
        let Role::Owner(owner) = &mut self.role else {
            return false;
        };
        let is_empty = owner.serving == Serving::Open
            && !owner.has_proposed()
            && owner.parked.is_empty()
            && self.list.is_empty()
            && self.durability.is_idle()
            && matches!(store.page(None, 0, now), page if page.is_last && page.entries.is_empty());
        if is_empty {
            owner.serving = Serving::HandingOver { to, since: now };
            // Nothing is replicated until the next epoch.
            owner.peers.clear();
            owner.joiners.clear();
            let proposal = Proposal {
                epoch,
                in_sync: Vec::new(),
                why: ProposalReason::HandOver(to),
            };
            owner.propose(proposal, now, effects);
        }
        is_empty
    }

    /// Whether this replica is the owner, and has stopped serving until the next epoch.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        matches!(&self.role, Role::Owner(owner) if matches!(owner.serving, Serving::HandingOver { .. }))
    }

    /// Whether this replica is the serving owner, has no pending proposal that would end a hand-over, and `to` has every
    /// acknowledged write.
    #[must_use]
    pub fn can_hand_over(&self, to: Incarnation) -> bool {
        let Role::Owner(owner) = &self.role else {
            return false;
        };
        owner.serving == Serving::Open && !owner.has_proposed() && owner.has_all(to)
    }

    /// Starts loading the owner's state into the processor's caches.
    pub fn prefetch(&self) {
        if let Role::Owner(owner) = &self.role {
            ultrakv_cache::near::prefetch_all(&**owner);
        }
    }

    /// Whether this is the slot's only replica, serving and with nothing in progress, so that a write is committed at once.
    #[must_use]
    pub(crate) fn is_sole(&self) -> bool {
        let Role::Owner(owner) = &self.role else {
            return false;
        };
        owner.serving == Serving::Open
            && owner.peers.is_empty()
            && owner.joiners.is_empty()
            && owner.recent.writes.is_empty()
            && owner.parked.is_empty()
            && self.list.is_empty()
    }

    /// Whether every other member except `except` has acknowledged in this epoch.
    pub(super) fn are_others_synced(&self, except: Incarnation) -> bool {
        let Role::Owner(owner) = &self.role else {
            return false;
        };
        let mut others = owner.peers.iter().filter(|(member, _)| **member != except);
        others.all(|(_, peer)| peer.is_synced)
    }

    /// Proposes to remove the member that `why` names.
    pub(super) fn dismiss(&mut self, why: ProposalReason, now: Now, effects: &mut Vec<Effect>) {
        let (ProposalReason::Remove(member) | ProposalReason::Dismiss(member)) = why else {
            return;
        };
        let (Role::Owner(owner), Some(ownership)) = (&mut self.role, &self.ownership) else {
            return;
        };
        if owner.peers.contains_key(&member) {
            let others = ownership.in_sync.iter().copied();
            let proposal = Proposal {
                epoch: ownership.epoch,
                in_sync: others.filter(|other| *other != member).collect(),
                why,
            };
            owner.propose(proposal, now, effects);
        }
    }
}
