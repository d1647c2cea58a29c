//! The leader's side of tenures: collects requests into rounds, each with one confirmation of leadership, and finds the tenures
//! that have certainly expired.

use std::collections::BTreeMap;

use ultrakv_wire::Incarnation;

use super::{TenureGrant, TenureRequest};

/// Maximum nodes whose tenure requests wait for a round of grants. Requests of further nodes are dropped, and they retry.
pub const WAITING_MAX: usize = 1024;

/// How long tenures and rounds of granting them last, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantorTiming {
    /// The length of a tenure for its holder: nine tenths of the longest election timeout.
    pub tenure_us: u64,
    /// The time from the start of a round until its grants have certainly expired: the longest election timeout. The extra tenth
    /// allows for a holder with a slow clock, whether its ownership ends by an election or by this leader marking it down.
    pub over_us: u64,
    /// The minimum time between the starts of two rounds of granting tenures, in microseconds.
    pub round_us_min: u64,
    /// How long a node without a grant from this leadership must have been seen alive before it is overdue. No former leader's
    /// grant lasts longer.
    pub patience_us: u64,
    /// Replaces `patience_us` for the previous leader, which is overdue sooner: it was already silent for an election, and if it is alive
    /// it contacts the new leader at once.
    pub former_us: u64,
}

impl GrantorTiming {
    /// Derives the timing from the longest election timeout, in microseconds.
    #[must_use]
    pub const fn of_election_timeout(election_timeout_us_max: u64) -> Self {
        let tenure_us = election_timeout_us_max / 10 * 9;
        Self {
            tenure_us,
            over_us: election_timeout_us_max,
            round_us_min: 10_000,
            patience_us: election_timeout_us_max,
            former_us: election_timeout_us_max / 4,
        }
    }
}

/// A round of granting tenures, which waits for the confirmation of leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round(u64);

/// An error: a node cannot be declared down yet, because it may still hold a tenure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node may hold a tenure until {until_us} µs")]
pub struct StillHeld {
    /// When to retry declaring the node down, in microseconds on the leader's clock.
    pub until_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct GrantState {
    /// When this leadership first saw the incarnation.
    since_us: u64,
    /// When all grants to the incarnation have certainly expired, on the leader's clock. `None` if it has had no grant.
    until_us: Option<u64>,
    /// Whether the incarnation was proposed as down, and so gets no more grants.
    is_barred: bool,
}

impl GrantState {
    const fn first_seen(since_us: u64) -> Self {
        Self {
            since_us,
            until_us: None,
            is_barred: false,
        }
    }
}

#[derive(Debug)]
struct PendingRound {
    round: Round,
    began_us: u64,
    requests: BTreeMap<Incarnation, TenureRequest>,
}

/// The tenure grants of one period of leadership. A node that becomes leader again makes a new one.
#[derive(Debug)]
pub struct Grantor {
    timing: GrantorTiming,
    rounds: u64,
    began_us: Option<u64>,
    /// The latest tenure request of each node that no round has taken yet.
    waiting: BTreeMap<Incarnation, TenureRequest>,
    in_progress: Option<PendingRound>,
    /// The previous leader's incarnation.
    former: Option<Incarnation>,
    states: BTreeMap<Incarnation, GrantState>,
}

impl Grantor {
    /// Creates the grantor of a leadership that begins now. It need not wait for the grants of former leaders to expire.
    #[must_use]
    pub const fn new(timing: GrantorTiming) -> Self {
        Self {
            timing,
            rounds: 0,
            began_us: None,
            waiting: BTreeMap::new(),
            in_progress: None,
            former: None,
            states: BTreeMap::new(),
        }
    }

    /// Sets the previous leader's incarnation, if known. It gets a shorter timeout for its first request. A later incarnation of
    /// that node gets the normal one.
    #[must_use]
    pub const fn after(mut self, former: Option<Incarnation>) -> Self {
        self.former = former;
        self
    }

    /// How long leadership must have been confirmed without a gap before a node may be called overdue. A node that could not renew
    /// while this leader could not respond needs time to do so.
    #[must_use]
    pub fn steady_us_min(&self, node: Incarnation) -> u64 {
        let was_granted = |state: &GrantState| state.until_us.is_some();
        if self.states.get(&node).is_some_and(was_granted) {
            self.timing.patience_us
        } else {
            self.first_request_timeout_us(node)
        }
    }

    fn first_request_timeout_us(&self, node: Incarnation) -> u64 {
        if self.former == Some(node) {
            self.timing.former_us
        } else {
            self.timing.patience_us
        }
    }

    /// Queues a tenure request for the next round. A round in progress never serves it, because the round's *t0* must be after the
    /// request's arrival.
    pub fn receive(&mut self, request: TenureRequest) {
        let is_barred = self
            .states
            .get(&request.holder)
            .is_some_and(|state| state.is_barred);
        let is_known = self.waiting.contains_key(&request.holder);
        if is_barred || !is_known && self.waiting.len() >= WAITING_MAX {
            return;
        }
        let latest = self.waiting.entry(request.holder).or_insert(request);
        if request.number > latest.number {
            *latest = request;
        }
    }

