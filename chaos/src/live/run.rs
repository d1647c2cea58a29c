//! Runs a scenario: rounds with load, probes and one fault each, followed by the checks. It defines what is measured, and when.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ultrakv_actors::Clock;
use ultrakv_tests::cluster::{Options, SETTLES_WITHIN, TestCluster};

use super::inject::{FaultObserver, TargetedFault};
use super::load::{self, HttpTraffic, Load, Traffic, block_bytes, entry_name, read_block};
use super::probe::{
    Probe, ProbeContext, ProbeRequest, ProbeSamples, SchedulingMonitor, Timeline, Us,
};
use super::record::Recorder;
use super::report::{Report, Round};
use super::resp::{self, RespLoad};
use super::scenario::{FaultKind, LatencyTargets, Scenario};
use super::testbed::Testbed;
use crate::history::{Op, Outcome};
use crate::rng::Rng;

/// Size of each round's range of key numbers, which starts at the round's number times this.
const KEYS_PER_ROUND: u32 = 10_000;
/// The number of entries that the load contends for in one round.
const LOAD_KEYS: u32 = 24;
/// The offset within a round's key numbers from which probe keys are chosen.
const PROBE_KEYS_FROM: u32 = 100;
/// The number of blocks that the probes of one round read.
const BLOCKS: usize = 24;
/// The size of each block that the probes read, in bytes.
const BLOCK_BYTES: usize = 32 * 1024;
/// The request timeout of a load client.
const LOAD_WITHIN: Duration = Duration::from_secs(2);
/// The request timeout of a probe.
const PROBE_WITHIN: Duration = Duration::from_secs(1);
/// How long the unaffected nodes may stay unavailable before the round continues anyway.
const RECOVERS_WITHIN_MS: u64 = 90_000;
/// How long blocks may take to be readable everywhere after a fault.
const BLOCKS_WITHIN_MS: u64 = 3_000;
/// The interval between two polls of the probes' results.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum attempts of a read at the end of a round, and the delay between them: half a minute in all, for a busy machine.
const REREADS_MAX: u32 = 600;
const REREAD_AFTER: Duration = Duration::from_millis(50);
/// The client id, in the history, of the reads at the end of a round.
const REREADER: u32 = 900;

/// The parameters of a scenario run.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The fault scenario to run.
    pub scenario: &'static Scenario,
    /// The number of nodes in the test cluster.
    pub nodes: usize,
    /// The number of rounds to run, each with one fault.
    pub rounds: u32,
    /// The seed that decides the run's names, contents, faults and their lengths.
    pub seed: u64,
    /// The number of clients that generate load.
    pub clients: u32,
    /// Additional settings of every node, as `--set` takes them.
    pub settings: Vec<String>,
    /// Whether the scenario's latency targets are checked.
    pub is_timed: bool,
}

/// One round's history and keys, which are checked again after the last round.
struct RoundHistory {
    record: Recorder,
    keys: Vec<u32>,
    resp: RespLoad,
}

/// Runs the scenario to its end or its first failure, and calls `on_round` after each round.
///
/// # Errors
/// If the environment cannot be set up; later failures are in the report.
pub fn run(setup: &Setup, on_round: &mut dyn FnMut(&Round)) -> Result<Report> {
    let scenario = setup.scenario;
    // Nodes keep no copies of fetched blocks, so that every read has to get past a failed holder.
    let mut options = Options::default()
        .set(&format!("resp.bind={{address}}:{}", resp::PORT))
        .set("cluster.block_copies=2")
        .set("cluster.copy_on_second_hit=false")
        // In network namespaces the listeners are off loopback.
        .set("auth.allow_plain=true");
    options.settings.extend(setup.settings.iter().cloned());
    let spare = usize::from(scenario.faults().contains(&FaultKind::Churn));
    let mut testbed = Testbed::build(setup.nodes, spare, scenario.ground, options, setup.seed)?;
    let mut report = Report {
        scenario: scenario.name.to_owned(),
        nodes: setup.nodes,
        seed: setup.seed,
        ..Report::default()
    };
    let mut rng = Rng::new(setup.seed);
    let mut histories = Vec::new();
    for number in 1..=setup.rounds {
        match run_round(&mut testbed, setup, number, &mut rng) {
            Ok((round, history)) => {
                on_round(&round);
                report.rounds.push(round);
                histories.push(history);
            }
            Err(error) => {
                report.failures.push(format!("round {number}: {error:#}"));
                break;
            }
        }
    }
    for history in &histories {
        let judged =
            reread(&testbed, setup.seed, history).and_then(|()| history.record.judge().map(drop));
        if let Err(error) = judged {
            report
                .failures
                .push(format!("after the last round: {error:#}"));
        }
    }
    report.hold(if setup.is_timed {
        scenario.promise
    } else {
        LatencyTargets::default()
    });
    if !report.failures.is_empty() {
        let folder = testbed.cluster.keep_logs();
        report
            .failures
            .push(format!("the nodes' logs are in {}", folder.display()));
    }
    Ok(report)
}

