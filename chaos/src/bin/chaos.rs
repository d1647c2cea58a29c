//! `ultrakv-chaos`: injects faults into live clusters, and checks its own fault tools.

#![expect(clippy::print_stdout, reason = "a program that reports")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Parser, Subcommand};
use serde::Serialize;
use ultrakv_chaos::live::run::Setup;
use ultrakv_chaos::live::scenario::{SCENARIOS, find};
use ultrakv_chaos::live::shell::missing;
use ultrakv_chaos::live::tools::TOOLS;
use ultrakv_chaos::live::{calm, grow, hostile, run};

/// Injects faults into live clusters.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check that every fault tool works on this machine; exit 1 if one fails or cannot be run. A tool that the kernel lacks is
    /// skipped if another covers its faults.
    Tools {
        /// Check only tools whose name has this prefix.
        #[arg(default_value = "")]
        prefix: String,
        /// The random seed of the relay and the load.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// List every scenario.
    List,
    /// Run a scenario on a cluster of real processes; exit 1 if a guarantee or latency target is violated.
    Run(RunArguments),
    /// Watch a cluster under load on a saturated machine; exit 1 if the leader, the members or a slot's owner changed.
    Calm {
        /// The number of nodes.
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Duration in seconds.
        #[arg(long, default_value_t = 600)]
        seconds: u64,
        #[command(flatten)]
        common: Common,
    },
    /// Add a node under load; exit 1 if more slots moved than necessary, or the result is unbalanced.
    Grow {
        /// Nodes before the join.
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// How long clients are measured before and after.
        #[arg(long, default_value_t = 10)]
        phase_seconds: u64,
        #[command(flatten)]
        common: Common,
    },
    /// Connect invalid peers to a test cluster; exit 1 if one is accepted or harms the cluster.
    Hostile {
        #[command(flatten)]
        common: Common,
    },
    /// Spin until standard input closes.
    #[command(hide = true)]
    Spin,
}

#[derive(Args)]
struct RunArguments {
    /// The scenario's name.
    scenario: String,
    /// The number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Rounds; by default, the scenario's own number.
    #[arg(long)]
    rounds: Option<u32>,
    /// Clients that generate load.
    #[arg(long, default_value_t = 4)]
    clients: u32,
    /// An extra setting for every node; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Check correctness only and skip the latency targets, for slow builds and machines.
    #[arg(long)]
    untimed: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Common {
    /// The random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Test the release build of the node instead of the build with this program's profile.
    #[arg(long)]
    release: bool,
}

impl Common {
    /// Selects the node binary under test.
    fn binary(&self) -> Result<()> {
        if self.release {
            ultrakv_tests::use_release()?;
        }
        Ok(())
    }

