//! A transaction's snapshot: the keys that it has read, with its commands' changes applied.

mod read;
mod steps;

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use ultrakv_cache::EntryClass;

use super::collection::{Collection, Editor};
use super::decoded::PartsState;
use super::memory::Budget;
use super::policy::Policy;
use super::value::{Data, Kind};
use super::{Outcome, Reply, Scope};
use crate::store::{Content, Name, Old};

#[derive(Clone)]
pub(super) struct Value {
    pub(super) data: Data,
    /// The expiry time in milliseconds since 1970.
    pub(super) expires: Option<i64>,
    pub(super) class: EntryClass,
}

impl Value {
    /// A value that replaces whatever its key had.
    pub(super) const fn new(data: Data, expires: Option<i64>) -> Self {
        Self {
            data,
            expires,
            class: EntryClass::Kept,
        }
    }

    /// The content of its entry. `bytes` is its encoding, or that of its edits.
    pub(super) const fn content(&self, bytes: Bytes, policy: Policy) -> Content {
        Content {
            bytes,
            class: policy.class(self.class, self.expires.is_some()),
            expires: self.expires,
        }
    }
}

#[derive(Default)]
struct Key {
    old: Option<Old>,
    parts: Option<PartsState>,
    value: Option<Value>,
    /// Whether the key's value was replaced or removed. If not, `edits` has the changes of its collection.
    is_written: bool,
    edits: Vec<u8>,
    /// Whether the transaction spans several slots.
    needs_lock: bool,
    counted_bytes: usize,
}

/// Why a transaction must start again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    /// A key has changed since it was read.
    Conflict,
    /// A script needs a thread of its own.
    Slow,
}

pub(super) struct Snapshot {
    keys: BTreeMap<Name, Key>,
    /// The database in which commands find their keys.
    pub(super) database: u8,
    /// The time since 1970 at which the commands run.
    pub(super) now_us: u64,
    pub(super) now_ms: i64,
    /// Whether all values that are read will be needed.
    pub(super) keeps_values: bool,
    /// Whether a decoded collection is used without a check of its version. See [`Self::is_stale`].
    pub(super) defers_check: bool,
    /// Whether every script gets a thread of its own.
    pub(super) is_slow: bool,
    /// Set with an error that is not meant for the client.
    pub(super) restart: Option<Restart>,
    pub(super) budget: Budget,
    /// The error reply, if the memory budget ran out in the middle of a command, whose changes must then not be written.
    pub(super) failure: Option<Reply>,
    /// The numbers of key lookups that hit and that missed.
    pub(super) lookups: (u64, u64),
    pub(super) edits: u64,
}

pub(super) fn wrong_type() -> Reply {
    Reply::error_line("WRONGTYPE Operation against a key holding the wrong kind of value")
}

impl Snapshot {
    pub(super) fn new(scope: &Scope<'_>, now_us: u64) -> Self {
        Self {
            keys: BTreeMap::new(),
            database: scope.database,
            now_us,
            now_ms: scope.began.unix_ms,
            keeps_values: false,
            defers_check: false,
            is_slow: false,
            restart: None,
            budget: scope.budget(),
            failure: None,
            lookups: (0, 0),
            edits: 0,
        }
    }

    pub(super) fn name(&self, key: &Bytes) -> Name {
        (self.database, key.clone())
    }

    /// The bytes that a command on the keys `names` goes through. Collections count only if it `visits_all`.
    pub(super) fn work_bytes(&self, names: &[Name], visits_all: impl Fn() -> bool) -> usize {
        let values = names.iter().filter_map(|name| self.value_of(name));
        let visited = values.filter(|it| it.data.size().is_none() || visits_all());
        visited.map(|it| it.data.held_bytes()).sum()
    }

