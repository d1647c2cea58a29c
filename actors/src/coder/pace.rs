//! This node's measured time to decode a byte and to compute a token.

use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_cache::policy::price;

/// Microseconds to decode a byte before any was: a thousand million a second.
const BYTE_US: f64 = 0.001;

/// Microseconds to compute a token at the start of a text before any was: a model of some thousand million parameters on an
/// accelerator.
const TOKEN_US: f64 = 100.0;

/// Weight of the newest measurement in the mean.
const WEIGHT: f64 = 1.0 / 16.0;

/// Both means.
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
    /// So many tokens behind so many others were computed in so long.
    pub(super) fn computed(&self, tokens: u32, before: u64, took: Duration) {
        let units = f64::from(price::recompute_cost(tokens, before));
        note(&mut self.0.lock().token_us, units, took);
    }

    /// So many bytes were decoded in so long.
    pub(super) fn decoded(&self, bytes: u64, took: Duration) {
        #[expect(
            clippy::as_conversions,
            clippy::cast_precision_loss,
            reason = "a mean needs no more than 53 bits of a length"
        )]
        note(&mut self.0.lock().byte_us, bytes as f64, took);
    }

    /// What decoding a byte costs, in tokens at the start of a text.
    pub(super) fn cost_a_byte(&self) -> f32 {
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

fn note(mean: &mut f64, amount: f64, took: Duration) {
    if amount >= 1.0 {
        let each = took.as_secs_f64() * 1e6 / amount;
        // Never nothing, whatever a coarse clock says.
        *mean = (*mean + (each - *mean) * WEIGHT).max(1e-9);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_costs_more_where_tokens_are_computed_faster() {
        let pace = Pace::default();
        assert!((pace.cost_a_byte() - 1e-5).abs() < 1e-8);
        (0..200).for_each(|_| pace.computed(1_000, 0, Duration::from_millis(10)));
        let faster = pace.cost_a_byte();
        assert!((0.9e-4..1.1e-4).contains(&faster), "{faster}");
        (0..200).for_each(|_| pace.decoded(1 << 20, Duration::from_micros(1 << 18)));
        assert!(pace.cost_a_byte() > 200.0 * faster);
        pace.decoded(0, Duration::from_secs(9));
        assert!(pace.cost_a_byte() < 1.0);
    }
}
