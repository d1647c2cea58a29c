//! `ultrakv-sim`: runs simulator seeds and reports their coverage.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program that reports"
)]

use std::num::NonZero;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum};
use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_actors::Clock;
use ultrakv_chaos::sim::{
    Bug, Coverage, CoverageEvent, Plan, Report, copies, deletions, replay, run,
};

/// Simulates the cluster protocols from a seed and checks invariants at every step.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// How results are printed.
    #[arg(short, long, value_enum, default_value_t = Output::Table, global = true)]
    output: Output,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    /// One JSON document.
    Json,
    /// Human-readable lines.
    Table,
}

#[derive(Clone, Copy, Args)]
struct Shape {
    /// Voters; drawn from the seed when not given.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=5))]
    nodes: Option<u8>,
    /// Simulated seconds per seed; the run ends with the next fault-free period after that.
    #[arg(long, default_value_t = 30)]
    seconds_simulated: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Run a batch of seeds; exit 1 on a violation, or if a kind of fault was not exercised.
    Run {
        /// The number of seeds.
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Stop after this much real time, however many seeds are left.
        #[arg(long)]
        minutes: Option<f64>,
        #[command(flatten)]
        shape: Shape,
    },
    /// Run one seed, and show the events that led to a violation.
    Replay {
        /// The seed.
        seed: u64,
        /// A planted bug.
        #[arg(long)]
        bug: Option<String>,
        #[command(flatten)]
        shape: Shape,
    },
    /// Plant each bug, and search for a seed that catches it; exit 1 if one is not caught.
    Bugs {
        /// Seeds to try per bug.
        #[arg(long, default_value_t = 400)]
        seeds: u64,
        /// Only the bug of this name.
        #[arg(long)]
        only: Option<String>,
        #[command(flatten)]
        shape: Shape,
    },
}

/// The maximum number of violations in a batch that are printed with their event trace.
const TRACED_VIOLATIONS_MAX: usize = 3;

/// So many of a batch's seeds also simulate the log of deletions.
const DELETION_SEEDS_MAX: u64 = 2_000;

/// The results of a batch of seeds.
#[derive(Default, Serialize)]
struct Batch {
    seeds: u64,
    simulated_hours: f64,
    wall_seconds: f64,
    /// The simulation's speed: simulated time over real time, of all cores together.
    speed: f64,
    steps_per_second: f64,
    #[serde(skip)]
    simulated_us: u64,
    #[serde(skip)]
    steps: u64,
    calls: usize,
    /// The number of seeds that ended early: a second fault came before the first was repaired.
    excused: u64,
    /// The number of seeds that ended early because their history was too complex to check; they are counted in `excused` too.
    undecided: u64,
    fault_kinds: usize,
    coverage: Coverage,
    missing: Vec<CoverageEvent>,
    violations: Vec<Report>,
}

impl Batch {
    /// Adds a seed's report, and prints any violation at once.
    fn take(&mut self, report: Report, plan: &Plan) {
        self.seeds += 1;
        self.calls += report.calls;
        self.excused += u64::from(report.is_excused);
        self.undecided += u64::from(report.is_undecided);
        self.simulated_us += report.simulated_us;
        self.steps += report.steps;
        self.coverage.merge(&report.coverage);
        if report.violation.is_some() {
            if self.violations.len() < TRACED_VIOLATIONS_MAX {
                show(&replay(report.seed, plan), plan);
            } else {
                show(&report, plan);
            }
            self.violations.push(report);
        }
    }
}

/// The result of the search for a planted bug.
#[derive(Serialize)]
struct BugSearch {
    bug: Bug,
    seed: Option<u64>,
    what: Option<String>,
    seeds_tried: u64,
}

fn main() -> anyhow::Result<ExitCode> {
    let Arguments { command, output } = Arguments::parse();
    match command {
        Command::Run {
            seeds,
            from,
            minutes,
            shape,
        } => run_batch(from, seeds, minutes, &plan(shape, None), output),
        Command::Replay { seed, bug, shape } => {
            let bug = bug.as_deref().map(find).transpose()?;
            replay_one(seed, &plan(shape, bug), output)
        }
        Command::Bugs { seeds, only, shape } => {
            let only = only.as_deref().map(find).transpose()?;
            search_bugs(seeds, only, shape, output)
        }
    }
}

const fn plan(shape: Shape, bug: Option<Bug>) -> Plan {
    Plan {
        voters: shape.nodes,
        seconds: shape.seconds_simulated,
        bug,
    }
}

fn find(name: &str) -> anyhow::Result<Bug> {
    let bug = Bug::find(name).with_context(|| {
        let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        format!(
            "unknown planted bug {name:?}; choose one of {}",
            names.join(", ")
        )
    })?;
    anyhow::ensure!(
        bug.is_there(),
        "this build cannot plant {name:?}; build with --features sabotage"
    );
    Ok(bug)
}

fn command_of(seed: u64, plan: &Plan) -> String {
    let voters = plan.voters.map(|voters| format!(" --nodes {voters}"));
    let bug = plan.bug.map(|bug| format!(" --bug {}", bug.name()));
    format!(
        "ultrakv-sim replay {seed} --seconds-simulated {}{}{}",
        plan.seconds,
        voters.unwrap_or_default(),
        bug.unwrap_or_default()
    )
}

