//! An ordered hash table: a sorted array with gaps, with lookup in one step and iteration in key order.
//!
//! Keys are digests under secrets that no client knows, so their first 64 bits are uniform and cannot be chosen to collide. No
//! hash function or seed is needed. The home position, `home = first 64 bits × homes ÷ 2⁶⁴`, grows with the key, and an entry is
//! stored at its home or at the next position that keeps the order (ordered linear probing, Amble and Knuth 1974). As a result:
//!
//! - A failed lookup stops as early as a successful one: at the first greater key.
//! - The order of entries is independent of the insertion order, so all replicas iterate, chunk and digest the same sequence.
//! - A resize is one sequential pass over two arrays, and a cursor is a key, which stays valid across resizes.
//! - Keys that are not digests and were chosen to collide make the table slow, but never wrong or larger.
#![expect(
    clippy::as_conversions,
    reason = "the dense core: places are below the vector's length by the loops that find them; 64-bit products are cut on purpose"
)]

use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::near;

use super::key::DirectoryKey;

/// An entry of fixed size with a key.
pub(super) trait Entry: Copy {
    /// The value of an empty bucket. It has the greatest key, so a search stops there.
    const GAP: Self;

    fn key(&self) -> DirectoryKey;

    fn is_gap(&self) -> bool;
}

/// Maximum load factor before the table grows: 5/8. An entry is then on average less than one bucket from its home, and one in
/// thirty lies beyond the two cache lines that [`Table::prefetch`] prefetches.
const FILL_MAX: (usize, usize) = (5, 8);
/// Load factor after a resize: 1/2, so a table is copied once each time it grows by a quarter.
const FILL_RESIZED: (usize, usize) = (1, 2);
/// Minimum load factor before the table shrinks: 2/5. Memory per entry is at most 2.5 times its size.
const FILL_MIN: (usize, usize) = (2, 5);
/// Extra buckets at the table's end, for entries displaced from the last home buckets.
const SLACK: usize = 4;
const HOMES_MIN: usize = 4;
/// Buckets that a search compares at once. Most entries are in one of them.
const PROBE_WIDTH: usize = 3;

/// A hash table of entries sorted by key. Every entry is at or after its home bucket, with no gap between.
#[derive(Clone, Debug)]
pub(super) struct Table<E> {
    buckets: Vec<E>,
    homes: u32,
    len: u32,
}

impl<E: Entry> Table<E> {
    pub(super) const fn new() -> Self {
        Self {
            buckets: Vec::new(),
            homes: 0,
            len: 0,
        }
    }

    /// A table of entries that come in order of their keys, `count` of them.
    pub(super) fn from_sorted(entries: impl Iterator<Item = E>, count: usize) -> Self {
        let homes = homes_for(count);
        let mut table = Self {
            buckets: Vec::with_capacity(homes + SLACK),
            homes: u32::try_from(homes).unwrap_or(u32::MAX),
            len: 0,
        };
        for entry in entries {
            let home = table.home(entry.key());
            while table.buckets.len() < home {
                table.buckets.push(E::GAP);
            }
            table.push(entry);
            table.len += 1;
        }
        while table.buckets.len() < homes {
            table.buckets.push(E::GAP);
        }
        table
    }

    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    /// The bytes of memory that the table takes.
    pub(super) const fn bytes(&self) -> usize {
        self.buckets.capacity() * size_of::<E>()
    }

    #[inline]
    const fn home(&self, key: DirectoryKey) -> usize {
        let first = (key.to_u128() >> 64) as u64;
        ((first as u128 * self.homes as u128) >> 64) as usize
    }

    /// Prefetches the two cache lines at a key's home position.
    #[inline]
    pub(super) fn prefetch(&self, key: DirectoryKey) {
        let home = self.home(key);
        for index in [home, home + PROBE_WIDTH - 1] {
            if let Some(entry) = self.buckets.get(index) {
                near::prefetch(entry);
            }
        }
    }

    #[inline]
    fn position(&self, key: DirectoryKey) -> Result<usize, usize> {
        let mut at = self.home(key);
        let first = self.buckets.get(at..).and_then(<[E]>::first_chunk);
        if let Some(first) = first {
            // The matching bucket is unpredictable, so count instead of branching.
            let first: &[E; PROBE_WIDTH] = first;
            at += first
                .iter()
                .map(|entry| usize::from(entry.key() < key))
                .sum::<usize>();
        }
        while let Some(entry) = self.buckets.get(at) {
            if entry.key() >= key {
                let is_there = entry.key() == key && !entry.is_gap();
                return if is_there { Ok(at) } else { Err(at) };
            }
            at += 1;
        }
        Err(at)
    }

    #[inline]
    pub(super) fn get(&self, key: DirectoryKey) -> Option<&E> {
        self.position(key).ok().map(|at| &self.buckets[at])
    }

    pub(super) fn get_mut(&mut self, key: DirectoryKey) -> Option<&mut E> {
        self.position(key).ok().map(|at| &mut self.buckets[at])
    }

    /// Adds an entry, or replaces the one with its key.
    pub(super) fn insert(&mut self, entry: E) {
        if self.homes == 0 {
            *self = Self::from_sorted(std::iter::empty(), 1);
        }
        let at = match self.position(entry.key()) {
            Ok(at) => {
                self.buckets[at] = entry;
                return;
            }
            Err(at) => at,
        };
        let rest = &self.buckets[at..];
        let gap = at + rest.iter().position(E::is_gap).unwrap_or(rest.len());
        if gap == self.buckets.len() {
            self.push(E::GAP);
        }
        self.buckets.copy_within(at..gap, at + 1);
        self.buckets[at] = entry;
        self.len += 1;
    }

