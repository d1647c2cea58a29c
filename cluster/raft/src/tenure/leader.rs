//! The leader's tenure service: queues requests, runs rounds of the [`Grantor`] while this node leads, and declares nodes down.
//!
//! Each period of leadership has its own grantor. A round confirms leadership, then reads the state, then grants, in that order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use ultrakv_base::to_micros;
use ultrakv_cluster_protocol::metadata::{Command, MemberState, View};
use ultrakv_cluster_protocol::tenure::{Grantor, GrantorTiming, TenureRequest, WAITING_MAX};
use ultrakv_wire::{Incarnation, NodeId};

use super::TenureResponse;
use crate::Consensus;

/// Interval at which the service runs a step when no request wakes it.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Proposal timeout, after which the outcome is unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

type Waiting = BTreeMap<Incarnation, (TenureRequest, oneshot::Sender<TenureResponse>)>;

/// Tenure requests that wait for the next round.
pub(super) struct RequestQueue {
    /// The queued tenure requests; `None` once the queue is closed.
    waiting: Mutex<Option<Waiting>>,
    notify: Notify,
}

/// Whether the metadata lists this incarnation in a state that may serve.
pub(super) fn is_alive(view: &View, incarnation: Incarnation) -> bool {
    let record = view.members().get(incarnation.node);
    record.is_some_and(|record| record.boot == incarnation.boot && serves(record.state))
}

const fn serves(state: MemberState) -> bool {
    matches!(
        state,
        MemberState::Joining | MemberState::Up | MemberState::Draining
    )
}

fn alive(view: &View) -> Vec<Incarnation> {
    let alive = view.members().present();
    let alive = alive.filter(|(_, record)| serves(record.state));
    alive
        .map(|(node, record)| Incarnation {
            node,
            boot: record.boot,
        })
        .collect()
}

impl RequestQueue {
    /// Creates an empty queue.
    pub(super) fn new() -> Self {
        Self {
            waiting: Mutex::new(Some(Waiting::new())),
            notify: Notify::new(),
        }
    }

    /// Closes the queue and drops all waiting requests.
    pub(super) fn close(&self) {
        *self.waiting.lock() = None;
    }

