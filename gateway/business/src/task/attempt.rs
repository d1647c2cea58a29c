//! One attempt at a task: marks it as started, runs the work, and records the outcome.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;
use tracing::Instrument as _;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::Incarnation;

use super::Tasks;
use super::commit::insist;
use super::error::TaskError;
use super::index::Row;
use super::log;
use super::task_record::{Fault, Status, TaskRecord};
use super::work::{Job, Progress, Stop, TaskOutput};

/// The interval at which a running task's progress is written, if it has changed.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The pause before a task is retried after the store refused an update.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// How many times finalizing an ended task is tried, one poll interval apart, before the task is removed from the index without its
/// notification. Each try waits up to a minute for an unresponsive store, so only a store that keeps refusing loses a notification,
/// which frees the row for another task.
pub(super) const FINALIZE_TRIES_MAX: u32 = 5;
/// A task fails after this many nodes have died while running it, because it may be the cause.
const DEATHS_MAX: u32 = 3;

/// Counter: tasks removed from the index although their end could not be reported. Labels: `service`.
const UNREPORTED: &str = "ultrakv_tasks_untold_total";

/// The outcome of starting an attempt at a task.
enum StartOutcome {
    /// The attempt owns the task, whose work can begin.
    Started(Box<TaskRecord>),
    /// The task has ended and must be finalized.
    Ended(Box<TaskRecord>),
    /// A newer attempt owns the task.
    Lost,
}

/// An attempt at a task that this incarnation has claimed.
pub(super) struct Attempt {
    pub(super) tasks: Tasks,
    pub(super) me: Incarnation,
    pub(super) service: String,
    pub(super) row: Row,
    pub(super) paused: watch::Receiver<bool>,
}

