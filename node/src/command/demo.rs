//! `ultrakv demo`: runs real requests against a temporary cluster, and cleans up afterwards. One scenario kills a node and adds
//! another; the other shows what the cache saves the business services.

mod child;
mod client;
mod cluster;
mod entries;
mod folder;
pub(super) mod local;
mod outcome;
mod report;
mod script;
mod services;
mod stream;

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use ultrakv_actors::clock::Clock;

use self::cluster::DemoCluster;
use self::report::Report;
use self::script::Progress;
use crate::args::DemoArguments;
use crate::exit::{Failure, Status};
use crate::hub::{self, Part};
use crate::output;
use crate::signals::Interrupts;

/// The timeout for the whole demo, from the first process to the last response.
const DEMO_TIMEOUT: Duration = Duration::from_secs(600);

/// The results of a scenario.
trait Findings: Serialize {
    /// Prints the tables.
    fn print(&self) -> Result<(), Failure>;
    /// Returns an error unless every check passed.
    fn verdict(&self) -> Result<(), Failure>;
}

/// Runs the demo.
pub(super) fn run(arguments: &DemoArguments) -> Result<(), Failure> {
    super::block_on(async {
        let clock = Clock::machine();
        // Download the model once, before four nodes load it.
        let model = match &arguments.model {
            Some(given) => Some(hub::folder(given, Part::Whole).await?),
            None => None,
        };
        let model = model.as_deref();
        if arguments.services {
            run_scenario(arguments, services::demo(&clock, model)).await
        } else {
            run_scenario(arguments, demo(&clock, model)).await
        }
    })
}

/// Runs a scenario and prints its results. The nodes are stopped however it ends.
async fn run_scenario<F: Findings>(
    arguments: &DemoArguments,
    scenario: impl Future<Output = Result<(DemoCluster, F), Failure>>,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let (mut cluster, findings) = tokio::select! {
        found = tokio::time::timeout(DEMO_TIMEOUT, scenario) => found.map_err(|_| timed_out())??,
        // The scenario is dropped here, and with it the nodes.
        name = interrupts.next() => {
            let message = format!("{name}: stopped the demo and its nodes");
            return Err(Failure::new(Status::Failed, message));
        }
    };
    output::result(arguments.output, &findings, || findings.print())?;
    let exited = if arguments.keep {
        keep(&mut cluster, &mut interrupts).await?
    } else {
        0
    };
    let stopped = cluster.stop().await;
    findings.verdict().and(stopped)?;
    if exited > 0 {
        let message = format!("{exited} of the demo's nodes exited unexpectedly");
        return Err(Failure::new(Status::Failed, message));
    }
    Ok(())
}

fn timed_out() -> Failure {
    let limit = humantime::format_duration(DEMO_TIMEOUT);
    Failure::new(
        Status::Failed,
        format!("the demo took longer than {limit} and was stopped"),
    )
    .hint("use a release build (`cargo run --release -- demo`) or a smaller model; both are much faster")
}

async fn demo(clock: &Clock, model: Option<&Path>) -> Result<(DemoCluster, Report), Failure> {
    let stopwatch = clock.stopwatch();
    let screen = Screen::new();
    let mut cluster = DemoCluster::new(clock, model)?;
    let result = script::run(&mut cluster, clock, &screen).await;
    let (outcome, layouts) = result.map_err(|failure| cluster.explain(failure))?;
    let seconds = stopwatch.elapsed().as_secs_f64();
    let report = Report::new(outcome, &layouts, &cluster, seconds).await?;
    Ok((cluster, report))
}

/// Leaves the nodes up until Ctrl-C, or until the last one has exited, which is a failure. Returns
/// the number of nodes that exited meanwhile.
async fn keep(cluster: &mut DemoCluster, interrupts: &mut Interrupts) -> Result<usize, Failure> {
    let mut message = "the nodes stay up until Ctrl-C:".to_owned();
    let running = cluster.nodes().iter().filter(|node| !node.killed);
    for node in running {
        let name = &node.name;
        let http = node.announced.http;
        let admin = node.announced.admin;
        let pid = node.announced.pid;
        message.push_str(&format!(
            "\n  {name}  pid {pid}  http://{http}  (page: /docs)  admin http://{admin}  (metrics: /metrics)\n          \
             try: ultrakv stats --url http://{http}; ultrakv cluster layout --admin http://{admin}"
        ));
        if let Some(address) = node.announced.resp {
            message.push_str(&format!("\n          redis://{address}"));
        }
        for (service, service_address) in &node.announced.services {
            message.push_str(&format!(
                "\n          {service}  http://{service_address}  (page: /docs)"
            ));
        }
        if let Some(address) = node.announced.services.get("integration_system") {
            message.push_str(&format!(
                "\n          order a document at http://{address}/"
            ));
        }
    }
    output::message(&message);
    let mut exited = 0;
    loop {
        let failure = tokio::select! {
            biased;
            _ = interrupts.next() => return Ok(exited),
            failure = cluster.wait_for_end() => failure,
        };
        exited += 1;
        if cluster.nodes().iter().all(|node| node.killed) {
            return Err(failure);
        }
        let cause = failure.message.unwrap_or_default();
        output::message(&format!("{cause}\nthe other nodes stay up"));
    }
}

/// The progress display: a spinner on a terminal, otherwise one line per step.
struct Screen {
    bar: Option<ProgressBar>,
}

impl Screen {
    fn new() -> Self {
        let is_terminal = io::stderr().is_terminal();
        let bar = is_terminal.then(|| {
            let plain = ProgressStyle::default_bar();
            let style = plain
                .clone()
                .template("{spinner} {elapsed} {pos:>3} responses  {msg}")
                .unwrap_or(plain);
            let bar = ProgressBar::no_length().with_style(style);
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self { bar }
    }

    fn done(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl Progress for Screen {
    fn step(&self, what: &str) {
        match &self.bar {
            Some(bar) => bar.set_message(what.to_owned()),
            None => output::message(&format!("demo: {what}")),
        }
    }

    fn request_done(&self) {
        if let Some(bar) = &self.bar {
            bar.inc(1);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.done();
    }
}
