//! Seeded random values: normal, log-normal, and directions.

use std::f32::consts::TAU;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A seeded random number generator.
pub(super) struct SampleRng {
    source: ChaCha8Rng,
    spare: Option<f32>,
}

impl SampleRng {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            source: ChaCha8Rng::seed_from_u64(seed),
            spare: None,
        }
    }

    /// A standard normal number.
    ///
    /// # Source
    /// Box and Muller, A note on the generation of random normal deviates (1958).
    pub(super) fn normal(&mut self) -> f32 {
        if let Some(spare) = self.spare.take() {
            return spare;
        }
        // `1 - x` is never zero, so its logarithm is finite.
        let radius = (-2.0 * (1.0 - self.source.random::<f32>()).ln()).sqrt();
        let angle = TAU * self.source.random::<f32>();
        self.spare = Some(radius * angle.sin());
        radius * angle.cos()
    }

    /// Returns `count` standard normal numbers.
    pub(super) fn normals(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| self.normal()).collect()
    }

    /// A number whose logarithm is normal with this deviation.
    pub(super) fn log_normal(&mut self, deviation: f32) -> f32 {
        (self.normal() * deviation).exp()
    }

    /// A number below `count`.
    pub(super) fn below(&mut self, count: usize) -> usize {
        self.source.random_range(0..count.max(1))
    }

    /// Returns 1 or -1 with equal probability.
    pub(super) fn sign(&mut self) -> f32 {
        if self.source.random::<bool>() {
            1.0
        } else {
            -1.0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_numbers_in_every_release() {
        let mut rng = SampleRng::new(1);
        assert_eq!([(); 4].map(|()| rng.below(1_000)), [549, 402, 984, 80]);
    }
}
