//! The state of one workflow run: its finished, running and pending steps.
//!
//! A run is a single value with its workflow, outputs and concurrent branches (*strands*). It can be serialized after any event
//! and resumed on another node with the same behaviour. That node first sends [`Event::Adopt`], because the steps that were
//! running are lost. A step may therefore execute more than once; tickets distinguish its attempts, and late results are ignored.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::check::{StepType, Workflow};
use super::definition::StepSource;
use super::expression::ExpressionError;
use super::transition::Transition;

/// The maximum number of steps that a run starts, including loop iterations. It guarantees termination.
pub(crate) const EXECUTIONS_MAX: u32 = 5000;
/// The maximum number of concurrent branches.
pub(crate) const BRANCHES_MAX: usize = 64;
/// The limit on all outputs together, in bytes of JSON, since a run is stored as one entry.
pub(crate) const OUTPUTS_BYTES_MAX: usize = 1 << 20;

/// The status of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The workflow run has not started.
    Pending,
    /// The workflow run is active: steps start as they become ready.
    Running,
    /// The workflow run is paused: no step starts, but running ones may finish.
    Paused,
    /// All steps of the workflow run are done.
    Completed,
    /// A step failed permanently, or the run exceeded a limit.
    Failed,
    /// The workflow run was cancelled.
    Cancelled,
}

impl Status {
    /// Whether the status is final.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

/// An input to a run's state machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// Starts the run.
    Begin,
    /// An attempt at a workflow step succeeded.
    Finished {
        /// The id of the step attempt that succeeded.
        ticket: u64,
        /// The step's output.
        output: Value,
    },
    /// A step's attempt failed.
    Failed {
        /// The id of the step attempt that failed.
        ticket: u64,
        /// A human-readable reason why the step's attempt failed.
        reason: String,
        /// Whether a retry of the failed step may succeed.
        may_retry: bool,
    },
    /// Advances time: attempts past their deadline fail, and retries that are due start.
    Tick,
    /// Stops starting new steps.
    Pause,
    /// Resumes a paused run.
    Resume,
    /// Cancels the run.
    Cancel,
    /// A new executor has taken over. Running attempts are lost, and restart without counting as failures.
    Adopt,
}

/// An action for the executor.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// Start an attempt of a step.
    Start(Box<Start>),
    /// Abandon an attempt; its result will be ignored.
    Stop {
        /// The id of the step attempt to abandon.
        ticket: u64,
    },
    /// The run has ended.
    Ended {
        /// The final status of the workflow run.
        status: Status,
    },
}

/// An attempt for the executor to start.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Start {
    /// The attempt's id, under which its result is reported.
    pub ticket: u64,
    /// The name of the step to attempt.
    pub step: String,
    /// The step's type. It is never a control-flow type.
    pub step_type: StepType,
    /// The agent that performs the step.
    pub agent_type: Option<String>,
    /// The parameters, with expressions resolved.
    pub parameters: Map<String, Value>,
    /// The number of the attempt at the step; 1 for the first.
    pub attempt: u32,
    /// When the attempt times out, in milliseconds on the clock passed to [`Run::handle`].
    pub deadline_ms: u64,
}

/// Why a run failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunError {
    /// A stable, machine-readable code.
    pub code: Cow<'static, str>,
    /// The name of the step at which the run failed; empty for a fault of its inputs.
    pub step: String,
    /// A human-readable reason why the workflow run failed.
    pub detail: String,
}

impl RunError {
    pub(super) fn new(code: &'static str, step: &str, detail: String) -> Self {
        Self {
            code: code.into(),
            step: step.to_owned(),
            detail,
        }
    }

    pub(super) fn of_expression(step: &StepSource, error: &ExpressionError) -> Self {
        Self::new("expression_failed", &step.name, error.to_string())
    }

    /// A loop has reached its limit, and is not done.
    pub(super) fn of_loop(step: &StepSource, rounds: u64) -> Self {
        let detail = match step.conditions.first() {
            Some(condition) => {
                let expression = condition.expression();
                format!("`{expression:.80}` still holds after {rounds} iterations")
            }
            None => "the loop has neither conditions nor `max_iterations`".to_owned(),
        };
        Self::new("loop_unfinished", &step.name, detail)
    }