    pub(super) fn remove(&mut self, key: DirectoryKey) -> Option<E> {
        let at = self.position(key).ok()?;
        let removed = self.buckets[at];
        // Shift the following displaced entries one bucket closer to their homes.
        let mut end = at + 1;
        while let Some(entry) = self.buckets.get(end) {
            if entry.is_gap() || self.home(entry.key()) == end {
                break;
            }
            end += 1;
        }
        self.buckets.copy_within(at + 1..end, at);
        self.buckets[end - 1] = E::GAP;
        self.len -= 1;
        Some(removed)
    }

    /// Returns a resized copy if this table would be too full or too empty with `more` additional entries.
    ///
    /// It only reads, so the single writer can build the copy while readers continue.
    pub(super) fn resized(&self, more: usize) -> Option<Self> {
        let count = self.len() + more;
        let homes = self.homes as usize;
        let full = count * FILL_MAX.1 > homes * FILL_MAX.0;
        let empty = homes > HOMES_MIN && count * FILL_MIN.1 < homes * FILL_MIN.0;
        (full || empty).then(|| Self::from_sorted(self.iter().copied(), count))
    }

    /// Every entry in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &E> {
        self.buckets.iter().filter(|entry| !entry.is_gap())
    }

    /// The entries from this key on, in order.
    pub(super) fn iter_from(&self, key: DirectoryKey) -> impl Iterator<Item = &E> {
        let (Ok(at) | Err(at)) = self.position(key);
        let rest = self.buckets.get(at..).debug_unwrap_or_default();
        rest.iter().filter(|entry| !entry.is_gap())
    }

    /// Appends a bucket. Capacity grows by a small step, because doubling would double the memory.
    fn push(&mut self, entry: E) {
        if self.buckets.len() == self.buckets.capacity() {
            self.buckets.reserve_exact(SLACK + self.buckets.len() / 16);
        }
        self.buckets.push(entry);
    }
}

const fn homes_for(count: usize) -> usize {
    if count == 0 {
        return 0;
    }
    let homes = (count * FILL_RESIZED.1).div_ceil(FILL_RESIZED.0);
    if homes < HOMES_MIN { HOMES_MIN } else { homes }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Pair(u128, u32);

    impl Entry for Pair {
        const GAP: Self = Self(u128::MAX, 0);

        fn key(&self) -> DirectoryKey {
            DirectoryKey::from_u128(self.0)
        }

        fn is_gap(&self) -> bool {
            self.1 == 0
        }
    }

    /// A key that is uniform like a digest or, if `few` is not 0, collides in that many homes.
    fn key(number: u32, few: u32) -> u128 {
        let spread = u128::from_be_bytes(
            blake3::hash(&number.to_le_bytes()).as_bytes()[..16]
                .try_into()
                .unwrap(),
        );
        match few {
            0 => spread,
            few => u128::from(number % few) << 64 | u128::from(number),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(150))]

        #[test]
        fn is_a_map_in_order(
            steps in proptest::collection::vec((0..400_u32, 0..4_u8), 1..900),
            few in prop_oneof![Just(0_u32), 1..5_u32],
        ) {
            let mut table = Table::new();
            let mut model = BTreeMap::new();
            for (value, (number, step)) in (1..).zip(steps) {
                let key = key(number, few);
                if step == 0 {
                    prop_assert_eq!(table.remove(DirectoryKey::from_u128(key)).map(|pair: Pair| pair.1), model.remove(&key));
                } else {
                    if let Some(resized) = table.resized(1) {
                        table = resized;
                    }
                    table.insert(Pair(key, value));
                    model.insert(key, value);
                }
                prop_assert_eq!(table.len(), model.len());
            }
            let entries: Vec<_> = table.iter().map(|pair| (pair.0, pair.1)).collect();
            prop_assert_eq!(entries, model.clone().into_iter().collect::<Vec<_>>());
            for number in 0..400 {
                let key = key(number, few);
                prop_assert_eq!(table.get(DirectoryKey::from_u128(key)).map(|pair| pair.1), model.get(&key).copied());
                let after: Vec<_> = table.iter_from(DirectoryKey::from_u128(key)).map(|pair| pair.0).collect();
                prop_assert_eq!(after, model.range(key..).map(|(key, _)| *key).collect::<Vec<_>>());
            }
            for key in model.keys() {
                prop_assert!(table.remove(DirectoryKey::from_u128(*key)).is_some());
            }
            prop_assert!(table.buckets.iter().all(Entry::is_gap));
        }
    }

    #[test]
    fn stays_between_its_fills_while_it_grows_and_shrinks() {
        let mut table = Table::new();
        let fits = |table: &Table<Pair>| {
            table.bytes() * 2 <= (table.len() + 2) * 5 * size_of::<Pair>() + SLACK * 64
        };
        for number in 0..20_000 {
            if let Some(resized) = table.resized(1) {
                table = resized;
            }
            table.insert(Pair(key(number, 0), 1));
            assert!(fits(&table), "{} bytes for {}", table.bytes(), table.len());
        }
        for number in 0..20_000 {
            table.remove(DirectoryKey::from_u128(key(number, 0)));
            if let Some(resized) = table.resized(0) {
                table = resized;
            }
            assert!(fits(&table), "{} bytes for {}", table.bytes(), table.len());
        }
        assert_eq!(table.len(), 0);
    }
}
