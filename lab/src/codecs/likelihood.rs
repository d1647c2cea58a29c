//! Compares two rows of logits by how well they predict a text.
//!
//! # Source
//! The share of flipped tokens is reported with the likelihood, in which errors can cancel out: Dutta et al., Accuracy is not all
//! you need (arXiv 2407.09141).

use serde::Serialize;

/// Prediction quality over decoded keys and values, relative to the originals, across all tokens of a text.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Likelihood {
    /// Change in the negative log-likelihood of the actual tokens, in nats per token. Negative if the noise happened to improve the
    /// prediction.
    pub nll_delta: f64,
    /// Standard error of `nll_delta` over the tokens. A change within two standard errors is not significant.
    pub nll_delta_error: f64,
    /// Fraction of positions at which the most likely next token changed.
    pub flips: f64,
    /// Mean Kullback-Leibler divergence of the distribution of the next token, in nats.
    pub divergence: f64,
}

/// Accumulates the sums for a [`Likelihood`].
#[derive(Clone, Debug, Default)]
pub struct Comparison {
    tokens: f64,
    nll: f64,
    delta: f64,
    delta_square: f64,
    flips: f64,
    divergence: f64,
}

impl Comparison {
    /// Adds one position: its logits over the original and the decoded keys and values, and the actual next token.
    pub fn add(&mut self, exact: &[f32], coded: &[f32], next: usize) {
        let exact_top = likeliest(exact);
        let coded_top = likeliest(coded);
        let mut total = 0.0_f64;
        let mut coded_total = 0.0_f64;
        let mut moved = 0.0_f64;
        for (a, b) in exact.iter().zip(coded) {
            let a = f64::from(*a) - exact_top.logit;
            let b = f64::from(*b) - coded_top.logit;
            let weight = a.exp();
            total += weight;
            coded_total += b.exp();
            moved += weight * (a - b);
        }
        let nll = |logits: &[f32], top: f64, total: f64| {
            let logit = logits.get(next).copied().unwrap_or(f32::NAN);
            total.ln() - (f64::from(logit) - top)
        };
        let before = nll(exact, exact_top.logit, total);
        let delta = nll(coded, coded_top.logit, coded_total) - before;
        self.tokens += 1.0;
        self.nll += before;
        self.delta += delta;
        self.delta_square += delta * delta;
        self.flips += f64::from(u8::from(exact_top.token != coded_top.token));
        // Σ p (ln p − ln q), clamped because rounding can make it negative.
        self.divergence += (moved / total - total.ln() + coded_total.ln()).max(0.0);
    }

    /// The mean negative log-likelihood over the original keys and values, in nats per token.
    pub(crate) fn nll(&self) -> f64 {
        self.nll / self.tokens
    }

    /// Returns the change in prediction quality over the positions added so far.
    pub(crate) fn likelihood(&self) -> Likelihood {
        let mean = self.delta / self.tokens;
        let spread = self.delta_square / self.tokens - mean * mean;
        Likelihood {
            nll_delta: mean,
            nll_delta_error: (spread.max(0.0) / (self.tokens - 1.0).max(1.0)).sqrt(),
            flips: self.flips / self.tokens,
            divergence: self.divergence / self.tokens,
        }
    }
}

struct Top {
    token: usize,
    logit: f64,
}

/// Returns the most likely token; the first wins a tie.
fn likeliest(logits: &[f32]) -> Top {
    let mut top = Top {
        token: 0,
        logit: f64::NEG_INFINITY,
    };
    for (token, logit) in logits.iter().copied().map(f64::from).enumerate() {
        if logit > top.logit {
            top = Top { token, logit };
        }
    }
    top
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the logits of these probabilities with a shift, which does not affect softmax.
    fn logits(probabilities: &[f32]) -> Vec<f32> {
        probabilities.iter().map(|p| p.ln() + 3.0).collect()
    }

    #[test]
    fn equal_logits_change_nothing_at_all() {
        let same = logits(&[0.1, 0.6, 0.3]);
        let mut comparison = Comparison::default();
        for next in 0..3 {
            comparison.add(&same, &same, next);
        }
        let likelihood = comparison.likelihood();
        assert_eq!(
            (likelihood.nll_delta, likelihood.nll_delta_error),
            (0.0, 0.0)
        );
        assert_eq!((likelihood.flips, likelihood.divergence), (0.0, 0.0));
    }

    #[test]
    fn different_logits_match_a_worked_example() {
        let (exact, coded) = (logits(&[0.5, 0.25, 0.25]), logits(&[0.25, 0.5, 0.25]));
        let mut comparison = Comparison::default();
        comparison.add(&exact, &coded, 0);
        comparison.add(&exact, &coded, 2);
        let (likelihood, ln_two) = (comparison.likelihood(), 2.0_f64.ln());
        let near = |a: f64, b: f64| (a - b).abs() < 1e-6;
        assert!(near(comparison.nll(), 1.5 * ln_two), "{comparison:?}");
        // The first token costs ln 2 more, the second as much as before.
        assert!(near(likelihood.nll_delta, 0.5 * ln_two), "{likelihood:?}");
        assert!(
            near(likelihood.nll_delta_error, 0.5 * ln_two),
            "{likelihood:?}"
        );
        assert!(near(likelihood.divergence, 0.25 * ln_two), "{likelihood:?}");
        assert_eq!(likelihood.flips, 1.0);
    }
}
