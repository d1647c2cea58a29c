//! A transaction's snapshot: the keys that it has read, with its commands' changes applied.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::http::StatusCode;
use bytes::Bytes;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{EntryError, EntryFound};
use ultrakv_gateway_core::problem::Problem;

use super::error::failed;
use super::memory::Budget;
use super::service::Policy;
use super::value::{COLLECTION_BYTES_MAX, Collection, Data};
use super::{Outcome, Reply, offload};
use crate::store::{Change, Content, Name, Parts, Step, Store};

/// The most keys that are read together, before their sizes are known and counted.
const READ_KEYS_MAX: usize = 16;
/// The memory overhead of a key in a snapshot, in addition to its name and value.
const KEY_OVERHEAD_BYTES: usize = 256;

#[derive(Clone)]
pub(super) struct Value {
    pub(super) data: Data,
    /// The expiry time in milliseconds since 1970.
    pub(super) expires: Option<i64>,
    pub(super) class: EntryClass,
}

#[derive(Default)]
struct Key {
    /// The entry that was read, and when it expires.
    found: Option<(EntryFound, Option<i64>)>,
    value: Option<Value>,
    /// Whether the key's value was replaced or removed; `is_edited` is whether its elements may have changed.
    is_written: bool,
    is_edited: bool,
    counted_bytes: usize,
}

pub(super) struct Snapshot {
    keys: BTreeMap<Name, Key>,
    /// The database in which commands find their keys.
    pub(super) database: u8,
    pub(super) now_ms: i64,
    pub(super) budget: Budget,
    /// The error reply, if the memory budget ran out in the middle of a command, whose changes must then not be written.
    pub(super) failure: Option<Reply>,
    /// The numbers of key lookups that hit and that missed.
    pub(super) lookups: (u64, u64),
    pub(super) edits: u64,
}

pub(super) fn wrong_type() -> Reply {
    Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".to_owned())
}

impl Snapshot {
    pub(super) const fn new(database: u8, now_ms: i64, budget: Budget) -> Self {
        Self {
            keys: BTreeMap::new(),
            database,
            now_ms,
            budget,
            failure: None,
            lookups: (0, 0),
            edits: 0,
        }
    }

    pub(super) fn name(&self, key: &Bytes) -> Name {
        (self.database, key.clone())
    }

    /// Reads the keys that are not in the snapshot yet.
    pub(super) async fn read(&mut self, store: &Store<'_>, names: &[Name]) -> Outcome<()> {
        let mut names = Vec::from_iter(
            names
                .iter()
                .filter(|it| !self.keys.contains_key(it))
                .cloned(),
        );
        names.sort_unstable();
        names.dedup();
        for names in names.chunks(READ_KEYS_MAX) {
            // Taken before the read, so that its delay and that of the write cancel in a TTL.
            let now_ms = store.now_ms();
            for (name, found) in names.iter().zip(store.read(names).await.map_err(failed)?) {
                let mut key = Key::default();
                if let Some(found) = found {
                    let expires = found.ttl_ms.map(|ms| now_ms.saturating_add_unsigned(ms));
                    let (data, class) = (Data::Unread, found.class);
                    key.counted_bytes = found.value.len();
                    key.value = Some(Value {
                        data,
                        expires,
                        class,
                    });
                    key.found = Some((found, expires));
                }
                let bytes = KEY_OVERHEAD_BYTES + name.1.len() + key.counted_bytes;
                self.budget.add(bytes)?;
                self.keys.insert(name.clone(), key);
            }
        }
        Ok(())
    }

    /// Decodes the value of a key that was read.
    pub(super) async fn load(&mut self, store: &Store<'_>, name: &Name) -> Outcome<()> {
        let Some(key) = self.keys.get_mut(name) else {
            return Ok(());
        };
        let (
            Some((found, _)),
            Some(Value {
                data: data @ Data::Unread,
                ..
            }),
        ) = (&key.found, &mut key.value)
        else {
            return Ok(());
        };
        if let Some(parts) = Parts::of(&found.value) {
            key.count(parts.length, &mut self.budget)?;
            return Box::pin(key.assemble(store, name, parts, &mut self.budget)).await;
        }
        *data = offload::run(found.value.len(), || Data::decode(&found.value)).await;
        let held_bytes = data.held_bytes();
        key.count(held_bytes, &mut self.budget)
    }

    /// The bytes that the keys `names` hold in the snapshot.
    pub(super) fn held_bytes(&self, names: &[Name]) -> usize {
        let keys = names.iter().filter_map(|name| self.keys.get(name));
        keys.map(|key| key.counted_bytes).sum()
    }

    /// The version of a key that was read; none if it was absent.
    pub(super) fn version(&self, name: &Name) -> Option<u64> {
        Some(self.keys.get(name)?.found.as_ref()?.0.version)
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
        (key.value, key.is_written) = (value, true);
        Ok(())
    }

