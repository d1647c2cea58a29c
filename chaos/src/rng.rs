//! The simulator's random number generator. A seed gives the same sequence on every machine.

use rand::{Rng as _, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};

/// One million: probabilities are integers in parts per million, so that rounding never differs between machines.
pub(crate) const PPM: u32 = 1_000_000;

/// A seeded random number generator.
#[derive(Debug, Clone)]
pub struct Rng(ChaCha8Rng);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    /// Derives an independent generator for one part of a run, so that extra draws there do not affect other parts.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::new(self.next_u64())
    }

    /// Returns 64 uniformly distributed bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number under `bound`; 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The high half of the product: an even spread without a division by zero; the bias is below 2^-40 for our bounds.
        let product = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(product >> 64).debug_unwrap_or(0)
    }

    /// A number from `least` to `most`, both included; `least` if they are the wrong way round.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        let span = most.saturating_sub(least);
        least.saturating_add(self.below(span.saturating_add(1)))
    }

    /// Returns true with a probability of `ppm` per million.
    pub(crate) fn bernoulli_ppm(&mut self, ppm: u32) -> bool {
        // Draws even when the result is certain, so that changing a probability does not shift the rest of the sequence.
        self.below(u64::from(PPM)) < u64::from(ppm)
    }

    /// Picks one of `choices` at random.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> Option<&'a T> {
        let at = self.below(to_u64(choices.len()));
        choices.get(to_usize(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_seed_gives_one_sequence() {
        let throws = |seed| {
            let mut rng = Rng::new(seed);
            (0..100).map(|_| rng.between(5, 50)).collect::<Vec<_>>()
        };
        assert_eq!(throws(7), throws(7));
        assert_ne!(throws(7), throws(8));
    }

    #[test]
    fn bounds_hold_and_both_ends_are_reached() {
        let mut rng = Rng::new(1);
        let drawn: Vec<u64> = (0..1_000).map(|_| rng.between(3, 6)).collect();
        for expected in 3..=6 {
            assert!(drawn.contains(&expected));
        }
        assert!(drawn.iter().all(|value| (3..=6).contains(value)));
        assert_eq!(rng.below(0), 0);
        assert_eq!(rng.between(9, 4), 9);
        assert_eq!(rng.between(0, u64::MAX).min(1), 1);
        assert!(rng.pick::<u8>(&[]).is_none());
        assert!(!rng.bernoulli_ppm(0));
        assert!(rng.bernoulli_ppm(PPM));
    }
}
