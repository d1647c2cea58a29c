//! Each node's tenure service: renews the tenure in time, publishes it, and asks to be marked up again after being marked down.
//!
//! It also tracks how stale this node's metadata may be, and stops a node that was removed while it was out of reach.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use ultrakv_base::to_micros;
use ultrakv_cluster_protocol::metadata::{Command, MemberState};
use ultrakv_cluster_protocol::tenure::{GrantorTiming, Holder, TenureRequest};
use ultrakv_cluster_transport::peer::{PeerMessage, Refused};
use ultrakv_wire::frame::Kind;
use ultrakv_wire::{Incarnation, NodeId};

use super::leader::RequestQueue;
use super::{TenureCell, TenureResponse};
use crate::{Consensus, Loops};

/// Maximum tenure requests in flight. A tenure survives two lost requests.
const REQUESTS_IN_FLIGHT_MAX: usize = 4;
/// Most read indexes from tenure responses that are remembered until this node has applied them. Beyond that, the newest is replaced.
const POINTS_MAX: usize = 64;

/// The interval at which a node with stale metadata asks a peer whether it was removed, and the timeout of that.
const REMOVAL_CHECK_EVERY: Duration = Duration::from_secs(1);

/// Settings for tenure renewal.
#[derive(Clone, Copy, Debug)]
pub struct TenurePlan {
    /// This node's incarnation, as registered with the cluster.
    pub me: Incarnation,
    /// The shortest interval between tenure requests.
    pub ask_every: Duration,
    /// How long metadata is trusted after it was last confirmed as current.
    pub metadata_lease: Duration,
    /// Interval between attempts to be marked up again after being marked down.
    pub back_every: Duration,
}

impl TenurePlan {
    /// Creates a plan with the default intervals.
    #[must_use]
    pub const fn new(me: Incarnation) -> Self {
        Self {
            me,
            ask_every: Duration::from_millis(100),
            metadata_lease: Duration::from_secs(5),
            back_every: Duration::from_millis(500),
        }
    }
}

/// To whom and when a tenure request was sent, and its response if one came.
type TenureExchange = (NodeId, u64, Option<TenureResponse>);

struct Shared {
    consensus: Consensus,
    plan: TenurePlan,
    queue: Arc<RequestQueue>,
    cell: Arc<TenureCell>,
    holder: Mutex<Holder>,
    delivered_index: watch::Receiver<u64>,
    /// Everything committed by this time is applied locally. In µs of `CLOCK_BOOTTIME`; 0 for never.
    fresh_us: AtomicU64,
    is_stepping_aside: AtomicBool,
}

/// This node's tenure service: renews and publishes its own tenure, and grants tenures while it leads.
pub struct Tenures {
    shared: Arc<Shared>,
    loops: Loops,
}

impl std::fmt::Debug for Tenures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tenures")
            .field("me", &self.shared.plan.me)
            .finish_non_exhaustive()
    }
}

impl Tenures {
    /// Starts renewing, and granting while this node leads. `delivered_index` is the log index up to which this node's replicas
    /// have been updated.
    #[must_use]
    pub fn start(
        consensus: Consensus,
        plan: TenurePlan,
        delivered_index: watch::Receiver<u64>,
    ) -> Self {
        let election_max_us = to_micros(consensus.timing().election_max);
        let tenure_us = GrantorTiming::of_election_timeout(election_max_us).tenure_us;
        let queue = Arc::new(RequestQueue::new());
        let shared = Arc::new(Shared {
            cell: Arc::new(TenureCell::new(consensus.clock().clone())),
            holder: Mutex::new(Holder::new(plan.me, tenure_us)),
            queue: Arc::clone(&queue),
            fresh_us: AtomicU64::new(0),
            is_stepping_aside: AtomicBool::new(false),
            consensus: consensus.clone(),
            delivered_index,
            plan,
        });
        let loops = Loops::default();
        loops.supervise("tenure-desk", move || {
            Arc::clone(&queue).run(consensus.clone())
        });
        let holder_shared = Arc::clone(&shared);
        loops.supervise("tenure-holder", move || {
            Arc::clone(&holder_shared).renew_loop()
        });
        let watching = Arc::clone(&shared);
        loops.supervise("removal-check", move || {
            Arc::clone(&watching).stop_when_removed()
        });
        Self { shared, loops }
    }

    /// The expiry time of this node's tenure, for the components that serve under it.
    #[must_use]
    pub fn cell(&self) -> Arc<TenureCell> {
        Arc::clone(&self.shared.cell)
    }

    /// Whether everything committed until [`TenurePlan::metadata_lease`] ago is applied locally, which shows that this node is in
    /// contact with a majority.
    #[must_use]
    pub fn metadata_fresh(&self) -> bool {
        self.shared.is_fresh()
    }

