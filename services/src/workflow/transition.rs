//! Applies one event to a run.

mod advance;
mod join;
mod repeat;
mod scope;

use std::collections::{BTreeSet, VecDeque};

use minijinja::value::Value as Jinja;
use serde_json::Value;

pub(super) use self::scope::{sizes, variables};
use super::expression;
use super::run::{
    Branch, Effect, Event, Frame, OUTPUTS_BYTES_MAX, Record, Run, RunError, Status, Wait,
};

/// Longest wait before an attempt, in milliseconds. The first retry waits a second, each further one twice as long.
const BACKOFF_MS_MAX: u64 = 60_000;
/// The limit on the cost of all expressions evaluated for one event, as [`expression::effort`] counts it. It is a few CPU seconds
/// at worst, and allows a thousand 32-byte expressions that each refer to an output of the largest size.
pub(super) const EFFORT_MAX: usize = 1 << 31;
/// The length limit of a step's stored failure reason, in characters.
const REASON_CHARACTERS_MAX: usize = 500;

/// The state of applying one event to a run.
pub(super) struct Transition<'r> {
    run: &'r mut Run,
    now_ms: u64,
    effects: Vec<Effect>,
    /// The cached expression scope, without loop variables, and the sizes of its values. Outputs change at most once per event,
    /// before any evaluation.
    scope: Option<(Jinja, expression::Sizes)>,
    /// The cost of the expressions evaluated so far.
    effort: usize,
}

impl<'r> Transition<'r> {
    pub(super) fn new(run: &'r mut Run, now_ms: u64) -> Self {
        Self {
            run,
            now_ms,
            effects: Vec::new(),
            scope: None,
            effort: 0,
        }
    }

    /// Applies the event, and advances the run as far as possible.
    pub(super) fn apply(&mut self, event: Event) {
        let done = self.event(event).and_then(|()| {
            // A paused run completes when its last step ends.
            if self.run.status == Status::Paused && self.run.remaining_steps().is_empty() {
                self.run.status = Status::Running;
            }
            self.advance()
        });
        if let Err(failure) = done {
            self.run.error = Some(failure);
            self.end(Status::Failed);
        }
    }

    /// Updates the run's progress and returns the effects.
    pub(super) fn finish(self) -> Vec<Effect> {
        let run = self.run;
        if !matches!(
            run.status,
            Status::Failed | Status::Cancelled | Status::Pending
        ) {
            let settled = run.workflow.len() - run.remaining_steps().len();
            assert!(settled >= run.settled, "progress never falls");
            run.settled = settled;
        }
        self.effects
    }

    fn event(&mut self, event: Event) -> Result<(), RunError> {
        match event {
            Event::Begin => self.begin_run(),
            Event::Finished { ticket, output } => self.finished(ticket, output)?,
            Event::Failed {
                ticket,
                reason,
                may_retry,
            } => {
                if let Some(id) = self.branch_of(ticket) {
                    self.failed(id, "step_failed", &reason, may_retry)?;
                }
            }
            Event::Tick => self.time_out()?,
            Event::Pause => {
                if self.run.status == Status::Running {
                    self.run.status = Status::Paused;
                }
            }
            Event::Resume => {
                if self.run.status == Status::Paused {
                    self.run.status = Status::Running;
                }
            }
            Event::Cancel => self.end(Status::Cancelled),
            Event::Adopt => {
                for branch in self.run.branches.values_mut() {
                    if let Wait::Step { step, attempt, .. } = &branch.wait {
                        branch.wait = Wait::Retry {
                            step: step.clone(),
                            attempt: *attempt,
                            at_ms: self.now_ms,
                        };
                    }
                }
            }
        }
        Ok(())
    }

    fn begin_run(&mut self) {
        let first = self.run.workflow.first().map(str::to_owned);
        if self.run.status == Status::Pending {
            self.run.status = Status::Running;
            self.spawn(None, first.into_iter().collect());
        }
    }

    fn spawn(&mut self, parent: Option<u32>, steps: VecDeque<String>) {
        let branch = Branch {
            parent,
            frames: vec![Frame::Queue(steps)],
            wait: Wait::Turn,
        };
        self.run.branches.insert(self.run.next_branch, branch);
        self.run.next_branch += 1;
    }

    fn branch_of(&self, wanted: u64) -> Option<u32> {
        let mut branches = self.run.branches.iter();
        branches.find_map(|(id, branch)| {
            matches!(branch.wait, Wait::Step { ticket, .. } if ticket == wanted).then_some(*id)
        })
    }