    pub(super) fn too_wide(step: &str) -> Self {
        let detail = format!("more than {BRANCHES_MAX} steps would run concurrently");
        Self::new("run_too_wide", step, detail)
    }

    pub(super) fn too_long(step: &str) -> Self {
        let detail = format!("the run needs more than {EXECUTIONS_MAX} steps");
        Self::new("run_too_long", step, detail)
    }
}

/// The execution history of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// How often the step started, not counting retries.
    pub runs: u32,
    /// How often the step was skipped because its conditions did not hold.
    pub skips: u32,
    /// The number of the step's attempts that failed.
    pub failures: u32,
    /// When the step last began, in milliseconds.
    pub began_ms: Option<u64>,
    /// When the step last succeeded, in milliseconds.
    pub ended_ms: Option<u64>,
    /// The reason for the step's most recent failure.
    pub error: Option<String>,
}

/// A branch of execution, whose steps run in order. A run has one, plus one for each step nested in a running `parallel` step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Branch {
    /// The parent execution branch, which waits for this branch to finish.
    pub(super) parent: Option<u32>,
    /// The stack of pending work; the last frame is next.
    pub(super) frames: Vec<Frame>,
    pub(super) wait: Wait,
}

/// Pending work on a branch's stack.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// Steps to run in order.
    Queue(VecDeque<String>),
    /// A loop between two iterations.
    Loop { step: String, round: u64 },
    /// The end of a sequence.
    Close { step: String },
}

/// The running iteration of a loop, as the loop's branch and the place of its frame; `None` outside all loops.
pub(super) type Iteration = Option<(u32, usize)>;

/// The wait state of a branch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Wait {
    /// The execution branch is ready to advance.
    Turn,
    /// The execution branch is waiting for a step's attempt to end.
    Step {
        step: String,
        ticket: u64,
        attempt: u32,
        deadline_ms: u64,
    },
    /// Waiting until a step's next attempt is due.
    Retry {
        step: String,
        attempt: u32,
        at_ms: u64,
    },
    /// Waiting for `open` child branches to finish.
    Join { step: String, open: usize },
}

/// One run of a workflow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub(super) workflow: Workflow,
    pub(super) status: Status,
    pub(super) variables: Map<String, Value>,
    pub(super) outputs: BTreeMap<String, Value>,
    pub(super) outputs_bytes: usize,
    pub(super) records: BTreeMap<String, Record>,
    #[serde(rename = "strands")]
    pub(super) branches: BTreeMap<u32, Branch>,
    #[serde(rename = "next_strand")]
    pub(super) next_branch: u32,
    pub(super) next_ticket: u64,
    pub(super) executions: u32,
    pub(super) settled: usize,
    pub(super) error: Option<RunError>,
    /// The joining steps that a branch has reached, and that wait for the others.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) joining: BTreeSet<(Iteration, String)>,
    /// Each step that a run of 0.3.0 began with an undefined value, with that value's name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) undefined: BTreeSet<(String, String)>,
    /// Each step that had a warning in an earlier iteration, with that warning.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) replaced_warnings: BTreeSet<(String, String)>,
    /// Each doubt on which a run of 0.3.0 acted: its kind, its step and its subject.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) doubts: Vec<(String, String, String)>,
    /// The outputs before the most recent one, of the steps whose `outputs` are read. They count in `outputs_bytes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) earlier_outputs: BTreeMap<String, Vec<Value>>,
    /// The steps of running loops whose output is from an earlier iteration.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) carried: BTreeSet<String>,
}

impl Run {
    /// Creates a pending run. `inputs` override the workflow's variables of the same name.
    ///
    /// # Errors
    /// [`InputsTooLarge`] if the inputs exceed 64 KiB.
    pub fn new(workflow: Workflow, inputs: Map<String, Value>) -> Result<Self, InputsTooLarge> {
        let Ok(Value::Object(inputs)) = super::expression::bounded(Value::Object(inputs)) else {
            return Err(InputsTooLarge);
        };
        Ok(Self::with_inputs(workflow, inputs))
    }

