//! The services scenario, on three nodes. Each service that generates text gets the same request twice and then a different
//! one, to show what the cache saves.

mod client;
mod report;
mod reuse;

use std::path::Path;

use ultrakv_actors::clock::Clock;

use self::client::ServiceClient;
use self::report::Report;
use self::reuse::Reuse;
use super::Screen;
use super::cluster::DemoCluster;
use super::script::Progress;
use crate::exit::Failure;

/// Nodes of the cluster.
const NODES: usize = 3;

/// Runs the business services scenario, and leaves the cluster running.
pub(super) async fn demo(
    clock: &Clock,
    model: Option<&Path>,
) -> Result<(DemoCluster, Report), Failure> {
    let stopwatch = clock.stopwatch();
    let screen = Screen::new();
    let mut cluster = DemoCluster::new(clock, model)?.with_services();
    let result = run_scenario(&mut cluster, clock, &screen).await;
    let reuses = result.map_err(|failure| cluster.explain(failure))?;
    let seconds = stopwatch.elapsed().as_secs_f64();
    let report = Report::new(&cluster, reuses, seconds);
    Ok((cluster, report))
}

async fn run_scenario(
    cluster: &mut DemoCluster,
    clock: &Clock,
    progress: &impl Progress,
) -> Result<Vec<Reuse>, Failure> {
    progress.step("starting node-1, which creates a cluster and opens a listener for each service");
    cluster.start(1).await?;
    progress.step("starting node-2 and node-3, which join it and serve the same services");
    cluster.start(NODES - 1).await?;
    cluster.settled().await?;
    let client = ServiceClient::new(cluster, clock)?;
    reuse::run(&client, progress).await
}
