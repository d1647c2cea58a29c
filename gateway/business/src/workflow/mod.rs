//! Workflow execution: a pure state machine decides which steps come next, and this module runs them.
//!
//! ```text
//!  stored definition ── execute ──▶ task ──▶ driver ──▶ Run (pure) ── Start ──▶ step: agent, document, call, message
//!                                              │  ▲                               │
//!                                  saved after each event, before steps start     └── Finished, Failed
//! ```
//!
//! A run is a task. If its node dies, another node loads the saved run and continues. Steps that were in progress start again,
//! except those that must not be repeated (a message, or a call that is not marked repeatable); these fail with an error that
//! says so.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `driver` | the event loop, saving and pausing |
//! | `parameters`, `forecast` | checking a step's parameters, and doing so before a run |
//! | `step`, `agent`, `calls` | running each kind of step |
//! | `store` | stored workflow definitions |

pub mod agent;
mod calls;
mod driver;
pub(crate) mod forecast;
mod parameters;
mod step;
mod store;

pub use self::driver::{Order, WORKFLOW, Workflows, run_of};
pub use self::step::Steps;
pub(crate) use self::store::WORKFLOWS_MAX;
pub(crate) use self::store::{StoredWorkflow, WorkflowStore};

pub(crate) use self::driver::{RunOptions, StoredOrder};
