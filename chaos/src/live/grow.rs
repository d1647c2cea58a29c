//! The scale-out test: adds a node under load, and measures the slots moved, the resulting balance and client latency.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_actors::Clock;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_tests::cluster::{Job, Options, SETTLES_WITHIN, SLOT_COUNT, TestCluster};

use super::calm::Ticks;
use super::load::{HttpTraffic, Traffic};
use super::probe::{Timeline, Us};
use super::record::Recorder;
use super::report::CheckCounts;
use super::testbed::{EnvironmentSpec, Testbed};
use crate::history::{Op, Outcome};
use crate::rng::Rng;

/// The number of measuring clients.
const CLIENTS: u32 = 4;
/// The time between a client's response and its next request.
const THINK: Duration = Duration::from_millis(4);
/// The number of entries that are written beforehand.
const KEYS: u32 = 3_000;
/// The request timeout.
const WITHIN: Duration = Duration::from_secs(5);

/// The client latencies during one phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Phase {
    /// The number of requests that succeeded during the phase.
    pub requests: usize,
    /// The number of requests that failed during the phase.
    pub failed: usize,
    /// The median request latency, in microseconds.
    pub p50_us: u64,
    /// The 99th percentile of the request latency, in microseconds.
    pub p99_us: u64,
    /// The highest request latency, in microseconds.
    pub max_us: u64,
    /// The share of time that the whole machine was idle.
    pub idle_percent: u64,
}

/// The results of a scale-out test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GrowReport {
    /// The number of nodes before the join.
    pub nodes: usize,
    /// The number of slots whose owner changed because of the join.
    pub moved: u64,
    /// The minimum number of slots that had to move.
    pub moved_min: u64,
    /// For each node, the slots that it owns and its quota as this test computes it.
    pub owned_and_quota: Vec<(u64, u64)>,
    /// For each node, the slot quota that the cluster reports.
    pub quota_told: Vec<u64>,
    /// The time from the start of the new process until all slots had settled.
    pub settled_ms: u64,
    /// The client latencies before the new node joined.
    pub before: Phase,
    /// The client latencies from the start of the new process until all slots had settled.
    pub during: Phase,
    /// The client latencies while the new node's process started, on the same cores as all others; a part of `during`.
    pub starting: Phase,
    /// The client latencies while slots moved, after the new node's process had started; a part of `during`.
    pub moving: Phase,
    /// The client latencies after the slots had settled.
    pub after: Phase,
    /// The result of checking the clients' history for linearizability.
    pub judged: CheckCounts,
}

/// Returns the slot quotas of `nodes` equal nodes; the first ones get one more for the remainder.
#[must_use]
pub fn quotas(nodes: usize) -> Vec<u64> {
    let slots = u64::from(SLOT_COUNT);
    let count = u64::try_from(nodes).unwrap_or(u64::MAX).max(1);
    let each = slots / count;
    let more = slots % count;
    (0..count).map(|at| each + u64::from(at < more)).collect()
}

/// Returns the minimum number of slot moves for adding one node: the old nodes' surplus over their new quotas.
#[must_use]
pub fn moved_min(owned: &[u64]) -> u64 {
    let mut before = owned.to_vec();
    before.sort_unstable_by(|one, two| two.cmp(one));
    // The larger quotas go to the nodes that own most, so that they give up least.
    let quotas = quotas(owned.len() + 1);
    before
        .iter()
        .zip(&quotas)
        .map(|(has, quota)| has.saturating_sub(*quota))
        .sum()
}

/// One request's completion time, latency and success.
#[derive(Debug, Clone, Copy)]
struct Timed {
    ended: Us,
    took_us: u64,
    served: bool,
}

/// An instant between two phases of the scale-out test.
#[derive(Debug, Clone, Copy)]
struct Moment {
    at: Us,
    ticks: Ticks,
}

impl Moment {
    fn now(timeline: Timeline) -> Result<Self> {
        Ok(Self {
            at: timeline.now(),
            ticks: Ticks::now()?,
        })
    }
}