    /// Begins a round if a request is waiting, no round is in progress and the last one is not too recent. The caller then confirms
    /// its leadership with messages sent *after* this call, waits until its state is applied up to there, and reports the result.
    pub fn begin(&mut self, now_us: u64) -> Option<Round> {
        let is_early = self
            .began_us
            .is_some_and(|began_us| now_us.saturating_sub(began_us) < self.timing.round_us_min);
        if is_early || self.in_progress.is_some() || self.waiting.is_empty() {
            return None;
        }
        self.rounds += 1;
        let round = Round(self.rounds);
        self.began_us = Some(now_us);
        self.in_progress = Some(PendingRound {
            round,
            began_us: now_us,
            requests: std::mem::take(&mut self.waiting),
        });
        Some(round)
    }

    /// Completes a round whose leadership was confirmed, and returns its grants. `alive_since` returns the log index of a live
    /// incarnation's last change, in the state as applied after the confirmation. A requester that has not applied that index gets
    /// nothing yet. Grants are recorded before they are returned, so a node never holds more than is known here.
    pub fn confirmed(
        &mut self,
        round: Round,
        alive_since: impl Fn(Incarnation) -> Option<u64>,
    ) -> Vec<TenureGrant> {
        let Some(pending) = self.in_progress.take_if(|pending| pending.round == round) else {
            return Vec::new();
        };
        let until_us = pending.began_us.saturating_add(self.timing.over_us);
        let mut grants = Vec::with_capacity(pending.requests.len());
        for (holder, request) in pending.requests {
            if alive_since(holder).is_none_or(|since_index| request.applied_index < since_index) {
                continue;
            }
            let state = self.states.entry(holder);
            let state = state.or_insert(GrantState::first_seen(pending.began_us));
            if !state.is_barred {
                state.until_us = state.until_us.max(Some(until_us));
                grants.push(TenureGrant {
                    holder,
                    number: request.number,
                    tenure_us: self.timing.tenure_us,
                });
            }
        }
        grants
    }

    /// Aborts a round whose leadership could not be confirmed. It grants nothing.
    pub fn unconfirmed(&mut self, round: Round) {
        self.in_progress.take_if(|pending| pending.round == round);
    }

    /// Returns those of the `alive` nodes whose tenures have certainly expired.
    ///
    /// Declare them down in the returned order. The most recently granted node comes last, so it is the one that keeps a slot that
    /// they all held.
    pub fn overdue(
        &mut self,
        alive: impl IntoIterator<Item = Incarnation>,
        now_us: u64,
    ) -> Vec<Incarnation> {
        let mut overdue: Vec<Incarnation> = alive.into_iter().collect();
        for node in &overdue {
            self.states
                .entry(*node)
                .or_insert(GrantState::first_seen(now_us));
        }
        overdue.retain(|node| self.is_overdue(*node, now_us));
        let until_us = |node: &Incarnation| self.states.get(node).map(|it| it.until_us);
        overdue.sort_by_key(|node| (until_us(node), *node));
        overdue
    }

    /// Whether a node that [`Grantor::overdue`] has seen is overdue at this time.
    #[must_use]
    pub fn is_overdue(&self, node: Incarnation, at_us: u64) -> bool {
        self.states.get(&node).is_some_and(|state| {
            let first_request_by_us = state
                .since_us
                .saturating_add(self.first_request_timeout_us(node));
            at_us >= state.until_us.unwrap_or(first_request_by_us)
        })
    }

    /// Declares a node down, right before that is proposed to Raft. It gets no grant from this leadership, not even from the round
    /// in progress, until [`Grantor::decided`].
    ///
    /// # Errors
    /// [`StillHeld`] while it may hold a tenure of this leadership.
    pub fn declare_down(&mut self, node: Incarnation, now_us: u64) -> Result<(), StillHeld> {
        let state = self.states.entry(node);
        let state = state.or_insert(GrantState::first_seen(now_us));
        match state.until_us {
            Some(until_us) if now_us < until_us => Err(StillHeld { until_us }),
            _ => {
                state.is_barred = true;
                self.waiting.remove(&node);
                Ok(())
            }
        }
    }

    /// Whether an incarnation was declared down and the proposal is still undecided.
    #[must_use]
    pub fn is_barred(&self, node: Incarnation) -> bool {
        let state = self.states.get(&node);
        state.is_some_and(|state| state.is_barred)
    }

    /// Unbars an incarnation once the proposal to mark it down is decided and applied. The proposal either took effect or never
    /// will, because it is a compare-and-set on the index of the incarnation's last change. If the incarnation is alive, now or
    /// later, it may be granted again and gets the full timeout for its first request.
    pub fn decided(&mut self, node: Incarnation) {
        self.states.remove(&node);
        self.former.take_if(|former| *former == node);
    }

    /// Forgets nodes that are not in the applied state any more, so that the table stays as small as the cluster.
    pub fn forget(&mut self, is_alive: impl Fn(Incarnation) -> bool) {
        self.states
            .retain(|node, state| state.is_barred || is_alive(*node));
    }
}
