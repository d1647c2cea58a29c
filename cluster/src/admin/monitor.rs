//! Periodic checks of a member: reloads its certificates, and warns of limits and of round trips that Raft cannot work with.
//!
//! They begin before the node has joined, because a long round trip is one reason why it never does.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ultrakv_actors::{ChildSpec, Clock};
use ultrakv_base::errors;
use ultrakv_cluster_raft::RaftTiming;
use ultrakv_cluster_transport::QuicTransport;

use crate::admin::limits::{DIRECTORY_BYTES, Limit};
use crate::block::BlockReports;
use crate::local::LocalNode;
use crate::plan::ClusterPlan;
use ultrakv_actors::supervise::{Failed, worker};

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Consecutive checks that must find a long round trip before it is logged; one may be a pause of a busy machine.
const SLOW_CHECKS_MIN: u32 = 2;
/// The time between two warnings about round trips.
const WARN_EVERY: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Monitor {
    local: Arc<LocalNode>,
    reports: Option<Arc<BlockReports>>,
    quic: QuicTransport,
    certs: PathBuf,
    timing: RaftTiming,
    clock: Clock,
}

/// The actor that runs the periodic checks of a member; none for a standalone node.
pub(crate) fn child(plan: &ClusterPlan, local: &Arc<LocalNode>) -> Option<ChildSpec> {
    let member = plan.member.as_ref()?;
    let monitor = Monitor {
        local: Arc::clone(local),
        reports: plan.reports.clone(),
        quic: local.transports.as_ref()?.quic.clone(),
        certs: member.certs.clone(),
        timing: member.timing,
        clock: local.clock.clone(),
    };
    Some(worker("monitor", "MonitorActor", move || {
        monitor.clone().run()
    }))
}

impl Monitor {
    async fn run(self) -> Failed {
        let mut logged_error = None;
        let mut slow_checks = 0_u32;
        let mut quiet_until = self.clock.deadline(Duration::ZERO);
        let mut near = BTreeSet::new();
        loop {
            self.check_limits(&mut near);
            tokio::time::sleep(CHECK_EVERY).await;
            let error = self.reload_certificates().await.err();
            if let Some(reason) = &error
                && error != logged_error
            {
                tracing::warn!(
                    code = "certs_unusable", %reason,
                    "the files in cluster.certs are unusable; keeping the previous certificate"
                );
            }
            logged_error = error;

            let Some(warning) = self.round_trip_warning() else {
                slow_checks = 0;
                continue;
            };
            slow_checks = slow_checks.saturating_add(1);
            if slow_checks >= SLOW_CHECKS_MIN && quiet_until.passed(self.clock.now()) {
                tracing::warn!(code = "round_trip_slow", "{warning}");
                quiet_until = self.clock.deadline(WARN_EVERY);
            }
        }
    }

    /// Publishes the limits' gauges. `near` has the limits that were nearly reached, until a quarter of them is free again.
    #[expect(clippy::as_conversions, reason = "a gauge needs no exact digits")]
    fn check_limits(&self, near: &mut BTreeSet<&'static str>) {
        for limit in self.local.limits() {
            let Limit {
                name,
                used,
                max,
                effect,
                advice,
            } = limit;
            metrics::gauge!("ultrakv_cluster_limit_used", "limit" => name).set(used as f64);
            metrics::gauge!("ultrakv_cluster_limit_max", "limit" => name).set(max as f64);
            if limit.is_near() && near.insert(name) {
                tracing::warn!(
                    code = "cluster_limit",
                    limit = name,
                    used,
                    max,
                    "at this limit {effect}; {advice}"
                );
            } else if used < max / 4 * 3
                && near.remove(name)
                && name == DIRECTORY_BYTES
                && let Some(reports) = &self.reports
            {
                // The directory may have refused some records.
                reports.require_inventories();
            }
        }
    }

    async fn reload_certificates(&self) -> Result<(), String> {
        let identity = self.quic.identity().clone();
        let certs = self.certs.clone();
        let now = self.clock.unix();
        let reloaded = tokio::task::spawn_blocking(move || identity.reload(&certs, now)).await;
        let reloaded = reloaded.map_err(|error| error.to_string())?;
        if reloaded.map_err(|error| format!("{error} ({})", errors::hint(error.code())))? {
            tracing::info!(setting = "cluster.certs", "reloaded the changed files");
        }
        Ok(())
    }

    /// A warning about the slowest peer, if it is too slow.
    fn round_trip_warning(&self) -> Option<String> {
        let (detail, settings) = slow_round_trip(&self.quic, &self.timing)?;
        Some(format!("{detail}. On every node, set {settings}"))
    }
}

/// If the slowest peer is too slow: a description, and the settings that would suit it.
pub(super) fn slow_round_trip(
    quic: &QuicTransport,
    timing: &RaftTiming,
) -> Option<(String, String)> {
    let peers = quic.peers().into_iter();
    let measured = peers.filter_map(|peer| Some((peer.rtt_us?, peer.node)));
    let (round_trip_us, peer) = measured.max()?;
    let settings = settings_for(Duration::from_micros(round_trip_us), timing)?;
    let detail = format!(
        "a round trip to node {peer} takes {} ms, too long for the Raft heartbeat, which allows {} ms for it and a disk flush \
         together; nodes may fail to join or be declared down",
        round_trip_us / 1000,
        timing.append_timeout().as_millis(),
    );
    Some((detail, settings))
}

/// Suggests Raft timing settings for a round trip; `None` if it leaves a quarter of the current timeout for the follower's flush.
fn settings_for(round_trip: Duration, timing: &RaftTiming) -> Option<String> {
    if round_trip <= timing.append_timeout() * 3 / 4 {
        return None;
    }
    let heartbeat = (round_trip * 3).as_millis().next_multiple_of(50);
    Some(format!(
        "cluster.heartbeat_ms={heartbeat}, cluster.election_ms_min={} and cluster.election_ms_max={}",
        timing.election_min.as_millis().max(heartbeat * 4),
        timing.election_max.as_millis().max(heartbeat * 8),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_suggested_for_a_long_round_trip_only() {
        let suggested = |ms| settings_for(Duration::from_millis(ms), &RaftTiming::default());
        assert_eq!(suggested(10), None);
        assert_eq!(
            suggested(70).unwrap(),
            "cluster.heartbeat_ms=250, cluster.election_ms_min=1000 and cluster.election_ms_max=2000"
        );
    }
}
