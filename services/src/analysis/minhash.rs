//! MinHash signatures, which estimate the similarity of two texts without needing the texts.
//!
//! Each of `k` hash functions keeps its minimum over the shingles. Two signatures agree at a position with probability `J`, the
//! Jaccard similarity. The fraction of agreeing positions is therefore an unbiased estimate of `J`, with standard error
//! `sqrt(J (1 − J) / k)`: at most 0.032 for the 256 positions used here.
//!
//! # Source
//! A. Z. Broder, *On the resemblance and containment of documents* (1997); Broder, Charikar, Frieze and Mitzenmacher, *Min-wise
//! independent permutations* (1998). The hash functions are one 64-bit hash, xored with a per-position constant and mixed by the
//! finalizer of S. Vigna's splitmix64.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

#[cfg(test)]
use super::prepared::Prepared;
use super::shingle::{Shingles, Width};
use super::text::AnalysisError;
#[cfg(test)]
use super::text::Text;
use super::vocabulary::Vocabulary;
use super::work::{Work, real, share};

/// The number of positions in a MinHash signature. 2 KiB per text gives a standard error of 0.032; halving that would take 8 KiB.
pub(crate) const SIGNATURE_LEN: usize = 256;

/// The MinHash signature of a text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signature {
    width_words: usize,
    seed: u64,
    shingles: usize,
    #[serde(rename = "places")]
    minima: Vec<u64>,
}

impl Signature {
    /// Computes a text's signature over shingles of `width` words. Signatures are comparable only with the same width and seed.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn of(text: &Text, width: Width, seed: u64, work: &mut Work) -> Self {
        let mut vocabulary = Prepared::vocabulary(&[text], seed);
        let prepared = Prepared::of(text, &mut vocabulary, work);
        let shingles = Shingles::of(&prepared.words, width, seed, work);
        Self::of_shingles(&shingles, &vocabulary, width, seed, work)
    }

    pub(crate) fn of_shingles(
        shingles: &Shingles<'_>,
        vocabulary: &Vocabulary,
        width: Width,
        seed: u64,
        work: &mut Work,
    ) -> Self {
        let constants = constants(seed);
        let mut minima = vec![u64::MAX; SIGNATURE_LEN];
        for shingle in shingles.iter() {
            // Hash the words, not their ids, which differ between vocabularies. The length distinguishes ("ab", "c") from ("a", "bc").
            let hash = shingle.iter().fold(seed, |hash, word| {
                let word = vocabulary.word(*word);
                work.add(word.len());
                xxh3_64_with_seed(word.as_bytes(), mix(hash))
            });
            work.add(SIGNATURE_LEN);
            for (minimum, constant) in minima.iter_mut().zip(&constants) {
                *minimum = (*minimum).min(mix(hash ^ constant));
            }
        }
        Self {
            width_words: width.words(),
            seed,
            shingles: shingles.distinct(),
            minima,
        }
    }

    /// Estimates the Jaccard similarity of the texts behind two signatures.
    ///
    /// # Errors
    /// [`AnalysisError::OtherSignature`] where widths, seeds or lengths differ.
    pub(crate) fn similarity(&self, other: &Self) -> Result<Estimate, AnalysisError> {
        if (self.width_words, self.seed, self.minima.len())
            != (other.width_words, other.seed, other.minima.len())
        {
            return Err(AnalysisError::OtherSignature);
        }
        if self.shingles == 0 && other.shingles == 0 {
            return Ok(Estimate {
                value: 1.0,
                standard_error: 0.0,
            });
        }
        let pairs = self.minima.iter().zip(&other.minima);
        let agree = pairs.filter(|(mine, theirs)| mine == theirs).count();
        let value = share(agree, self.minima.len());
        Ok(Estimate {
            value,
            standard_error: (value * (1.0 - value) / real(self.minima.len().max(1))).sqrt(),
        })
    }
}

/// An estimated similarity.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Estimate {
    /// The estimated Jaccard similarity of two texts, 0..1.
    pub value: f64,
    /// The similarity estimate's standard error. Two in three estimates are that close to the truth,
    /// and nineteen in twenty within twice that.
    pub standard_error: f64,
}

/// Returns the hash constant of each position of a MinHash signature: consecutive outputs of splitmix64.
pub(super) fn constants(seed: u64) -> Vec<u64> {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    (1..=SIGNATURE_LEN)
        .scan(seed, |state, _| {
            *state = state.wrapping_add(STEP);
            Some(mix(*state))
        })
        .collect()
}

pub(super) const fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(range: std::ops::Range<u32>) -> String {
        range.map(|word| format!("w{word} ")).collect()
    }

    fn signature(raw: &str, seed: u64) -> Signature {
        let text = Text::new(raw).expect("within bounds");
        Signature::of(
            &text,
            Width::new(1).expect("1 is allowed"),
            seed,
            &mut Work::default(),
        )
    }

    #[test]
    fn estimates_are_near_the_truth_over_many_seeds() {
        // Overlaps of 1 000 words each: the truth is shared / (2000 - shared).
        for shared in [0_u32, 100, 500, 900, 1000] {
            let (one, other) = (words(0..1000), words(1000 - shared..2000 - shared));
            let truth = f64::from(shared) / f64::from(2000 - shared);
            let mut sum = 0.0;
            let seeds = 12_u32;
            for seed in 0..seeds {
                let seed = u64::from(seed);
                let found = signature(&one, seed)
                    .similarity(&signature(&other, seed))
                    .expect("one kind");
                let error = (truth * (1.0 - truth) / 256.0).sqrt();
                assert!(
                    (found.value - truth).abs() <= 4.5 * error + 1e-12,
                    "{shared}: {found:?}"
                );
                sum += found.value;
            }
            // The mean of twelve has a standard error of 0.032 / sqrt(12) at most.
            assert!((sum / f64::from(seeds) - truth).abs() < 0.03, "{shared}");
        }
    }

    #[test]
    fn only_signatures_of_one_kind_compare() {
        let one = signature("uno dos tres", 1);
        let other = signature("uno dos tres", 2);
        assert_eq!(one.similarity(&other), Err(AnalysisError::OtherSignature));
        assert_eq!(one.similarity(&one).map(|found| found.value), Ok(1.0));
    }

    #[test]
    fn signature_survives_serialization() {
        let one = signature("uno dos tres cuatro", 9);
        let sent = serde_json::to_string(&one).expect("it is plain data");
        assert_eq!(
            serde_json::from_str::<Signature>(&sent).expect("it was just written"),
            one
        );
    }
}
