//! One attempt at a task: marks it as started, runs the work, and records the outcome.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::Incarnation;

use super::Tasks;
use super::board::Row;
use super::card::{Card, Fault, Status};
use super::commit::insist;
use super::error::TaskError;
use super::work::{Done, Job, Progress, Stop};

/// How often the progress of a running task is written, if it moved.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The pause before a task is begun again that its store refuses to change.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// How often what follows from an end is tried, a look apart, before the task goes off the board without it. A store that does not answer
/// has a minute each time, so that only one that refuses for good loses an end, and then the place is another task's.
pub(super) const SETTLE_TRIES_MAX: u32 = 5;
/// So many nodes may die over a task before it is given up: it may be what kills them.
const DEATHS_MAX: u32 = 3;

/// Counter: tasks that went off the board though their end could not be told. Labels: `service`.
const UNTOLD: &str = "ultrakv_tasks_untold_total";

/// The outcome of starting an attempt.
enum StartOutcome {
    /// The work can begin.
    Yes(Box<Card>),
    /// The task is over, and is to be settled.
    Over(Box<Card>),
    /// Somebody else has it by now.
    Lost,
}

/// An attempt at a task that this life has claimed.
pub(super) struct Attempt {
    pub(super) tasks: Tasks,
    pub(super) me: Incarnation,
    pub(super) service: String,
    pub(super) row: Row,
    pub(super) paused: watch::Receiver<bool>,
}

impl Attempt {
    /// Makes the attempt. When this returns early for want of a store, the claim stands and the next look begins again.
    pub(super) async fn make(self) {
        if let Err(error) = self.try_make().await {
            tracing::warn!(task = %self.row.id, code = error.code(), "a task is waiting for the task store");
            // The next look begins it again, and that is as soon as this returns.
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }

    async fn try_make(&self) -> Result<(), TaskError> {
        let card = match insist!(self.tasks, deadline => self.begin(deadline)) {
            Ok(StartOutcome::Yes(card)) => *card,
            Ok(StartOutcome::Over(card)) => return self.settle(&card).await,
            Ok(StartOutcome::Lost) => return Ok(()),
            Err(TaskError::Missing) => {
                let id = self.row.id;
                return insist!(self.tasks, deadline => self.tasks.take_off(&self.service, id, deadline));
            }
            Err(error) => return Err(error),
        };
        let progress = Progress::default();
        progress.raise(card.progress);
        let outcome = tokio::select! {
            outcome = card.ordered_by.resume(self.work(&card, progress.clone()).boxed()) => outcome,
            () = self.tell(&card, &progress) => Err(Stop::Lost),
        };
        self.end(&card, outcome).await
    }

    /// Puts this attempt into the card, unless a newer one is there.
    async fn begin(&self, deadline: Deadline) -> Result<StartOutcome, TaskError> {
        let (row, me, now_ms) = (&self.row, self.me, self.tasks.now_ms());
        let mut is_newer = false;
        let card = self
            .tasks
            .change_card(&self.service, row.id, deadline, |card| {
                is_newer = card.attempt > row.attempt;
                if card.status.has_ended() || is_newer {
                    return Ok(false);
                }
                // Who stops in good order does not leave a task running.
                let died = card.status == Status::Running && card.runner != Some(me);
                card.deaths += u32::from(died);
                card.attempt = row.attempt;
                card.runner = Some(me);
                card.status = Status::Running;
                let fault = if card.is_once && died {
                    Some(interrupted())
                } else {
                    (card.deaths >= DEATHS_MAX).then(gave_up)
                };
                if fault.is_some() {
                    card.status = Status::Failed;
                    card.ended_ms = Some(now_ms);
                    card.error = fault;
                } else {
                    card.began_ms = card.began_ms.or(Some(now_ms));
                }
                Ok(true)
            });
        let card = Box::new(card.await?);
        Ok(match card.status {
            status if status.has_ended() => StartOutcome::Over(card),
            _ if is_newer => StartOutcome::Lost,
            _ => StartOutcome::Yes(card),
        })
    }

    async fn work(&self, card: &Card, progress: Progress) -> Result<Done, Stop> {
        let Some(work) = self.tasks.work(&card.kind) else {
            let detail = format!("this node does not support tasks of kind `{}`", card.kind);
            let hint = "run the same version on all nodes";
            return Err(Fault::new("task_kind_unknown", detail, hint).into());
        };
        let read = insist!(self.tasks, deadline => async {
            let input = self.tasks.input(&self.service, card, deadline).await?;
            let saved = self.tasks.saved(&self.service, card, deadline).await?;
            Ok((input, saved))
        });
        let (input, saved) = match read {
            Ok(read) => read,
            Err(error @ TaskError::Unreadable) => {
                return Err(Fault::new(error.code(), error.to_string(), error.hint()).into());
            }
            Err(_) => return Err(Stop::Lost),
        };
        let job = Job {
            service: self.service.clone(),
            card: card.clone(),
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
            Err(Fault::new("task_broke_off", detail, hint).into())
        })
    }

