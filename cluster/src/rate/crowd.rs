//! A fixed-size, set-associative table of per-client records. When a set is full, the record that expires first is evicted.
//!
//! A secret seed assigns clients to small sets, so an attacker cannot choose a victim's set. A record is evicted only if every
//! other record in its set lasts longer. A flood of clients that each send one request leaves records that expire almost at once,
//! and cannot evict it.

use ultrakv_cache::Now;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ClientKey;

/// Client records per set of the set-associative table, so that a lookup scans only a few cache lines.
const WAYS: usize = 16;

/// A client's record. The default value means that nothing is known about the client.
pub trait Record: Copy + Default {
    /// Returns the time from which the record is equivalent to the default.
    fn over_at(&self) -> Now;
}

#[derive(Clone, Copy, Default)]
struct ClientRecord<T> {
    client: ClientKey,
    record: T,
}

/// A set-associative table of client records, with a fixed number of sets, each of which is allocated when its first client arrives.
pub struct ClientTable<T> {
    sets: Vec<Option<Box<[ClientRecord<T>; WAYS]>>>,
    seed: u64,
}

impl<T: Record> ClientTable<T> {
    /// Creates a table for `clients_max` clients, rounded up to whole sets. The seed must be secret, since it lets an attacker
    /// choose which client is evicted.
    #[must_use]
    pub fn new(clients_max: usize, seed: u64) -> Self {
        let sets = clients_max.div_ceil(WAYS).max(1);
        Self {
            sets: vec![None; sets],
            seed,
        }
    }

    /// Returns a client's record. A new one replaces the record in its set that expires first.
    // Indices are in range: there is a set, and places of a set are numbered by itself.
    pub fn of(&mut self, client: &ClientKey) -> &mut T {
        let at = self.set_of(client);
        let set = self.sets[at].get_or_insert_default();
        let mut first_to_expire = 0;
        for (index, entry) in set.iter().enumerate() {
            if entry.client == *client {
                return &mut set[index].record;
            }
            if entry.record.over_at() < set[first_to_expire].record.over_at() {
                first_to_expire = index;
            }
        }
        set[first_to_expire] = ClientRecord {
            client: *client,
            record: T::default(),
        };
        &mut set[first_to_expire].record
    }

    /// Returns a client's record, if it has one, without evicting any other record.
    #[must_use]
    pub fn find(&self, client: &ClientKey) -> Option<&T> {
        let mut set = self.sets.get(self.set_of(client))?.as_ref()?.iter();
        set.find(|entry| entry.client == *client)
            .map(|entry| &entry.record)
    }

    /// Returns the index of a client's set.
    #[expect(
        clippy::as_conversions,
        clippy::cast_possible_truncation,
        reason = "any part of a digest chooses a set as well as the whole"
    )]
    fn set_of(&self, client: &ClientKey) -> usize {
        let digest = xxh3_64_with_seed(&client.0, self.seed) as usize;
        digest % self.sets.len()
    }

    /// The bytes of the sets that are allocated.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.sets.iter().flatten().count() * size_of::<[ClientRecord<T>; WAYS]>()
    }
}
