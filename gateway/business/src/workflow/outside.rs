//! The interface through which workflow steps call configured targets and send messages.

use futures::future::BoxFuture;
use serde_json::{Map, Value};
use ultrakv_actors::clock::Deadline;

use crate::task::Fault;

/// A step that leaves the cluster.
#[derive(Clone, Debug)]
pub struct Errand {
    /// The service on whose behalf.
    pub service: String,
    /// What the step says, expressions replaced.
    pub parameters: Map<String, Value>,
    /// Equal for every attempt at this very step, so that a receiver can tell a repetition.
    pub key: String,
    /// When the step has failed.
    pub deadline: Deadline,
}

/// Why an errand failed.
#[derive(Clone, Debug)]
pub struct Refused {
    /// What happened.
    pub fault: Fault,
    /// Whether another attempt may do better.
    pub may_retry: bool,
}

/// Whoever reaches others.
pub trait Outside: Send + Sync + 'static {
    /// Calls a configured target; answers what it answered.
    fn call(&self, errand: Errand) -> BoxFuture<'static, Result<Value, Refused>>;

    /// Delivers a message to a configured target; answers how.
    fn notify(&self, errand: Errand) -> BoxFuture<'static, Result<Value, Refused>>;
}
