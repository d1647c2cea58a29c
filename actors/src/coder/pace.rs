//! This node's measured time to decode a byte and to compute a token.

use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_cache::policy::price;

/// Initial estimate of the microseconds to decode a byte: 1 GB/s.
const BYTE_US: f64 = 0.001;

/// Initial estimate of the microseconds to compute a token at the start of a text: a model with a few billion parameters on an
/// accelerator.
const TOKEN_US: f64 = 100.0;

/// Weight of the newest measurement in the mean.
const WEIGHT: f64 = 1.0 / 16.0;

/// Moving averages of the decode time per byte and the compute time per token.
#[derive(Debug)]
pub(super) struct Pace(Mutex<Means>);

#[derive(Debug)]
struct Means {
    byte_us: f64,
    token_us: f64,
}

impl Default for Pace {
    fn default() -> Self {
        Self(Mutex::new(Means {
            byte_us: BYTE_US,
            token_us: TOKEN_US,
        }))
    }
}

impl Pace {
    /// Records that `tokens` tokens after a prefix of `before` tokens took `took` to compute.
    pub(super) fn computed(&self, tokens: u32, before: u64, took: Duration) {
        let units = f64::from(price::recompute_cost(tokens, before));
        update_mean(&mut self.0.lock().token_us, units, took);
    }

    /// Records that decoding `bytes` bytes took `took`.
    pub(super) fn decoded(&self, bytes: u64, took: Duration) {
        #[expect(
            clippy::as_conversions,
            clippy::cast_precision_loss,
            reason = "a mean needs no more than 53 bits of a length"
        )]
        update_mean(&mut self.0.lock().byte_us, bytes as f64, took);
    }

    /// Returns the cost of decoding one byte, as a multiple of the time to compute one token at the start of a text.
    pub(super) fn cost_per_byte(&self) -> f32 {
        let means = self.0.lock();
        #[expect(
            clippy::as_conversions,
            clippy::cast_possible_truncation,
            reason = "an estimate, and both means are positive"
        )]
        let cost = (means.byte_us / means.token_us) as f32;
        cost
    }
}

fn update_mean(mean: &mut f64, amount: f64, took: Duration) {
    if amount >= 1.0 {
        let each = took.as_secs_f64() * 1e6 / amount;
        // Keep the mean positive, even if a coarse clock measures zero.
        *mean = (*mean + (each - *mean) * WEIGHT).max(1e-9);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_costs_more_where_tokens_are_computed_faster() {
        let pace = Pace::default();
        assert!((pace.cost_per_byte() - 1e-5).abs() < 1e-8);
        (0..200).for_each(|_| pace.computed(1_000, 0, Duration::from_millis(10)));
        let faster = pace.cost_per_byte();
        assert!((0.9e-4..1.1e-4).contains(&faster), "{faster}");
        (0..200).for_each(|_| pace.decoded(1 << 20, Duration::from_micros(1 << 18)));
        assert!(pace.cost_per_byte() > 200.0 * faster);
        pace.decoded(0, Duration::from_secs(9));
        assert!(pace.cost_per_byte() < 1.0);
    }
}
