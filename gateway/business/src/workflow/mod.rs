//! Workflows that really run: a pure state machine says what comes next, and here it is done.
//!
//! ```text
//!  definition (kept) ── execute ──▶ task ──▶ driver ──▶ Run (pure) ── Start ──▶ step: agent, document, call, message
//!                                              │  ▲                               │
//!                                  saved at every turn, before its steps begin    └── Finished, Failed
//! ```
//! A run is a task of the store: when its node dies another node reads the run as it was saved and goes on. Steps that were at work there
//! begin again, but for those that may not be done twice (a message, a call that is not repeatable): these fail, and say so.
//!
//! | File | Knows | Must never know |
//! |---|---|---|
//! | `driver` | turns, saving, resting | what a step does |
//! | `step`, `agent` | how each kind of step is done | turns |
//! | `outside` | what calls and messages need of whoever makes them | connections |
//! | `calls` | how configured targets are called for it | addresses |
//! | `shelf` | definitions that are kept | runs |

pub mod agent;
mod calls;
mod driver;
pub mod outbound;
mod step;
mod store;

pub use self::driver::{Order, WORKFLOW, Workflows, run_of};
pub use self::step::{Steps, check};
pub use self::store::{Kept, Shelf, WORKFLOWS_MAX};
