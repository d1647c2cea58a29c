//! The hash index from block key to forest vertex.
//!
//! Keys are keyed digests, so their bytes serve as the hash and clients cannot choose colliding keys. The table is designed so
//! that a lookup or insert of a random key touches as few cache lines as possible:
//!
//! - A *group* is one cache line: ten vertex numbers, each with 16 bits of hash. A miss reads one line; a hit reads a second one
//!   for the key itself.
//! - When a table doubles, each entry moves from group `g` to `g` or `g + size`. The deciding hash bit is among the stored 16, so
//!   growth reads no keys and runs as two sequential streams.
//! - There are 256 tables whose shares of the keys range from one to two, so they double at different times. No insert waits for
//!   a million entries to move, and memory stays near 11.6 bytes per entry, where equal shares would swing between 8 and 16.
#![expect(
    clippy::as_conversions,
    reason = "groups are indexed modulo their number, slots below ten, parts by a table that holds only parts; \
              conversions cut hash bits on purpose or widen"
)]

use std::fmt;

use crate::forest::vertex::Vertex;
use crate::key::BlockKey;
use crate::near;
use crate::slab::Slab;

const PARTS: usize = 256;

/// Size of the lookup table that maps a key to one of the index's hash tables.
const SHARES: usize = 4_096;

const SLOTS: usize = 10;

/// Average entries per bucket at which a hash table doubles. The two spare places make full buckets rare.
const LOAD_MAX: usize = 8;

/// Hash bits stored per entry. The next higher bit marks an entry that was displaced from its full home group.
const TAG_BITS: u32 = 15;
const DISPLACED: u16 = 1 << TAG_BITS;

/// When a tag is down to this many bits, a growing table rehashes its keys. That happens once per 128-fold growth.
const TAG_BITS_MIN: u32 = 8;

/// A hash table bucket of ten entries, in one cache line.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Group {
    ids: [u32; SLOTS],
    tags: [u16; SLOTS],
    /// Number of entries that probed past this hash table bucket because it was full. Once saturated, it is never decremented.
    overflow: u16,
    len: u16,
}

const _: () = assert!(size_of::<Group>() == 64);

impl Group {
    /// Returns a bit for each place in this hash table bucket that may hold an entry with this tag.
    #[inline]
    fn candidates(&self, tag: u16) -> u32 {
        let mut mask = 0;
        for (slot, other) in self.tags.iter().enumerate() {
            mask |= u32::from(other & !DISPLACED == tag) << slot;
        }
        mask & ((1 << self.len) - 1)
    }

    fn push(&mut self, id: u32, tag: u16) {
        let len = usize::from(self.len);
        self.ids[len] = id;
        self.tags[len] = tag;
        self.len += 1;
    }

    fn swap_remove(&mut self, slot: usize) {
        self.len -= 1;
        let last = usize::from(self.len);
        self.ids[slot] = self.ids[last];
        self.tags[slot] = self.tags[last];
    }

    const fn is_full(&self) -> bool {
        self.len as usize == SLOTS
    }
}

/// One of the hash tables into which the index is split.
#[derive(Clone, Default)]
struct Part {
    /// The table's buckets, one cache line each. Empty, or a power of two in length.
    groups: Vec<Group>,
    len: usize,
    /// The number of bits of each entry's tag that hold hash bits; the upper ones are zero.
    tag_bits: u32,
}

impl Part {
    /// Returns a hash's home bucket (its lowest bits) and tag (the bits above).
    #[inline]
    fn home(&self, hash: u64) -> (usize, u16) {
        let size = self.groups.len();
        let tag = hash >> size.trailing_zeros() & ((1 << self.tag_bits) - 1);
        (hash as usize & (size - 1), tag as u16)
    }

    #[inline]
    fn find(&self, hash: u64, is_match: impl Fn(u32) -> bool) -> Option<(usize, usize)> {
        if self.groups.is_empty() {
            return None;
        }
        let (mut at, tag) = self.home(hash);
        for _ in 0..self.groups.len() {
            let group = &self.groups[at];
            let mut candidates = group.candidates(tag);
            while candidates != 0 {
                let slot = candidates.trailing_zeros() as usize;
                if is_match(group.ids[slot]) {
                    return Some((at, slot));
                }
                candidates &= candidates - 1;
            }
            if group.overflow == 0 {
                break;
            }
            at = (at + 1) & (self.groups.len() - 1);
        }
        None
    }

