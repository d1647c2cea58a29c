//! Background loops around openraft: the quorum watchdog, voter changes and log compaction.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::{ChangeMembers, Instant as _, ServerState};
use tokio::time::Instant;
use ultrakv_base::to_micros;
use ultrakv_cluster_protocol::metadata::MemberState;

use super::handle::{Consensus, Inner};
use super::status::unacknowledged;
use super::types::{Addresses, RaftId};
use super::voters::{self, LeaderView, MemberView, Step, VOTERS_KEPT};
use super::watchdog::{Observation, Watchdog};

/// Timeout after which a membership change is re-evaluated. The change may still complete.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks of the log size.
const LOG_SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of staggered snapshot thresholds, spread over the last quarter of the log size limit.
const SNAPSHOT_STAGGER_STEPS: u64 = 5;

impl Inner {
    /// Publishes openraft's state, and watches for Raft stopping and for this leader losing its quorum.
    pub(super) async fn watch(&self) {
        let every = self.timing.election_max / 8;
        let mut watchdog = Watchdog::new(to_micros(self.timing.election_max));
        let mut metrics = self.raft.metrics();
        loop {
            let seen = metrics.borrow_and_update().clone();
            let is_leader = seen.state == ServerState::Leader;
            metrics::gauge!("ultrakv_raft_term").set(lossy(seen.current_term));
            metrics::gauge!("ultrakv_raft_applied_index")
                .set(lossy(self.published.applied_index()));
            metrics::gauge!("ultrakv_raft_is_leader").set(f64::from(u8::from(is_leader)));
            if let Err(fatal) = &seen.running_state {
                return self.report_fatal(fatal.to_string());
            }
            let membership = seen.membership_config.membership();
            *self.client_context.learners.lock() = membership.non_write_voter_ids().collect();
            let observation = Observation {
                term: is_leader.then_some(seen.current_term),
                acked_before_us: unacknowledged(&seen).map(to_micros),
                slack_us: to_micros(self.client_context.delays.slack()),
            };
            self.set_muted(watchdog.step(self.client_context.clock.boot_us(), observation));
            let changed = tokio::time::timeout(every, metrics.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                // A fatal error is published as the last metrics value. A panic publishes nothing.
                return self.report_fatal("it panicked".to_owned());
            }
            tokio::time::sleep(every / 4).await;
        }
    }

    fn report_fatal(&self, reason: String) {
        tracing::error!(
            code = "raft_stopped",
            reason,
            "consensus stopped; this node must stop"
        );
        self.fatal.send_replace(Some(reason));
    }

    /// Mutes or unmutes this leader. A muted leader sends nothing, so that the other members may elect another.
    fn set_muted(&self, is_muted: bool) {
        let was_muted = self
            .client_context
            .is_muted
            .swap(is_muted, Ordering::SeqCst);
        if is_muted && !was_muted {
            metrics::counter!("ultrakv_raft_quorum_lost_total").increment(1);
            tracing::warn!(
                code = "quorum_lost",
                "this leader lost its quorum and stops sending, so that another leader can be elected"
            );
        } else if was_muted && !is_muted {
            tracing::info!("this member resumes sending Raft messages");
        }
    }

    /// Triggers a snapshot whenever enough was logged since the last one. openraft then purges the log behind it.
    pub(super) async fn compact_log(&self) {
        let mut changes = self.published.changes();
        while changes.changed().await.is_ok() {
            let logged_bytes = self.published.logged_bytes();
            let due_bytes = self
                .snapshots
                .log_bytes_min
                .max(self.published.state_bytes());
            // All members log the same bytes, and a majority should never snapshot at once, so each member's threshold is a little
            // lower than the previous one's.
            let view = self.published.view();
            let stagger_step = view
                .members()
                .full()
                .chain(view.members().blocks_only())
                .zip((0..SNAPSHOT_STAGGER_STEPS).cycle())
                .find_map(|((node, _), stagger_step)| {
                    (node == self.id.node).then_some(stagger_step)
                });
            if logged_bytes
                >= due_bytes - due_bytes / 4 / SNAPSHOT_STAGGER_STEPS * stagger_step.unwrap_or(0)
            {
                tracing::info!(logged_bytes, "taking a metadata snapshot");
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(LOG_SIZE_CHECK_INTERVAL).await;
        }
    }
}

impl Consensus {
    /// Reconciles the voter set while this node is the leader.
    pub(super) async fn reconcile(&self) {
        let rules = self.inner.rules;
        let mut led: Option<(u64, Instant)> = None;
        loop {
            let notified = self.inner.reconcile_voters.notified();
            let _ = tokio::time::timeout(rules.every, notified).await;
            let Some(term) = self.leading() else {
                // Without a quorum, the members' silence says nothing about them.
                led = None;
                continue;
            };
            led.take_if(|(known, _)| *known != term);
            let (_, since) = led.get_or_insert_with(|| (term, Instant::now()));
            let step = self.step(since.elapsed());
            match tokio::time::timeout(MEMBERSHIP_CHANGE_TIMEOUT, step).await {
                // There may be more to do.
                Ok(true) => self.inner.reconcile_voters.notify_one(),
                Ok(false) => {}
                Err(_) => tracing::warn!(
                    code = "voter_change_slow",
                    "a change of voters is taking a long time"
                ),
            }
        }
    }