    /// How long metadata is trusted after it was last confirmed.
    #[must_use]
    pub fn metadata_lease(&self) -> Duration {
        self.shared.plan.metadata_lease
    }

    /// Upper bound on the age of this node's metadata, in microseconds. `None` if it was never confirmed.
    #[must_use]
    pub fn metadata_age_us(&self) -> Option<u64> {
        self.shared.age_us()
    }

    /// Handles another node's [`Kind::Tenure`] request, waiting for the round that decides it.
    ///
    /// # Errors
    /// [`Refused`] if this node is not the leader, or if the request is for a node other than its sender.
    pub async fn serve(
        &self,
        peer: NodeId,
        received: &PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let refused = |code: &str, message: &str| Refused {
            code: code.to_owned(),
            message: message.to_owned(),
            hint: "ask the leader again".to_owned(),
        };
        let request: TenureRequest = received
            .header()
            .map_err(|error| refused("tenure_unreadable", &error.to_string()))?;
        if request.holder.node != peer {
            let message = "the certificate names another node than the question";
            return Err(refused("tenure_other_node", message));
        }
        let response = self.shared.queue.request(request);
        let response = response.ok_or_else(|| refused("tenure_busy", "too many questions wait"))?;
        let message = "this node does not lead, or could not confirm that it does";
        let timeout = self.shared.consensus.round_timeout();
        let response = tokio::time::timeout(timeout, response).await;
        let response = response.ok().and_then(Result::ok);
        let response = response.ok_or_else(|| refused("tenure_not_granted", message))?;
        PeerMessage::response(&response, Bytes::new())
            .map_err(|error| refused("tenure_unreadable", &error.to_string()))
    }

    /// Notes that this node is about to stop. If it is marked down meanwhile, it returns as draining, and so is given no slots.
    pub fn step_aside(&self) {
        self.shared.is_stepping_aside.store(true, Ordering::SeqCst);
    }

    /// Stops the background loops, and ends this node's tenure.
    pub async fn shutdown(&self) {
        self.loops.stop().await;
        self.shared.queue.close();
        self.shared.cell.end();
    }
}

impl Shared {
    fn age_us(&self) -> Option<u64> {
        let fresh_us = self.fresh_us.load(Ordering::SeqCst);
        let now_us = self.consensus.clock().boot_us();
        (fresh_us > 0).then(|| now_us.saturating_sub(fresh_us))
    }

    fn is_fresh(&self) -> bool {
        self.age_us()
            .is_some_and(|age_us| age_us < to_micros(self.plan.metadata_lease))
    }

    /// A removed node gets no more log entries, and would go on serving blocks that were deleted. So it asks its peers in turn.
    async fn stop_when_removed(self: Arc<Self>) {
        let me = self.plan.me;
        let mut peers = Vec::new();
        loop {
            tokio::time::sleep(REMOVAL_CHECK_EVERY).await;
            if self.is_fresh() {
                continue;
            }
            if peers.is_empty() {
                peers.extend(self.consensus.view().members().full().map(|(node, _)| node));
                peers.retain(|node| *node != me.node);
            }
            let deadline = self.consensus.clock().deadline(REMOVAL_CHECK_EVERY);
            if let Some(peer) = peers.pop()
                && self.consensus.was_removed(me, peer, deadline).await
            {
                let reason = "the cluster removed this node while it was out of reach; after a restart it joins again";
                self.consensus
                    .inner
                    .fatal
                    .send_replace(Some(reason.to_owned()));
            }
        }
    }

    async fn renew_loop(self: Arc<Self>) {
        let mut tick = tokio::time::interval(self.plan.ask_every);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut in_flight: FuturesUnordered<BoxFuture<'static, TenureExchange>> =
            FuturesUnordered::new();
        let mut marking_up: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut points = VecDeque::new();
        let mut mark_up_after_us = 0;
        let mut granted_by = None;
        let mut known_leader = None;
        loop {
            tokio::select! {
                _ = tick.tick() => if !self.is_left_behind(&points) {
                    let leader = self.consensus.leader();
                    if leader != known_leader {
                        known_leader = leader;
                        // Requests to a dead leader must not hold up those to its successor.
                        in_flight.clear();
                    }
                    if in_flight.len() < REQUESTS_IN_FLIGHT_MAX
                        && let Some(leader) = leader
                        && (granted_by != Some(leader) || self.is_renewal_due(tick.period()))
                    {
                        in_flight.push(Arc::clone(&self).request(leader));
                    }
                    let now_us = self.consensus.clock().boot_us();
                    if marking_up.is_empty() && now_us >= mark_up_after_us && self.is_down() {
                        mark_up_after_us = now_us.saturating_add(to_micros(self.plan.back_every));
                        marking_up.push(Arc::clone(&self).mark_up());
                    }
                },
                Some((leader, sent_us, response)) = in_flight.next() => {
                    granted_by = response.and_then(|it| it.grant).map(|_| leader);
                    if let Some(response) = response {
                        self.on_response(response);
                        // The leader made a round trip of its own meanwhile.
                        let delays = self.consensus.delays();
                        delays.record(leader, delays.since(sent_us) / 2);
                        points.truncate(POINTS_MAX - 1);
                        points.push_back((sent_us, response.read_index));
                    }
                }
                Some(()) = marking_up.next() => {}
            }
            self.update_freshness(&mut points);
            self.cell.set_slack_us(to_micros(self.consensus.slack()));
        }
    }

