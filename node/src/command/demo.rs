//! `ultrakv demo`: runs real requests against a temporary cluster, and cleans up afterwards. One scenario kills a node and adds
//! another; the other calls every documented route of the business services.

mod ask;
mod child;
mod cluster;
mod entries;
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
use crate::shutdown::Interrupts;

/// The whole demo, from the first process to the last answer.
const DONE_WITHIN: Duration = Duration::from_secs(600);

/// What a story found.
trait Findings: Serialize {
    /// Prints the tables.
    fn print(&self) -> Result<(), Failure>;
    /// Whether everything was as it must be.
    fn verdict(&self) -> Result<(), Failure>;
}

/// Runs the demo.
pub(super) fn run(arguments: &DemoArguments) -> Result<(), Failure> {
    super::block_on(async {
        let clock = Clock::machine();
        // Fetched once, before four nodes ask for it.
        let model = match &arguments.model {
            Some(given) => Some(hub::folder(given, Part::Whole).await?),
            None => None,
        };
        let model = model.as_deref();
        if arguments.services {
            let story = services::demo(&clock, model);
            tell(arguments, story, services::DONE_WITHIN).await
        } else {
            tell(arguments, demo(&clock, model), DONE_WITHIN).await
        }
    })
}

/// Tells a story; whatever ends it, the nodes end with it.
async fn tell<F: Findings>(
    arguments: &DemoArguments,
    story: impl Future<Output = Result<(DemoCluster, F), Failure>>,
    limit: Duration,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let (mut cluster, findings) = tokio::select! {
        found = tokio::time::timeout(limit, story) => found.map_err(|_| late(limit))??,
        // The story is dropped here, and with it the nodes.
        name = interrupts.next() => {
            let message = format!("{name}: stopped the demo and its nodes");
            return Err(Failure::new(Status::Failed, message));
        }
    };
    output::result(arguments.output, &findings, || findings.print())?;
    if arguments.keep {
        keep(&mut cluster, &mut interrupts).await?;
    }
    let stopped = cluster.stop().await;
    findings.verdict().and(stopped)
}

fn late(limit: Duration) -> Failure {
    let limit = humantime::format_duration(limit);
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
    let told = script::run(&mut cluster, clock, &screen).await;
    let (outcome, layouts) = told.map_err(|failure| cluster.explain(failure))?;
    let seconds = stopwatch.elapsed().as_secs_f64();
    let report = Report::new(outcome, &layouts, &cluster, seconds).await?;
    Ok((cluster, report))
}

/// Leaves the nodes up until Ctrl-C, which in a terminal reaches them as well.
async fn keep(cluster: &mut DemoCluster, interrupts: &mut Interrupts) -> Result<(), Failure> {
    let mut told = "the nodes stay up until Ctrl-C:".to_owned();
    let running = cluster.nodes().iter().filter(|node| !node.killed);
    for node in running {
        let (name, http, admin) = (&node.name, node.announced.http, node.announced.admin);
        told.push_str(&format!(
            "\n  {name}  http://{http}  (page: /docs)  admin http://{admin}  (metrics: /metrics)\n          \
             try: ultrakv stats --url http://{http}; ultrakv cluster layout --admin http://{admin}"
        ));
        if let Some(address) = node.announced.resp {
            told.push_str(&format!("\n          redis://{address}"));
        }
        for (service, door) in &node.announced.services {
            told.push_str(&format!(
                "\n          {service}  http://{door}  (page: /docs)"
            ));
        }
    }
    output::note(&told);
    tokio::select! {
        biased;
        _ = interrupts.next() => Ok(()),
        failure = cluster.wait_for_end() => Err(failure),
    }
}

/// A line that changes for a person, a line a step for a pipe.
struct Screen {
    bar: Option<ProgressBar>,
}

impl Screen {
    fn new() -> Self {
        let person = io::stderr().is_terminal();
        let bar = person.then(|| {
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
            None => output::note(&format!("demo: {what}")),
        }
    }

    fn answered(&self) {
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
