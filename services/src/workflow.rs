//! The Business Agents workflow engine, as a pure state machine. It validates definitions and schedules steps; the caller
//! executes them.
//!
//! ```text
//!  Definition ──check──▶ Workflow ──new──▶ Run ──serde──▶ an entry of the cluster, and back, on any node
//!                                           │ ▲
//!                             Effect::Start │ │ Event::Finished, Failed, Tick, Pause, …
//!                                           ▼ │
//!                                        the executor
//! ```
//!
//! # Step semantics
//! A run begins with the first step. When a step is done, its `next_steps` run in order, each with all of its successors.
//!
//! - `parallel` starts its `parallel_steps` concurrently, and continues when all of them and their successors are done.
//! - `sequence` runs them in order.
//! - `loop` repeats them while its conditions hold, at most `parameters.max_iterations` times, and fails if they still hold.
//! - `condition` takes the branch of the first condition that holds, or else its `next_steps`.
//!
//! A step that follows several steps *joins* them: it runs once, when none of them can lead to it any more. In a loop, that holds for
//! each iteration.
//!
//! Steps other than `condition` and `loop` are skipped unless all their conditions hold. A failed attempt is retried up to `max_retries`
//! times, after 1, 2, 4 … seconds. A step that runs out of retries fails the run.
//!
//! # Invariants
//! 1. Every run terminates: the number of steps started is bounded, and every attempt has a deadline.
//! 2. Equal runs given equal events produce equal effects, even if they are serialized and restored in between.
//! 3. Progress never decreases.
//! 4. An attempt ends exactly once: by its own event, by a stop, or by adoption.

mod check;
mod definition;
mod expression;
mod forecast;
pub mod long_numbers;
mod problem;
mod run;
mod transition;
mod warnings;

pub use check::{Problems, RETRIES_MAX, ROUNDS_MAX, STEPS_MAX, StepType, Workflow};
pub use definition::{Condition, Definition, StepSource};
#[cfg(test)]
pub(crate) use expression::RESULT_BYTES_MAX;
pub use expression::Resolved;
pub use forecast::StepCheck;
pub use problem::{Problem, ProblemKind};
pub use run::{Effect, Event, InputsTooLarge, Record, Run, RunError, Start, Status};

#[cfg(test)]
mod tests;