impl Attempt {
    /// Runs the attempt. If it returns early because the store is unavailable, the claim remains and the next poll restarts it.
    pub(super) async fn run(self) {
        if let Err(error) = self.try_run().await {
            tracing::warn!(task = %self.row.id, code = error.code(), "a task is waiting for the task store");
            // Pause, because the next poll, which restarts the task, follows as soon as this returns.
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    async fn try_run(&self) -> Result<(), TaskError> {
        let record = match insist!(self.tasks, deadline => self.begin(deadline)) {
            Ok(StartOutcome::Started(record)) => *record,
            Ok(StartOutcome::Ended(record)) => return self.finalize(&record).await,
            Ok(StartOutcome::Lost) => return Ok(()),
            Err(TaskError::Missing) => {
                let id = self.row.id;
                return insist!(self.tasks, deadline => self.tasks.remove_from_index(&self.service, id, deadline));
            }
            Err(error) => return Err(error),
        };
        let progress = Progress::default();
        progress.raise(record.progress);
        let outcome = tokio::select! {
            outcome = log::traced(&self.service, &record, self.work(&record, progress.clone()).boxed()).boxed() => outcome,
            () = self.report_progress(&record, &progress) => Err(Stop::Lost),
        };
        self.end(&record, outcome).await
    }

    /// Writes this attempt into the task record, unless a newer attempt is there.
    async fn begin(&self, deadline: Deadline) -> Result<StartOutcome, TaskError> {
        let row = &self.row;
        let me = self.me;
        let now_ms = self.tasks.now_ms();
        let mut is_newer = false;
        let record = self
            .tasks
            .change_record(&self.service, row.id, deadline, |record| {
                is_newer = record.attempt > row.attempt;
                if record.status.has_ended() || is_newer {
                    return Ok(false);
                }
                // A runner that stops cleanly does not leave a task marked as running.
                let died = record.status == Status::Running && record.runner != Some(me);
                record.deaths += u32::from(died);
                record.attempt = row.attempt;
                record.runner = Some(me);
                record.status = Status::Running;
                let fault = if record.is_once && died {
                    Some(interrupted())
                } else {
                    (record.deaths >= DEATHS_MAX).then(gave_up)
                };
                if fault.is_some() {
                    record.status = Status::Failed;
                    record.ended_ms = Some(now_ms);
                    record.error = fault;
                } else {
                    record.began_ms = record.began_ms.or(Some(now_ms));
                }
                Ok(true)
            });
        let record = Box::new(record.await?);
        Ok(match record.status {
            status if status.has_ended() => StartOutcome::Ended(record),
            _ if is_newer => StartOutcome::Lost,
            _ => StartOutcome::Started(record),
        })
    }

    async fn work(&self, record: &TaskRecord, progress: Progress) -> Result<TaskOutput, Stop> {
        let Some(work) = self.tasks.work(&record.kind) else {
            let detail = format!("this node does not support tasks of kind `{}`", record.kind);
            let hint = "run the same version on all nodes";
            return Err(Fault::new("task_kind_unknown", detail).hint(hint).into());
        };
        let read = insist!(self.tasks, deadline => async {
            let input = self.tasks.input(&self.service, record, deadline).await?;
            let saved = self.tasks.saved(&self.service, record, deadline).await?;
            Ok((input, saved))
        });
        let (input, saved) = match read {
            Ok(read) => read,
            Err(error @ TaskError::Unreadable) => {
                return Err(Fault::new(error.code(), error.to_string()).into());
            }
            Err(_) => return Err(Stop::Lost),
        };
        let job = Job {
            service: self.service.clone(),
            card: record.clone(),
            input,
            saved,
            paused: self.paused.clone(),
            tasks: self.tasks.clone(),
            progress,
        };
        let work = AssertUnwindSafe(work.run(job)).catch_unwind();
        work.await.unwrap_or_else(|_panic| {
            let detail = "the task failed with an internal error";
            let hint = "report this with the task id; the node's log has the cause";
            Err(Fault::new("task_broke_off", detail).hint(hint).into())
        })
    }

    /// Writes the progress periodically. Returns when this attempt no longer owns the task.
    async fn report_progress(&self, record: &TaskRecord, progress: &Progress) {
        let mut reported = record.progress;
        loop {
            tokio::time::sleep(PROGRESS_EVERY).await;
            let now = progress.get();
            if now <= reported {
                continue;
            }
            let deadline = self.tasks.inner.clock.deadline(PROGRESS_EVERY);
            let raise = |record: &mut TaskRecord| record.progress = record.progress.max(now);
            let change = self
                .tasks
                .change_owned(&self.service, record, deadline, raise);
            match change.await {
                Ok(Some(())) => reported = now,
                Ok(None) => return,
                // The next round retries the write.
                Err(_) => {}
            }
        }
    }

    /// Records how the attempt ended.
    async fn end(
        &self,
        record: &TaskRecord,
        outcome: Result<TaskOutput, Stop>,
    ) -> Result<(), TaskError> {
        let (done, fault) = match outcome {
            Ok(done) => (done, None),
            Err(Stop::Failed(fault)) => (TaskOutput::default(), Some(fault)),
            Err(Stop::Rests) => return self.pause_task(record).await,
            Err(Stop::Later(pause)) => return self.defer(record, pause).await,
            Err(Stop::Lost) => return Ok(()),
        };
        let packed = insist!(self.tasks, deadline => self.tasks.pack_files(
            &self.service,
            record,
            &done,
            deadline,
        ));
        let (files, fault) = match packed {
            Ok(files) => (files, fault),
            // The files are too large or entry storage is full, so a retry would fail too.
            Err(error) => {
                let fault = Fault::new(error.code(), error.to_string());
                (Vec::new(), Some(fault))
            }
        };
        let now_ms = self.tasks.now_ms();
        let end = |record: &mut TaskRecord| {
            record.ended_ms = Some(now_ms);
            record.error.clone_from(&fault);
            record.status = Status::Failed;
            if fault.is_none() {
                record.status = Status::Completed;
                record.progress = 1.0;
                record.result.clone_from(&done.result);
                record.files.clone_from(&files);
            }
            record.clone()
        };
        let ended = insist!(self.tasks, deadline => self.tasks.change_owned(&self.service, record, deadline, end));
        match ended? {
            Some(record) => self.finalize(&record).await,
            None => Ok(()),
        }
    }

    /// Finalizes the ended task, or defers that to a later poll if it fails.
    async fn finalize(&self, record: &TaskRecord) -> Result<(), TaskError> {
        let service = &self.service;
        let finalized = insist!(self.tasks, deadline => {
            let finalize = self.tasks.finalize(service, record, deadline).boxed();
            record.ordered_by.resume(finalize).instrument(log::span(service, record))
        });
        let Err(error) = finalized else {
            return Ok(());
        };
        // Each claim since the task ended was one try.
        let tries = self.row.attempt.saturating_sub(record.attempt) + 1;
        let task = self.row.id;
        let code = error.code();
        if tries < FINALIZE_TRIES_MAX {
            tracing::warn!(service, %task, code, tries, "could not queue a task's notification; will retry");
            let pause = self.tasks.inner.poll_interval;
            return insist!(self.tasks, deadline => self.tasks.defer(service, self.me, task, pause, deadline));
        }
        tracing::error!(service, %task, code, tries, "dropped a task's notification: it could not be stored");
        metrics::counter!(UNREPORTED, "service" => service.clone()).increment(1);
        insist!(self.tasks, deadline => self.tasks.remove_from_index(service, task, deadline))
    }

    /// Marks the task as paused, and releases the claim until it is resumed.
    async fn pause_task(&self, record: &TaskRecord) -> Result<(), TaskError> {
        let set_paused = |record: &mut TaskRecord| record.status = Status::Paused;
        let service = &self.service;
        insist!(self.tasks, deadline => async {
            self.tasks.change_owned(service, record, deadline, set_paused).await?;
            self.tasks.release(service, self.me, Some(self.row.id), deadline).await
        })
    }

    /// Defers the task: it is queued again and uses no runner capacity until the pause is over.
    async fn defer(&self, record: &TaskRecord, pause: Duration) -> Result<(), TaskError> {
        let wait = |record: &mut TaskRecord| {
            if record.status == Status::Running {
                record.status = Status::Queued;
            }
        };
        let service = &self.service;
        insist!(self.tasks, deadline => async {
            self.tasks.change_owned(service, record, deadline, wait).await?;
            self.tasks.defer(service, self.me, self.row.id, pause, deadline).await
        })
    }
}

fn interrupted() -> Fault {
    let detail = "the node that ran the task was lost, and the task must not be started twice";
    let hint = "check what the task already did, then create a new one";
    Fault::new("task_interrupted", detail).hint(hint)
}

fn gave_up() -> Fault {
    let detail = format!("{DEATHS_MAX} nodes were lost while running the task");
    let hint = "find the cause in those nodes' logs, fix it, then create the task again";
    Fault::new("task_given_up", detail).hint(hint)
}
