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

pub use child::ChildSpec;
pub use intensity::RestartLimit;
pub(crate) use supervisor::{Supervisor, SupervisorArgs, SupervisorContext, SupervisorMsg};
pub(crate) use tree::Tree;
pub use tree::{ActorInfo, ActorState};
pub use worker::{Failed, worker};