    /// Takes all waiting requests, leaving the queue empty.
    fn take(&self) -> Waiting {
        let mut waiting = self.waiting.lock();
        waiting.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Queues a request, replacing an earlier one of the same incarnation. Returns `None` if the queue is full or closed, or
    /// already holds a newer request of that incarnation.
    pub(super) fn request(
        &self,
        request: TenureRequest,
    ) -> Option<oneshot::Receiver<TenureResponse>> {
        let mut guard = self.waiting.lock();
        let waiting = guard.as_mut()?;
        let known = waiting.get(&request.holder);
        if known.is_some_and(|(known, _)| known.number > request.number)
            || known.is_none() && waiting.len() >= WAITING_MAX
        {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        waiting.insert(request.holder, (request, sender));
        drop(guard);
        self.notify.notify_one();
        Some(receiver)
    }

    /// Runs the service that grants tenures for the lifetime of the node.
    pub(super) async fn run(self: Arc<Self>, consensus: Consensus) {
        let mut former_leader = None;
        loop {
            // A temporarily muted leader stays leader in its term and its proposals may still commit, so it keeps its grantor.
            match consensus.leads() {
                Some(term) => {
                    let mut leadership = Leadership::new(consensus.clone(), former_leader);
                    while consensus.leads() == Some(term) {
                        leadership.step(&self).await;
                    }
                }
                None => {
                    // This node is not the leader, so drop the requests.
                    drop(self.take());
                    former_leader = consensus.leader().or(former_leader);
                    consensus
                        .leadership_changed(consensus.timing().heartbeat)
                        .await;
                }
            }
        }
    }
}

/// A finished proposal. For `Down`, the flag is whether the outcome is certain.
enum Proposed {
    Down(DownDeclaration, bool),
    Excused(Incarnation),
}

/// One period of leadership of this node.
struct Leadership {
    consensus: Consensus,
    grantor: Grantor,
    /// Incarnations that purges need not wait for, and whose proposal is in flight.
    excused: BTreeSet<Incarnation>,
    proposals: FuturesUnordered<BoxFuture<'static, Proposed>>,
    uncertain: Vec<DownDeclaration>,
    /// Start of the current run of confirmed rounds without a long gap, and the time of its last round.
    steady_us: Option<(u64, u64)>,
}

impl Leadership {
    fn new(consensus: Consensus, former_leader: Option<NodeId>) -> Self {
        let election_max_us = to_micros(consensus.timing().election_max);
        let view = consensus.view();
        let former_leader = former_leader.and_then(|node| {
            let boot = view.members().get(node)?.boot;
            Some(Incarnation { node, boot })
        });
        Self {
            grantor: Grantor::new(GrantorTiming::of_election_timeout(election_max_us))
                .after(former_leader),
            excused: BTreeSet::new(),
            proposals: FuturesUnordered::new(),
            uncertain: Vec::new(),
            steady_us: None,
            consensus,
        }
    }

    async fn step(&mut self, queue: &RequestQueue) {
        tokio::select! {
            () = queue.notify.notified() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            Some(proposed) = self.proposals.next() => match proposed {
                Proposed::Down(declared, true) => self.grantor.decided(declared.incarnation),
                Proposed::Down(declared, false) => self.uncertain.push(declared),
                // Proposed again if the metadata shows that it did not take effect.
                Proposed::Excused(incarnation) => {
                    self.excused.remove(&incarnation);
                }
            },
        }
        let began_us = self.consensus.clock().boot_us();
        if self.consensus.leading().is_none() {
            drop(queue.take());
        } else if self.round(queue).await {
            let now_us = self.consensus.clock().boot_us();
            let last = self.steady_us.filter(|(_, last_us)| {
                // Nodes that could not renew while this node could not respond need time to do so.
                now_us.saturating_sub(*last_us) < to_micros(self.consensus.round_timeout())
            });
            let since_us = last.map_or(now_us, |(since_us, _)| since_us);
            self.steady_us = Some((since_us, now_us));
            self.declare_overdue(began_us, now_us.saturating_sub(since_us));
        }
    }

    /// Declares nodes with expired tenures down. Call it right after a confirmed round; `steady_us` is how long rounds have been
    /// confirmed without a long gap. Tenures are judged as of `began_us`, since later requests had no part in the round.
    fn declare_overdue(&mut self, began_us: u64, steady_us: u64) {
        let view = self.consensus.view();
        for obsolete in self
            .uncertain
            .extract_if(.., |declared| declared.is_obsolete(&view))
        {
            self.grantor.decided(obsolete.incarnation);
        }
        self.grantor
            .forget(|incarnation| is_alive(&view, incarnation));
        let now_us = self.consensus.clock().boot_us();
        for incarnation in self.grantor.overdue(alive(&view), now_us) {
            let slack_us = to_micros(self.consensus.delays().slack_for(incarnation.node));
            let is_due = steady_us >= self.grantor.steady_us_min(incarnation) + slack_us
                && self
                    .grantor
                    .is_overdue(incarnation, began_us.saturating_sub(slack_us));
            if !is_due {
                continue;
            }
            let Some(record) = view.members().get(incarnation.node) else {
                continue;
            };
            if self.grantor.is_barred(incarnation)
                || self.grantor.declare_down(incarnation, now_us).is_err()
            {
                continue;
            }
            let slack_ms = slack_us / 1_000;
            tracing::warn!(
                code = "tenure_expired", node = %incarnation.node, slack_ms,
                "a node's tenure expired; it is marked down until it renews"
            );
            metrics::counter!("ultrakv_tenure_down_total").increment(1);
            let declared = DownDeclaration {
                incarnation,
                changed_index: record.changed_index,
            };
            let proposal = propose(self.consensus.clone(), declared.command());
            let proposal = proposal.map(move |is_decided| Proposed::Down(declared, is_decided));
            self.proposals.push(proposal.boxed());
        }
        for incarnation in excusable(&view) {
            if self.excused.insert(incarnation) {
                tracing::info!(node = %incarnation.node, "the node is no longer a member; purges no longer wait for it");
                let proposal = propose(self.consensus.clone(), Command::lease_lost(incarnation));
                let proposal = proposal.map(move |_| Proposed::Excused(incarnation));
                self.proposals.push(proposal.boxed());
            }
        }
    }

    /// Runs one round of granting tenures if one is due. Returns whether leadership was confirmed.
    async fn round(&mut self, queue: &RequestQueue) -> bool {
        if let Some(waiting) = &*queue.waiting.lock() {
            for (request, _) in waiting.values() {
                self.grantor.receive(*request);
            }
        }
        let consensus = &self.consensus;
        let began_us = consensus.clock().boot_us();
        let Some(round) = self.grantor.begin(began_us) else {
            return false;
        };
        // A round serves only the requests that arrived before its confirmation began.
        let mut pending = queue.take();
        consensus.withhold_votes().await;
        let timeout = consensus.round_timeout();
        let confirming = tokio::time::timeout(timeout, consensus.confirm_leadership());
        let Ok(Ok(read_index)) = confirming.await else {
            self.grantor.unconfirmed(round);
            metrics::counter!("ultrakv_tenure_rounds_unconfirmed_total").increment(1);
            return false;
        };
        let view = consensus.view();
        let alive_since = |incarnation: Incarnation| {
            let record = view.members().get(incarnation.node);
            record
                .filter(|_| is_alive(&view, incarnation))
                .map(|record| record.changed_index)
        };
        let grants = self.grantor.confirmed(round, alive_since);
        for grant in grants {
            let queued = pending.get(&grant.holder);
            if queued.is_some_and(|(request, _)| request.number == grant.number)
                && let Some((_, response)) = pending.remove(&grant.holder)
            {
                // A requester that has stopped waiting sends a new request.
                let _ = response.send(TenureResponse {
                    grant: Some(grant),
                    read_index,
                });
            }
        }
        for (_, response) in pending.into_values() {
            let _ = response.send(TenureResponse {
                grant: None,
                read_index,
            });
        }
        true
    }
}

/// Returns the incarnations that a purge still waits for but that are no longer members: drained, or removed by an operator. A node
/// that is only down may keep serving blocks on its own, and is waited for until the rebalancer takes it for vanished.
fn excusable(view: &View) -> Vec<Incarnation> {
    let keyrings = view.services().iter().map(|(_, _, keyring)| keyring);
    keyrings
        .flat_map(|keyring| keyring.waiting_for(keyring.generation))
        .filter(|incarnation| !view.members().is_present(*incarnation))
        .collect()
}

/// Proposes a command once, without forwarding it. Returns whether the outcome is certain.
async fn propose(consensus: Consensus, command: Command) -> bool {
    let deadline = consensus.clock().deadline(PROPOSE_TIMEOUT);
    let proposed = consensus.propose_here(vec![command], deadline).await;
    proposed.map_or_else(|error| error.is_certain(), |_| true)
}

/// An incarnation that was declared down, and the log index of its last state change at that time.
#[derive(Clone, Copy, Debug)]
struct DownDeclaration {
    incarnation: Incarnation,
    changed_index: u64,
}

impl DownDeclaration {
    const fn command(self) -> Command {
        Command::node_down(self.incarnation, self.changed_index)
    }

    /// Whether an in-flight proposal of this declaration can no longer take effect.
    fn is_obsolete(&self, view: &View) -> bool {
        let record = view.members().get(self.incarnation.node);
        record.is_none_or(|record| {
            record.boot != self.incarnation.boot || record.changed_index != self.changed_index
        })
    }
}
