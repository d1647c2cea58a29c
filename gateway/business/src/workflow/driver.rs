//! The workflow driver: advances one run, event by event.
//!
//! The run is saved after every event and before the resulting steps start. A node that takes over after a crash therefore knows
//! every step that may have run.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinError, JoinSet, spawn_blocking};
use ultrakv_actors::clock::{Clock, Deadline, Now};
use ultrakv_base::errors;
use ultrakv_cluster::trace;
use ultrakv_gateway_core::auth::Payer;
use ultrakv_gateway_core::edge::spans::{self, RequestSpan};
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::workflow::{Effect, Event, Run, Start, Status, Workflow};

use super::step::{StepContext, StepFailure, Steps, may_repeat};
use crate::task::{Fault, Job, Stop, TaskError, TaskOutput, Work};

/// The task kind of workflow runs.
pub const WORKFLOW: &str = "workflow";
/// The longest sleep between two rounds of a workflow run's event loop; waking earlier than needed changes nothing.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The request for a workflow run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The validated workflow to run.
    pub workflow: Workflow,
    /// Values that override the workflow's variables.
    #[serde(default)]
    pub inputs: Map<String, Value>,
    /// The system prompt, with which every document's prompt begins.
    #[serde(default)]
    pub system: Option<String>,
    /// Whether agents respond in Spanish.
    #[serde(default)]
    pub in_spanish: bool,
    /// The caller whose quotas are charged for the computed tokens.
    #[serde(default)]
    pub payer: Option<Payer>,
}

/// The options that an [`Order`] has no field for. They are stored in the same object.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunOptions {
    /// Whether the caller prefers English. Without a preference, each step writes in the language of its inputs.
    pub(crate) in_english: bool,
    #[serde(flatten, with = "crate::task::stored_cache")]
    pub(crate) cache: CacheControl,
}

/// A workflow's task input.
#[derive(Serialize)]
pub(crate) struct StoredOrder {
    #[serde(flatten)]
    pub(crate) order: Order,
    #[serde(flatten)]
    pub(crate) options: RunOptions,
}

/// Runs workflows.
#[derive(Clone)]
pub struct Workflows {
    steps: Steps,
    clock: Clock,
    /// The permit for the one blocking thread that all workflow runs share. Callers write the expressions, so a round may take seconds and
    /// must not run on the threads that serve requests.
    thread: Arc<Semaphore>,
}

impl Workflows {
    /// Creates a workflow runner that executes steps with `steps`.
    #[must_use]
    pub fn new(steps: Steps, clock: Clock) -> Self {
        Self {
            steps,
            clock,
            thread: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Work for Workflows {
    fn kind(&self) -> &'static str {
        WORKFLOW
    }

    fn can_rest(&self) -> bool {
        true
    }

    fn is_kept(&self) -> bool {
        true
    }

    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        let workflows = self.clone();
        async move { Driver::new(job, workflows)?.drive().await }.boxed()
    }
}

/// Decodes a workflow run from its saved checkpoint.
///
/// # Errors
/// When it was written by another version.
pub fn run_of(saved: &[u8]) -> Result<Run, TaskError> {
    serde_json::from_slice(saved).map_err(|error| {
        tracing::error!(code = "task_unreadable", %error, "a workflow run cannot be read");
        TaskError::Unreadable
    })
}

/// The ticket number of an attempt at a workflow step, and the attempt's output or failure.
type Finished = (u64, Result<Value, StepFailure>);

struct Driver {
    job: Job,
    steps: Steps,
    context: StepContext,
    run: Run,
    /// The events that start or resume the run.
    first: Vec<Event>,
    running: JoinSet<Finished>,
    attempts: BTreeMap<u64, AbortHandle>,
    clock: Clock,
    thread: Arc<Semaphore>,
    began: (Now, u64),
}

impl Driver {
    fn new(job: Job, workflows: Workflows) -> Result<Self, Stop> {
        let Workflows {
            steps,
            clock,
            thread,
        } = workflows;
        let order: Order = job.order()?;
        let options: RunOptions = job.order()?;
        let english = options.in_english.then_some(OutputLanguage::English);
        let (run, first) = match &job.saved {
            None => {
                let run = Run::new(order.workflow, order.inputs);
                let run = run.map_err(|error| Fault::new(error.code(), error.to_string()))?;
                (run, vec![Event::Begin])
            }
            Some(saved) => {
                let run = run_of(saved);
                let run = run.map_err(|error| Fault::new(error.code(), error.to_string()))?;
                let first = adoption(&run);
                (run, first)
            }
        };
        Ok(Self {
            context: StepContext {
                service: job.service.clone(),
                task: job.card.id,
                workflow: Arc::new(run.workflow().clone()),
                runs: 0,
                system: order.system,
                language: order
                    .in_spanish
                    .then_some(OutputLanguage::Spanish)
                    .or(english),
                cache: options.cache,
                payer: order.payer,
                area: job.card.area.clone(),
                tasks: job.tasks.clone(),
            },
            began: (clock.now(), clock.unix().0),
            job,
            steps,
            run,
            first,
            running: JoinSet::new(),
            attempts: BTreeMap::new(),
            clock,
            thread,
        })
    }