    fn record(&mut self, step: &str) -> &mut Record {
        self.run.records.entry(step.to_owned()).or_default()
    }

    fn finished(&mut self, ticket: u64, output: Value) -> Result<(), RunError> {
        let Some(id) = self.branch_of(ticket) else {
            return Ok(());
        };
        let Some(Wait::Step { step, .. }) =
            self.run.branches.get(&id).map(|branch| branch.wait.clone())
        else {
            return Ok(());
        };
        let too_large = |detail| RunError::new("outputs_too_large", &step, detail);
        let output = expression::bounded(output).map_err(|error| too_large(error.to_string()))?;
        self.run.outputs_bytes += expression::json_bytes(&output);
        if let Some(before) = self.run.outputs.insert(step.clone(), output) {
            self.run.note_replaced(&step, &before);
            if self.run.workflow.collected.contains(&step) {
                let earlier = self.run.earlier_outputs.entry(step.clone());
                earlier.or_default().push(before);
            } else {
                self.run.outputs_bytes -= expression::json_bytes(&before);
            }
        }
        self.run.carried.remove(&step);
        if self.run.outputs_bytes > OUTPUTS_BYTES_MAX {
            return Err(too_large(format!(
                "the outputs total {} bytes",
                self.run.outputs_bytes
            )));
        }
        self.close(id, &step);
        Ok(())
    }

    /// Records that a step succeeded, and queues its successors.
    fn close(&mut self, id: u32, step: &str) {
        let now_ms = self.now_ms;
        self.record(step).ended_ms = Some(now_ms);
        self.follow(id, step);
    }

    /// Queues a step's successors.
    fn follow(&mut self, id: u32, step: &str) {
        let next = self
            .run
            .workflow
            .step(step)
            .map(|(source, _)| source.next_steps.clone());
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.wait = Wait::Turn;
            branch
                .frames
                .push(Frame::Queue(next.unwrap_or_default().into()));
        }
    }

    /// Handles a failed attempt: schedules a retry, or fails the run.
    fn failed(
        &mut self,
        id: u32,
        code: &'static str,
        reason: &str,
        may_retry: bool,
    ) -> Result<(), RunError> {
        let Some(Wait::Step { step, attempt, .. }) =
            self.run.branches.get(&id).map(|branch| branch.wait.clone())
        else {
            return Ok(());
        };
        let reason: String = reason.chars().take(REASON_CHARACTERS_MAX).collect();
        let retries = self
            .run
            .workflow
            .step(&step)
            .map_or(0, |(source, _)| source.max_retries);
        let record = self.record(&step);
        record.failures += 1;
        record.error = Some(reason.clone());
        let wait_ms = (1000_u64 << (attempt - 1).min(16)).min(BACKOFF_MS_MAX);
        let at_ms = self.now_ms.saturating_add(wait_ms);
        match self.run.branches.get_mut(&id) {
            Some(branch) if may_retry && attempt <= retries => {
                branch.wait = Wait::Retry {
                    step,
                    attempt: attempt + 1,
                    at_ms,
                };
                Ok(())
            }
            // This attempt has already ended, so only the others need to be stopped.
            Some(branch) => {
                branch.wait = Wait::Turn;
                Err(RunError::new(code, &step, reason))
            }
            None => Ok(()),
        }
    }

    fn time_out(&mut self) -> Result<(), RunError> {
        let late: Vec<(u32, u64)> = self
            .run
            .branches
            .iter()
            .filter_map(|(id, branch)| match branch.wait {
                Wait::Step {
                    ticket,
                    deadline_ms,
                    ..
                } if deadline_ms <= self.now_ms => Some((*id, ticket)),
                _ => None,
            })
            .collect();
        for (id, ticket) in late {
            self.effects.push(Effect::Stop { ticket });
            self.failed(
                id,
                "step_timed_out",
                "the step took longer than its timeout",
                true,
            )?;
        }
        Ok(())
    }

    fn end(&mut self, status: Status) {
        // Attempts started by this same event are withdrawn instead of stopped.
        let mut running: BTreeSet<u64> = self
            .run
            .at_work()
            .into_iter()
            .map(|(ticket, _)| ticket)
            .collect();
        self.effects.retain(|effect| match effect {
            Effect::Start(start) => !running.remove(&start.ticket),
            _ => true,
        });
        self.effects
            .extend(running.into_iter().map(|ticket| Effect::Stop { ticket }));
        self.effects.push(Effect::Ended { status });
        self.run.branches.clear();
        self.run.joining.clear();
        self.run.status = status;
    }
}
