//! A service's `maxmemory-policy`. It decides each key's class, so a change converts the keys that exist.
//!
//! `CONFIG SET` stores the policy in an entry. Until all keys are converted, the entry's value has the reserve mark in front, which also
//! lets it into a full store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{EntryClass, INTERNAL_PREFIX};
use ultrakv_cluster::entry::{EntrySlots, RESERVE_MARK};
use ultrakv_cluster::{EntryAck, EntryError, EntryFound, EntryOptions, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

use super::service::Service;
use super::{Scope, executor};
use crate::KvState;
use crate::store::{DATABASES, Name, OPTIONS, Old, READ_KEYS_MAX, Store};

/// The name of the entry that `CONFIG SET` writes.
pub(super) const POLICY: &str = "maxmemory-policy";
/// The refresh interval of that entry, and how long a command waits for it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How long `CONFIG SET` converts keys before it replies.
const FIRST_CONVERSION: Duration = Duration::from_secs(1);
const PAGE_NAMES: usize = 1_024;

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

pub(super) struct PolicyState {
    configured: Policy,
    /// The policy that was read last, and when it must be read again.
    cached: Mutex<(Policy, Option<Deadline>)>,
    is_converting: AtomicBool,
    is_reading: AtomicBool,
}

impl PolicyState {
    pub(super) fn new(resp_values: Option<&str>) -> Self {
        let configured = resp_values.and_then(|it| Policy::named(it.as_bytes()));
        Self {
            configured: configured.unwrap_or(Policy::NoEviction),
            cached: Mutex::new((Policy::NoEviction, None)),
            is_converting: AtomicBool::new(false),
            is_reading: AtomicBool::new(false),
        }
    }
}

async fn read(store: &Store<'_>) -> Result<Option<EntryFound>, Problem> {
    store.read_one(&(OPTIONS, POLICY.into())).await
}

fn policy_of(found: &EntryFound) -> Option<Policy> {
    Policy::named(
        found
            .value
            .strip_prefix(RESERVE_MARK)
            .unwrap_or(&found.value),
    )
}

async fn write(
    store: &Store<'_>,
    value: Bytes,
    old: Option<&EntryFound>,
) -> Result<u64, EntryError> {
    let domain = store.domain(OPTIONS)?;
    let mut options = EntryOptions::kept(None);
    options.only_if = old.map_or(OnlyIf::Absent, |it| OnlyIf::Version(it.version));
    let entries = store.entries.with_ack(EntryAck::All);
    entries
        .put(&domain, POLICY.as_bytes(), value, options, store.deadline)
        .await
}

/// Returns the policy that `CONFIG SET` stored through any node, and reads it again if the cached one has expired.
pub(super) async fn current(service: &Arc<Service>, store: &Store<'_>) -> Policy {
    let clock = &store.state.clock;
    let state = &service.policy;
    let until = {
        let mut cached = state.cached.lock();
        if service.has_blocks
            || cached
                .1
                .is_some_and(|until| !until.passed(store.began.monotonic))
        {
            return cached.0;
        }
        // Until one read has succeeded, every caller tries.
        cached.1 = cached.1.map(|_| clock.deadline(REFRESH_INTERVAL));
        cached.1
    };
    let is_read = Box::pin(refresh(store.state, service, until, READ_TIMEOUT)).await;
    // Its owner may be too far away for that wait.
    if !is_read && !state.is_reading.swap(true, Ordering::Relaxed) {
        let state = store.state.clone();
        let service = Arc::clone(service);
        tokio::spawn(async move {
            refresh(&state, &service, until, REFRESH_INTERVAL).await;
            service.policy.is_reading.store(false, Ordering::Relaxed);
        });
    }
    state.cached.lock().0
}

/// Reads the policy, and caches it unless the one that was valid `until` has been replaced meanwhile. Returns whether it was read.
async fn refresh(
    state: &KvState,
    service: &Service,
    until: Option<Deadline>,
    within: Duration,
) -> bool {
    let Ok(found) = read(&service.store(state, state.clock.deadline(within))).await else {
        return false;
    };
    let mut cached = service.policy.cached.lock();
    if cached.1 == until {
        let policy = found
            .as_ref()
            .and_then(policy_of)
            .unwrap_or(service.policy.configured);
        *cached = (policy, Some(state.clock.deadline(REFRESH_INTERVAL)));
    }
    true
}

/// The class that a service's policy gives a new key.
pub(crate) async fn class_by_policy(
    store: &Store<'_>,
    service: &str,
    has_ttl: bool,
) -> Result<EntryClass, Problem> {
    let policy = current(executor::service(store.state, service)?, store).await;
    Ok(policy.class(EntryClass::Kept, has_ttl))
}

/// Stores a policy. If it is a change, converts keys for a moment, and the rest in the background.
pub(super) async fn set(scope: &Scope<'_>, policy: Policy) -> Result<(), Problem> {
    let store = scope.store();
    let clock = &scope.state.clock;
    let state = &scope.service.policy;
    let converts = loop {
        let old = read(&store).await?;
        let stored = old.as_ref().and_then(policy_of);
        let was_never_evicting =
            stored.is_none() && [policy, state.configured] == [Policy::NoEviction; 2];
        if stored == Some(policy) {
            break false;
        }
        let converts = !was_never_evicting;
        let value = [
            if converts {
                RESERVE_MARK.as_slice()
            } else {
                &[]
            },
            policy.name().as_bytes(),
        ]
        .concat();
        match write(&store, value.into(), old.as_ref()).await {
            Ok(_) => break converts,
            Err(EntryError::Conflict { .. }) if !store.is_late() => {}
            Err(error) => return Err(error.into()),
        }
    };
    *state.cached.lock() = (policy, Some(clock.deadline(REFRESH_INTERVAL)));
    if converts {
        let _or_in_the_background = convert(
            scope.state,
            scope.service,
            Some(clock.deadline(FIRST_CONVERSION)),
        )
        .await;
        finish(scope.state, scope.service);
    }
    Ok(())
}

/// Continues the conversions that a failure has interrupted.
pub(super) fn resume(state: &KvState) {
    for name in state.cluster.services().names() {
        if let Ok(service) = executor::service(state, &name) {
            finish(state, service);
        }
    }
}

fn finish(state: &KvState, service: &Arc<Service>) {
    if service.has_blocks || service.policy.is_converting.swap(true, Ordering::Relaxed) {
        return;
    }
    let state = state.clone();
    let service = Arc::clone(service);
    tokio::spawn(async move {
        loop {
            match convert(&state, &service, None).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    break tracing::debug!(
                        code = error.code(),
                        service = service.name,
                        "keys were not converted to a new policy"
                    );
                }
            }
        }
        service.policy.is_converting.store(false, Ordering::Relaxed);
    });
}