    /// Wall-clock time in Unix milliseconds, which does not jump during one attempt at a workflow run.
    fn now_ms(&self) -> u64 {
        let (now, unix_ms) = self.began;
        unix_ms.saturating_add(self.clock.now().since_ms(now))
    }

    async fn drive(mut self) -> Result<TaskOutput, Stop> {
        let first = std::mem::take(&mut self.first);
        self.advance(first).await?;
        loop {
            match self.run.status() {
                Status::Completed => {
                    let steps = self.run.records().len();
                    return Ok(TaskOutput {
                        result: json!({ "steps": steps }),
                        files: Vec::new(),
                    });
                }
                Status::Failed | Status::Cancelled => return Err(self.failure()),
                Status::Paused if self.attempts.is_empty() => return Err(Stop::Rests),
                _ => {}
            }
            let event = self.next().await;
            self.advance(vec![event]).await?;
        }
    }

    /// Applies events, saves the run, and starts the resulting steps.
    async fn advance(&mut self, events: Vec<Event>) -> Result<(), Stop> {
        let effects = self.handle(events).await?;
        self.job.progressed(self.run.progress());
        let state = serde_json::to_vec(&self.run)
            .map_err(|error| Fault::new("workflow_unwritable", error.to_string()))?;
        self.job.save(state.into()).await?;
        for effect in effects {
            match effect {
                Effect::Start(start) => self.begin(*start),
                Effect::Stop { ticket } => {
                    if let Some(attempt) = self.attempts.remove(&ticket) {
                        attempt.abort();
                    }
                }
                Effect::Ended { .. } => {}
            }
        }
        Ok(())
    }