    pub(super) fn with_inputs(workflow: Workflow, inputs: Map<String, Value>) -> Self {
        let mut variables = workflow.definition().variables.clone();
        variables.extend(inputs);
        Self {
            workflow,
            status: Status::Pending,
            variables,
            outputs: BTreeMap::new(),
            outputs_bytes: 0,
            records: BTreeMap::new(),
            branches: BTreeMap::new(),
            next_branch: 0,
            next_ticket: 1,
            executions: 0,
            settled: 0,
            error: None,
            joining: BTreeSet::new(),
            undefined: BTreeSet::new(),
            replaced_warnings: BTreeSet::new(),
            doubts: Vec::new(),
            earlier_outputs: BTreeMap::new(),
            carried: BTreeSet::new(),
        }
    }

    /// Applies an event and returns the effects to execute. Events that do not apply in the current state are ignored.
    pub fn handle(&mut self, event: Event, now_ms: u64) -> Vec<Effect> {
        if self.status.has_ended() {
            return Vec::new();
        }
        let mut transition = Transition::new(self, now_ms);
        transition.apply(event);
        transition.finish()
    }

    /// The run's status.
    #[must_use]
    pub const fn status(&self) -> Status {
        self.status
    }

    /// Why the workflow run failed.
    #[must_use]
    pub const fn error(&self) -> Option<&RunError> {
        self.error.as_ref()
    }

    /// The workflow that the run executes.
    #[must_use]
    pub const fn workflow(&self) -> &Workflow {
        &self.workflow
    }

    /// Each step's most recent output.
    #[must_use]
    pub const fn outputs(&self) -> &BTreeMap<String, Value> {
        &self.outputs
    }

    /// The history of each step that started or was skipped.
    #[must_use]
    pub const fn records(&self) -> &BTreeMap<String, Record> {
        &self.records
    }

    /// The share of steps that are done or can no longer run, 0..1. It never decreases, is 1 only when the run has completed, and
    /// stops changing when the run fails or is cancelled.
    #[must_use]
    pub fn progress(&self) -> f64 {
        let real = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
        real(self.settled) / real(self.workflow.len().max(1))
    }

    /// When [`Event::Tick`] is next due, in milliseconds; `None` if no timer is pending.
    #[must_use]
    pub fn next_wake_ms(&self) -> Option<u64> {
        let waits = self
            .branches
            .values()
            .filter_map(|branch| match &branch.wait {
                Wait::Step { deadline_ms, .. } => Some(*deadline_ms),
                Wait::Retry { at_ms, .. } if self.status == Status::Running => Some(*at_ms),
                _ => None,
            });
        waits.min()
    }

    /// The id and the step name of each running attempt.
    #[must_use]
    pub fn at_work(&self) -> Vec<(u64, &str)> {
        let waits = self
            .branches
            .values()
            .filter_map(|branch| match &branch.wait {
                Wait::Step { ticket, step, .. } => Some((*ticket, step.as_str())),
                _ => None,
            });
        waits.collect()
    }

    /// The steps that are running or may still run.
    pub(super) fn remaining_steps(&self) -> BTreeSet<&str> {
        let joining = self.joining.iter();
        let mut found =
            BTreeSet::from_iter(joining.flat_map(|(_, step)| self.workflow.reach(step)));
        for branch in self.branches.values() {
            match &branch.wait {
                Wait::Turn => {}
                Wait::Step { step, .. } | Wait::Retry { step, .. } | Wait::Join { step, .. } => {
                    self.after(step, &mut found);
                }
            }
            for frame in &branch.frames {
                match frame {
                    Frame::Queue(steps) => steps
                        .iter()
                        .for_each(|step| found.extend(self.workflow.reach(step))),
                    Frame::Loop { step, .. } => found.extend(self.workflow.reach(step)),
                    Frame::Close { step } => self.after(step, &mut found),
                }
            }
        }
        found
    }

    /// Adds an unfinished step and all its successors, without its nested steps.
    fn after<'a>(&'a self, step: &str, found: &mut BTreeSet<&'a str>) {
        if let Some((source, _)) = self.workflow.step(step) {
            found.insert(&source.name);
            source
                .next_steps
                .iter()
                .for_each(|next| found.extend(self.workflow.reach(next)));
        }
    }
}

/// A run's inputs exceed 64 KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the inputs have more than 65536 bytes")]
pub struct InputsTooLarge;

impl InputsTooLarge {
    /// A stable, machine-readable error code.
    #[must_use]
    pub const fn code(self) -> &'static str {
        "workflow_inputs_too_large"
    }
}