    /// Writes progress now and then; returns when the task is no longer ours.
    async fn tell(&self, card: &Card, progress: &Progress) {
        let mut told = card.progress;
        loop {
            tokio::time::sleep(PROGRESS_EVERY).await;
            let now = progress.get();
            if now <= told {
                continue;
            }
            let deadline = self.tasks.inner.clock.deadline(PROGRESS_EVERY);
            let raise = |card: &mut Card| card.progress = card.progress.max(now);
            let change = self.tasks.change_mine(&self.service, card, deadline, raise);
            match change.await {
                Ok(Some(())) => told = now,
                Ok(None) => return,
                // It is told the next time.
                Err(_) => {}
            }
        }
    }

    /// Writes down how the attempt ended.
    async fn end(&self, card: &Card, outcome: Result<Done, Stop>) -> Result<(), TaskError> {
        let (done, fault) = match outcome {
            Ok(done) => (done, None),
            Err(Stop::Failed(fault)) => (Done::default(), Some(fault)),
            Err(Stop::Rests) => return self.rest(card).await,
            Err(Stop::Later(pause)) => return self.put_off(card, pause).await,
            Err(Stop::Lost) => return Ok(()),
        };
        let packed = insist!(self.tasks, deadline => self.tasks.pack_files(
            &self.service,
            card,
            done.files.clone(),
            deadline,
        ));
        let (files, fault) = match packed {
            Ok(files) => (files, fault),
            // Too large, or no room for entries: it will not fit the next time either.
            Err(error) => {
                let fault = Fault::new(error.code(), error.to_string(), error.hint());
                (Vec::new(), Some(fault))
            }
        };
        let now_ms = self.tasks.now_ms();
        let end = |card: &mut Card| {
            card.ended_ms = Some(now_ms);
            card.error.clone_from(&fault);
            card.status = Status::Failed;
            if fault.is_none() {
                card.status = Status::Completed;
                card.progress = 1.0;
                card.result.clone_from(&done.result);
                card.files.clone_from(&files);
            }
            card.clone()
        };
        let ended = insist!(self.tasks, deadline => self.tasks.change_mine(&self.service, card, deadline, end));
        match ended? {
            Some(card) => self.settle(&card).await,
            None => Ok(()),
        }
    }

    /// Does what follows from the task's end, now or a few looks later.
    async fn settle(&self, card: &Card) -> Result<(), TaskError> {
        let service = &self.service;
        let settled = insist!(self.tasks, deadline => card.ordered_by.resume(self.tasks.settle(service, card, deadline).boxed()));
        let Err(error) = settled else {
            return Ok(());
        };
        // Each claim since the end was a try.
        let tries = self.row.attempt.saturating_sub(card.attempt) + 1;
        let (task, code) = (self.row.id, error.code());
        if tries < SETTLE_TRIES_MAX {
            tracing::warn!(service, %task, code, tries, "could not queue a task's notification; will retry");
            let claim = (self.me, task);
            let pause = self.tasks.inner.look_every;
            return insist!(self.tasks, deadline => self.tasks.put_off(service, claim, pause, deadline));
        }
        tracing::error!(service, %task, code, tries, "dropped a task's notification: it could not be stored");
        metrics::counter!(UNTOLD, "service" => service.clone()).increment(1);
        insist!(self.tasks, deadline => self.tasks.take_off(service, task, deadline))
    }

    /// The task rests: it is nobody's until it goes on.
    async fn rest(&self, card: &Card) -> Result<(), TaskError> {
        let rest = |card: &mut Card| card.status = Status::Paused;
        let (service, claim) = (&self.service, (self.me, Some(self.row.id)));
        insist!(self.tasks, deadline => async {
            self.tasks.change_mine(service, card, deadline, rest).await?;
            self.tasks.release(service, claim, deadline).await
        })
    }

    /// The task waits for somebody else: it takes no place until its time has come.
    async fn put_off(&self, card: &Card, pause: Duration) -> Result<(), TaskError> {
        let wait = |card: &mut Card| {
            if card.status == Status::Running {
                card.status = Status::Queued;
            }
        };
        let (service, claim) = (&self.service, (self.me, self.row.id));
        insist!(self.tasks, deadline => async {
            self.tasks.change_mine(service, card, deadline, wait).await?;
            self.tasks.put_off(service, claim, pause, deadline).await
        })
    }
}

fn interrupted() -> Fault {
    let detail = "the node that ran the task was lost, and the task must not be started twice";
    let hint = "check what the task already did, then create a new one";
    Fault::new("task_interrupted", detail, hint)
}

fn gave_up() -> Fault {
    let detail = format!("{DEATHS_MAX} nodes were lost while running the task");
    let hint = "find the cause in those nodes' logs, fix it, then create the task again";
    Fault::new("task_given_up", detail, hint)
}