    fn write(&self, results: &impl Serialize) -> Result<()> {
        let Some(path) = &self.report else {
            return Ok(());
        };
        write(path, results)
    }
}

fn write(path: &Path, results: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(results)?;
    std::fs::write(path, text + "\n").with_context(|| format!("writing {}", path.display()))
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::Tools { prefix, seed } => Ok(tools(&prefix, seed)),
        Command::List => Ok(list()),
        Command::Run(arguments) => run_scenario(&arguments),
        Command::Calm {
            nodes,
            seconds,
            common,
        } => run_calm(nodes, seconds, &common),
        Command::Grow {
            nodes,
            phase_seconds,
            common,
        } => run_grow(nodes, phase_seconds, &common),
        Command::Hostile { common } => run_hostile(&common),
        Command::Spin => {
            calm::spin();
            Ok(true)
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("FAILED: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn tools(prefix: &str, seed: u64) -> bool {
    let missing = missing();
    let mut proven = 0;
    let mut failed = 0;
    let mut skipped = 0;
    for tool in TOOLS.iter().filter(|tool| tool.name.starts_with(prefix)) {
        let outcome = if tool.privileged
            && let Some(reason) = missing.as_ref()
        {
            Err(anyhow::anyhow!("not tried: {reason}"))
        } else if let Some(reason) = (tool.lacks)() {
            skipped += 1;
            println!("skip  {:<18} {reason}", tool.name);
            continue;
        } else {
            (tool.prove)(seed)
        };
        match outcome {
            Ok(evidence) => {
                proven += 1;
                println!("ok    {:<18} {evidence}", tool.name);
            }
            Err(error) => {
                failed += 1;
                println!("FAIL  {:<18} {error:#}", tool.name);
            }
        }
    }
    println!("{proven} proven, {failed} failed, {skipped} skipped, seed {seed}");
    failed == 0 && proven > 0
}

fn list() -> bool {
    for scenario in SCENARIOS {
        let availability = if scenario.ground.missing().is_some() {
            "  (unavailable here)"
        } else {
            ""
        };
        println!("{:<16} {}{availability}", scenario.name, scenario.shows);
    }
    true
}

fn run_scenario(arguments: &RunArguments) -> Result<bool> {
    let scenario = find(&arguments.scenario).with_context(|| {
        format!(
            "unknown scenario {}; `list` shows the available ones",
            arguments.scenario
        )
    })?;
    let common = &arguments.common;
    common.binary()?;
    let setup = Setup {
        scenario,
        nodes: usize::try_from(arguments.nodes)?,
        rounds: arguments.rounds.unwrap_or(scenario.rounds),
        seed: common.seed,
        clients: arguments.clients,
        settings: arguments.settings.clone(),
        is_timed: !arguments.untimed,
    };
    let report = run::run(&setup, &mut |round| println!("{}", round.line()))?;
    let text = report.text();
    // The rounds were already printed as they finished.
    for line in text.lines().skip(report.rounds.len()) {
        println!("{line}");
    }
    common.write(&report)?;
    Ok(report.failures.is_empty() && !report.rounds.is_empty())
}

fn run_calm(nodes: usize, seconds: u64, common: &Common) -> Result<bool> {
    common.binary()?;
    let report = calm::run(nodes, seconds, common.seed)?;
    println!(
        "{} nodes, {} s, {} spinners, {} % idle, {} polls ({} unanswered), {} changes, {} calls checked",
        report.nodes,
        report.seconds,
        report.spinners,
        report.idle_percent,
        report.looks,
        report.unanswered,
        report.changes.len(),
        report.judged.calls,
    );
    let failure = report.failure();
    if let Some(failure) = &failure {
        println!("FAILED: {failure}");
    }
    common.write(&report)?;
    Ok(failure.is_none())
}

fn run_grow(nodes: usize, phase_seconds: u64, common: &Common) -> Result<bool> {
    common.binary()?;
    let report = grow::run(nodes, phase_seconds, common.seed)?;
    println!(
        "{} slots moved, minimum {}; settled after {} ms",
        report.moved, report.moved_min, report.settled_ms
    );
    println!("slots owned and quota: {:?}", report.owned_and_quota);
    for (name, phase) in [
        ("before", report.before),
        ("during", report.during),
        ("starting", report.starting),
        ("moving", report.moving),
        ("after", report.after),
    ] {
        println!(
            "{name:<8} {:>6} requests, {} failed, p50 {} us, p99 {} us, slowest {} us; machine {} % idle",
            phase.requests,
            phase.failed,
            phase.p50_us,
            phase.p99_us,
            phase.max_us,
            phase.idle_percent
        );
    }
    let even = report
        .owned_and_quota
        .iter()
        .all(|(owned, quota)| owned.abs_diff(*quota) <= 1);
    common.write(&report)?;
    Ok(even && report.moved == report.moved_min)
}

fn run_hostile(common: &Common) -> Result<bool> {
    common.binary()?;
    let rows = hostile::run(common.seed, &mut |row| {
        let mark = if row.ok { "ok  " } else { "FAIL" };
        println!("{mark}  {:<44} {}", row.what, row.told);
    })?;
    common.write(&rows)?;
    Ok(rows.iter().all(|row| row.ok) && !rows.is_empty())
}
