//! `ultrakv cluster`: cluster status, slot layout, and the jobs that move slots.

mod follow;
mod show;

use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_cluster::{JobId, JobReport, LayoutReport};
use ultrakv_config::ADMIN_SERVICE;

use crate::args::{
    AdminArguments, ClusterCommand, JobArguments, JobOptions, Output, RebalanceArguments, Throttle,
};
use crate::client::{NodeClient, read_token};
use crate::exit::{Failure, Status};
use crate::output;

/// Runs a `cluster` subcommand.
pub(super) async fn run(command: &ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Status(admin) => status(admin).await,
        ClusterCommand::Layout(admin) => {
            let layout = layout(&client(admin)?).await?;
            print_layout(&layout, admin.output)
        }
        ClusterCommand::Rebalance(arguments) => rebalance(arguments).await,
        ClusterCommand::Jobs(admin) => jobs(admin).await,
        ClusterCommand::Job(arguments) => job(arguments).await,
    }
}

/// Creates a client for the admin listener.
pub(super) fn client(reach: &AdminArguments) -> Result<NodeClient, Failure> {
    let token_file = reach.token_file.as_deref();
    let token = token_file
        .map(|path| read_token(path, Some(ADMIN_SERVICE)))
        .transpose()?;
    NodeClient::new(&reach.admin, "--admin", token, reach.timeout, &reach.trust)
}

/// Fetches the slot layout.
pub(super) async fn layout(client: &NodeClient) -> Result<LayoutReport, Failure> {
    client.get("/v1/cluster/layout").await?.into_result()
}

/// Prints the slot layout.
pub(super) fn print_layout(layout: &LayoutReport, format: Output) -> Result<(), Failure> {
    output::result(format, layout, || {
        output::print_records(
            show::LAYOUT,
            &show::layout(layout),
            show::LAYOUT_TEXT_COLUMNS,
        )?;
        output::data(&show::settled(layout))
    })
}

/// Prints a job, after waiting for it to end if `wait` is set.
pub(super) async fn print_job(
    client: &NodeClient,
    job: JobReport,
    wait: bool,
    format: Output,
) -> Result<(), Failure> {
    let job = if wait {
        follow::wait_until_done(client, job).await?
    } else {
        job
    };
    output::result(format, &job, || output::print_text_table(&show::job(&job)))?;
    if wait {
        follow::check_outcome(&job)
    } else {
        Ok(())
    }
}

/// Builds a request body from a job's options.
pub(super) fn options(job: &JobOptions) -> Value {
    json!({"throttle_bytes_per_second": job.throttle.and_then(Throttle::bytes)})
}

async fn status(reach: &AdminArguments) -> Result<(), Failure> {
    let status: Value = client(reach)?
        .get("/v1/cluster/status")
        .await?
        .into_result()?;
    output::result(reach.output, &status, || {
        output::print_text_table(&show::status(&status))?;
        output::print_records(
            show::MEMBERS,
            &show::members(&status),
            show::MEMBERS_TEXT_COLUMNS,
        )
    })?;
    if status.pointer("/quorum/held") == Some(&Value::Bool(false)) {
        let message = "the cluster has no quorum: blocks are served, entries are not";
        return Err(Failure::new(Status::Unhealthy, message)
            .hint("restore members until more than half of the voters are reachable"));
    }
    Ok(())
}

async fn rebalance(arguments: &RebalanceArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let body = options(&arguments.job);
    let response = client.post("/v1/cluster/rebalance", &body).await?;
    let format = arguments.reach.output;
    print_job(&client, response.into_result()?, arguments.job.wait, format).await
}

/// The route that lists jobs.
const JOBS: &str = "/v1/cluster/jobs";

/// The response that lists all jobs.
#[derive(Deserialize)]
struct Jobs {
    jobs: Vec<JobReport>,
}

async fn jobs(reach: &AdminArguments) -> Result<(), Failure> {
    let Jobs { jobs } = client(reach)?.get(JOBS).await?.into_result()?;
    output::result(reach.output, &jobs, || {
        if jobs.is_empty() {
            return output::data("no jobs");
        }
        let rows: Vec<_> = jobs.iter().map(show::job_line).collect();
        output::print_records(show::JOBS, &rows, show::JOBS_TEXT_COLUMNS)
    })
}

async fn job(arguments: &JobArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let id = match JobId::parse(&arguments.id) {
        Some(id) => id,
        None => pick(
            &client.get(JOBS).await?.into_result::<Jobs>()?.jobs,
            &arguments.id,
        )?,
    };
    let path = format!("{JOBS}/{id}");
    let response = match (arguments.cancel, arguments.throttle) {
        (true, _) => client.post(&format!("{path}/cancel"), &json!({})).await?,
        (false, Some(throttle)) => {
            let body = json!({"throttle_bytes_per_second": throttle.bytes()});
            client.post(&format!("{path}/throttle"), &body).await?
        }
        (false, None) => client.get(&path).await?,
    };
    let format = arguments.reach.output;
    print_job(&client, response.into_result()?, arguments.wait, format).await
}

/// Returns the id of the only job that has this id prefix.
fn pick(jobs: &[JobReport], prefix: &str) -> Result<JobId, Failure> {
    let mut found = jobs
        .iter()
        .filter(|job| job.id.to_string().starts_with(prefix));
    match (found.next(), found.next()) {
        (Some(job), None) => Ok(job.id),
        (first, _) => {
            let how = if first.is_some() {
                "more than one job"
            } else {
                "no job"
            };
            let message = format!("{how} has an id that begins with {prefix:?}");
            Err(Failure::new(Status::Usage, message)
                .hint("`ultrakv cluster jobs` lists the recent jobs"))
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::{JobKind, JobState};

    use super::*;

    #[test]
    fn job_is_selected_by_a_unique_id_prefix() {
        let job = |id: u128| JobReport {
            id: JobId(id << 96),
            kind: JobKind::Rebalance,
            node_id: None,
            leave: false,
            state: JobState::Running,
            reason: String::new(),
            done: 0,
            total: 0,
            throttle_bytes_per_second: None,
            created_unix_ms: 0,
        };
        let jobs = [job(0x3f0b_0000), job(0x3f0c_0000), job(0x7000_0000)];
        let picked = |prefix| pick(&jobs, prefix).map_err(|failure| failure.status);
        assert_eq!(picked("3f0b"), Ok(jobs[0].id));
        assert_eq!(picked("7"), Ok(jobs[2].id));
        for prefix in ["3f0", "", "8", "x"] {
            assert_eq!(picked(prefix), Err(Status::Usage), "{prefix:?}");
        }
    }
}
