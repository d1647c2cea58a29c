//! Incremental XXH3-64 over block bytes, with the vector instructions chosen at run time.

#[cfg(target_arch = "x86_64")]
mod avx512;

use std::fmt;
use std::hash::Hasher as _;

use twox_hash::XxHash3_64;

/// A checksum in progress. The default has seed 0.
#[derive(Clone)]
pub struct Checksum(Hasher);

#[derive(Clone)]
enum Hasher {
    /// Chooses among AVX2, SSE2 and NEON.
    Library(XxHash3_64),
    #[cfg(target_arch = "x86_64")]
    Avx512(avx512::Hasher),
}

impl Checksum {
    /// Bytes to handle at a time when a payload is also copied or hashed twice: they stay in the processor's cache, so memory
    /// is read once.
    pub const CHUNK_BYTES: usize = 128 << 10;

    pub(crate) fn with_seed(seed: u64) -> Self {
        #[cfg(target_arch = "x86_64")]
        if let Some(hasher) = avx512::Hasher::new(seed) {
            return Self(Hasher::Avx512(hasher));
        }
        Self(Hasher::Library(XxHash3_64::with_seed(seed)))
    }

    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Hasher::Library(hasher) => hasher.write(bytes),
            #[cfg(target_arch = "x86_64")]
            Hasher::Avx512(hasher) => hasher.update(bytes),
        }
    }

    /// The checksum of the bytes so far.
    pub fn finish(&self) -> u64 {
        match &self.0 {
            Hasher::Library(hasher) => hasher.finish(),
            #[cfg(target_arch = "x86_64")]
            Hasher::Avx512(hasher) => hasher.finish(),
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
        /// Nodes of the first release compute block checksums with `xxhash-rust`.
        #[test]
        fn equals_the_other_implementation_however_the_bytes_are_cut(
            seed in any::<u64>(),
            bytes in prop::collection::vec(any::<u8>(), 0..5_000),
            piece in 1_usize..2_000,
        ) {
            let library = Checksum(Hasher::Library(XxHash3_64::with_seed(seed)));
            for mut checksum in [Checksum::with_seed(seed), library] {
                bytes.chunks(piece).for_each(|piece| checksum.update(piece));
                prop_assert_eq!(checksum.finish(), xxh3_64_with_seed(&bytes, seed));
            }
        }
    }
}