/// Gives keys the class of the stored policy, if that is pending: until a time, or else all of them. Returns whether it was pending.
async fn convert(
    state: &KvState,
    service: &Service,
    until: Option<Deadline>,
) -> Result<bool, Problem> {
    let new_store = || {
        service.store(
            state,
            state.clock.deadline(state.settings.limits.request_timeout),
        )
    };
    let pending = read(&new_store())
        .await?
        .filter(|it| it.value.starts_with(RESERVE_MARK));
    let Some((policy, pending)) = pending.and_then(|it| Some((policy_of(&it)?, it))) else {
        return Ok(false);
    };
    if until.is_none() {
        // Other nodes write with the old policy until they read the new one.
        tokio::time::sleep(2 * REFRESH_INTERVAL).await;
    }
    for database in 0..DATABASES {
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let store = new_store();
            let is_replaced = read(&store)
                .await?
                .is_none_or(|it| it.version != pending.version);
            if is_replaced || until.is_some_and(|it| it.passed(state.clock.now())) {
                return Ok(true);
            }
            let keys = (&store.domain(database)?, EntrySlots::All);
            let (next, keys) = store
                .entries
                .scan(keys, from, PAGE_NAMES, store.deadline)
                .await?;
            let keys = keys
                .into_iter()
                .filter(|it| !it.starts_with(INTERNAL_PREFIX));
            for names in Vec::from_iter(keys.map(|key| (database, key))).chunks(READ_KEYS_MAX) {
                convert_keys(&store, names.to_vec(), policy).await?;
            }
            cursor = Some(next).filter(|it| *it > 0);
        }
    }
    if until.is_none() {
        match write(&new_store(), policy.name().into(), Some(&pending)).await {
            Ok(_) | Err(EntryError::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

async fn convert_keys(
    store: &Store<'_>,
    mut names: Vec<Name>,
    policy: Policy,
) -> Result<(), Problem> {
    while !names.is_empty() {
        let mut small = Vec::new();
        let mut results = Vec::new();
        for (name, found) in names.iter().zip(store.read(&names).await?) {
            let class = policy.class(
                EntryClass::Kept,
                found.as_ref().is_some_and(|it| it.ttl_ms.is_some()),
            );
            let Some(old) = found
                .filter(|it| it.class != class)
                .map(|it| Old::of(it, store.began))
            else {
                continue;
            };
            let has_parts = old.parts().is_some();
            let converted =
                async move { (name.clone(), class, store.set_class(name, old, class).await) };
            // Large values go one at a time.
            if has_parts {
                results.push(converted.await)
            } else {
                small.push(converted)
            }
        }
        results.extend(join_all(small).await);
        names.clear();
        for (name, class, result) in results {
            match result {
                Ok(true) => {}
                Ok(false) if store.is_late() => return Err(Problem::deadline()),
                Ok(false) => names.push(name),
                // What does not fit among the keys that are never evicted stays as it is.
                Err(problem)
                    if class == EntryClass::Kept && problem.code() == "entry_quota_full" => {}
                Err(problem) => return Err(problem),
            }
        }
    }
    Ok(())
}
