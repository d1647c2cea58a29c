//! Seeded random numbers for the trace generator.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use ultrakv_base::to_u64;

/// A seeded random number generator.
pub(super) struct TraceRng(ChaCha8Rng);

impl TraceRng {
    /// Creates a generator from a seed; each `name` yields a different stream.
    pub(super) fn new(seed: u64, name: &str) -> Self {
        let mut key = [0; 32];
        let (low, high) = key.split_at_mut(8);
        low.copy_from_slice(&seed.to_le_bytes());
        high.iter_mut()
            .zip(name.bytes())
            .for_each(|(to, from)| *to = from);
        Self(ChaCha8Rng::from_seed(key))
    }

    /// Returns a uniform number in [0, 1).
    pub(super) fn unit(&mut self) -> f64 {
        self.0.random()
    }

    pub(super) fn happens(&mut self, probability: f64) -> bool {
        self.unit() < probability
    }

    pub(super) fn between(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.unit()
    }

    /// Returns a log-uniform number between `low` and `high`.
    pub(super) fn log_uniform(&mut self, low: f64, high: f64) -> f64 {
        self.between(low.ln(), high.ln()).exp()
    }

    pub(super) fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.unit()).ln()
    }

    /// Log-normal around a median; `spread` is the standard deviation of the logarithm (Box, Muller, 1958).
    pub(super) fn log_normal(&mut self, median: f64, spread: f64) -> f64 {
        let radius = (-2.0 * (1.0 - self.unit()).ln()).sqrt();
        let normal = radius * (std::f64::consts::TAU * self.unit()).cos();
        median * (spread * normal).exp()
    }

    /// Returns an index into `weights`, with probability proportional to its weight.
    pub(super) fn weighted(&mut self, weights: &[f64]) -> usize {
        let mut rest = self.unit() * weights.iter().sum::<f64>();
        for (at, weight) in weights.iter().enumerate() {
            rest -= weight;
            if rest < 0.0 {
                return at;
            }
        }
        weights.len().saturating_sub(1)
    }
}

/// Returns the Zipf weights of `ranks` ranks.
pub(super) fn zipf(ranks: usize, exponent: f64) -> Vec<f64> {
    (1..=ranks)
        .map(|rank| crate::replay::ratio(rank, 1).powf(-exponent))
        .collect()
}

/// A time in whole milliseconds.
pub(super) fn millis(ms: f64) -> u64 {
    to_u64(crate::replay::whole(ms))
}
