//! Brings keys into a snapshot, and decodes their values when a command needs them.

use ultrakv_cache::EntryClass;
use ultrakv_cluster::EntryError;

use super::{Key, Restart, Snapshot, Value};
use crate::resp::decoded::{Decoded, PartsState};
use crate::resp::error::failed;
use crate::resp::offload::{self, INLINE_BYTES_MAX};
use crate::resp::value::{Data, is_plain};
use crate::resp::{Outcome, Scope};
use crate::store::{Name, Old, Parts, READ_KEYS_MAX, Store, is_present};

/// The memory overhead of a key in a snapshot, in addition to its name and value.
const KEY_OVERHEAD_BYTES: usize = 256;
/// A snapshot of this size keeps no further value until a command needs it, so that a transaction can delete far more than it can hold.
const VALUES_BYTES_MAX: usize = 4 << 20;
/// How often the evictable parts of a decoded collection are looked up. That also counts as their use.
const PARTS_CHECK_MS: i64 = 1_000;

impl Snapshot {
    pub(in crate::resp) fn has(&self, name: &Name) -> bool {
        self.keys.contains_key(name)
    }

    /// Reads the keys that are not in the snapshot yet.
    pub(in crate::resp) async fn read(&mut self, scope: &Scope<'_>, names: &[Name]) -> Outcome<()> {
        let store = scope.store();
        let mut names = Vec::from_iter(names.iter().filter(|it| !self.has(it)).cloned());
        names.sort_unstable();
        names.dedup();
        for mut names in names.chunks(READ_KEYS_MAX) {
            let taken = scope.state.redis.decoded.take(scope.service.index, names);
            let rest = names;
            let unknown;
            if !taken.0.is_empty() {
                self.reuse(&store, taken).await?;
                unknown = Vec::from_iter(rest.iter().filter(|it| !self.has(it)).cloned());
                names = &unknown;
            }
            if names.is_empty() {
                continue;
            }
            self.defers_check = false;
            for (name, found) in names.iter().zip(store.read(names).await.map_err(failed)?) {
                let mut old = found.map(|found| Old::of(found, store.began));
                if !self.keeps_values && self.budget.bytes() > VALUES_BYTES_MAX {
                    old.iter_mut().for_each(Old::shorten);
                }
                self.insert(name, old, Data::Unread, None)?;
            }
        }
        Ok(())
    }

    fn insert(
        &mut self,
        name: &Name,
        old: Option<Old>,
        data: Data,
        parts: Option<PartsState>,
    ) -> Outcome<()> {
        let counted_bytes = old.as_ref().map_or(0, |it| it.content.bytes.len()) + data.held_bytes();
        self.budget
            .add(KEY_OVERHEAD_BYTES + name.1.len() + counted_bytes)?;
        let value = old.as_ref().map(|it| Value {
            data,
            expires: it.content.expires,
            class: it.content.class,
        });
        let key = Key {
            old,
            parts,
            value,
            counted_bytes,
            ..Key::default()
        };
        self.keys.insert(name.clone(), key);
        Ok(())
    }

    /// Adds those decoded collections that are still current.
    async fn reuse(
        &mut self,
        store: &Store<'_>,
        (names, all): (Vec<Name>, Vec<Decoded>),
    ) -> Outcome<()> {
        let versions = if self.defers_check {
            all.iter().map(|it| Some(it.old.version)).collect()
        } else {
            store.versions(&names).await.map_err(failed)?
        };
        for (
            (name, version),
            Decoded {
                mut old,
                mut parts,
                data,
            },
        ) in names.iter().zip(versions).zip(all)
        {
            if version != Some(old.version) {
                continue;
            }
            if let Some((state, stored)) = parts.as_mut().zip(old.parts())
                && old.content.class == EntryClass::Cached
                && (self.now_ms - state.found_at).abs() > PARTS_CHECK_MS
            {
                let versions = store
                    .versions(&Vec::from_iter(stored.names()))
                    .await
                    .map_err(failed)?;
                if !versions.into_iter().all(is_present) {
                    continue;
                }
                state.found_at = self.now_ms;
            }
            // The owner's clock has decided that the key exists.
            old.content.expires = old.content.expires.map(|at| at.max(self.now_ms + 1));
            self.insert(name, Some(old), data, parts)?;
        }
        Ok(())
    }

    /// Makes up for a deferred check of the only key's version. An append needs none, since its commit checks the version.
    pub(in crate::resp) async fn is_stale(&self, store: &Store<'_>) -> Outcome<bool> {
        if !self.defers_check {
            return Ok(false);
        }
        let Some(name) = self.names().next() else {
            return Ok(false);
        };
        let versions = Box::pin(store.versions(std::slice::from_ref(name))).await;
        Ok(versions.map_err(failed)? != [self.version(name)])
    }

    /// Decodes the value of a key that was read, if that is quick. Returns whether commands can use the value.
    pub(in crate::resp) fn try_load(&mut self, name: &Name) -> Outcome<bool> {
        let Some(key) = self.keys.get_mut(name) else {
            return Ok(false);
        };
        let (
            Some(old),
            Some(Value {
                data: data @ Data::Unread,
                ..
            }),
        ) = (&key.old, &mut key.value)
        else {
            return Ok(true);
        };
        let bytes = &old.content.bytes;
        if !old.is_whole()
            || old.parts().is_some()
            || bytes.len() >= INLINE_BYTES_MAX && !is_plain(bytes)
        {
            return Ok(false);
        }
        *data = Data::decode(bytes);
        let held_bytes = data.held_bytes();
        key.count(held_bytes, &mut self.budget).map(|()| true)
    }

    /// Decodes the value of a key that was read.
    pub(in crate::resp) async fn load(&mut self, store: &Store<'_>, name: &Name) -> Outcome<()> {
        if self.try_load(name)? {
            return Ok(());
        }
        Box::pin(self.load_large(store, name)).await
    }

    async fn load_large(&mut self, store: &Store<'_>, name: &Name) -> Outcome<()> {
        let Some(key) = self.keys.get_mut(name) else {
            return Ok(());
        };
        let stored_bytes = key
            .old
            .as_ref()
            .map_or(0, |it| it.length + it.parts().map_or(0, |it| it.length));
        key.count(stored_bytes, &mut self.budget)?;
        let (Some(old), Some(value)) = (&mut key.old, &mut key.value) else {
            return Ok(());
        };
        if !old.is_whole() {
            let found = store.read_one(name).await.map_err(failed)?;
            let Some(found) = found.filter(|it| it.version == old.version) else {
                self.restart = Some(Restart::Conflict);
                return Err(failed(EntryError::Unavailable));
            };
            old.content.bytes = found.value;
        }
        let mut bytes = old.content.bytes.clone();
        if let Some(parts) = Parts::of(&bytes) {
            let Some((whole, expires)) = store.assemble(name, old, parts).await.map_err(failed)?
            else {
                // The commit deletes the rest of an evicted value, and conflicts if the value was replaced.
                key.value = None;
                key.is_written = true;
                return Ok(());
            };
            key.parts = Some(PartsState {
                expires,
                found_at: self.now_ms,
                peak_bytes: whole.len(),
            });
            bytes = whole;
        }
        value.data = offload::run(bytes.len(), || Data::decode(&bytes)).await;
        let held_bytes = value.data.held_bytes();
        key.count(held_bytes, &mut self.budget)
    }
}