/// A client for every running node.
struct NodeClients(Vec<(usize, HttpTraffic)>);

impl NodeClients {
    fn of(testbed: &Testbed, seed: u64, within: Duration) -> Result<Self> {
        let mut clients = Vec::new();
        for at in testbed.cluster.running() {
            clients.push((at, testbed.traffic(at, seed, within)?));
        }
        Ok(Self(clients))
    }

    fn traffic(&self) -> Vec<&dyn Traffic> {
        self.0
            .iter()
            .map(|(_, traffic)| -> &dyn Traffic { traffic })
            .collect()
    }
}

/// The requests that a round's probes send to each node.
struct ProbePlan {
    /// The keys that each node's probes write and read.
    keys: Vec<(usize, Vec<u32>)>,
    /// The names of the blocks that all probes read.
    blocks: Vec<String>,
}

impl ProbePlan {
    /// Chooses two entries for each node: one that the victim owns, and one that another node owns.
    fn choose(
        cluster: &TestCluster,
        targeted: &TargetedFault,
        seed: u64,
        first: u32,
    ) -> Result<Self> {
        let victim = cluster.id(targeted.victim)?;
        let owned = |key: u32| targeted.before.owner_of(&entry_name(seed, key));
        let mut numbers = first + PROBE_KEYS_FROM..first + KEYS_PER_ROUND;
        let mut keys = Vec::new();
        for node in cluster.running() {
            let mut next = |of_victim: bool| {
                let fits =
                    |key: &u32| owned(*key).is_some_and(|owner| (owner == victim) == of_victim);
                numbers
                    .find(fits)
                    .context("no key maps to a slot with the required owner")
            };
            keys.push((node, vec![next(true)?, next(false)?]));
        }
        let blocks = (0..BLOCKS).map(|at| format!("probe-{seed:x}-{first}-{at}"));
        Ok(Self {
            keys,
            blocks: blocks.collect(),
        })
    }

    fn entries(&self, nodes: &[usize]) -> Vec<(usize, ProbeRequest)> {
        let nodes = self.keys.iter().filter(|(node, _)| nodes.contains(node));
        let pairs = nodes.flat_map(|(node, keys)| keys.iter().map(move |key| (*node, *key)));
        pairs
            .flat_map(|(node, key)| {
                [
                    (node, ProbeRequest::Write(key)),
                    (node, ProbeRequest::Read(key)),
                ]
            })
            .collect()
    }

    fn blocks(&self, nodes: &[usize]) -> Vec<(usize, ProbeRequest)> {
        let of =
            |node: usize| (0..self.blocks.len()).map(move |at| (node, ProbeRequest::Block(at)));
        nodes.iter().flat_map(|node| of(*node)).collect()
    }
}

/// Records when a fault began and ended, and holds it until the probes have recovered.
struct FaultTimer<'round> {
    timeline: Timeline,
    samples: &'round ProbeSamples,
    /// The requests that must succeed before the fault ends, if it causes a failover.
    awaited: Vec<(usize, ProbeRequest)>,
    hold_ms: u64,
    began: Us,
    ended: Us,
}

