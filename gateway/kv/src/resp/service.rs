//! The state that the Redis clients of one service share on this node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore};
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{EntryAck, EntryError, EntryOptions, EntryRouter};

use crate::KvState;
use crate::store::{OPTIONS, Store};

/// The number of transaction locks that the hash slots are striped over.
pub(super) const LOCKS: usize = 1_024;
/// The maximum number of a service's Lua scripts that run concurrently.
const SCRIPTS_MAX: usize = 8;

/// The name of the entry that `CONFIG SET` writes.
pub(super) const POLICY: &str = "maxmemory-policy";
/// The refresh interval and the read timeout for the entry that stores the `maxmemory-policy` setting.
const POLICY_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const POLICY_READ_TIMEOUT: Duration = Duration::from_millis(100);

/// A Redis `maxmemory-policy`: which keys may be evicted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    NoEviction,
    AllKeys,
    Volatile,
}

impl Policy {
    pub(super) const ALL: [Self; 3] = [Self::NoEviction, Self::AllKeys, Self::Volatile];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::AllKeys => "allkeys-lru",
            Self::Volatile => "volatile-lru",
        }
    }

    pub(super) fn named(name: &[u8]) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|it| name.eq_ignore_ascii_case(it.name().as_bytes()))
    }

    /// The entry class that the eviction policy gives a value that would otherwise have `class`.
    pub(super) const fn class(self, class: EntryClass, has_ttl: bool) -> EntryClass {
        match (self, has_ttl) {
            (Self::NoEviction, _) => class,
            (Self::AllKeys, _) | (Self::Volatile, true) => EntryClass::Cached,
            (Self::Volatile, false) => EntryClass::Kept,
        }
    }
}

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
    pub(super) has_blocks: bool,
    pub(super) entries: EntryRouter,
    /// Orders this node's transactions on a slot, so that they do not make each other retry.
    pub(super) locks: Vec<Mutex<()>>,
    pub(super) scripts: Semaphore,
    default_policy: Policy,
    /// The service's cached `maxmemory-policy`, and when it must be read again.
    policy: parking_lot::Mutex<(Policy, Option<Deadline>)>,
    pub(super) logins: Counter,
    pub(super) logouts: Counter,
    pub(super) commands: Counter,
    /// For each command, how often it was accepted and how often it was refused for its arguments.
    pub(super) calls: Vec<[Counter; 2]>,
    pub(super) hits: Counter,
    pub(super) misses: Counter,
}

impl Service {
    pub(super) fn new(state: &KvState, name: &str) -> Self {
        let settings = state.settings.services.get(name);
        let values = settings.and_then(|it| it.resp_values.as_deref());
        let policy = values.and_then(|it| Policy::named(it.as_bytes()));
        let policy = policy.unwrap_or(Policy::NoEviction);
        Self {
            name: name.to_owned(),
            has_blocks: values == Some("blocks"),
            entries: state.cluster.entries(state.default_ack(name)),
            locks: (0..LOCKS).map(|_| Mutex::new(())).collect(),
            scripts: Semaphore::new(SCRIPTS_MAX),
            default_policy: policy,
            policy: parking_lot::Mutex::new((Policy::NoEviction, None)),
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

    /// Returns the eviction policy that `CONFIG SET` stored through any node, and reads it again if the cached one has expired.
    pub(super) async fn policy(&self, store: &Store<'_>) -> Policy {
        let clock = &store.state.clock;
        let until = {
            let mut cached = self.policy.lock();
            if self.has_blocks || cached.1.is_some_and(|until| !until.passed(clock.now())) {
                return cached.0;
            }
            // Until one read has succeeded, every caller tries.
            cached.1 = cached.1.map(|_| clock.deadline(POLICY_REFRESH_INTERVAL));
            cached.1
        };
        let (store, name) = (
            self.store(store.state, clock.deadline(POLICY_READ_TIMEOUT)),
            (OPTIONS, POLICY.into()),
        );
        let read = Box::pin(store.read_one(&name)).await;
        let mut cached = self.policy.lock();
        // Update the cached policy, unless it was set or read again meanwhile.
        if let (Ok(found), true) = (read, cached.1 == until) {
            let policy = found.and_then(|found| Policy::named(&found.value));
            *cached = (
                policy.unwrap_or(self.default_policy),
                Some(clock.deadline(POLICY_REFRESH_INTERVAL)),
            );
        }
        cached.0
    }

    pub(super) async fn set_policy(
        &self,
        store: &Store<'_>,
        policy: Policy,
    ) -> Result<(), EntryError> {
        let (domain, value) = (store.domain(OPTIONS)?, Bytes::from(policy.name()));
        let (entries, options) = (
            self.entries.with_ack(EntryAck::All),
            EntryOptions::kept(None),
        );
        entries
            .put(&domain, POLICY.as_bytes(), value, options, store.deadline)
            .await?;
        *self.policy.lock() = (
            policy,
            Some(store.state.clock.deadline(POLICY_REFRESH_INTERVAL)),
        );
        Ok(())
    }
}
