//! One slot's committed entries in the shard's entry table: the box with the slot's number, keyed by domain and name.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_actors::DomainTag;
use ultrakv_base::to_u64;
use ultrakv_cache::{Entry, EntryBox, EntryTable, Now};
use ultrakv_cluster_protocol::replica::{
    Append, Change, CopyEntry, Full, Key, Page, Store, Stored, Version,
};

/// The length in bytes of the domain prefix that precedes an entry's name in its key.
const DOMAIN_BYTES: usize = 32;

use super::cut::Cuts;

/// A cut may keep half of the entry budget, or this much if that is more.
const CUT_BYTES_MIN: u64 = 64 << 20;
/// The bytes of entries that are read at once when a slot of a cut is cleared.
const CLEAR_PAGE_BYTES: usize = 1 << 20;

/// A table key of up to this many bytes needs no allocation.
const SHORT_KEY_BYTES: usize = 160;

/// The entry budget divided by this is not advertised to other owners. Each learns only from a response that the capacity is used
/// up, and the writes that they all have in flight until then must still fit.
const RESERVE_DIVISOR: u64 = 16;

/// A replica's store during one event: the slot's partition (box) of the shard's entry table.
pub(super) struct BoxStore<'a, 'b> {
    pub(super) entries: &'a mut EntryTable<'b>,
    pub(super) at: EntryBox,
    /// Purged domains, whose entries are no longer stored.
    pub(super) retired: &'a BTreeSet<DomainTag>,
    /// Bytes reserved for the prepared writes of the shard's other slots.
    pub(super) reserved_bytes: u64,
    pub(super) cuts: &'a mut Cuts,
}

/// Returns a key's bytes in the entry table, which sort in the same order as keys.
pub(super) fn table_key(key: &Key) -> Vec<u8> {
    [&key.domain[..], &key.name].concat()
}

/// Calls a function with a key's table key, which is on the stack unless the name is long.
pub(super) fn with_table_key<T>(key: &Key, call: impl FnOnce(&[u8]) -> T) -> T {
    let mut buffer = [0_u8; SHORT_KEY_BYTES];
    let Some(short) = buffer.get_mut(..DOMAIN_BYTES + key.name.len()) else {
        return call(&table_key(key));
    };
    let (first, second) = short.split_at_mut(DOMAIN_BYTES);
    first.copy_from_slice(&key.domain);
    second.copy_from_slice(&key.name);
    call(short)
}

fn key_at(table_key: &[u8]) -> Option<Key> {
    let (domain, name) = table_key.split_at_checked(DOMAIN_BYTES)?;
    Some(Key {
        domain: domain.try_into().ok()?,
        name: name.into(),
    })
}

fn stored(entry: Entry) -> Stored {
    Stored {
        value: entry.value,
        version: Version(entry.version),
        class: entry.class,
        expires: entry.expires,
    }
}

impl BoxStore<'_, '_> {
    /// Keeps a key's entry for the cuts that have this slot.
    fn preserve(&mut self, key: &Key, version: Version) {
        let bytes_max = CUT_BYTES_MIN.max(self.entries.entry_bytes_max() / 2);
        let read =
            || with_table_key(key, |table_key| self.entries.get(self.at, table_key)).map(stored);
        self.cuts
            .preserve(self.at.0, (key, version), bytes_max, read);
    }

    fn append(
        &mut self,
        key: &[u8],
        append: Append<'_>,
        version: Version,
        expires: Option<Now>,
    ) -> Result<(), Full> {
        let current = self
            .entries
            .head(self.at, key)
            .map(|it| Version(it.0.version));
        if current == Some(append.base) {
            let appended = self
                .entries
                .append(self.at, key, append.bytes, version.0, expires);
            return appended.map_err(|_| Full);
        }
        if current == Some(version) {
            self.entries.set_expires(self.at, key, expires);
        }
        Ok(())
    }
}

impl Store for BoxStore<'_, '_> {
    fn get(&mut self, key: &Key) -> Option<Stored> {
        with_table_key(key, |table_key| self.entries.get(self.at, table_key)).map(stored)
    }

    fn head(&mut self, key: &Key) -> Option<(Stored, usize)> {
        let head = with_table_key(key, |table_key| self.entries.head(self.at, table_key));
        head.map(|(entry, appended_bytes)| (stored(entry), appended_bytes))
    }

    fn removals(&mut self, key: &Key) -> Option<u32> {
        Some(with_table_key(key, |table_key| {
            self.entries.removals(self.at, table_key)
        }))
    }

