//! A ghost list: records of evicted blocks in eviction order, up to a limit that the caller sets.
//!
//! Entries are in a ring buffer, oldest first, and a hash table maps keys to ring positions. The table stores enough of each hash
//! that the ring is read only for a match: a miss reads one cache line, and a hit two.
//!
//! Removing an entry from the middle leaves a hole. Holes are compacted when they outnumber the entries, so every operation is
//! amortized O(1). Keys with equal hashes are confused with each other. With 64 bits and millions of ghosts, that happens in one
//! of a million caches, and costs only a wrong guess.
#![expect(
    clippy::indexing_slicing,
    clippy::as_conversions,
    reason = "places are taken modulo the table's length, and the table names only entries that are in the ring"
)]

use std::collections::VecDeque;
use std::fmt;

use crate::key::BlockKey;
use crate::near;

/// No entry; also never the number of one.
const NONE: u32 = u32::MAX;

/// Entries that the ring grows by at the least.
const RING_MORE_MIN: usize = 64;

/// Marks a hole in the ring.
const HOLE: u64 = 0;

/// The hash of an entry in two words, so that it needs no more room than what is remembered with it.
#[derive(Clone, Copy)]
struct Mark([u32; 2]);

impl Mark {
    fn new(hash: u64) -> Self {
        let [a, b, c, d, e, f, g, h] = hash.to_le_bytes();
        Self([
            u32::from_le_bytes([a, b, c, d]),
            u32::from_le_bytes([e, f, g, h]),
        ])
    }

    fn hash(self) -> u64 {
        let Self([low, high]) = self;
        u64::from(high) << 32 | u64::from(low)
    }

    fn is_hole(self) -> bool {
        self.hash() == HOLE
    }
}

const _: () = assert!(size_of::<(Mark, ())>() == 8 && size_of::<(Mark, u32)>() == 12);

/// Holes that never make it worth to close them.
const HOLES_FREE: usize = 64;

/// Where in the ring an entry is.
#[derive(Clone, Copy)]
struct Place {
    /// The bits of its hash that choose its home in the table, and further ones.
    tag: u32,
    /// Its ring number, or [`NONE`].
    number: u32,
}

const FREE: Place = Place {
    tag: 0,
    number: NONE,
};

/// What stands for a key among ghosts: digests are their own hash.
pub(crate) fn hash_of(key: &BlockKey) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *key.as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(HOLE + 1)
}

const fn tag_of(hash: u64) -> u32 {
    // The lowest bits already chose a part of the forest's index, if not a shard.
    (hash >> 20) as u32
}

/// Blocks that are gone, oldest first, each with a `T`.
pub(crate) struct Ghosts<T> {
    ring: VecDeque<(Mark, T)>,
    /// Number of the ring's first entry.
    first: u32,
    /// Ring numbers by hash, none or a power of two of them.
    table: Vec<Place>,
    len: usize,
}