    /// Sets a key to a new value.
    pub(super) fn put(&mut self, key: &Bytes, data: Data, expires: Option<i64>) -> Outcome<()> {
        let class = EntryClass::Kept;
        self.write(
            self.name(key),
            Some(Value {
                data,
                expires,
                class,
            }),
        )
    }

    pub(super) fn remove(&mut self, key: &Bytes) -> Option<Value> {
        let key = self.keys.get_mut(&self.name(key))?;
        key.is_written = true;
        key.value.take()
    }

    pub(super) fn string(&self, key: &Bytes) -> Outcome<Option<Bytes>> {
        match self.value(key).map(|value| &value.data) {
            None => Ok(None),
            Some(Data::String(bytes)) => Ok(Some(bytes.clone())),
            Some(_) => Err(wrong_type()),
        }
    }

    /// A key's collection; an empty one if the key is absent.
    pub(super) fn get<T: Collection>(&self, key: &Bytes) -> Outcome<Cow<'_, T>> {
        match self.value(key) {
            None => Ok(Cow::default()),
            Some(value) => T::of(&value.data).map(Cow::Borrowed).ok_or_else(wrong_type),
        }
    }

    /// Changes a key's collection, or an empty one. `change` must fail before it changes anything.
    pub(super) fn edit<T: Collection, R>(
        &mut self,
        key: &Bytes,
        change: impl FnOnce(&mut T) -> Outcome<R>,
    ) -> Outcome<R> {
        let key = self.keys.entry(self.name(key)).or_default();
        let value = key.value.get_or_insert_with(|| Value {
            data: T::default().into_data(),
            expires: None,
            class: EntryClass::Kept,
        });
        let result = T::of_mut(&mut value.data)
            .ok_or_else(wrong_type)
            .and_then(change);
        key.value.take_if(|value| value.data.is_empty());
        key.is_edited |= result.is_ok();
        self.edits += 1;
        result
    }

    /// Converts the snapshot into commit steps: the versions to check and the changes to write.
    pub(super) fn steps(self, store: &Store<'_>, policy: Policy) -> Outcome<(Vec<Step>, Budget)> {
        let mut steps = Vec::with_capacity(self.keys.len());
        for (name, key) in self.keys {
            let old = key.found.map(|(found, expires)| {
                let (bytes, class) = (found.value, found.class);
                (
                    found.version,
                    Content {
                        bytes,
                        class,
                        expires,
                    },
                )
            });
            let change = match key.value {
                None if old.is_some() => Change::Delete,
                // A replica may still hold a key that the owner has evicted.
                None if key.is_written => Change::Delete,
                Some(value) if key.is_written || key.is_edited => {
                    let (bytes, expires) = (value.data.encode(), value.expires);
                    if !matches!(value.data, Data::String(_)) {
                        check_collection(store, &value.data, &bytes)?;
                    }
                    let class = policy.class(value.class, expires.is_some());
                    let is_same =
                        |(_, old): &(u64, Content)| old.bytes == bytes && old.expires == expires;
                    if !key.is_written && old.as_ref().is_some_and(is_same) {
                        Change::Keep
                    } else {
                        Change::Put(Content {
                            bytes,
                            class,
                            expires,
                        })
                    }
                }
                _ => Change::Keep,
            };
            steps.push(Step { name, old, change });
        }
        Ok((steps, self.budget))
    }
}

impl Key {
    /// Charges the budget for the key's peak size.
    fn count(&mut self, bytes: usize, budget: &mut Budget) -> Outcome<()> {
        budget.add(bytes.saturating_sub(self.counted_bytes))?;
        self.counted_bytes = self.counted_bytes.max(bytes);
        Ok(())
    }

    async fn assemble(
        &mut self,
        store: &Store<'_>,
        name: &Name,
        parts: Parts,
        budget: &mut Budget,
    ) -> Outcome<()> {
        let (Some((found, _)), Some(value)) = (&self.found, &mut self.value) else {
            return Ok(());
        };
        let Some(bytes) = store.assemble(name, found, parts).await.map_err(failed)? else {
            // The commit deletes the rest of an evicted value, and conflicts if the value was replaced.
            self.value = None;
            return Ok(());
        };
        value.data = offload::run(bytes.len(), || Data::decode(&bytes)).await;
        let held_bytes = value.data.held_bytes();
        self.count(held_bytes, budget)
    }
}

fn check_collection(store: &Store<'_>, data: &Data, encoded: &[u8]) -> Outcome<()> {
    // An older node would serve it as a string.
    if !store.entries.has_guards() {
        return Err(failed(EntryError::Unavailable));
    }
    // Decoded, it must leave most of a transaction's memory free.
    if encoded.len() <= COLLECTION_BYTES_MAX && data.held_bytes() <= 8 * COLLECTION_BYTES_MAX {
        return Ok(());
    }
    let detail = "a hash, list, set or sorted set is limited to 4 MiB and about 600 000 elements";
    Err(failed(
        Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "collection_too_large",
            detail,
        )
        .hint("trim it, or spread it over several keys"),
    ))
}