    /// Whether a node that was current has not applied a read point for a whole metadata lease, as when its disk hangs. It then lets its
    /// tenure run out, so that the others take over its slots.
    fn is_left_behind(&self, points: &VecDeque<(u64, u64)>) -> bool {
        let limit = self.plan.metadata_lease + self.consensus.round_timeout();
        let now_us = self.consensus.clock().boot_us();
        let is_overdue =
            |(sent_us, _): &(u64, u64)| now_us.saturating_sub(*sent_us) > to_micros(limit);
        self.fresh_us.load(Ordering::SeqCst) > 0 && points.front().is_some_and(is_overdue)
    }

    /// Whether a quarter of the tenure or of the metadata lease has passed. With long timeouts, not every tick needs a request.
    fn is_renewal_due(&self, tick: Duration) -> bool {
        let period = self
            .consensus
            .timing()
            .election_max
            .min(self.plan.metadata_lease);
        let now_us = self.consensus.clock().boot_us();
        let fresh_us = self.fresh_us.load(Ordering::SeqCst);
        now_us.saturating_sub(fresh_us) + to_micros(tick) > to_micros(period) / 4
    }

    /// Sends one tenure request. The send time is read before the request leaves.
    fn request(self: Arc<Self>, leader: NodeId) -> BoxFuture<'static, TenureExchange> {
        let sent_us = self.consensus.clock().boot_us();
        let delivered_index = *self.delivered_index.borrow();
        let request = self.holder.lock().request(sent_us, delivered_index);
        let timeout = self.consensus.round_timeout();
        Box::pin(async move {
            let response = if leader == self.plan.me.node {
                match self.queue.request(request) {
                    Some(response) => tokio::time::timeout(timeout, response)
                        .await
                        .ok()
                        .and_then(Result::ok),
                    None => None,
                }
            } else {
                self.request_remote(leader, request, timeout).await
            };
            (leader, sent_us, response)
        })
    }

    async fn request_remote(
        &self,
        leader: NodeId,
        request: TenureRequest,
        timeout: Duration,
    ) -> Option<TenureResponse> {
        let message = PeerMessage::new(Kind::Tenure, &request, Bytes::new()).ok()?;
        let deadline = self.consensus.clock().deadline(timeout);
        let response = self
            .consensus
            .callers()
            .call(leader, message, deadline)
            .await;
        response.ok()?.header().ok()
    }

    fn on_response(&self, response: TenureResponse) {
        let Some(grant) = response.grant else { return };
        let mut holder = self.holder.lock();
        holder.granted(grant);
        if let Some(until_us) = holder.until_us() {
            self.cell.extend(until_us);
        }
    }

    /// Records the newest read point that is applied locally.
    fn update_freshness(&self, points: &mut VecDeque<(u64, u64)>) {
        let applied = self.consensus.applied_index();
        points.retain(|(sent_us, read_index)| {
            let is_applied = *read_index <= applied;
            if is_applied {
                self.fresh_us.fetch_max(*sent_us, Ordering::SeqCst);
            }
            !is_applied
        });
    }

    /// Whether the metadata marks this incarnation as down.
    fn is_down(&self) -> bool {
        let view = self.consensus.view();
        let me = self.plan.me;
        let record = view.members().get(me.node);
        record.is_some_and(|record| record.boot == me.boot && record.state == MemberState::Down)
    }

    /// Proposes to mark this incarnation up again: it is running and holds nothing.
    fn mark_up(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let change = |from, to| Command::member_state(self.plan.me, from, to);
            let mut commands = vec![change(MemberState::Down, MemberState::Up)];
            if self.is_stepping_aside.load(Ordering::SeqCst) {
                commands.push(change(MemberState::Up, MemberState::Draining));
            }
            let deadline = self
                .consensus
                .clock()
                .deadline(self.plan.back_every + self.consensus.slack());
            match self.consensus.propose(commands, deadline).await {
                Ok(outcomes) => {
                    tracing::info!(
                        ?outcomes,
                        "this node was marked down and asked to be marked up again"
                    );
                }
                // Retried on a later tick.
                Err(error) => {
                    tracing::debug!(%error, "this node is marked down and cannot reach a leader")
                }
            }
        })
    }
}
