//! What is known of each of many clients, in a fixed amount of memory.
//!
//! Responsible for whom to forget when there are more clients than places: whoever's record would be over first. It must never
//! know what a record says.
//!
//! Clients are spread over small sets by a seed that nobody outside knows, so that nobody can choose in whose set he lands. To
//! drive one record out, every other place of its set must hold one that lasts longer; a crowd of strangers that each ask once
//! leaves records that are over at once, and cannot.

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

/// A table that never grows.
pub struct Crowd<T> {
    sets: Vec<[ClientRecord<T>; WAYS]>,
    seed: u64,
}

impl<T: Record> Crowd<T> {
    /// Room for that many clients, in whole sets. Whoever knows the seed can choose who drives out whom.
    #[must_use]
    pub fn new(clients_max: usize, seed: u64) -> Self {
        let sets = clients_max.div_ceil(WAYS).max(1);
        Self {
            sets: vec![[ClientRecord::default(); WAYS]; sets],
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
        let set = &mut self.sets[at];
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
        let mut set = self.sets.get(self.set_of(client))?.iter();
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

    /// What the table takes, whoever comes.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.sets.capacity() * size_of::<[ClientRecord<T>; WAYS]>()
    }
}
