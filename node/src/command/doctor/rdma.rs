//! `ultrakv doctor --rdma`: has a node test and measure its RDMA links, and prints a report to paste into an issue.

use serde_json::json;
use ultrakv_cluster::transport::RdmaReport;

use crate::args::DoctorArguments;
use crate::command::{cluster, monitor};
use crate::exit::{Failure, Status};
use crate::output;

pub(super) async fn run(arguments: &DoctorArguments) -> Result<(), Failure> {
    let client = cluster::client(&arguments.reach)?;
    let response = client.post("/v1/cluster/rdma/check", &json!({})).await?;
    let report: RdmaReport = response.into_result()?;
    output::result(arguments.json.or(arguments.reach.output), &report, || {
        let mut lines = lines(&report).into_iter();
        lines.try_for_each(|line| output::data(&monitor::printable(&line)))
    })?;
    let mut problems = (report.devices.iter().map(|device| &device.problem))
        .chain(report.links.iter().map(|link| &link.problem))
        .chain([&report.problem]);
    if problems.any(Option::is_some) {
        Err(Failure::reported(Status::Unhealthy))
    } else {
        Ok(())
    }
}

fn lines(report: &RdmaReport) -> Vec<String> {
    let problem = |reason: &String| format!("PROBLEM: {reason}");
    let mut lines = vec![format!("ultrakv {}", crate::version::DISPLAYED)];
    lines.extend(report.problem.as_ref().map(problem));
    for device in &report.devices {
        lines.push(format!("{}: {}", device.name, device.description));
        lines.extend(device.problem.iter().map(|it| format!("  {}", problem(it))));
    }
    for links in report.links.chunk_by(|one, other| one.peer == other.peer) {
        lines.extend(
            links
                .first()
                .map(|it| format!("reading from node {}", it.peer)),
        );
        for link in links {
            let rate = link
                .gigabytes_per_second
                .map(|rate| format!("{rate:.3} GB/s"));
            let outcome = link.problem.as_ref().map(problem).or(rate);
            let device = link.device.as_deref().unwrap_or("TCP");
            lines.push(format!(
                "  {device:<12} {}",
                outcome.as_deref().unwrap_or("ok")
            ));
        }
    }
    if report.problem.is_none() && report.links.is_empty() {
        lines.push("there is no other member to read from".to_owned());
    }
    lines
}