impl FaultObserver for FaultTimer<'_> {
    fn begin(&mut self) {
        self.began = self.timeline.now();
    }

    fn hold(&mut self) -> Result<()> {
        let since = |began: Us, timeline: Timeline| timeline.now().saturating_sub(began) / 1_000;
        loop {
            let lasted = since(self.began, self.timeline);
            let served = self.samples.all_since(&self.awaited, self.began);
            if lasted >= self.hold_ms && (served || lasted >= RECOVERS_WITHIN_MS) {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn end(&mut self) {
        self.ended = self.timeline.now();
    }
}

fn run_round(
    testbed: &mut Testbed,
    setup: &Setup,
    number: u32,
    rng: &mut Rng,
) -> Result<(Round, RoundHistory)> {
    let (fault, hold_ms) = setup
        .scenario
        .draw(number, rng)
        .context("no fault to choose from")?;
    let targeted = TargetedFault::take(&testbed.cluster, fault, rng)?;
    let first = number.saturating_mul(KEYS_PER_ROUND);
    let plan = ProbePlan::choose(&testbed.cluster, &targeted, setup.seed, first)?;
    let clock = Clock::machine();
    let load = Load {
        seed: setup.seed.wrapping_add(u64::from(number)),
        clients: setup.clients,
        operations: u32::MAX,
        keys: LOAD_KEYS,
        first_key: first,
        blocks: 8,
        block_bytes: 16 * 1024,
        think: Duration::from_millis(5),
    };
    let state = RoundState {
        loaded: NodeClients::of(testbed, setup.seed, LOAD_WITHIN)?,
        probed: NodeClients::of(testbed, setup.seed, PROBE_WITHIN)?,
        plan,
        seed: setup.seed,
        load,
        resp: RespLoad::new(load),
        timeline: Timeline::new(&clock),
        record: Recorder::new(&clock),
        samples: ProbeSamples::default(),
        scheduling: SchedulingMonitor::default(),
        stop: AtomicBool::new(false),
    };
    spread_blocks(&state.plan.blocks, setup.seed, &state.loaded)?;
    let (evidence, began, ended) = state.run(testbed, &targeted, hold_ms)?;
    let over = state.timeline.now();

    let of_probes = state.plan.keys.iter().flat_map(|(_, keys)| keys.clone());
    let history = RoundHistory {
        keys: (first..first + LOAD_KEYS).chain(of_probes).collect(),
        record: state.record,
        resp: state.resp,
    };
    reread(testbed, setup.seed, &history)?;
    let nodes = testbed.cluster.running();
    let plan = &state.plan;
    let samples = &state.samples;
    let round = Round {
        number,
        blow: fault.name(),
        victim: testbed.cluster.process(targeted.victim)?.name().to_owned(),
        held_ms: ended.saturating_sub(began) / 1_000,
        evidence,
        entries: samples.silence(&plan.entries(&targeted.calm), began, ended),
        blocks_ms: samples.longest_wait_ms(&plan.blocks(&targeted.calm), began, ended),
        late_ms: state.scheduling.latest_ms(began, ended),
        after: samples.silence(&plan.entries(&nodes), ended, over),
        whole_ms: over.saturating_sub(ended) / 1_000,
        judged: history.record.judge()?.into(),
    };
    Ok((round, history))
}

/// The clients, probes and recorders of one round.
struct RoundState {
    loaded: NodeClients,
    probed: NodeClients,
    plan: ProbePlan,
    seed: u64,
    load: Load,
    resp: RespLoad,
    timeline: Timeline,
    record: Recorder,
    samples: ProbeSamples,
    scheduling: SchedulingMonitor,
    stop: AtomicBool,
}

impl RoundState {
    /// Runs the load, the probes and the fault until the cluster has recovered. Returns the evidence, and when the fault began and
    /// ended.
    fn run(
        &self,
        testbed: &mut Testbed,
        targeted: &TargetedFault,
        hold_ms: u64,
    ) -> Result<(String, Us, Us)> {
        let context = ProbeContext {
            timeline: self.timeline,
            sightings: &self.samples,
            record: &self.record,
            stop: &self.stop,
        };
        let mut timer = FaultTimer {
            timeline: self.timeline,
            samples: &self.samples,
            awaited: Vec::new(),
            hold_ms,
            began: 0,
            ended: 0,
        };
        if targeted.is_failover() {
            timer.awaited = self.plan.entries(&targeted.calm);
        }
        let nodes = testbed.cluster.running();
        let entries = self.plan.entries(&nodes);
        let blocks = self.plan.blocks(&nodes);
        let evidence = thread::scope(|scope| {
            let _ends = DropGuard::new(&self.stop, |stop| stop.store(true, Ordering::Relaxed));
            scope.spawn(|| {
                load::run(self.load, &self.loaded.traffic(), &self.record, &self.stop);
            });
            scope.spawn(|| self.resp.run(&self.loaded.0, &self.record, &self.stop));
            scope.spawn(|| self.scheduling.run(self.timeline, &self.stop));
            for (node, traffic) in &self.probed.0 {
                self.probe(*node, traffic).spawn(scope, context);
            }
            let all = [entries.as_slice(), &blocks].concat();
            wait_served(&context, &all, 0, RECOVERS_WITHIN_MS).context("before the fault")?;
            let evidence = targeted.deal(testbed, &mut timer)?;
            testbed.cluster.wait_whole(SETTLES_WITHIN)?;
            wait_served(&context, &entries, timer.ended, RECOVERS_WITHIN_MS)
                .context("after the fault")?;
            // A cache may lose a block; the report then shows that it was never read again.
            let _may_time_out = wait_served(&context, &blocks, timer.ended, BLOCKS_WITHIN_MS);
            Ok::<_, anyhow::Error>(evidence)
        })?;
        Ok((evidence, timer.began, timer.ended))
    }

    fn probe<'run>(&'run self, node: usize, traffic: &'run HttpTraffic) -> Probe<'run> {
        let keys = self.plan.keys.iter().filter(|(of, _)| *of == node);
        Probe {
            node,
            traffic,
            keys: keys.flat_map(|(_, keys)| keys.clone()).collect(),
            blocks: &self.plan.blocks,
            block_bytes: BLOCK_BYTES,
            seed: self.seed,
        }
    }
}

/// Stores the round's blocks and reads each at every node.
fn spread_blocks(names: &[String], seed: u64, clients: &NodeClients) -> Result<()> {
    let traffic = clients.traffic();
    for (name, client) in names.iter().zip(traffic.iter().cycle()) {
        if !client.block_put(name, &block_bytes(seed, name, BLOCK_BYTES)) {
            bail!("block {name} was not stored");
        }
    }
    for name in names {
        for client in &traffic {
            // A miss is allowed here: the probes wait until it is there.
            let _missed = !read_block(seed, name, BLOCK_BYTES, *client)?;
        }
    }
    Ok(())
}

fn wait_served(
    context: &ProbeContext<'_>,
    requests: &[(usize, ProbeRequest)],
    since: Us,
    within_ms: u64,
) -> Result<()> {
    let began = context.timeline.now();
    while !context.sightings.all_since(requests, since) {
        let waited = context.timeline.now().saturating_sub(began) / 1_000;
        if waited > within_ms {
            let missing = requests
                .iter()
                .find(|request| !context.sightings.all_since(&[**request], since));
            bail!("probe {missing:?} (node, operation) did not succeed within {waited} ms");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Reads every entry of a round through every node, into its history: every acknowledged write must be visible.
fn reread(testbed: &Testbed, seed: u64, history: &RoundHistory) -> Result<()> {
    let clients = NodeClients::of(testbed, seed, LOAD_WITHIN)?;
    for key in &history.keys {
        for (at, client) in &clients.0 {
            let mut is_read = false;
            for _ in 0..REREADS_MAX {
                let is_recorded = history.record.call(REREADER, *key, Op::Read, || {
                    let outcome = client.entry(*key, Op::Read)?;
                    is_read = matches!(outcome, Outcome::Value(_));
                    Ok(outcome)
                });
                if is_read {
                    break;
                }
                if !is_recorded {
                    bail!("the history is full");
                }
                thread::sleep(REREAD_AFTER);
            }
            if !is_read {
                bail!("entry {key} is not readable at node {at} although the cluster is healthy");
            }
        }
    }
    for (at, node) in &clients.0 {
        let mut tries = 1;
        while !history.resp.verify(node, &history.record) {
            if tries == REREADS_MAX {
                bail!("Redis commands fail at node {at} although the cluster is healthy");
            }
            tries += 1;
            thread::sleep(REREAD_AFTER);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_is_held_for_its_duration_and_until_failover_completes() {
        let samples = ProbeSamples::default();
        let mut timer = FaultTimer {
            timeline: Timeline::new(&Clock::machine()),
            samples: &samples,
            awaited: Vec::new(),
            hold_ms: 30,
            began: 0,
            ended: 0,
        };
        timer.begin();
        timer.hold().unwrap();
        timer.end();
        assert!(timer.ended - timer.began >= 30_000);

        timer.awaited = vec![(0, ProbeRequest::Write(1))];
        timer.hold_ms = 0;
        let timeline = timer.timeline;
        let record = Recorder::new(&Clock::machine());
        let stop = AtomicBool::new(false);
        let later = Duration::from_millis(40);
        struct Slow(Duration);
        impl Traffic for Slow {
            fn entry(&self, _: u32, op: Op) -> Result<Outcome, crate::live::record::WrongBytes> {
                thread::sleep(self.0);
                Ok(if op == Op::Read {
                    Outcome::Value(Some(1))
                } else {
                    Outcome::Done
                })
            }

            fn block_put(&self, _: &str, _: &[u8]) -> bool {
                true
            }

            fn block_get(&self, _: &str) -> Option<Vec<u8>> {
                None
            }
        }
        let slow = Slow(later);
        timer.begin();
        thread::scope(|scope| {
            let _ends = DropGuard::new(&stop, |stop| stop.store(true, Ordering::Relaxed));
            let context = ProbeContext {
                timeline,
                sightings: &samples,
                record: &record,
                stop: &stop,
            };
            let probe = Probe {
                node: 0,
                traffic: &slow,
                keys: vec![1],
                blocks: &[],
                block_bytes: 0,
                seed: 1,
            };
            probe.spawn(scope, context);
            timer.hold().unwrap();
        });
        timer.end();
        assert!(timer.ended - timer.began >= 40_000);
        let outage = samples.silence(&[(0, ProbeRequest::Write(1))], timer.began, timer.ended);
        assert!(outage.longest_ms >= 40 && outage.never == 0, "{outage:?}");
    }
}