    fn apply(
        &mut self,
        key: &Key,
        change: &Change,
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        if !self.cuts.is_empty() {
            self.preserve(key, version);
        }
        match change {
            // Purged entries are invalid on every replica, whenever each learns of the purge.
            Change::Put { .. } if self.retired.contains(&key.tag()) => {}
            Change::Put {
                value,
                class,
                ttl_ms,
            } => {
                let expires = ttl_ms.map(|ms| now.add_ms(ms));
                if let Some(append) = Append::of(key, value) {
                    return with_table_key(key, |table_key| {
                        self.append(table_key, append, version, expires)
                    });
                }
                let entry = Entry {
                    value: Arc::clone(value),
                    version: version.0,
                    class: *class,
                    expires,
                };
                let stored =
                    with_table_key(key, |table_key| self.entries.put(self.at, table_key, entry));
                return stored.map_err(|_| Full);
            }
            Change::Delete => {
                with_table_key(key, |table_key| {
                    self.entries.remove_at(self.at, table_key, Some(now))
                });
            }
            Change::Expire { ttl_ms } => {
                let expires = ttl_ms.map(|ms| now.add_ms(ms));
                with_table_key(key, |table_key| {
                    self.entries.set_expires(self.at, table_key, expires)
                });
            }
        }
        Ok(())
    }

    fn has_room(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        let ahead_bytes = to_u64(ahead_bytes);
        let ahead_bytes = ahead_bytes.saturating_add(self.reserved_bytes);
        with_table_key(key, |table_key| {
            self.entries
                .is_within_share(self.at, table_key, value_bytes)
                && self
                    .entries
                    .has_room(self.at, table_key, value_bytes, ahead_bytes)
        })
    }

    /// Whether a put fits regardless of quotas. Half of the unadvertised margin stays free, for writes that other owners have in flight.
    fn has_reserve(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        let margin = self.entries.entry_bytes_max() / RESERVE_DIVISOR / 2;
        let ahead_bytes = to_u64(ahead_bytes);
        let ahead_bytes = ahead_bytes.saturating_add(self.reserved_bytes + margin);
        with_table_key(key, |table_key| {
            self.entries
                .has_space(self.at, table_key, value_bytes, ahead_bytes)
        })
    }

    fn room_bytes(&self) -> u64 {
        let reserve = self.entries.entry_bytes_max() / RESERVE_DIVISOR;
        let taken = self.reserved_bytes.saturating_add(reserve);
        self.entries.bytes_left().saturating_sub(taken)
    }

    fn is_overfull(&self) -> bool {
        self.entries.is_overfull()
    }

    fn page(&mut self, after: Option<&Key>, bytes_max: usize, now: Now) -> Page {
        let after = after.map(table_key);
        let page = self.entries.page(self.at, after.as_deref(), bytes_max);
        let entries = page.entries.into_iter();
        Page {
            entries: entries
                .filter_map(|(table_key, entry)| {
                    Some(CopyEntry {
                        key: key_at(&table_key)?,
                        value: entry.value,
                        version: Version(entry.version),
                        class: entry.class,
                        ttl_ms: entry.expires.map(|expires| expires.since_ms(now)),
                    })
                })
                .collect(),
            is_last: page.is_last,
        }
    }

    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key> {
        let due = self.entries.due(self.at, now, keys_max);
        due.iter()
            .filter_map(|table_key| key_at(table_key))
            .collect()
    }

    fn clear(&mut self) {
        let mut after = None;
        while self.cuts.include(self.at.0) {
            let page = self.page(after.as_ref(), CLEAR_PAGE_BYTES, Now::default());
            for entry in page.entries {
                self.preserve(&entry.key, entry.version);
                after = Some(entry.key);
            }
            if page.is_last {
                break;
            }
        }
        self.entries.clear(self.at);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = Key> {
        let domain = prop_oneof![Just([0; 32]), Just([255; 32]), any::<[u8; 32]>()];
        (domain, prop::collection::vec(any::<u8>(), 0..4)).prop_map(|(domain, name)| Key {
            domain,
            name: name.into(),
        })
    }

    proptest! {
        #[test]
        fn table_keys_sort_like_keys_and_round_trip(one in keys(), other in keys()) {
            prop_assert_eq!(table_key(&one).cmp(&table_key(&other)), one.cmp(&other));
            prop_assert_eq!(with_table_key(&one, |short| short.to_vec()), table_key(&one));
            prop_assert_eq!(key_at(&table_key(&one)), Some(one));
        }
    }
}
