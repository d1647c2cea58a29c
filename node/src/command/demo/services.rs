//! The services scenario, on three nodes. Each service that generates text gets the same request twice and then a different
//! one, to show what the cache saves. Then every documented route is called.

mod client;
mod report;
mod reuse;
mod route;
mod survey;

use std::path::Path;
use std::time::Duration;

use ultrakv_actors::clock::Clock;

use self::client::ServiceClient;
use self::report::Report;
use self::reuse::Reuse;
use self::survey::Call;
use super::Screen;
use super::cluster::DemoCluster;
use super::script::Progress;
use crate::exit::Failure;

/// The time limit of the whole scenario, which sends several hundred more requests than the cluster scenario.
pub(super) const DONE_WITHIN: Duration = Duration::from_secs(900);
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
    let (reuses, calls) = result.map_err(|failure| cluster.explain(failure))?;
    let seconds = stopwatch.elapsed().as_secs_f64();
    let report = Report::new(&cluster, reuses, calls, seconds);
    Ok((cluster, report))
}

async fn run_scenario(
    cluster: &mut DemoCluster,
    clock: &Clock,
    progress: &impl Progress,
) -> Result<(Vec<Reuse>, Vec<Call>), Failure> {
    progress.step("starting node-1, which creates a cluster and opens a listener for each service");
    cluster.start(1).await?;
    progress.step("starting node-2 and node-3, which join it and serve the same services");
    cluster.start(NODES - 1).await?;
    cluster.settled().await?;
    let client = ServiceClient::new(cluster, clock)?;
    let reuses = reuse::run(&client, progress).await?;
    let calls = survey::run(&client, progress).await?;
    Ok((reuses, calls))
}