    fn insert(&mut self, hash: u64, id: u32, hash_of_id: impl Fn(u32) -> u64) {
        if self.groups.len() * LOAD_MAX <= self.len {
            self.grow(hash_of_id);
        }
        self.len += 1;
        let (home, tag) = self.home(hash);
        self.insert_probing(home, tag, id);
    }

    /// Puts an entry into the first hash table bucket with a free place, starting at its home bucket.
    fn insert_probing(&mut self, home: usize, tag: u16, id: u32) {
        let mut at = home;
        while self.groups[at].is_full() {
            self.groups[at].overflow = self.groups[at].overflow.saturating_add(1);
            at = (at + 1) & (self.groups.len() - 1);
        }
        let displaced = if at == home { 0 } else { DISPLACED };
        self.groups[at].push(id, tag | displaced);
    }

    fn remove(&mut self, hash: u64, id: u32) {
        let Some((at, slot)) = self.find(hash, |other| other == id) else {
            return;
        };
        self.groups[at].swap_remove(slot);
        self.len -= 1;
        let (mut group_index, _) = self.home(hash);
        while group_index != at {
            let group = &mut self.groups[group_index];
            group.overflow -= u16::from(group.overflow < u16::MAX);
            group_index = (group_index + 1) & (self.groups.len() - 1);
        }
    }

    /// Doubles the table. A tag's lowest bit becomes the next bit of the home index. Displaced entries, whose home is unknown, are
    /// rehashed from their keys, as are all entries once too few tag bits are left.
    fn grow(&mut self, hash_of_id: impl Fn(u32) -> u64) {
        let size = self.groups.len();
        let must_rehash = size == 0 || self.tag_bits <= TAG_BITS_MIN;
        self.tag_bits = if must_rehash {
            TAG_BITS
        } else {
            self.tag_bits - 1
        };
        let old = std::mem::replace(&mut self.groups, vec![Group::default(); (size * 2).max(1)]);
        for (at, group) in old.iter().enumerate() {
            for (tag, id) in group
                .tags
                .iter()
                .zip(group.ids)
                .take(usize::from(group.len))
            {
                let (home, tag) = if must_rehash || tag & DISPLACED != 0 {
                    self.home(hash_of_id(id))
                } else {
                    (at + size * usize::from(tag & 1), tag >> 1)
                };
                self.insert_probing(home, tag, id);
            }
        }
    }
}

/// A hash index from block keys to vertices.
pub(crate) struct Index {
    parts: Vec<Part>,
    /// The lookup table that maps a key's share of the key space to one of the index's hash tables.
    part_of: Box<[u8; SHARES]>,
}

impl Index {
    pub(crate) fn new() -> Self {
        // Part i has a share of 256 + i, of 256 · 256 + (0 + … + 255) in all.
        let all = PARTS * PARTS + PARTS * (PARTS - 1) / 2;
        let mut part_of = Box::new([0; SHARES]);
        let mut part = 0;
        let mut end = PARTS;
        for (share, entry) in part_of.iter_mut().enumerate() {
            while end * SHARES <= share * all {
                part += 1;
                end += PARTS + part;
            }
            *entry = part as u8;
        }
        Self {
            parts: vec![Part::default(); PARTS],
            part_of,
        }
    }

    #[inline]
    pub(crate) fn find(&self, vertices: &Slab<Vertex>, key: &BlockKey) -> Option<u32> {
        let part = &self.parts[self.part(key)];
        let (at, slot) = part.find(hash_of(key), |id| vertices[id].key == *key)?;
        Some(part.groups[at].ids[slot])
    }

    /// Prefetches a key's home bucket into the CPU cache.
    pub(crate) fn prefetch(&self, key: &BlockKey) {
        let part = &self.parts[self.part(key)];
        if !part.groups.is_empty() {
            let (home, _) = part.home(hash_of(key));
            near::prefetch(&part.groups[home]);
        }
    }