#[expect(clippy::as_conversions, reason = "figures for people")]
fn ratio(part: u64, whole: f64) -> f64 {
    if whole > 0.0 {
        part as f64 / whole
    } else {
        0.0
    }
}

fn run_batch(
    from: u64,
    seeds: u64,
    minutes: Option<f64>,
    plan: &Plan,
    output: Output,
) -> anyhow::Result<ExitCode> {
    for seed in from..from.saturating_add(seeds.min(DELETION_SEEDS_MAX)) {
        deletions::run(seed).map_err(anyhow::Error::msg)?;
        copies::run(seed).map_err(anyhow::Error::msg)?;
    }
    let clock = Clock::machine();
    let next = AtomicU64::new(from);
    let batch = Mutex::new(Batch::default());
    // A seed determines its run, regardless of the thread and of concurrent runs.
    let work = || {
        while minutes.is_none_or(|minutes| seconds(&clock) < minutes * 60.0) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= from.saturating_add(seeds) {
                return;
            }
            let report = run(seed, plan);
            let mut batch = batch.lock();
            batch.take(report, plan);
            if batch.seeds % 20 == 0 {
                eprintln!("{} seeds, {:.0} s", batch.seeds, seconds(&clock));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });
    let mut batch = batch.into_inner();
    batch.wall_seconds = seconds(&clock);
    batch.simulated_hours = ratio(batch.simulated_us, 3.6e9);
    batch.speed = ratio(batch.simulated_us, batch.wall_seconds * 1e6);
    batch.steps_per_second = ratio(batch.steps, batch.wall_seconds);
    batch.fault_kinds = batch.coverage.faults();
    batch.missing = batch.coverage.missing();
    if output == Output::Json {
        println!("{}", serde_json::to_string_pretty(&batch)?);
    } else {
        for (seen, times) in batch.coverage.iter() {
            println!("{:<18} {times:>10}", format!("{seen:?}"));
        }
        println!("calls              {:>10}", batch.calls);
        println!("not exercised      {:?}", batch.missing);
        println!(
            "{} seeds, {:.2} simulated hours in {:.0} s ({:.0} x real time, {:.0} steps/s), {} fault kinds, {} ended early ({} undecided), {} violations",
            batch.seeds,
            batch.simulated_hours,
            batch.wall_seconds,
            batch.speed,
            batch.steps_per_second,
            batch.fault_kinds,
            batch.excused,
            batch.undecided,
            batch.violations.len()
        );
    }
    Ok(code(
        batch.violations.is_empty() && batch.missing.is_empty(),
    ))
}

fn code(is_good: bool) -> ExitCode {
    if is_good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn seconds(clock: &Clock) -> f64 {
    ratio(clock.now().0, 1e3)
}

/// Prints a violation to stderr.
fn show(report: &Report, plan: &Plan) {
    if let Some(violation) = &report.violation {
        for line in &violation.trace {
            eprintln!("{line}");
        }
        eprintln!(
            "seed {}: at {} us, slot {:?}: {}",
            report.seed, violation.at_us, violation.slot, violation.what
        );
        eprintln!("replay with: {}", command_of(report.seed, plan));
    }
}

fn replay_one(seed: u64, plan: &Plan, output: Output) -> anyhow::Result<ExitCode> {
    let report = replay(seed, plan);
    show(&report, plan);
    if output == Output::Json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!(
            "seed {seed}: digest {:016x}, {} steps, {} calls, {:.1} s simulated: {}",
            report.digest,
            report.steps,
            report.calls,
            ratio(report.simulated_us, 1e6),
            if report.violation.is_some() {
                "WRONG"
            } else {
                "no violation"
            }
        );
    }
    Ok(code(report.violation.is_none()))
}

fn search_bugs(
    seeds: u64,
    only: Option<Bug>,
    shape: Shape,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let mut searches = Vec::new();
    for bug in Bug::ALL
        .into_iter()
        .filter(|bug| only.is_none_or(|only| only == *bug))
    {
        find(bug.name())?;
        let plan = plan(shape, Some(bug));
        let mut search = BugSearch {
            bug,
            seed: None,
            what: None,
            seeds_tried: 0,
        };
        for seed in 1..=seeds {
            search.seeds_tried = seed;
            // A liveness violation does not count: the bug must have violated a safety invariant.
            let violation = run(seed, &plan).violation;
            if let Some(violation) = violation.filter(|violation| !violation.is_missing) {
                search.seed = Some(seed);
                search.what = Some(violation.what);
                break;
            }
        }
        match (&search.seed, &search.what) {
            (Some(seed), Some(what)) => {
                eprintln!("{}: caught by seed {seed}: {what}", bug.name());
                eprintln!("  replay with: {}", command_of(*seed, &plan));
            }
            _ => eprintln!("{}: NOT CAUGHT in {seeds} seeds", bug.name()),
        }
        searches.push(search);
    }
    let caught = searches
        .iter()
        .filter(|search| search.seed.is_some())
        .count();
    if output == Output::Json {
        println!("{}", serde_json::to_string_pretty(&searches)?);
    } else {
        println!("bugs caught {caught} of {}", searches.len());
    }
    Ok(code(caught == searches.len()))
}
