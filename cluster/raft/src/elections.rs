//! When this member may vote, and when it may run for election.
//!
//! Tenures depend on the [`Promise`]. openraft's own leader lease is not enough for them: it ends early when the leader runs for
//! election again, and a leader loses it as soon as it sees a higher term.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::{Mutex, MutexGuard};
use ultrakv_actors::Clock;
use ultrakv_base::to_micros;
use ultrakv_cluster_protocol::metadata::{MemberState, PRE_VOTE_SINCE};
use ultrakv_wire::NodeId;

use super::handle::Inner;
use super::network::ClientContext;

const SLACK_GAUGE: &str = "ultrakv_raft_slack_seconds";
/// The slack is logged from this length on, and again whenever it has doubled.
const LOGGED_SLACK_MIN: Duration = Duration::from_millis(500);

/// This member's promise to grant no vote for the longest election timeout. It is renewed when the member acknowledges a leader,
/// and when it begins a round of tenures as the leader. Refusing a vote is always safe.
#[derive(Debug)]
pub(super) struct Promise {
    clock: Clock,
    length: Duration,
    renewed_us: AtomicU64,
    /// Locked while a vote is cast.
    casting: Mutex<()>,
}

impl Promise {
    /// Begins a promise now, since a previous incarnation may have renewed its own just before it ended.
    pub(super) fn new(clock: Clock, length: Duration) -> Self {
        Self {
            renewed_us: AtomicU64::new(clock.boot_us()),
            casting: Mutex::new(()),
            clock,
            length,
        }
    }

    pub(super) fn renew(&self) {
        let now_us = self.clock.boot_us();
        self.renewed_us.fetch_max(now_us, Ordering::SeqCst);
    }

    /// Renews the promise once every vote that was permitted earlier has been cast.
    pub(super) async fn renew_after_votes(&self) {
        let _casting = self.casting.lock().await;
        self.renew();
    }

    /// Permits one vote, unless the promise holds. The caller keeps the permit until the vote is cast.
    pub(super) async fn permit_vote(&self) -> Option<MutexGuard<'_, ()>> {
        let casting = self.casting.lock().await;
        (self.age() >= self.length).then_some(casting)
    }

    /// The time since the last renewal.
    fn age(&self) -> Duration {
        let renewed_us = self.renewed_us.load(Ordering::SeqCst);
        Duration::from_micros(self.clock.boot_us().saturating_sub(renewed_us))
    }
}

impl Inner {
    /// Measures how late this node's timers are, and holds openraft's elections back by the promise and the slack. A node that
    /// wakes from a pause thus hears its leader before it runs against it.
    pub(super) async fn pace_elections(&self) {
        let ClientContext { clock, delays, .. } = &*self.client_context;
        let every = self.timing.election_max / 8;
        let mut known_vote = None;
        let mut voted_us = 0;
        let mut last_leader = None;
        let mut logged_slack = Duration::ZERO;
        loop {
            let due_us = clock.boot_us() + to_micros(every);
            tokio::time::sleep(every).await;
            delays.record(self.id.node, delays.since(due_us));
            let server = self.raft.server_metrics().borrow_watched().clone();
            let vote = server.vote;
            if Some(vote) != known_vote {
                known_vote = Some(vote);
                voted_us = clock.boot_us();
            }
            if vote.is_committed() {
                last_leader = Some(vote.leader_id().node_id.node);
            }
            let slack = delays.slack();
            let has_pre_vote = self.published.view().version() >= PRE_VOTE_SINCE;
            let count_time = if vote.leader_id().node_id == self.id {
                slack / 4
            } else if has_pre_vote {
                self.promise.length + slack / 4
            } else {
                // A candidate that cannot win would otherwise always be a term ahead.
                Duration::ZERO
            };
            // The candidate that got this member's vote needs time to count its votes, and to announce that it has won.
            let awaits_votes = delays.since(voted_us) < count_time;
            let mut silence_max = self.promise.length;
            // A leader that has announced its stop is not slow, and no entry is served until it has a successor.
            if !last_leader.is_some_and(|leader| self.has_stepped_aside(leader)) {
                silence_max += slack;
            }
            let switches = self.raft.runtime_config();
            switches.pre_vote(has_pre_vote);
            let silence = self.promise.age();
            switches.elect(silence >= silence_max && !awaits_votes);
            let has_given_up = server.state == ServerState::Follower
                && silence >= silence_max + self.timing.election_min;
            *self.abandoned_vote.lock() = has_given_up.then_some(vote);
            report_slack(slack, &mut logged_slack);
        }
    }

    /// Whether a member is draining, and has handed over all its slots.
    fn has_stepped_aside(&self, node: NodeId) -> bool {
        let view = self.published.view();
        let record = view.members().get(node);
        let counts = view.slots().counts().get(&node);
        record.is_some_and(|record| record.state == MemberState::Draining)
            && counts.is_none_or(|counts| counts.owned + counts.following == 0)
    }
}

fn report_slack(slack: Duration, logged: &mut Duration) {
    let slack_seconds = slack.as_secs_f64();
    metrics::gauge!(SLACK_GAUGE).set(slack_seconds);
    if slack >= LOGGED_SLACK_MIN.max(2 * *logged) {
        *logged = slack;
        tracing::info!(
            slack_seconds,
            "this node or a peer is slow, so failovers take longer"
        );
    } else if slack.is_zero() && !logged.is_zero() {
        *logged = slack;
        tracing::info!("failovers take their usual time again");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn no_vote_is_permitted_after_a_start_or_a_renewal() {
        let clock = Clock::manual();
        let promise = Promise::new(clock.clone(), Duration::from_millis(400));
        for _ in 0..2 {
            clock.advance(Duration::from_millis(399));
            assert!(promise.permit_vote().await.is_none());
            clock.advance(Duration::from_millis(1));
            let permit = promise.permit_vote().await;
            assert!(permit.is_some());
            assert!(promise.renew_after_votes().now_or_never().is_none());
            drop(permit);
            promise.renew_after_votes().await;
        }
    }
}