    /// Applies events to the run on a blocking thread, and returns the effects.
    async fn handle(&mut self, events: Vec<Event>) -> Result<Vec<Effect>, Stop> {
        let thread = Arc::clone(&self.thread).acquire_owned().await;
        let mut run = self.run.clone();
        let now_ms = self.now_ms();
        let handled = spawn_blocking(move || {
            let effects = events.into_iter().map(|event| run.handle(event, now_ms));
            let effects = effects.flatten().collect();
            drop(thread);
            (run, effects)
        });
        let (run, effects) = match handled.await.map_err(JoinError::try_into_panic) {
            Ok(handled) => handled,
            // It fails the task, as any panic of its work does.
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_runtime_stops)) => return Err(Stop::Lost),
        };
        self.run = run;
        Ok(effects)
    }

    fn begin(&mut self, start: Start) {
        let runs = self.run.records().get(&start.step);
        let context = StepContext {
            runs: runs.map_or(0, |record| record.runs),
            ..self.context.clone()
        };
        let steps = self.steps.clone();
        let left_ms = start.deadline_ms.saturating_sub(self.now_ms());
        let deadline = self.clock.deadline(Duration::from_millis(left_ms));
        let ticket = start.ticket;
        let work = async move {
            (
                ticket,
                attempt_step(&steps, &context, &start, deadline).await,
            )
        };
        let traced = trace::propagate(spans::in_child("ultrakv.step", work.boxed()));
        let attempt = self.running.spawn(traced);
        self.attempts.insert(ticket, attempt);
    }

    /// Waits for the run's next event: the end of a step, a request to pause or resume, or a timer tick.
    async fn next(&mut self) -> Event {
        let is_paused = self.run.status() == Status::Paused;
        let wake_ms = self.run.next_wake_ms();
        let sleep = wake_ms.map_or(SLEEP_MAX, |wake_ms| {
            Duration::from_millis(wake_ms.saturating_sub(self.now_ms())).min(SLEEP_MAX)
        });
        loop {
            tokio::select! {
                Some(ended) = self.running.join_next() => {
                    // The outcome of a stopped attempt is ignored.
                    if let Ok((ticket, outcome)) = ended && self.attempts.remove(&ticket).is_some() {
                        return event(ticket, outcome);
                    }
                }
                changed = self.job.paused.wait_for(|paused| *paused != is_paused) => {
                    // Without a sender the attempt is about to be dropped.
                    return match changed.map(|paused| *paused) {
                        Ok(false) => Event::Resume,
                        _ => Event::Pause,
                    };
                }
                () = tokio::time::sleep(sleep) => return Event::Tick,
            }
        }
    }

    fn failure(&self) -> Stop {
        let fault = self.run.error().map(|error| {
            let detail = format!("step `{}`: {}", error.step, error.detail);
            Fault {
                code: error.code.clone(),
                detail,
                hint: errors::hint(&error.code).to_owned(),
                retry_after_s: None,
            }
        });
        let fallback = || Fault::new("workflow_failed", "the run ended without a result");
        fault.unwrap_or_else(fallback).into()
    }
}

/// Performs a step once, and records a failure in the log and in the step's span.
async fn attempt_step(
    steps: &Steps,
    context: &StepContext,
    start: &Start,
    deadline: Deadline,
) -> Result<Value, StepFailure> {
    let span = RequestSpan::current();
    if let Some(span) = &span {
        span.set("ultrakv.step.name", start.step.as_str());
    }
    let done = AssertUnwindSafe(steps.perform(context, start, deadline)).catch_unwind();
    let done = done.await.unwrap_or_else(|_panic| {
        let detail = "the step failed with an internal error";
        let hint = "report this with the workflow; the node's log has the cause";
        Err(Fault::new("step_broke_off", detail).hint(hint).into())
    });
    if let Err(failure) = &done {
        let code = &*failure.fault.code;
        tracing::warn!(
            code,
            step = start.step,
            attempt = start.attempt,
            "a workflow step failed"
        );
        if let Some(span) = &span {
            span.fail(code);
        }
    }
    done
}

/// Returns the events that continue a paused run, or one that another node began. Its steps in progress are lost, and those that
/// must not be repeated fail.
fn adoption(run: &Run) -> Vec<Event> {
    let steps = &run.workflow().definition().steps;
    let running = run.at_work();
    let lost = running.iter().filter(|(_, name)| {
        let step = steps.iter().find(|step| step.name == *name);
        !step.is_some_and(may_repeat)
    });
    let failed = lost.map(|(ticket, _)| Event::Failed {
        ticket: *ticket,
        reason:
            "the node that ran this step was lost; the step may have completed and must not be repeated"
                .to_owned(),
        may_retry: false,
    });
    failed.chain([Event::Adopt, Event::Resume]).collect()
}

fn event(ticket: u64, outcome: Result<Value, StepFailure>) -> Event {
    match outcome {
        Ok(output) => Event::Finished { ticket, output },
        Err(StepFailure { fault, may_retry }) => Event::Failed {
            ticket,
            reason: format!("{}: {}; {}", fault.code, fault.detail, fault.hint),
            may_retry,
        },
    }
}