    /// The version of a key that was read; none if it was absent.
    pub(super) fn version(&self, name: &Name) -> Option<u64> {
        Some(self.keys.get(name)?.old.as_ref()?.version)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Name> {
        self.keys.keys()
    }

    /// The keys of the database that were read, and whether each exists now.
    pub(super) fn known(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let keys = self.keys.iter().filter(|(name, _)| name.0 == self.database);
        keys.map(|(name, key)| (&name.1, key.value.is_some()))
    }

    pub(super) fn value(&self, key: &Bytes) -> Option<&Value> {
        self.value_of(&self.name(key))
    }

    pub(super) fn value_of(&self, name: &Name) -> Option<&Value> {
        self.keys.get(name)?.value.as_ref()
    }

    /// Replaces a key's value. An expired or empty value removes the key.
    pub(super) fn write(&mut self, name: Name, value: Option<Value>) -> Outcome<()> {
        let is_live =
            |it: &Value| !it.data.is_empty() && it.expires.is_none_or(|at| at > self.now_ms);
        let value = value.filter(is_live);
        let key = self.keys.entry(name).or_default();
        let held_bytes = value.as_ref().map_or(0, |it| it.data.held_bytes());
        let counted = key.count(held_bytes, &mut self.budget);
        counted.inspect_err(|error| self.failure = Some(error.clone()))?;
        key.value = value;
        key.is_written = true;
        Ok(())
    }

    /// Sets a key to a new value.
    pub(super) fn put(&mut self, key: &Bytes, data: Data, expires: Option<i64>) -> Outcome<()> {
        self.write(self.name(key), Some(Value::new(data, expires)))
    }

    pub(super) fn remove(&mut self, key: &Bytes) -> Option<Value> {
        let key = self.keys.get_mut(&self.name(key))?;
        key.is_written = true;
        key.value.take()
    }

    /// Sets or removes the expiry time. Returns whether that changed anything.
    pub(super) fn set_expiry(&mut self, key: &Bytes, expires: Option<i64>) -> bool {
        let Some(key) = self.keys.get_mut(&self.name(key)) else {
            return false;
        };
        let Some(value) = key
            .value
            .as_mut()
            .filter(|it| it.expires.or(expires).is_some())
        else {
            return false;
        };
        let has_expired = expires.is_some_and(|at| at <= self.now_ms);
        key.is_written |= has_expired || value.data.size().is_none();
        value.expires = expires;
        key.value.take_if(|_| has_expired);
        true
    }

    pub(super) fn string(&self, key: &Bytes) -> Outcome<Option<Bytes>> {
        match self.value(key).map(|value| &value.data) {
            None => Ok(None),
            Some(Data::String(bytes)) => Ok(Some(bytes.clone())),
            Some(_) => Err(wrong_type()),
        }
    }

    /// A key's collection; an empty one if the key is absent.
    pub(super) fn get<T: Kind>(&self, key: &Bytes) -> Outcome<Cow<'_, Collection<T>>> {
        match self.value(key) {
            None => Ok(Cow::default()),
            Some(value) => T::of(&value.data).map(Cow::Borrowed).ok_or_else(wrong_type),
        }
    }

    /// Changes a key's collection, or an empty one. `change` must fail before it changes anything.
    pub(super) fn edit<T: Kind, R>(
        &mut self,
        key: &Bytes,
        change: impl FnOnce(&mut Editor<'_, T>) -> Outcome<R>,
    ) -> Outcome<R> {
        let key = self.keys.entry(self.name(key)).or_default();
        let value = key
            .value
            .get_or_insert_with(|| Value::new(T::empty(), None));
        let edits = &mut key.edits;
        let collection = T::of_mut(&mut value.data).ok_or_else(wrong_type)?;
        let result = change(&mut Editor { collection, edits });
        if key.value.take_if(|value| value.data.is_empty()).is_some() {
            key.is_written |= key.old.is_some();
        }
        self.edits += 1;
        result
    }
}

impl Key {
    /// Charges the budget for the key's peak size.
    fn count(&mut self, bytes: usize, budget: &mut Budget) -> Outcome<()> {
        budget.add(bytes.saturating_sub(self.counted_bytes))?;
        self.counted_bytes = self.counted_bytes.max(bytes);
        Ok(())
    }
}
