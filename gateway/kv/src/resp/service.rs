//! The state that the Redis clients of one service share on this node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};
use ultrakv_actors::clock::Deadline;
use ultrakv_base::to_usize;
use ultrakv_cluster::EntryRouter;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::command::{Command, Keys};
use super::data::strings::Set;
use super::policy::PolicyState;
use super::refused::RefusedCommands;
use super::script::Scripts;
use crate::KvState;
use crate::store::Store;

const KEY_GROUPS: u16 = 1_024;
/// One group of keys may have the limit on concurrent requests, divided by this.
const KEY_CALLS_DIVISOR: usize = 32;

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

/// The limits that some commands count towards: that of their first key, and that of scripts.
type CallLimits<'a> = [Option<&'a Semaphore>; 2];

/// A window's permit for the last limit of each kind that its commands counted towards.
#[derive(Default)]
pub(super) struct CallPermits<'a>([Option<(&'a Semaphore, SemaphorePermit<'a>)>; 2]);

impl<'a> CallPermits<'a> {
    /// Takes the permits that are missing, in order. Returns whether it has all.
    pub(super) fn try_acquire(&mut self, limits: CallLimits<'a>) -> bool {
        self.0
            .iter_mut()
            .zip(limits)
            .all(|(held, limit)| match limit {
                Some(limit) if !held.as_ref().is_some_and(|it| std::ptr::eq(it.0, limit)) => {
                    *held = limit.try_acquire().ok().map(|permit| (limit, permit));
                    held.is_some()
                }
                _ => true,
            })
    }

    /// Waits for the rest, after a first [`Self::try_acquire`] has failed.
    pub(super) async fn acquire(&mut self, limits: CallLimits<'a>) {
        for (held, limit) in self.0.iter_mut().zip(limits) {
            if let (None, Some(limit)) = (&held, limit) {
                *held = limit.acquire().await.ok().map(|permit| (limit, permit));
            }
        }
    }
}

pub(super) struct Service {
    pub(super) name: String,
    /// The service's number on this node.
    pub(super) index: usize,
    pub(super) has_blocks: bool,
    /// Its writes must be confirmed before their replies leave the node.
    pub(super) entries: EntryRouter,
    /// Limits the scripts that this node's clients have in progress, so that slow ones leave admissions to other services.
    script_calls: Semaphore,
    /// Limits its windows of commands to three quarters of the listener's, so that a busy key leaves some to other services.
    pub(super) window_permits: Semaphore,
    /// Limits the commands on one key that are admitted at once, so that a busy key leaves admissions to others. Keys share these by hash.
    key_calls: Vec<Semaphore>,
    pub(super) scripts: Scripts,
    pub(super) policy: PolicyState,
    pub(super) logins: Counter,
    pub(super) logouts: Counter,
    pub(super) commands: Counter,
    /// For each command, how often it was accepted and how often it was refused for its arguments.
    pub(super) calls: Vec<[Counter; 2]>,
    pub(super) hits: Counter,
    pub(super) misses: Counter,
    /// Commands on several keys that ran key by key.
    pub(super) splits: Counter,
    refused: Arc<RefusedCommands>,
}

impl Service {
    pub(super) fn new(state: &KvState, name: &str, index: usize) -> Self {
        let settings = state.settings.services.get(name);
        let values = settings.and_then(|it| it.resp_values.as_deref());
        let requests_max = to_usize(state.settings.limits.requests_concurrent_max);
        Self {
            name: name.to_owned(),
            has_blocks: values == Some("blocks"),
            entries: state
                .cluster
                .entries()
                .with_ack(state.default_ack(name))
                .deferred(),
            index,
            script_calls: Semaphore::new(requests_max.div_ceil(4)),
            window_permits: Semaphore::new((3 * requests_max).div_ceil(8)),
            key_calls: (0..KEY_GROUPS)
                .map(|_| Semaphore::new(requests_max.div_ceil(KEY_CALLS_DIVISOR)))
                .collect(),
            scripts: Scripts::default(),
            policy: PolicyState::new(values),
            logins: Counter::default(),
            logouts: Counter::default(),
            commands: Counter::default(),
            calls: super::command::all().map(|_| Default::default()).collect(),
            hits: Counter::default(),
            misses: Counter::default(),
            splits: Counter::default(),
            refused: state.refused_commands(),
        }
    }

    /// Records that a client has sent a command that is not supported.
    pub(super) fn record_refusal(&self, command: &str) {
        self.refused.record(&self.name, command);
    }

    pub(super) fn call_limits(&self, database: u8, commands: &[Command]) -> CallLimits<'_> {
        // These do not wait for each other.
        let is_plain = |it: &Command| {
            matches!(
                it.name,
                "get" | "mget" | "exists" | "watch" | "del" | "unlink"
            ) || matches!(Set::parse(it.name, it.arguments(), 0), Ok(Some(set)) if !set.needs_snapshot())
        };
        if matches!(commands, [it] if is_plain(it)) {
            return [None; 2];
        }
        let key = commands.iter().find_map(|it| it.keys().next());
        let group = key.map(|key| xxh3_64_with_seed(key, database.into()) % u64::from(KEY_GROUPS));
        let is_script = |it: &Command| it.layout == Keys::Script || it.name == "script";
        [
            group.and_then(|group| self.key_calls.get(usize::try_from(group).ok()?)),
            commands.iter().any(is_script).then_some(&self.script_calls),
        ]
    }

    pub(super) fn store<'a>(&'a self, state: &'a KvState, deadline: Deadline) -> Store<'a> {
        Store::new(state, &self.entries, &self.name, deadline)
    }
}