/// Adds a node to a cluster of `nodes` under load; the phases before and after last `phase_seconds`.
///
/// # Errors
/// If the cluster does not start or settle, or a response is wrong.
pub fn run(nodes: usize, phase_seconds: u64, seed: u64) -> Result<GrowReport> {
    let mut testbed = Testbed::build(
        nodes,
        1,
        EnvironmentSpec::default(),
        Options::default(),
        seed,
    )?;
    let outcome = grow(&mut testbed, nodes, phase_seconds, seed);
    outcome.map_err(|error| {
        let folder = testbed.cluster.keep_logs();
        error.context(format!("the nodes' logs are in {}", folder.display()))
    })
}

fn grow(testbed: &mut Testbed, nodes: usize, phase_seconds: u64, seed: u64) -> Result<GrowReport> {
    let clock = Clock::machine();
    let record = Recorder::new(&clock);
    let timeline = Timeline::new(&clock);
    let timed = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let mut clients = Vec::new();
    for at in testbed.cluster.running() {
        clients.push(testbed.traffic(at, seed, WITHIN)?);
    }
    fill(&clients, &record)?;
    let phase = Duration::from_secs(phase_seconds);
    let before_view = testbed.cluster.any_view()?;
    let mut owned: Vec<u64> = before_view.owned().into_values().collect();
    owned.resize(nodes, 0);
    let former = testbed.cluster.jobs(0)?;
    let (at, moments) = thread::scope(|scope| {
        let client = Client {
            clients: &clients,
            record: &record,
            timeline,
            timed: &timed,
            stop: &stop,
        };
        for number in 0..CLIENTS {
            let rng = Rng::new(seed ^ u64::from(number));
            scope.spawn(move || client.run(number, rng));
        }
        let now = || Moment::now(timeline);
        let mut act = || {
            let began = now()?;
            thread::sleep(phase);
            let joins = now()?;
            let at = testbed.cluster.add()?;
            let ready = now()?;
            joined(&testbed.cluster, &former)?;
            let settled = now()?;
            thread::sleep(phase);
            Ok::<_, anyhow::Error>((at, [began, joins, ready, settled, now()?]))
        };
        let acted = act();
        stop.store(true, Ordering::Relaxed);
        acted
    })?;
    testbed.cluster.wait_whole(SETTLES_WITHIN)?;
    let after_view = settled(&testbed.cluster, at)?;
    let cluster = &testbed.cluster;
    let layout = cluster.layout(0)?;
    let owned_now = after_view.owned();
    let all = quotas(nodes + 1);
    let mut counts: Vec<u64> = owned_now.into_values().collect();
    counts.sort_unstable_by(|one, two| two.cmp(one));
    let [began, joins, ready, settled, ended] = moments;
    let timed = timed.into_inner();
    let between = |from: Moment, to: Moment| Phase::between(&timed, from, to);
    Ok(GrowReport {
        nodes,
        moved: after_view.moved_since(&before_view),
        moved_min: moved_min(&owned),
        owned_and_quota: counts.into_iter().zip(all).collect(),
        quota_told: layout.nodes.iter().map(|node| node.quota).collect(),
        settled_ms: settled.at.saturating_sub(joins.at) / 1_000,
        before: between(began, joins),
        during: between(joins, settled),
        starting: between(joins, ready),
        moving: between(ready, settled),
        after: between(settled, ended),
        judged: record.judge()?.into(),
    })
}

/// Waits until the new node's join job is done. Polling the slots instead, megabytes each time, would distort the measurement.
fn joined(cluster: &TestCluster, former: &[Job]) -> Result<()> {
    let job = cluster.wait(
        "a job gives the new node slots",
        SETTLES_WITHIN,
        |cluster| {
            let mut jobs = cluster.jobs(0)?.into_iter();
            let is_new = |job: &Job| former.iter().all(|known| known.id != job.id);
            jobs.find(|job| job.kind == "join" && is_new(job))
                .context("there is no join job")
        },
    )?;
    cluster.wait_job(0, &job.id)
}

/// Waits until the layout has nothing left to move and the new node owns slots.
fn settled(cluster: &TestCluster, at: usize) -> Result<ultrakv_tests::cluster::View> {
    cluster.wait("the slots are settled", SETTLES_WITHIN, |cluster| {
        let layout = cluster.layout(at)?;
        let line = layout
            .node(cluster.id(at)?)
            .context("the new node is not in the layout")?;
        if layout.unsettled > 0 || line.owned == 0 || line.owned != line.target_owned {
            bail!("{layout:?}");
        }
        cluster.view(at)
    })
}

