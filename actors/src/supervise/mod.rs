//! Actor supervision.
//!
//! [`ChildSpec`] describes how to start a child, `Supervisor` restarts children one-for-one within a [`RestartLimit`], and `Tree`
//! is the view for all other code.

mod child;
mod intensity;
mod supervisor;
mod tree;
mod worker;

#[cfg(test)]
mod tests;

pub use child::{ChildSpec, StartChild};
pub use intensity::{
    RESTART_BACKOFF_MS, RESTART_BACKOFF_MS_MAX, RESTART_WINDOW_MS, RESTARTS_MAX, RestartLimit,
};
pub(crate) use supervisor::{Supervisor, SupervisorArgs, SupervisorContext, SupervisorMsg};
pub(crate) use tree::Tree;
pub use tree::{ActorInfo, ActorState};
pub use worker::{Failed, worker};
