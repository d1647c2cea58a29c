//! The cost model: the prefill work that a hit on a block saves.
//!
//! # Source
//! Linear and quadratic parts of a transformer's prefill: Kaplan et al., "Scaling laws for neural language models", 2020,
//! table 1.

/// Context length at which a token's attention costs as much as the rest of its computation. For a model of 70 billion parameters
/// in 80 layers of width 8 192: 2 · 70e9 operations, against 4 · 80 · 8 192 per token attended to.
pub(crate) const EVEN_TOKENS: f32 = 53_000.0;

/// Returns the cost of recomputing a block, relative to one token at the start of a text.
///
/// # Units
/// `tokens` is the block's length and `before` its prefix's, both in tokens.
pub fn recompute_cost(tokens: u32, before: u64) -> f32 {
    let tokens = as_f32(u64::from(tokens));
    tokens * (1.0 + (as_f32(before) + tokens / 2.0) / EVEN_TOKENS)
}

#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "weights need no more than the 24 bits that a float keeps of a count"
)]
pub(crate) const fn as_f32(count: u64) -> f32 {
    count as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_attends_to_the_even_length_costs_twice_the_first() {
        let first = recompute_cost(1, 0);
        let later = recompute_cost(1, 53_000);
        assert!((first - 1.0).abs() < 1e-4 && (later - 2.0).abs() < 1e-4);
        assert!(recompute_cost(512, 0) < recompute_cost(512, 512));
    }
}