    /// Adds a key that is not yet in the index.
    pub(crate) fn insert(&mut self, vertices: &Slab<Vertex>, key: &BlockKey, id: u32) {
        let part = self.part(key);
        self.parts[part].insert(hash_of(key), id, |id| hash_of(&vertices[id].key));
    }

    pub(crate) fn remove(&mut self, key: &BlockKey, id: u32) {
        let part = self.part(key);
        self.parts[part].remove(hash_of(key), id);
    }

    #[inline]
    fn part(&self, key: &BlockKey) -> usize {
        let [_, _, _, _, _, _, _, _, a, b, ..] = *key.as_bytes();
        usize::from(self.part_of[usize::from(u16::from_le_bytes([a, b])) % SHARES])
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len: usize = self.parts.iter().map(|part| part.len).sum();
        write!(f, "Index({len} entries)")
    }
}

/// A key's hash. Uses other bytes than those that select one of the index's hash tables, or all keys of a table would share these bits.
#[inline]
fn hash_of(key: &BlockKey) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *key.as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A well-distributed key. If `distinct_hashes` is not 0, there are only that many distinct hashes, to force groups to overflow.
    fn key(number: u32, distinct_hashes: u64) -> BlockKey {
        let mut bytes = *blake3::hash(&number.to_le_bytes()).as_bytes();
        if distinct_hashes > 0 {
            let hash = hash_of(&BlockKey::from_bytes(bytes)) % distinct_hashes;
            bytes[..8].copy_from_slice(&hash.to_le_bytes());
            bytes[8..10].fill(0);
        }
        BlockKey::from_bytes(bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn finds_what_a_map_finds(
            steps in proptest::collection::vec((0..300_u32, 0..3_u8), 1..900),
            distinct_hashes in prop_oneof![Just(0), 1..40_u64, Just(1 << 20)],
        ) {
            let mut index = Index::new();
            let mut vertices = Slab::new();
            vertices.grow_to(300);
            let mut model = BTreeMap::new();
            for (number, step) in steps {
                let key = key(number, distinct_hashes);
                vertices[number] = Vertex::new(key);
                if step == 0 {
                    if model.remove(&number).is_some() {
                        index.remove(&key, number);
                    }
                } else if model.insert(number, ()).is_none() {
                    index.insert(&vertices, &key, number);
                }
                prop_assert_eq!(index.find(&vertices, &key), model.get(&number).map(|()| number));
            }
            for number in 0..300 {
                let found = index.find(&vertices, &key(number, distinct_hashes));
                prop_assert_eq!(found, model.get(&number).map(|()| number));
            }
            // Once the index is empty again, a miss reads only one group.
            model.keys().for_each(|number| index.remove(&key(*number, distinct_hashes), *number));
            let groups = index.parts.iter().flat_map(|part| &part.groups);
            prop_assert!(groups.clone().all(|group| group.len == 0 && group.overflow == 0));
        }
    }

    #[test]
    fn keeps_every_entry_through_all_doublings() {
        let count = 300_000;
        let mut index = Index::new();
        let mut vertices = Slab::new();
        vertices.grow_to(count);
        for number in 0..count {
            vertices[number] = Vertex::new(key(number, 0));
            index.insert(&vertices, &key(number, 0), number);
        }
        assert!((0..count).all(|number| index.find(&vertices, &key(number, 0)) == Some(number)));
        assert!(
            (count..count + 1_000).all(|number| index.find(&vertices, &key(number, 0)).is_none())
        );
    }

    #[test]
    fn tables_differ_in_size_so_that_they_do_not_double_together() {
        let index = Index::new();
        let mut shares = [0_usize; PARTS];
        index
            .part_of
            .iter()
            .for_each(|part| shares[usize::from(*part)] += 1);
        assert_eq!((shares[0], shares[255]), (11, 21));
        assert!(shares.windows(2).all(|pair| pair[1] + 1 >= pair[0]));
    }
}