impl<T: Copy> Ghosts<T> {
    pub(crate) const fn new() -> Self {
        Self {
            ring: VecDeque::new(),
            first: 0,
            table: Vec::new(),
            len: 0,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Remembers `hash` as the latest to go, in place of what was remembered of it before.
    pub(crate) fn insert(&mut self, hash: u64, value: T) {
        self.remove(hash);
        if self.table.len() * 3 < (self.len + 1) * 4 {
            self.rebuild();
        }
        if self.number(self.ring.len()) == NONE {
            self.push(HOLE, value);
        }
        let number = self.number(self.ring.len());
        self.push(hash, value);
        self.len += 1;
        self.link(tag_of(hash), number);
    }

    /// Asks the memory for where `hash` is looked for first, and does not wait for it.
    pub(crate) fn ask(&self, hash: u64) {
        if !self.table.is_empty() {
            near::ask(&self.table[self.home(tag_of(hash))]);
        }
    }

    /// What is remembered of `hash`.
    pub(crate) fn get(&self, hash: u64) -> Option<&T> {
        let (_, at) = self.find(hash)?;
        self.ring.get(at).map(|(_, value)| value)
    }

    /// Forgets `hash`; answers what was remembered.
    pub(crate) fn remove(&mut self, hash: u64) -> Option<T> {
        let (place, at) = self.find(hash)?;
        self.unlink(place);
        let (mark, value) = &mut self.ring[at];
        *mark = Mark::new(HOLE);
        let value = *value;
        self.len -= 1;
        self.close_holes();
        Some(value)
    }

    /// Forgets the oldest; answers it.
    pub(crate) fn pop_oldest(&mut self) -> Option<(u64, T)> {
        while let Some((mark, value)) = self.ring.front().copied() {
            let hash = mark.hash();
            if hash != HOLE {
                let place = self.place_of(tag_of(hash), |number| number == self.first)?;
                self.unlink(place);
                self.len -= 1;
            }
            self.ring.pop_front();
            self.first = self.first.wrapping_add(1);
            if hash != HOLE {
                if let Some((next, _)) = self.ring.front() {
                    self.ask(next.hash()); // It is the next to be forgotten.
                }
                return Some((hash, value));
            }
        }
        None
    }

    /// Forgets the oldest until at most `len_max` are left.
    pub(crate) fn keep(&mut self, len_max: usize) {
        while self.len > len_max {
            self.pop_oldest();
        }
    }

    /// An entry picked by a random number, each with the same chance; none when the pick is a hole.
    pub(crate) fn pick(&self, random: u64) -> Option<&T> {
        let at = ((u128::from(random) * self.ring.len() as u128) >> 64) as usize;
        let (mark, value) = self.ring.get(at)?;
        (!mark.is_hole()).then_some(value)
    }

    /// Entries and holes: one pick meets one of these.
    pub(crate) fn places(&self) -> usize {
        self.ring.len()
    }

    /// Grows by a quarter: there are several ghosts for each block, and twice as much room as they need is much.
    fn push(&mut self, hash: u64, value: T) {
        let len = self.ring.len();
        if len == self.ring.capacity() {
            self.ring.reserve_exact((len / 4).max(RING_MORE_MIN));
        }
        self.ring.push_back((Mark::new(hash), value));
    }

    fn number(&self, at: usize) -> u32 {
        self.first.wrapping_add(at as u32)
    }

    const fn home(&self, tag: u32) -> usize {
        tag as usize & (self.table.len() - 1)
    }

    /// Place in the table and in the ring.
    fn find(&self, hash: u64) -> Option<(usize, usize)> {
        let at = |number: u32| number.wrapping_sub(self.first) as usize;
        let is_it = |number| self.ring[at(number)].0.hash() == hash;
        let place = self.place_of(tag_of(hash), is_it)?;
        Some((place, at(self.table[place].number)))
    }

    /// The place of the entry with this tag that it is.
    fn place_of(&self, tag: u32, is_it: impl Fn(u32) -> bool) -> Option<usize> {
        if self.table.is_empty() {
            return None;
        }
        let mut place = self.home(tag);
        while self.table[place].number != NONE {
            if self.table[place].tag == tag && is_it(self.table[place].number) {
                return Some(place);
            }
            place = (place + 1) & (self.table.len() - 1);
        }
        None
    }

    fn link(&mut self, tag: u32, number: u32) {
        let mut place = self.home(tag);
        while self.table[place].number != NONE {
            place = (place + 1) & (self.table.len() - 1);
        }
        self.table[place] = Place { tag, number };
    }

    /// Empties a place, and moves up those behind it that had to pass it.
    fn unlink(&mut self, place: usize) {
        let mask = self.table.len() - 1;
        let (mut hole, mut next) = (place, (place + 1) & mask);
        while self.table[next].number != NONE {
            let home = self.home(self.table[next].tag);
            if next.wrapping_sub(home) & mask >= next.wrapping_sub(hole) & mask {
                self.table[hole] = self.table[next];
                hole = next;
            }
            next = (next + 1) & mask;
        }
        self.table[hole] = FREE;
    }

    fn close_holes(&mut self) {
        if self.ring.len() > 2 * self.len + HOLES_FREE {
            self.rebuild();
        }
    }

    /// Numbers all entries anew, without holes, in a table with room for as many again.
    fn rebuild(&mut self) {
        self.ring.retain(|(mark, _)| !mark.is_hole());
        self.first = 0;
        let size = ((self.len + 1) * 2).max(16).next_power_of_two();
        self.table.clear();
        self.table.resize(size, FREE);
        for at in 0..self.ring.len() {
            self.link(tag_of(self.ring[at].0.hash()), at as u32);
        }
    }
}

impl<T> Default for Ghosts<T> {
    fn default() -> Self {
        Self {
            ring: VecDeque::new(),
            first: 0,
            table: Vec::new(),
            len: 0,
        }
    }
}

impl<T> fmt::Debug for Ghosts<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ghosts({})", self.len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn equals_a_list(steps in proptest::collection::vec((0..4_u8, 1..40_u64), 1..600), crowded in any::<bool>()) {
            let mut ghosts = Ghosts::new();
            let mut model: Vec<(u64, usize)> = Vec::new();
            for (number, (step, name)) in steps.into_iter().enumerate() {
                // All in one neighbourhood of the table, or spread.
                let hash = if crowded { name } else { name << 20 };
                match step {
                    0 | 1 => {
                        ghosts.insert(hash, number);
                        model.retain(|(other, _)| *other != hash);
                        model.push((hash, number));
                    }
                    2 => {
                        let at = model.iter().position(|(other, _)| *other == hash);
                        prop_assert_eq!(ghosts.remove(hash), at.map(|at| model.remove(at).1));
                    }
                    _ => {
                        let oldest = (!model.is_empty()).then(|| model.remove(0));
                        prop_assert_eq!(ghosts.pop_oldest(), oldest);
                    }
                }
                prop_assert_eq!(ghosts.len(), model.len());
                for (hash, value) in &model {
                    prop_assert_eq!(ghosts.get(*hash), Some(value));
                }
                prop_assert!(ghosts.places() <= 2 * ghosts.len() + HOLES_FREE + 1);
            }
        }
    }

    #[test]
    fn numbers_wrap_around_without_meeting_the_mark_of_none() {
        let mut ghosts = Ghosts::new();
        ghosts.insert(1 << 20, 1);
        (ghosts.first, ghosts.table) = (NONE - 4, vec![FREE; 64]);
        ghosts.link(1, NONE - 4);
        for name in 2..12_u64 {
            ghosts.insert(name << 20, name);
        }
        assert!((1..12_u64).all(|name| ghosts.get(name << 20) == Some(&name)));
        ghosts.keep(1);
        assert_eq!((ghosts.len(), ghosts.get(11 << 20)), (1, Some(&11)));
    }
}
