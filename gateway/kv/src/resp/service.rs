//! The state that the Redis clients of one service share on this node.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::EntryRouter;

use super::policy::PolicyState;
use super::script::Scripts;
use crate::KvState;
use crate::store::Store;

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: u64) {
        if count > 0 {
            self.0.fetch_add(count, Ordering::Relaxed);
        }
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) struct Service {
    pub(super) name: String,
    /// The service's number on this node.
    pub(super) index: usize,
    pub(super) has_blocks: bool,
    pub(super) entries: EntryRouter,
    /// Limits the scripts that this node's clients have in progress, so that slow ones leave admissions to other services.
    pub(super) script_calls: Semaphore,
    /// Limits its windows of commands to three quarters of the listener's, so that a busy key leaves some to other services.
    pub(super) window_permits: Semaphore,
    pub(super) scripts: Scripts,
    pub(super) policy: PolicyState,
    pub(super) logins: Counter,
    pub(super) logouts: Counter,
    pub(super) commands: Counter,
    /// For each command, how often it was accepted and how often it was refused for its arguments.
    pub(super) calls: Vec<[Counter; 2]>,
    pub(super) hits: Counter,
    pub(super) misses: Counter,
}

impl Service {
    pub(super) fn new(state: &KvState, name: &str, index: usize) -> Self {
        let settings = state.settings.services.get(name);
        let values = settings.and_then(|it| it.resp_values.as_deref());
        let requests_max =
            usize::try_from(state.settings.limits.requests_concurrent_max).unwrap_or(1);
        Self {
            name: name.to_owned(),
            has_blocks: values == Some("blocks"),
            entries: state.cluster.entries(state.default_ack(name)),
            index,
            script_calls: Semaphore::new(requests_max.div_ceil(4)),
            window_permits: Semaphore::new((3 * requests_max).div_ceil(8)),
            scripts: Scripts::default(),
            policy: PolicyState::new(values),
            logins: Counter::default(),
            logouts: Counter::default(),
            commands: Counter::default(),
            calls: super::command::all().map(|_| Default::default()).collect(),
            hits: Counter::default(),
            misses: Counter::default(),
        }
    }

    pub(super) fn store<'a>(&'a self, state: &'a KvState, deadline: Deadline) -> Store<'a> {
        Store::new(state, &self.entries, &self.name, deadline)
    }
}
