//! Waits for a job, with a progress bar on a terminal and otherwise one line per state change. The job also runs without a
//! waiter.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use ultrakv_cluster::{JobReport, JobState};

use crate::client::{NodeClient, NodeResponse};
use crate::exit::{Failure, Status};
use crate::output;

/// The interval between polls of a job's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum consecutive failed polls. The job continues meanwhile, and a busy member may respond later.
const FAILED_POLLS_MAX: u32 = 20;

/// Polls the job until it has ended.
pub(super) async fn wait_until_done(
    client: &NodeClient,
    job: JobReport,
) -> Result<JobReport, Failure> {
    let path = format!("/v1/cluster/jobs/{}", job.id);
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut screen = Screen::new();
    let mut job = job;
    let mut failed_polls = 0;
    loop {
        screen.show(&job);
        if job.state.is_over() {
            return Ok(job);
        }
        polls.tick().await;
        match client.get(&path).await.and_then(NodeResponse::into_result) {
            Ok(report) => {
                job = report;
                failed_polls = 0;
            }
            Err(failure) if failed_polls < FAILED_POLLS_MAX && is_transient(&failure) => {
                failed_polls += 1
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Whether a failure is transient, so that the next poll may succeed.
const fn is_transient(failure: &Failure) -> bool {
    matches!(failure.status, Status::Unreachable | Status::Unhealthy)
}

/// Returns an error if the job failed or was cancelled.
pub(super) fn check_outcome(job: &JobReport) -> Result<(), Failure> {
    match job.state {
        JobState::Failed | JobState::Cancelled => {
            let state = job.state.name();
            let message = format!("job {} is {state}: {}", job.id, job.reason);
            Err(Failure::new(Status::Failed, message))
        }
        JobState::Running | JobState::Cancelling | JobState::Done => Ok(()),
    }
}

/// The progress display.
struct Screen {
    bar: Option<ProgressBar>,
    last_state: Option<JobState>,
}

impl Screen {
    fn new() -> Self {
        let is_terminal = io::stderr().is_terminal();
        let bar = is_terminal.then(|| {
            let plain = ProgressStyle::default_bar();
            let style = plain
                .clone()
                .template("{spinner} {bar:24} {pos}/{len} slots, {eta} left  {msg}")
                .unwrap_or(plain);
            let bar = ProgressBar::new(0).with_style(style);
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            bar,
            last_state: None,
        }
    }

    fn show(&mut self, job: &JobReport) {
        if let Some(bar) = &self.bar {
            bar.set_length(u64::from(job.total));
            bar.set_position(u64::from(job.done));
            bar.set_message(job.reason.clone());
        } else if self.last_state != Some(job.state) {
            self.last_state = Some(job.state);
            output::message(&status_line(job));
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn status_line(job: &JobReport) -> String {
    let JobReport {
        id,
        kind,
        state,
        reason,
        done,
        total,
        ..
    } = job;
    let kind = kind.name();
    let state = state.name();
    format!("job {id} ({kind}) is {state}, {done} of {total} slots: {reason}")
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::{JobId, JobKind};

    use super::*;

    #[test]
    fn only_a_job_that_did_not_do_its_work_is_a_failure() {
        let job = |state| JobReport {
            id: JobId(3),
            kind: JobKind::Rebalance,
            node_id: None,
            leave: false,
            state,
            reason: "an operator ended it".to_owned(),
            done: 2,
            total: 9,
            throttle_bytes_per_second: None,
            created_unix_ms: 0,
        };
        for state in [JobState::Running, JobState::Cancelling, JobState::Done] {
            assert!(check_outcome(&job(state)).is_ok(), "{state:?}");
        }
        for state in [JobState::Cancelled, JobState::Failed] {
            let failure = check_outcome(&job(state)).expect_err("it is over");
            assert_eq!(failure.status, Status::Failed);
            let message = failure.message.expect("a message");
            assert!(message.ends_with("an operator ended it"), "{message}");
        }
        assert_eq!(
            status_line(&job(JobState::Cancelled)),
            "job 00000000000000000000000000000003 (rebalance) is cancelled, 2 of 9 slots: an operator ended it"
        );
    }
}
