//! A ghost list: records of evicted blocks in eviction order, up to a limit that the caller sets.
//!
//! Entries are in a ring buffer, oldest first, and a hash table maps keys to ring positions. The table stores enough of each hash
//! that the ring is read only for a match: a miss reads one cache line, and a hit two.
//!
//! Removing an entry from the middle leaves a hole. Holes are compacted when they outnumber the entries, so every operation is
//! amortized O(1). Keys with equal hashes are confused with each other. With 64 bits and millions of ghosts, that happens in one
//! of a million caches, and costs only a wrong guess.
#![expect(
    clippy::as_conversions,
    reason = "places are taken modulo the table's length, and the table names only entries that are in the ring"
)]

use std::collections::VecDeque;
use std::fmt;

use crate::key::BlockKey;
use crate::near;

/// Marks an empty bucket. Never used as a sequence number.
const NONE: u32 = u32::MAX;

/// Minimum number of entries by which the ghost list's ring buffer grows.
const RING_GROWTH_MIN: usize = 64;

/// Marks a hole, left by a removed ghost, in the ring buffer.
const HOLE: u64 = 0;

/// An entry's hash, split into two `u32` so that its alignment adds no padding to the value stored with it.
#[derive(Clone, Copy)]
struct PackedHash([u32; 2]);

impl PackedHash {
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

const _: () = assert!(size_of::<(PackedHash, ())>() == 8 && size_of::<(PackedHash, u32)>() == 12);

/// Number of holes in the ghost list's ring buffer that are always tolerated without compaction.
const HOLES_TOLERATED: usize = 64;

/// A hash table bucket, which points to a ring entry.
#[derive(Clone, Copy)]
struct Bucket {
    /// 32 bits of the ghost's hash. The lowest select the home bucket.
    tag: u32,
    /// The ghost's sequence number in the ring buffer, or [`NONE`].
    number: u32,
}

const FREE: Bucket = Bucket {
    tag: 0,
    number: NONE,
};

/// Returns a key's hash for ghost lists. Keys are digests, so their bytes serve directly.
pub(crate) fn hash_of(key: &BlockKey) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *key.as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(HOLE + 1)
}

const fn tag_of(hash: u64) -> u32 {
    // The lowest bits already chose a part of the forest's index, if not a shard.
    (hash >> 20) as u32
}

/// A list of evicted blocks, oldest first, each with a `T`.
pub(crate) struct Ghosts<T> {
    ring: VecDeque<(PackedHash, T)>,
    /// The sequence number of the oldest entry in the ghost list's ring buffer.
    first: u32,
    /// Maps ghosts' hashes to their sequence numbers in the ring. Empty, or a power of two in length.
    table: Vec<Bucket>,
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

    /// Inserts `hash` as the newest ghost, replacing any earlier entry for it.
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

    /// Prefetches the home bucket of `hash`.
    pub(crate) fn prefetch(&self, hash: u64) {
        if !self.table.is_empty() {
            near::prefetch(&self.table[self.home(tag_of(hash))]);
        }
    }

    /// Returns the value stored for `hash`.
    pub(crate) fn get(&self, hash: u64) -> Option<&T> {
        let (_, at) = self.find(hash)?;
        self.ring.get(at).map(|(_, value)| value)
    }

    /// Removes `hash` and returns its value.
    pub(crate) fn remove(&mut self, hash: u64) -> Option<T> {
        let (bucket, at) = self.find(hash)?;
        self.unlink(bucket);
        let (packed, value) = &mut self.ring[at];
        *packed = PackedHash::new(HOLE);
        let value = *value;
        self.len -= 1;
        self.close_holes();
        Some(value)
    }

    /// Removes and returns the oldest ghost.
    pub(crate) fn pop_oldest(&mut self) -> Option<(u64, T)> {
        while let Some((packed, value)) = self.ring.front().copied() {
            let hash = packed.hash();
            if hash != HOLE {
                let bucket = self.find_bucket(tag_of(hash), |number| number == self.first)?;
                self.unlink(bucket);
                self.len -= 1;
            }
            self.ring.pop_front();
            self.first = self.first.wrapping_add(1);
            if hash != HOLE {
                if let Some((next, _)) = self.ring.front() {
                    self.prefetch(next.hash()); // It is the next to be removed.
                }
                return Some((hash, value));
            }
        }
        None
    }

