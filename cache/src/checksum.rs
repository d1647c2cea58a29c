//! Incremental XXH3-64 over block bytes, optionally while copying them, with the vector instructions chosen at run time.
#![expect(
    unsafe_code,
    reason = "memory that another process can change is reachable through raw pointers only"
)]

#[cfg(target_arch = "x86_64")]
mod kernels;
#[cfg(target_arch = "x86_64")]
mod vector;

use std::fmt;
use std::hash::Hasher as _;

use twox_hash::XxHash3_64;

/// A checksum in progress. The default has seed 0.
#[derive(Clone)]
pub struct Checksum(Hasher);

#[derive(Clone)]
enum Hasher {
    /// The library's XXH3 hasher, which chooses between SSE2 and NEON itself.
    Library(XxHash3_64),
    #[cfg(target_arch = "x86_64")]
    Vector(vector::Hasher),
}

impl Checksum {
    /// Bytes to handle at a time when a payload is also copied or hashed twice: they stay in the processor's cache, so memory
    /// is read once.
    pub const CHUNK_BYTES: usize = 128 << 10;

    pub(crate) fn with_seed(seed: u64) -> Self {
        #[cfg(target_arch = "x86_64")]
        for width in [vector::Width::Avx512, vector::Width::Avx2] {
            if let Some(hasher) = vector::Hasher::new(seed, width) {
                return Self(Hasher::Vector(hasher));
            }
        }
        Self(Hasher::Library(XxHash3_64::with_seed(seed)))
    }

    /// Adds the next bytes to the checksum.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Hasher::Library(hasher) => hasher.write(bytes),
            #[cfg(target_arch = "x86_64")]
            Hasher::Vector(hasher) => hasher.update(bytes),
        }
    }

    /// Copies `from` to `to`, up to the shorter length, and hashes those bytes. Bypasses the processor's cache where possible.
    pub fn copy(&mut self, from: &[u8], to: &mut [u8]) {
        let length = from.len().min(to.len());
        // SAFETY: both slices have that many bytes, and cannot overlap.
        unsafe { self.copy_raw((from.as_ptr(), to.as_mut_ptr()), length, true) };
    }

    /// Copies `length` bytes and adds them to the checksum, in one pass. Each byte is read once, so the checksum is that of the copy even
    /// if the source changes meanwhile. With `is_streamed` the copy bypasses the processor's cache, which is faster unless the destination
    /// is in it.
    ///
    /// # Safety
    /// `from` is valid for reading and `to` for writing `length` bytes, and the two do not overlap.
    pub unsafe fn copy_raw(
        &mut self,
        (mut from, mut to): (*const u8, *mut u8),
        mut length: usize,
        is_streamed: bool,
    ) {
        while length > 0 {
            // SAFETY: the rest of the caller's ranges.
            let copied = unsafe { self.copy_some(from, to, length, is_streamed) };
            from = from.wrapping_add(copied);
            to = to.wrapping_add(copied);
            length -= copied;
        }
    }

    /// Copies and hashes a leading part of the `length` bytes, and returns that part's length.
    ///
    /// # Safety
    /// As for [`Self::copy_raw`].
    unsafe fn copy_some(
        &mut self,
        from: *const u8,
        to: *mut u8,
        length: usize,
        #[cfg_attr(
            not(target_arch = "x86_64"),
            expect(unused_variables, reason = "no kernel")
        )]
        is_streamed: bool,
    ) -> usize {
        let length = match &mut self.0 {
            #[cfg(target_arch = "x86_64")]
            Hasher::Vector(hasher) if hasher.missing() > 0 => hasher.missing().min(length),
            #[cfg(target_arch = "x86_64")]
            Hasher::Vector(hasher) if length >= 4 * vector::STRIPE_BYTES => {
                let stripes = length / vector::STRIPE_BYTES;
                // SAFETY: the stripes are inside the caller's ranges, and at least four.
                return unsafe { hasher.copy(from.cast(), to.cast(), stripes, is_streamed) };
            }
            _ => length,
        };
        let mut buffer = [0; 4 << 10];
        let length = length.min(buffer.len());
        // SAFETY: the caller's range and the buffer have `length` bytes.
        unsafe { from.copy_to_nonoverlapping(buffer.as_mut_ptr(), length) };
        self.update(&buffer[..length]);
        // SAFETY: as above.
        unsafe { to.copy_from_nonoverlapping(buffer.as_ptr(), length) };
        length
    }

    /// The checksum of the bytes so far.
    pub fn finish(&self) -> u64 {
        match &self.0 {
            Hasher::Library(hasher) => hasher.finish(),
            #[cfg(target_arch = "x86_64")]
            Hasher::Vector(hasher) => hasher.finish(),
        }
    }
}

impl Default for Checksum {
    fn default() -> Self {
        Self::with_seed(0)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checksum").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    use super::*;

    #[test]
    fn equals_the_other_implementation_at_every_length_of_three_rounds() {
        let mut bytes = [0; 3_200];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        let mut bytewise = Checksum::default();
        for length in 0..bytes.len() {
            let mut whole = Checksum::default();
            whole.update(&bytes[..length]);
            let expected = xxh3_64_with_seed(&bytes[..length], 0);
            assert_eq!(
                [whole.finish(), bytewise.finish()],
                [expected; 2],
                "{length}"
            );
            bytewise.update(&bytes[length..=length]);
        }
    }

    proptest! {
        /// Checks compatibility with `xxhash-rust`, with which nodes of the first release compute block checksums.
        #[test]
        fn equals_the_other_implementation_however_the_bytes_are_cut(
            seed in any::<u64>(),
            bytes in prop::collection::vec(any::<u8>(), 0..5_000),
            piece in 1_usize..2_000,
        ) {
            for mut checksum in every_kind(seed) {
                bytes.chunks(piece).for_each(|piece| checksum.update(piece));
                prop_assert_eq!(checksum.finish(), xxh3_64_with_seed(&bytes, seed));
            }
        }

        #[test]
        fn a_copy_has_the_bytes_and_their_checksum_at_any_alignment(
            seed in any::<u64>(),
            bytes in prop::collection::vec(any::<u8>(), 0..9_000),
            piece in prop_oneof![1_usize..6_000, (1_usize..40).prop_map(|stripes| 64 * stripes)],
            skew in prop_oneof![Just(0), 0_usize..64],
        ) {
            for mut checksum in every_kind(seed) {
                let mut memory = vec![0; bytes.len() + 192];
                let start = memory.as_ptr().align_offset(64) + skew;
                let (copy, after) = memory[start..].split_at_mut(bytes.len());
                for (from, to) in bytes.chunks(piece).zip(copy.chunks_mut(piece)) {
                    checksum.copy(from, to);
                }
                prop_assert_eq!(&*copy, &*bytes);
                prop_assert!(after.iter().all(|byte| *byte == 0));
                prop_assert_eq!(checksum.finish(), xxh3_64_with_seed(&bytes, seed));
            }
        }
    }

    fn every_kind(seed: u64) -> impl Iterator<Item = Checksum> {
        let library = Hasher::Library(XxHash3_64::with_seed(seed));
        #[cfg(target_arch = "x86_64")]
        let avx2 = vector::Hasher::new(seed, vector::Width::Avx2).map(Hasher::Vector);
        #[cfg(not(target_arch = "x86_64"))]
        let avx2 = None;
        let others = avx2.into_iter().chain([library]).map(Checksum);
        others.chain([Checksum::with_seed(seed)])
    }
}
