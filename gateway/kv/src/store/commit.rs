//! Applies changes to keys that were read, all or none, on the condition that none of the keys has changed.
//!
//! The owner of a slot does that alone for small changes within the slot. Any others take [locks](super::locks).

use axum::http::StatusCode;
use bytes::Bytes;
use ultrakv_cache::entry_slot;
use ultrakv_cluster::entry::{Append, Key, Version};
use ultrakv_cluster::{
    COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, EntryChange, EntryError, EntryFound, EntryStep,
};
use ultrakv_gateway_core::problem::Problem;

use super::format::{Parts, is_guarded};
use super::locks::Locked;
use super::{Content, Moment, Name, Store, is_present, ttl_ms};

/// What is kept of a value that is not needed. A reference to parts fits.
const START_BYTES: usize = 64;

pub(super) const CONFLICT: EntryError = EntryError::Conflict { version: None };

#[derive(PartialEq, Eq)]
pub(crate) enum Change {
    Keep,
    Delete,
    Put(Content),
    /// A put that leaves the whole entry free for appends.
    PutInParts(Content),
    /// The bytes to add to the value, with its class and its new expiry time.
    Append(Content),
}

/// An entry as it was read.
#[derive(Clone)]
pub(crate) struct Old {
    pub(crate) version: u64,
    /// Its bytes may be only the start of the value.
    pub(crate) content: Content,
    pub(crate) length: usize,
}

/// What a transaction's commit checks and writes for one key.
pub(crate) struct Step {
    pub(crate) name: Name,
    pub(crate) old: Option<Old>,
    /// The version that the key must still have. With none, it must be absent.
    pub(crate) version: Option<u64>,
    pub(crate) change: Change,
}

/// How a commit deals with keys that others are changing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Terms {
    /// Whether a key that has changed is locked anyway, so that the caller can run its commands again under the locks.
    pub(crate) may_repeat: bool,
    /// Whether the keys that were only read are locked too.
    pub(crate) locks_reads: bool,
}

/// Entries as a commit has left them, including all that it appended to.
pub(crate) type Written = Vec<(Name, Old)>;

pub(crate) enum Attempt {
    Committed(Written),
    /// Nothing was written, and the keys must be read again.
    Conflict,
    /// Some keys had changed, and all are locked now. [`Store::resume`] must follow.
    Locked(Box<Locked>),
}

pub(crate) fn too_large() -> Problem {
    let detail = "the transaction has too many keys";
    Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "transaction_too_large",
        detail,
    )
}

impl Old {
    /// `from` is the time from which the entry's TTL counts.
    pub(crate) fn of(found: EntryFound, from: Moment) -> Self {
        Self {
            version: found.version,
            length: found.value.len(),
            content: Content {
                bytes: found.value,
                class: found.class,
                expires: found
                    .ttl_ms
                    .map(|ms| from.unix_ms.saturating_add_unsigned(ms)),
            },
        }
    }

    pub(crate) const fn is_whole(&self) -> bool {
        self.content.bytes.len() == self.length
    }

    /// Frees all but the start of the value.
    pub(crate) fn shorten(&mut self) {
        if let Some((start, [_, ..])) = self.content.bytes.split_at_checked(START_BYTES) {
            self.content.bytes = Bytes::copy_from_slice(start);
        }
    }

    pub(crate) fn parts(&self) -> Option<Parts> {
        Parts::of(&self.content.bytes)
    }
}

impl Step {
    pub(crate) fn new(name: Name, old: Option<Old>, change: Change) -> Self {
        let version = old.as_ref().map(|it| it.version);
        Self {
            name,
            old,
            version,
            change,
        }
    }

    pub(super) fn old_length(&self) -> usize {
        self.old.as_ref().map_or(0, |it| it.length)
    }

    /// The parts that are no longer needed after the change.
    pub(super) fn replaced_parts(&self) -> Option<Parts> {
        let is_replaced = !matches!(self.change, Change::Keep | Change::Append(_));
        self.old.as_ref().filter(|_| is_replaced)?.parts()
    }

    /// Returns the step's size in a single-slot commit, or `None` if it involves parts.
    fn plain_bytes(&self) -> Option<usize> {
        let value_bytes = match &self.change {
            _ if self.replaced_parts().is_some() => return None,
            Change::Keep | Change::Delete => 0,
            Change::Put(new) if !is_guarded(&new.bytes) => new.bytes.len(),
            Change::Put(_) | Change::PutInParts(_) => return None,
            Change::Append(more) => START_BYTES + more.bytes.len(),
        };
        Some(self.name.1.len() + value_bytes)
    }
}

