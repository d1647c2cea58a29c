//! A slab of numbered records. It grows in chunks, so growth never copies records or doubles memory use.
#![expect(
    clippy::as_conversions,
    reason = "the dense core: an id below the capacity names a chunk that exists, and its low bits are below the chunk's length"
)]

use std::fmt;
use std::ops::{Index, IndexMut};

use crate::near;

const CHUNK_BITS: u32 = 12;

/// Records per chunk of the slab: large enough that the chunk list is negligible, small enough that allocating one causes no pause.
pub(crate) const CHUNK_RECORDS: usize = 1 << CHUNK_BITS;

/// Fixed-size records addressed by `u32`.
pub(crate) struct Slab<T> {
    chunks: Vec<Box<[T; CHUNK_RECORDS]>>,
}

impl<T: Copy + Default> Slab<T> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new() }
    }

    /// Grows the slab until `id` is a valid index.
    pub(crate) fn grow_to(&mut self, id: u32) {
        while self.chunks.len() <= (id >> CHUNK_BITS) as usize {
            let chunk = vec![T::default(); CHUNK_RECORDS].into_boxed_slice();
            // The slice has the array's length, so the conversion cannot fail.
            if let Ok(chunk) = chunk.try_into() {
                self.chunks.push(chunk);
            }
        }
    }

    /// Prefetches a record, if it exists.
    #[inline]
    pub(crate) fn prefetch(&self, id: u32) {
        if let Some(chunk) = self.chunks.get((id >> CHUNK_BITS) as usize) {
            near::prefetch(&chunk[id as usize % CHUNK_RECORDS]);
        }
    }
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    #[inline]
    fn index(&self, id: u32) -> &T {
        &self.chunks[(id >> CHUNK_BITS) as usize][id as usize % CHUNK_RECORDS]
    }
}

impl<T> IndexMut<u32> for Slab<T> {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut T {
        &mut self.chunks[(id >> CHUNK_BITS) as usize][id as usize % CHUNK_RECORDS]
    }
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { chunks: Vec::new() }
    }
}

impl<T> fmt::Debug for Slab<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Slab({} chunks of {CHUNK_RECORDS})", self.chunks.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_records_where_they_are_while_it_grows() {
        let mut slab = Slab::new();
        slab.grow_to(0);
        slab[0] = 7_u64;
        let before: *const u64 = &raw const slab[0];
        slab.grow_to(100_000);
        slab[100_000] = 9;
        assert_eq!((slab[0], slab[100_000]), (7, 9));
        assert_eq!(before, &raw const slab[0]);
        assert_eq!(slab.chunks.len(), 25);
    }

    #[test]
    fn prefetch_accepts_ids_out_of_range() {
        let mut slab: Slab<u64> = Slab::new();
        slab.prefetch(0);
        slab.grow_to(0);
        for id in [0, 4_095, 4_096, u32::MAX] {
            slab.prefetch(id);
        }
        assert_eq!(slab.chunks.len(), 1);
    }
}
