//! A service's entries as one store: values larger than an entry, and atomic changes of keys in any slots.
//!
//! Both rest on guarded values, which only a write that names their version can change. `docs/internals/clustering.md` describes the
//! protocol.

mod backup;
mod class;
mod commit;
mod format;
mod locks;
mod plain;
mod read;
mod recover;

use bytes::Bytes;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::{Clock, Deadline, Now};
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{
    EntryAck, EntryCall, EntryError, EntryOptions, EntryReply, EntryRouter, OnlyIf,
};

pub(crate) use self::commit::{Attempt, Change, Old, Step, Terms, Written, is_one_slot, too_large};
pub(crate) use self::format::{Id, Parts, is_guarded};
pub(crate) use self::locks::{HEAD_BYTES_MAX, Locked, PARTS_GRACE_MS};
pub(crate) use self::plain::is_met;
pub(crate) use self::read::{READ_KEYS_MAX, is_present};
pub(crate) use self::recover::sweep;
use crate::KvState;

/// The maximum size of a Redis value, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 20;

/// The number of Redis databases. They are the key spaces 0 to 15; internal key spaces follow.
pub(crate) const DATABASES: u8 = 16;
/// The internal key space of transaction records. The key spaces for the parts of large values, for scripts and for `CONFIG SET` follow.
const RECORDS: u8 = DATABASES;
const PARTS: u8 = DATABASES + 1;
pub(crate) const SCRIPTS: u8 = DATABASES + 2;
pub(crate) const OPTIONS: u8 = DATABASES + 3;

/// The maximum number of entry calls in one batch.
const BATCH_CALLS_MAX: usize = 256;
const BATCH_BYTES: usize = 2 << 20;

/// A key space, and a key in it.
pub(crate) type Name = (u8, Bytes);

/// The entries of one service, for one request.
#[derive(Clone, Copy)]
pub(crate) struct Store<'a> {
    pub(crate) state: &'a KvState,
    pub(crate) entries: &'a EntryRouter,
    pub(crate) service: &'a str,
    pub(crate) deadline: Deadline,
    /// The transaction whose locks are read as the values that they replaced.
    pub(crate) holder: Option<Id>,
    /// The time from which the TTLs of the entries that it reads count.
    pub(crate) began: Moment,
    /// A key space whose domain the caller has looked up already.
    pub(crate) known_domain: Option<(u8, &'a Domain)>,
}

/// One instant on the monotonic clock, by which entries expire, and on the wall clock, which clients use.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) monotonic: Now,
    /// Milliseconds since 1970.
    pub(crate) unix_ms: i64,
}

impl Moment {
    fn now(clock: &Clock) -> Self {
        let (monotonic, unix) = clock.now_and_unix();
        Self {
            monotonic,
            unix_ms: i64::try_from(unix.0).unwrap_or(i64::MAX),
        }
    }
}

/// An entry's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) bytes: Bytes,
    pub(crate) class: EntryClass,
    /// The expiry time in milliseconds since 1970.
    pub(crate) expires: Option<i64>,
}

impl Content {
    /// Returns the call that writes this content, with a TTL that counts from `from_ms`.
    pub(crate) fn put(self, only_if: OnlyIf, from_ms: i64) -> EntryCall {
        let options = EntryOptions {
            class: self.class,
            ttl_ms: ttl_ms(self.expires, from_ms),
            only_if,
        };
        EntryCall::Put {
            value: self.bytes,
            options,
        }
    }
}

/// The salt under which HTTP clients find a Redis database; none for database 0.
#[must_use]
pub fn database_salt(database: u8) -> Option<String> {
    (database > 0).then(|| format!("redis-db-{database}"))
}

/// Converts an expiry time to a TTL of at least 1 ms.
pub(crate) fn ttl_ms(expires: Option<i64>, now_ms: i64) -> Option<u64> {
    expires.map(|at| at.saturating_sub(now_ms).max(1).unsigned_abs())
}

impl<'a> Store<'a> {
    pub(crate) fn new(
        state: &'a KvState,
        entries: &'a EntryRouter,
        service: &'a str,
        deadline: Deadline,
    ) -> Self {
        Self {
            state,
            entries,
            service,
            deadline,
            holder: None,
            began: Moment::now(&state.clock),
            known_domain: None,
        }
    }

    pub(crate) fn domain(&self, space: u8) -> Result<Domain, EntryError> {
        if let Some((_, domain)) = self.known_domain.filter(|it| it.0 == space) {
            return Ok(*domain);
        }
        let salt = match space {
            ..DATABASES => database_salt(space),
            // No HTTP header can hold this salt.
            _ => Some(format!("\0redis-{space}")),
        };
        let domain = self
            .state
            .cluster
            .services()
            .domain(self.service, salt.as_deref());
        domain.map_err(|_unknown| EntryError::DomainPurged)
    }

    /// Milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> i64 {
        i64::try_from(self.state.clock.unix().0).unwrap_or(i64::MAX)
    }

    pub(crate) fn is_late(&self) -> bool {
        self.deadline.passed(self.state.clock.now())
    }

    fn is_durable(&self) -> bool {
        self.state.durable_ack(self.service) != EntryAck::All
    }

    /// Returns the router for the steps of a transaction. Each node has its own log, so a step must be on disk before the next.
    fn durable_entries(&self) -> EntryRouter {
        self.entries.at_least(self.state.durable_ack(self.service))
    }

    /// Returns the router for calls whose TTLs stand for expiry times.
    fn timed_entries(&self) -> EntryRouter {
        self.entries.with_ttls_from(self.began.monotonic)
    }

    /// Returns the call for [`Self::each`] that writes this content to an entry, or deletes the entry.
    fn write(&self, content: Option<Content>, only_if: OnlyIf) -> EntryCall {
        match content.filter(|it| it.expires.is_none_or(|at| at > self.now_ms())) {
            None => EntryCall::Delete { only_if },
            Some(content) => content.put(only_if, self.began.unix_ms),
        }
    }

    /// Runs calls on distinct names in batches, and returns their results in order.
    async fn each(&self, calls: Vec<(Name, EntryCall)>) -> Vec<Result<EntryReply, EntryError>> {
        let mut results = Vec::new();
        let mut calls = calls.into_iter().peekable();
        while let Some(&((space, _), _)) = calls.peek() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < BATCH_CALLS_MAX
                && bytes < BATCH_BYTES
                && let Some(((_, key), call)) = calls.next_if(|(name, _)| name.0 == space)
            {
                if let EntryCall::Put { value, .. } = &call {
                    bytes += value.len();
                }
                batch.push((key, call));
            }
            match self.domain(space) {
                Ok(domain) => {
                    results.extend(
                        self.timed_entries()
                            .batch(&domain, &batch, self.deadline)
                            .await,
                    );
                }
                Err(error) => results.extend(batch.iter().map(|_| Err(error))),
            }
        }
        results
    }
}
