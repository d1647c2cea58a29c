//! Locality-sensitive hashes of a text's word pairs, by which an index finds its likely copies.
//!
//! Two texts whose pairs have the Jaccard similarity `J` share a band with probability `1 − (1 − J³)²⁴`. That is 0.98 for 0.54, about
//! the least that a [`Wording`] score of 0.8 implies, and 0.0002 for the 0.02 of unrelated texts. Stored indexes hold these hashes, so
//! neither they nor the words that they hash may change. Those lack most signs and units, which only the score of a candidate needs.
//!
//! # Source
//! P. Indyk and R. Motwani, *Approximate nearest neighbors* (1998); P. Li and A. C. König, *b-bit minwise hashing* (2010).

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::minhash::{constants, mix};
use super::wording::Wording;

/// The number of bands of a fingerprint.
pub(crate) const BANDS: usize = 24;
const BAND_MINIMA: usize = 3;
/// The most bits in which the sketches of copies differ. At `J` = 0.54 the mean is 15, and for unrelated texts 31.
const DISTANCE_MAX: u32 = 24;

/// What an index stores of a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The hash of each band of MinHash minima.
    pub bands: [u64; BANDS],
    /// One bit of each of 64 minima.
    pub sketch: u64,
}

impl Fingerprint {
    /// Computes the fingerprint of a text.
    #[must_use]
    pub fn of(wording: &Wording) -> Self {
        let constants = constants(0);
        let mut minima = [u64::MAX; BANDS * BAND_MINIMA];
        for pair in wording.indexed.windows(wording.indexed.len().clamp(1, 2)) {
            let hash = pair
                .iter()
                .fold(0, |hash, word| xxh3_64_with_seed(word.as_bytes(), hash));
            for (minimum, constant) in minima.iter_mut().zip(&constants) {
                *minimum = mix(hash ^ constant).min(*minimum);
            }
        }
        let mut bands = [0; BANDS];
        for ((band, seed), minima) in bands.iter_mut().zip(0..).zip(minima.chunks(BAND_MINIMA)) {
            *band = minima
                .iter()
                .fold(seed, |hash, minimum| mix(hash ^ minimum));
        }
        let sketch = minima
            .iter()
            .fold(0, |bits, minimum| bits << 1 | minimum & 1);
        Self { bands, sketch }
    }

    /// The number of bits in which another text's sketch differs; `None` if that text is hardly a copy.
    #[must_use]
    pub fn distance(&self, sketch: u64) -> Option<u32> {
        Some((self.sketch ^ sketch).count_ones()).filter(|bits| *bits <= DISTANCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_candidates_and_other_texts_are_not() {
        let text = |number: usize, changed: usize| {
            let word = |at: usize| {
                format!(
                    "w{}",
                    if at % 12 == changed {
                        at
                    } else {
                        1_000 * number + at
                    }
                )
            };
            Fingerprint::of(&Wording::of(&Vec::from_iter((0..96).map(word)).join(" ")))
        };
        let is_candidate = |one: &Fingerprint, other: &Fingerprint| {
            one.distance(other.sketch).is_some()
                && one.bands.iter().any(|it| other.bands.contains(it))
        };
        for number in 1..40 {
            assert!(
                is_candidate(&text(number, 12), &text(number, 5)),
                "{number}"
            );
            assert!(
                !is_candidate(&text(number, 12), &text(number + 1, 12)),
                "{number}"
            );
        }
    }
}