    /// Makes one membership change if one is due. Returns whether a change was made.
    async fn step(&self, leading_time: Duration) -> bool {
        // Stale state would treat current members as non-members.
        if self.confirm_leadership().await.is_err() {
            return false;
        }
        let Some(step) = voters::next(&self.leader_view(leading_time)) else {
            return false;
        };
        tracing::info!(?step, "changing the Raft membership");
        let raft = &self.inner.raft;
        let changed = match &step {
            Step::SetVoters(voters) => raft.change_membership(voters.clone(), true).await,
            Step::AddLearners(ids) => {
                let nodes = ids.iter().map(|id| (*id, self.addresses(*id)));
                let change = ChangeMembers::AddNodes(nodes.collect());
                raft.change_membership(change, true).await
            }
            Step::Remove(ids) => {
                // Give the nodes time to learn that they were removed: an operator may be waiting on their API.
                tokio::time::sleep(self.inner.rules.every).await;
                let change = ChangeMembers::RemoveNodes(ids.clone());
                raft.change_membership(change, true).await
            }
        };
        if let Err(error) = &changed {
            tracing::info!(?step, %error, "the Raft membership change failed; it will be re-evaluated");
        }
        changed.is_ok()
    }

    fn addresses(&self, id: RaftId) -> Addresses {
        let view = self.view();
        let record = view.members().get(id.node);
        let address = record.and_then(|record| record.addresses.control.parse().ok());
        Addresses {
            lanes: address.into_iter().collect(),
        }
    }

    fn leader_view(&self, leading_time: Duration) -> LeaderView {
        let rules = self.inner.rules;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let view = self.view();
        let known = membership.nodes().map(|(id, _)| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(id));
            let matched = matched.copied().flatten().map(|log| log.index);
            let acknowledged = metrics.heartbeat.as_ref().and_then(|all| all.get(id));
            let silence = acknowledged.copied().flatten().map(|at| at.elapsed());
            let is_me = *id == self.inner.id;
            let lags = matched.is_none_or(|matched| last.saturating_sub(matched) > rules.lag_max);
            // A member that has stopped is marked down, and so is no longer leaving, before it counts as silent here.
            let is_down = view
                .members()
                .get(id.node)
                .is_some_and(|it| it.state == MemberState::Down);
            let silence_max = self.inner.timing.election_max * 2;
            let is_responsive = !is_down && silence.is_some_and(|silence| silence < silence_max);
            let silence = silence.unwrap_or(Duration::MAX).min(leading_time);
            MemberView {
                id: *id,
                is_dead: !is_me && silence >= rules.dead_after,
                is_caught_up: is_me || is_responsive && !lags,
            }
        });
        let mut leader_view = LeaderView {
            me: self.inner.id,
            configs: membership.get_joint_config().clone(),
            known: known.collect(),
            may_shrink: self.inner.may_shrink.load(Ordering::Relaxed),
            ..LeaderView::default()
        };
        for (node, record) in view.members().present() {
            let disk = record.disk;
            let id = RaftId { node, disk };
            leader_view.wanted.insert(id);
            leader_view.zones.insert(id, record.zone.clone());
            if record.capacity.is_blocks_only() {
                leader_view.blocks_only.insert(id);
            }
            if record.state == MemberState::Draining {
                leader_view.leaving.insert(id);
            }
        }
        leader_view
    }

    /// Lets members that stop give their votes up whenever the majority would end with them, even if only one voter remains.
    pub fn allow_shrinking(&self) {
        self.inner.may_shrink.store(true, Ordering::Relaxed);
    }

    /// Whether this member, which is draining, has a vote that the leader is yet to hand to the members that stay.
    #[must_use]
    pub fn awaits_vote_handover(&self) -> bool {
        let view = self.view();
        let status = self.status();
        let metrics = self.inner.raft.metrics();
        let changed_at = *metrics.borrow_watched().membership_config.log_id();
        let is_changing =
            status.is_joint || changed_at.is_some_and(|at| at.index > status.applied_index);
        let can_vote = |id: &RaftId| {
            let record = view.members().get(id.node);
            record.is_some_and(|record| {
                record.state == MemberState::Up && !record.capacity.is_blocks_only()
            })
        };
        let staying = status.voters.iter().filter(|id| can_vote(id)).count();
        let must_shrink =
            self.inner.may_shrink.load(Ordering::Relaxed) && 2 * staying <= status.voters.len();
        let is_dispensable = must_shrink
            || status.voters.len() > VOTERS_KEPT
            || status.learners.iter().any(can_vote);
        is_changing || status.has_voter(self.node()) && is_dispensable
    }
}

/// Converts a count to a gauge value. It is exact up to 2^53.
fn lossy(number: u64) -> f64 {
    let half = |half: u64| f64::from(u32::try_from(half).unwrap_or(u32::MAX));
    half(number >> 32) * 4_294_967_296.0 + half(number & u64::from(u32::MAX))
}
