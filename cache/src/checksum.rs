//! Incremental XXH3-64 over block bytes, with the vector instructions chosen at run time.

use std::fmt;
use std::hash::Hasher as _;

use twox_hash::XxHash3_64;

/// A checksum in progress. The default has seed 0.
#[derive(Clone, Default)]
pub struct Checksum(XxHash3_64);

impl Checksum {
    /// Bytes to handle at a time when a payload is also copied or hashed twice: they stay in the processor's cache, so memory
    /// is read once.
    pub const CHUNK_BYTES: usize = 128 << 10;

    pub(crate) fn with_seed(seed: u64) -> Self {
        Self(XxHash3_64::with_seed(seed))
    }

    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    /// The checksum of the bytes so far.
    pub fn finish(&self) -> u64 {
        self.0.finish()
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

    proptest! {
        /// Nodes of the first release compute block checksums with `xxhash-rust`.
        #[test]
        fn equals_the_other_implementation_however_the_bytes_are_cut(
            seed in any::<u64>(),
            bytes in prop::collection::vec(any::<u8>(), 0..5_000),
            piece in 1_usize..2_000,
        ) {
            let mut checksum = Checksum::with_seed(seed);
            bytes.chunks(piece).for_each(|piece| checksum.update(piece));
            prop_assert_eq!(checksum.finish(), xxh3_64_with_seed(&bytes, seed));
        }
    }
}