fn fill(clients: &[HttpTraffic], record: &Recorder) -> Result<()> {
    let next = AtomicUsize::new(0);
    thread::scope(|scope| {
        for number in 0..CLIENTS {
            let next = &next;
            scope.spawn(move || {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let (Ok(key), Some(client)) =
                        (u32::try_from(at), clients.get(at % clients.len()))
                    else {
                        return;
                    };
                    if key >= KEYS {
                        return;
                    }
                    let op = Op::Write(record.fresh_value());
                    record.call(number, key, op, || client.entry(key, op));
                }
            });
        }
    });
    let verdict = record.acknowledged();
    if verdict < usize::try_from(KEYS)? {
        bail!("only {verdict} of {KEYS} entries were stored on an idle cluster");
    }
    Ok(())
}

/// The state that all clients of the load share.
#[derive(Clone, Copy)]
struct Client<'run> {
    clients: &'run [HttpTraffic],
    record: &'run Recorder,
    timeline: Timeline,
    timed: &'run Mutex<Vec<Timed>>,
    stop: &'run AtomicBool,
}

impl Client<'_> {
    /// Sends requests until stopped, four reads to one write.
    fn run(self, number: u32, mut rng: Rng) {
        while !self.stop.load(Ordering::Relaxed) {
            let Some(client) = rng.pick(self.clients) else {
                return;
            };
            let key = u32::try_from(rng.below(u64::from(KEYS))).debug_unwrap_or(0);
            let op = if rng.below(5) == 0 {
                Op::Write(self.record.fresh_value())
            } else {
                Op::Read
            };
            let began = self.timeline.now();
            let mut served = false;
            self.record.call(number, key, op, || {
                let outcome = client.entry(key, op)?;
                served = matches!(outcome, Outcome::Done | Outcome::Value(Some(_)));
                Ok(outcome)
            });
            let ended = self.timeline.now();
            self.timed.lock().push(Timed {
                ended,
                took_us: ended.saturating_sub(began),
                served,
            });
            thread::sleep(THINK);
        }
    }
}

impl Phase {
    fn between(timed: &[Timed], from: Moment, to: Moment) -> Self {
        let those = timed.iter().copied();
        let those = those.filter(|one| (from.at..to.at).contains(&one.ended));
        Self {
            idle_percent: to.ticks.idle_percent_since(&from.ticks),
            ..Self::of(&those.collect::<Vec<_>>())
        }
    }

    fn of(timed: &[Timed]) -> Self {
        let mut took: Vec<u64> = timed
            .iter()
            .filter(|one| one.served)
            .map(|one| one.took_us)
            .collect();
        took.sort_unstable();
        let at = |percent: usize| {
            took.get(took.len() * percent / 100)
                .or(took.last())
                .copied()
                .unwrap_or(0)
        };
        Self {
            requests: took.len(),
            failed: timed.len() - took.len(),
            p50_us: at(50),
            p99_us: at(99),
            max_us: at(100),
            idle_percent: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_sum_to_all_slots_and_differ_by_one_at_most() {
        for nodes in 1..40 {
            let quotas = quotas(nodes);
            assert_eq!(quotas.len(), nodes);
            assert_eq!(quotas.iter().sum::<u64>(), 16_384);
            assert!(quotas[0] - quotas[nodes - 1] <= 1);
        }
    }

    #[test]
    fn only_the_surplus_has_to_move() {
        assert_eq!(moved_min(&[5_462, 5_461, 5_461]), 4_096);
        assert_eq!(moved_min(&[5_461, 5_461, 5_462]), 4_096);
        assert_eq!(moved_min(&[16_384]), 8_192);
        // Five equal parts: 3 277 for four, 3 276 for one.
        assert_eq!(moved_min(&[4_096; 4]), 16_384 - 4 * 3_277);
    }

    #[test]
    fn a_phase_counts_failures_apart_from_latencies() {
        let timed: Vec<Timed> = (1..=200)
            .map(|at| Timed {
                ended: at,
                took_us: at,
                served: at % 2 == 0,
            })
            .collect();
        let phase = Phase::of(&timed);
        assert_eq!((phase.requests, phase.failed), (100, 100));
        assert_eq!((phase.p50_us, phase.p99_us, phase.max_us), (102, 200, 200));
        assert_eq!(Phase::of(&[]), Phase::default());
    }
}
