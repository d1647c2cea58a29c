//! A fixed-size, set-associative table of per-client records. When a set is full, the record that expires first is evicted.
//!
//! A secret seed assigns clients to small sets, so an attacker cannot choose a victim's set. A record is evicted only if every
//! other record in its set lasts longer. A flood of clients that each send one request leaves records that expire almost at once,
//! and cannot evict it.

use ultrakv_cache::Now;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ClientKey;

/// Places of a set: one look at a few cache lines.
const WAYS: usize = 16;

/// What is known of a client. The default says nothing.
pub trait Record: Copy + Default {
    /// From when on it says no more than the default.
    fn over_at(&self) -> Now;
}

#[derive(Clone, Copy, Default)]
struct ClientRecord<T> {
    client: ClientKey,
    record: T,
}

/// A table with a fixed number of sets, each of which is allocated when its first client comes.
pub struct Crowd<T> {
    sets: Vec<Option<Box<[ClientRecord<T>; WAYS]>>>,
    seed: u64,
}

impl<T: Record> Crowd<T> {
    /// Room for that many clients, in whole sets. Whoever knows the seed can choose who drives out whom.
    #[must_use]
    pub fn new(clients_max: usize, seed: u64) -> Self {
        let sets = clients_max.div_ceil(WAYS).max(1);
        Self {
            sets: vec![None; sets],
            seed,
        }
    }

    /// A client's record; a new one takes the place of the one that is over first.
    #[expect(
        clippy::indexing_slicing,
        reason = "there is a set, and places of a set are numbered by itself"
    )]
    pub fn of(&mut self, client: &ClientKey) -> &mut T {
        let at = self.set_of(client);
        let set = self.sets[at].get_or_insert_default();
        let mut first_over = 0;
        for (index, place) in set.iter().enumerate() {
            if place.client == *client {
                return &mut set[index].record;
            }
            if place.record.over_at() < set[first_over].record.over_at() {
                first_over = index;
            }
        }
        set[first_over] = ClientRecord {
            client: *client,
            record: T::default(),
        };
        &mut set[first_over].record
    }

    /// What is known of a client, if anything is. Nobody is driven out by the question.
    #[must_use]
    pub fn find(&self, client: &ClientKey) -> Option<&T> {
        let mut set = self.sets.get(self.set_of(client))?.as_ref()?.iter();
        set.find(|place| place.client == *client)
            .map(|place| &place.record)
    }

    /// The number of a client's set.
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