pub(crate) fn is_one_slot<'a>(names: impl ExactSizeIterator<Item = &'a Name>) -> bool {
    let mut slots = names.map(|name| (name.0, entry_slot(&name.1)));
    slots.len() <= 1
        || slots
            .next()
            .is_some_and(|first| slots.all(|it| it == first))
}

pub(super) fn conflict_as_attempt(result: Result<Attempt, EntryError>) -> Result<Attempt, Problem> {
    match result {
        Err(EntryError::Conflict { .. }) => Ok(Attempt::Conflict),
        other => Ok(other?),
    }
}

impl Store<'_> {
    /// Writes one key. Returns false if it has changed.
    pub(crate) async fn commit(&self, step: Step) -> Result<bool, Problem> {
        let attempt = self.attempt(vec![step], Terms::default()).await?;
        Ok(matches!(attempt, Attempt::Committed(_)))
    }

    /// Commits a transaction's per-key checks and writes atomically.
    pub(crate) async fn attempt(&self, steps: Vec<Step>, terms: Terms) -> Result<Attempt, Problem> {
        if steps.len() <= 1 && steps.iter().all(|it| it.change == Change::Keep) {
            return Ok(Attempt::Committed(Written::new()));
        }
        let bytes: Option<usize> = steps.iter().map(Step::plain_bytes).sum();
        let is_small =
            steps.len() <= COMMIT_STEPS_MAX && bytes.is_some_and(|it| it <= COMMIT_BYTES_MAX);
        let is_in_slot =
            is_small && !terms.locks_reads && is_one_slot(steps.iter().map(|it| &it.name));
        match steps.first().map(|it| it.name.0).filter(|_| is_in_slot) {
            Some(space) => conflict_as_attempt(self.commit_in_slot(space, steps).await),
            None => Box::pin(self.commit_with_locks(steps, terms)).await,
        }
    }

    async fn commit_in_slot(&self, space: u8, steps: Vec<Step>) -> Result<Attempt, EntryError> {
        let domain = self.domain(space)?;
        let mut written = Written::new();
        let put = |new: Content| EntryChange::Put {
            ttl_ms: ttl_ms(new.expires, self.began.unix_ms),
            class: new.class,
            value: new.bytes,
        };
        let step = |step: Step| {
            let base = Version(step.version.unwrap_or(0));
            let offset = step.old_length();
            let change = match step.change {
                Change::Keep => EntryChange::Keep,
                Change::Delete => EntryChange::Delete,
                Change::Put(new) | Change::PutInParts(new) => put(new),
                Change::Append(more) => {
                    written.extend(step.old.map(|mut old| {
                        old.length += more.bytes.len();
                        old.content.expires = more.expires;
                        (step.name.clone(), old)
                    }));
                    let value = Append::encode(&Key::of(&domain, &[]), base, offset, &more.bytes);
                    put(Content {
                        bytes: Bytes::from_owner(value),
                        ..more
                    })
                }
            };
            EntryStep {
                name: step.name.1,
                expected: step.version,
                change,
            }
        };
        let steps = steps.into_iter().map(step).collect();
        let version = self
            .timed_entries()
            .commit(&domain, steps, self.deadline)
            .await?;
        written.iter_mut().for_each(|it| it.1.version = version);
        Ok(Attempt::Committed(written))
    }

    /// Checks that all keys have had their versions at one instant of the call. Each was read before it.
    pub(super) async fn check(&self, steps: Vec<Step>) -> Result<(), EntryError> {
        let (absent, known): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(|it| it.version.is_none());
        let (mut names, mut versions): (Vec<_>, Vec<_>) =
            known.into_iter().map(|it| (it.name, it.version)).unzip();
        let absent = Vec::from_iter(absent.into_iter().map(|it| it.name));
        let found = self.versions(&absent).await?;
        if found.iter().copied().any(is_present) {
            return Err(CONFLICT);
        }
        // One absent key gives the instant. Several must all stay absent for a while.
        if absent.len() > 1 {
            names.extend(absent);
            versions.extend(found);
        }
        if self.versions(&names).await? != versions {
            return Err(CONFLICT);
        }
        Ok(())
    }
}