    /// Removes the oldest ghosts until at most `len_max` are left.
    pub(crate) fn trim_to(&mut self, len_max: usize) {
        while self.len > len_max {
            self.pop_oldest();
        }
    }

    /// Picks a ring position uniformly, using `random`. Returns `None` if it is a hole.
    pub(crate) fn pick(&self, random: u64) -> Option<&T> {
        let at = ((u128::from(random) * self.ring.len() as u128) >> 64) as usize;
        let (packed, value) = self.ring.get(at)?;
        (!packed.is_hole()).then_some(value)
    }

    /// Length of the ring, including holes: the population that `pick` samples.
    pub(crate) fn ring_len(&self) -> usize {
        self.ring.len()
    }

    /// Appends to the ring, which grows by only a quarter: with several ghosts per block, doubling would waste too much memory.
    fn push(&mut self, hash: u64, value: T) {
        let len = self.ring.len();
        if len == self.ring.capacity() {
            self.ring.reserve_exact((len / 4).max(RING_GROWTH_MIN));
        }
        self.ring.push_back((PackedHash::new(hash), value));
    }

    fn number(&self, at: usize) -> u32 {
        self.first.wrapping_add(at as u32)
    }

    const fn home(&self, tag: u32) -> usize {
        tag as usize & (self.table.len() - 1)
    }

    /// Returns the bucket index and the ring position of `hash`.
    fn find(&self, hash: u64) -> Option<(usize, usize)> {
        let at = |number: u32| number.wrapping_sub(self.first) as usize;
        let is_match = |number| self.ring[at(number)].0.hash() == hash;
        let bucket = self.find_bucket(tag_of(hash), is_match)?;
        Some((bucket, at(self.table[bucket].number)))
    }

    /// Returns the index of the bucket that has this tag and satisfies `is_match`.
    fn find_bucket(&self, tag: u32, is_match: impl Fn(u32) -> bool) -> Option<usize> {
        if self.table.is_empty() {
            return None;
        }
        let mut bucket = self.home(tag);
        while self.table[bucket].number != NONE {
            if self.table[bucket].tag == tag && is_match(self.table[bucket].number) {
                return Some(bucket);
            }
            bucket = (bucket + 1) & (self.table.len() - 1);
        }
        None
    }

    fn link(&mut self, tag: u32, number: u32) {
        let mut bucket = self.home(tag);
        while self.table[bucket].number != NONE {
            bucket = (bucket + 1) & (self.table.len() - 1);
        }
        self.table[bucket] = Bucket { tag, number };
    }

    /// Empties a bucket, and shifts back the entries that probed past it.
    fn unlink(&mut self, bucket: usize) {
        let mask = self.table.len() - 1;
        let mut hole = bucket;
        let mut next = (bucket + 1) & mask;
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
        if self.ring.len() > 2 * self.len + HOLES_TOLERATED {
            self.rebuild();
        }
    }

    /// Compacts the ring, renumbers all entries, and rebuilds the table at no more than half load.
    fn rebuild(&mut self) {
        self.ring.retain(|(packed, _)| !packed.is_hole());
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
                prop_assert!(ghosts.ring_len() <= 2 * ghosts.len() + HOLES_TOLERATED + 1);
            }
        }
    }

    #[test]
    fn sequence_numbers_wrap_around_and_skip_none() {
        let mut ghosts = Ghosts::new();
        ghosts.insert(1 << 20, 1);
        (ghosts.first, ghosts.table) = (NONE - 4, vec![FREE; 64]);
        ghosts.link(1, NONE - 4);
        for name in 2..12_u64 {
            ghosts.insert(name << 20, name);
        }
        assert!((1..12_u64).all(|name| ghosts.get(name << 20) == Some(&name)));
        ghosts.trim_to(1);
        assert_eq!((ghosts.len(), ghosts.get(11 << 20)), (1, Some(&11)));
    }
}
