//! `ultrakv doctor`: prints the cluster's diagnosis, check by check.

mod gpu;
mod rdma;

use serde_json::json;
use ultrakv_gateway::overview::{Finding, Overview};

use super::{cluster, monitor};
use crate::args::DoctorArguments;
use crate::exit::{Failure, Status};
use crate::output;

/// The checks, in the order in which they are printed.
const CHECKS: [&str; 10] = [
    "caching",
    "engines",
    "memory",
    "hits",
    "gpu",
    "quorum",
    "certificates",
    "round_trips",
    "disk",
    "upstreams",
];

pub(super) async fn run(arguments: &DoctorArguments) -> Result<(), Failure> {
    if let Some(ordinal) = arguments.gpu_engine {
        return gpu::run_mock_engine(ordinal).await;
    } else if arguments.gpu {
        return gpu::run(arguments).await;
    } else if arguments.rdma {
        return rdma::run(arguments).await;
    }
    let Overview {
        nodes, findings, ..
    } = monitor::fetch(&cluster::client(&arguments.reach)?).await?;
    let checked = nodes.iter().filter(|node| node.stats.is_some()).count();
    let problems = findings.iter().filter(|finding| finding.is_problem).count();
    let report = json!({"nodes": nodes.len(), "nodes_checked": checked, "problems": problems, "findings": findings});
    output::result(arguments.json.or(arguments.reach.output), &report, || {
        for line in lines(&findings) {
            output::data(&monitor::printable(&line))?;
        }
        output::data(&format!(
            "\nnodes checked: {checked} of {}; problems: {problems}",
            nodes.len()
        ))
    })?;
    if problems > 0 {
        return Err(Failure::reported(Status::Unhealthy));
    }
    Ok(())
}

fn lines(findings: &[Finding]) -> Vec<String> {
    let mut checks = CHECKS.to_vec();
    // A newer node may have further checks.
    for finding in findings {
        if !checks.contains(&finding.check.as_str()) {
            checks.push(&finding.check);
        }
    }
    let mut lines = Vec::new();
    for check in checks {
        let found: Vec<_> = findings
            .iter()
            .filter(|finding| finding.check == check)
            .collect();
        let has_problem = found.iter().any(|finding| finding.is_problem);
        let verdict = if has_problem { "PROBLEM" } else { "ok" };
        lines.push(format!("{:<14}{verdict}", check.replace('_', " ")));
        for finding in found {
            lines.push(format!("  {}", monitor::describe(finding)));
            lines.push(format!("    hint: {}", finding.advice));
        }
    }
    lines
}
