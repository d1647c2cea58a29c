//! Attention probes: synthetic queries that measure how far a head's output moves when its keys and values are altered.
//!
//! A probe targets one of the block's tokens: it is that token's key, standardized per channel, plus twice as much noise. It is
//! scaled so that its logits over the block have a given standard deviation, because the cost of a key error depends on how sharp
//! attention is, not on the vectors' norms.

use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};

use super::shape::Tensor;
use crate::policy::rng::SplitMix64;

/// Weight of a probe query's noise, relative to its target key.
const NOISE: f32 = 2.0;
/// The number of independent partial sums, so that the loop vectorizes.
const LANES: usize = 16;

impl SplitMix64 {
    /// Returns an approximately standard normal sample: four uniform samples, summed, centred and scaled.
    fn normal(&mut self) -> f32 {
        let [a, b, c, d, e, f, g, h] = self.next().to_le_bytes();
        let sum: f32 = [[a, b], [c, d], [e, f], [g, h]]
            .into_iter()
            .map(|pair| f32::from(u16::from_le_bytes(pair)))
            .sum();
        (sum * (1.0 / 65_535.0) - 2.0) * 1.732_050_8
    }

    fn index(&mut self, count: usize) -> usize {
        let max = to_u64(count).max(1);
        to_usize(self.next() % max)
    }
}

/// One head's keys and values.
#[derive(Clone, Copy)]
pub(super) struct Head<'a> {
    /// The head's keys, laid out as `[token][dim]`.
    pub(super) keys: &'a [f32],
    /// The head's attention values, laid out as `[token][dim]`. For a latent, they are the same as the keys.
    pub(super) values: &'a [f32],
    pub(super) dims: usize,
}

impl Head<'_> {
    /// Computes each token's attention weight for `query`.
    fn attention_weights(&self, query: &[f32], weights: &mut Vec<f32>) {
        let scale = 1.0 / root(self.dims);
        let keys = self.keys.chunks_exact(self.dims);
        weights.clear();
        weights.extend(keys.map(|key| dot(query, key) * scale));
        let max = weights.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let mut total = 0.0;
        for weight in weights.iter_mut() {
            *weight = (*weight - max).exp();
            total += *weight;
        }
        weights.iter_mut().for_each(|weight| *weight /= total);
    }

    /// Computes the sum of the value vectors, weighted by attention.
    fn mix(&self, weights: &[f32], output: &mut [f32]) {
        output.fill(0.0);
        for (weight, value) in weights.iter().zip(self.values.chunks_exact(self.dims)) {
            for (sum, value) in output.iter_mut().zip(value) {
                *sum += *weight * value;
            }
        }
    }

    /// Computes the attention output for `query`. `weights` is scratch space.
    fn attend(&self, query: &[f32], weights: &mut Vec<f32>, output: &mut [f32]) {
        self.attention_weights(query, weights);
        self.mix(weights, output);
    }

    /// Generates a probe query whose logits over this head's tokens have the standard deviation `deviation`.
    fn aim(&self, moments: &[(f32, f32)], deviation: f32, rng: &mut SplitMix64) -> Vec<f32> {
        let token = rng.index(self.keys.len() / self.dims);
        let key = self
            .keys
            .chunks_exact(self.dims)
            .nth(token)
            .unwrap_or_default();
        let mut probe: Vec<f32> = key
            .iter()
            .zip(moments)
            .map(|(number, (mean, deviation))| {
                let aim = if *deviation > 0.0 {
                    (number - mean) / deviation
                } else {
                    0.0
                };
                aim + NOISE * rng.normal()
            })
            .collect();
        let logits: Vec<f32> = self
            .keys
            .chunks_exact(self.dims)
            .map(|key| dot(&probe, key) / root(self.dims))
            .collect();
        let (_, spread) = moment(logits.iter().copied());
        let gain = if spread > 0.0 {
            deviation / spread
        } else {
            1.0
        };
        probe.iter_mut().for_each(|number| *number *= gain);
        probe
    }
}

/// One head's probe queries, with their exact attention outputs.
pub(super) struct Probes {
    queries: Vec<f32>,
    outputs: Vec<f32>,
    /// The largest norm among the head's probe queries.
    length_max: f32,
}

/// The attention output error caused by altering a head's keys and values.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Change {
    /// The squared error of the attention output, `Σ‖o' − o‖²`, summed over the probe queries.
    pub(super) error: f32,
    /// The attention output error from the altered keys alone, with the exact values.
    pub(super) key_error: f32,
    /// The attention output error that the altered values add.
    pub(super) value_error: f32,
    /// The squared norm of the exact attention output, `Σ‖o‖²`, summed over the probe queries.
    pub(super) norm: f32,
    /// Worst-case error for any query with the probe queries' norm, relative to their mean output.
    pub(super) bound: f32,
}

impl Probes {
    /// Generates `count` probe queries for an attention head.
    pub(super) fn of(head: &Head<'_>, count: usize, deviation: f32, rng: &mut SplitMix64) -> Self {
        let dims = head.dims;
        let moments: Vec<(f32, f32)> = (0..dims)
            .map(|dim| moment(head.keys.iter().skip(dim).step_by(dims).copied()))
            .collect();
        let mut queries = Vec::new();
        let mut weights = Vec::new();
        let mut length_max = 0.0_f32;
        let mut outputs = vec![0.0; count * dims];
        for output in outputs.chunks_exact_mut(dims) {
            let query = head.aim(&moments, deviation, rng);
            head.attend(&query, &mut weights, output);
            length_max = length_max.max(length(&query));
            queries.extend(query);
        }
        Self {
            queries,
            outputs,
            length_max,
        }
    }

    /// The squared norm of the exact attention output, `Σ‖o‖²`, summed over the probe queries.
    pub(super) fn norm(&self) -> f32 {
        dot(&self.outputs, &self.outputs)
    }

    /// Measures how far the probe queries' attention outputs move when `coded` replaces `exact`.
    pub(super) fn change(&self, exact: &Head<'_>, coded: &Head<'_>) -> Change {
        let dims = exact.dims;
        let mut weights = Vec::new();
        let mut after = vec![0.0; dims];
        let mut between = vec![0.0; dims];
        let mut change = Change::default();
        for (query, before) in self
            .queries
            .chunks_exact(dims)
            .zip(self.outputs.chunks_exact(dims))
        {
            coded.attention_weights(query, &mut weights);
            coded.mix(&weights, &mut after);
            exact.mix(&weights, &mut between);
            change.error += square_distance(before, &after);
            change.key_error += square_distance(before, &between);
            change.value_error += square_distance(&between, &after);
            change.norm += dot(before, before);
        }
        let count = number(self.outputs.len() / dims);
        let mean = (change.norm / count).sqrt();
        let bound = bound(exact, coded, self.length_max);
        change.bound = if mean > 0.0 {
            bound / mean
        } else {
            f32::INFINITY
        };
        change
    }
}

/// Upper bound of `‖o' − o‖` for any query with a norm of at most `query_length`.
///
/// When every logit changes by at most `d`, weights change by factors between `e^-2d` and `e^2d`, so the output moves by at most
/// `(e^2d − 1) max‖v‖ + max‖v' − v‖`; and `d ≤ ‖q‖ max‖k' − k‖ / √dims` by Cauchy and Schwarz.
pub(super) fn bound(exact: &Head<'_>, coded: &Head<'_>, query_length: f32) -> f32 {
    let dims = exact.dims;
    let widest = |a: &[f32], b: &[f32]| {
        let pairs = a.chunks_exact(dims).zip(b.chunks_exact(dims));
        pairs
            .map(|(a, b)| square_distance(a, b))
            .fold(0.0, f32::max)
            .sqrt()
    };
    let logit = query_length * widest(exact.keys, coded.keys) / root(dims);
    let longest = exact
        .values
        .chunks_exact(dims)
        .map(length)
        .fold(0.0, f32::max);
    (2.0 * logit).exp_m1() * longest + widest(exact.values, coded.values)
}

/// Returns one head of a decoded layer. `numbers` holds the first tensor, followed by the second if there is one.
pub(super) fn head_of<'a>(numbers: &'a [f32], tensor: &Tensor, head: usize) -> Head<'a> {
    let each = tensor.tokens * tensor.dims;
    let part = |at: usize| {
        numbers
            .get(at * each..(at + 1) * each)
            .debug_unwrap_or_default()
    };
    let keys = part(head);
    let values = if numbers.len() > tensor.heads * each {
        part(tensor.heads + head)
    } else {
        keys
    };
    Head {
        keys,
        values,
        dims: tensor.dims,
    }
}

fn number(count: usize) -> f32 {
    u16::try_from(count).map_or(f32::MAX, f32::from)
}

fn root(dims: usize) -> f32 {
    number(dims).sqrt()
}

fn length(vector: &[f32]) -> f32 {
    dot(vector, vector).sqrt()
}

/// Returns the mean and the standard deviation.
fn moment(numbers: impl Iterator<Item = f32> + Clone) -> (f32, f32) {
    let mut count = 0.0_f32;
    let mut sum = 0.0_f32;
    for number in numbers.clone() {
        count += 1.0;
        sum += number;
    }
    let mean = sum / count;
    let square: f32 = numbers
        .map(|number| (number - mean) * (number - mean))
        .sum();
    (mean, (square / count).sqrt())
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut lanes = [0.0_f32; LANES];
    for (a, b) in a.chunks(LANES).zip(b.chunks(LANES)) {
        for ((lane, a), b) in lanes.iter_mut().zip(a).zip(b) {
            *lane += a * b;
        }
    }
    lanes.into_iter().sum()
}

fn square_distance(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| (a - b) * (a - b)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn normals(count: usize, seed: u64) -> Vec<f32> {
        let mut rng = SplitMix64::new(seed);
        (0..count).map(|_| rng.normal()).collect()
    }

    #[test]
    fn normal_samples_have_mean_zero_and_deviation_one() {
        let (mean, deviation) = moment(normals(40_000, 5).into_iter());
        assert!(
            mean.abs() < 0.02 && (deviation - 1.0).abs() < 0.02,
            "{mean} {deviation}"
        );
    }

    #[test]
    fn probes_have_the_requested_sharpness() {
        let keys = normals(64 * 32, 1);
        let head = Head {
            keys: &keys,
            values: &keys,
            dims: 32,
        };
        let probes = Probes::of(&head, 3, 2.5, &mut SplitMix64::new(9));
        for query in probes.queries.as_chunks::<32>().0 {
            let logits: Vec<f32> = keys
                .as_chunks::<32>()
                .0
                .iter()
                .map(|key| dot(query, key) / root(32))
                .collect();
            let (_, deviation) = moment(logits.into_iter());
            assert!((deviation - 2.5).abs() < 0.01, "{deviation}");
        }
    }

    proptest! {
        #[test]
        fn no_query_moves_the_output_beyond_the_bound(
            seed: u64, tokens in 1..40_usize, size in 0.001..1.5_f32, query_scale in 0.1..8.0_f32,
        ) {
            let count = tokens * 16;
            let (keys, values) = (normals(count, seed), normals(count, seed ^ 1));
            let moved = |numbers: &[f32], seed: u64| -> Vec<f32> {
                numbers.iter().zip(normals(count, seed)).map(|(number, change)| number + size * change).collect()
            };
            let (near_keys, near_values) = (moved(&keys, seed ^ 2), moved(&values, seed ^ 3));
            let exact = Head { keys: &keys, values: &values, dims: 16 };
            let coded = Head { keys: &near_keys, values: &near_values, dims: 16 };
            let query: Vec<f32> = normals(16, seed ^ 4).into_iter().map(|number| number * query_scale).collect();
            let (mut weights, mut before, mut after) = (Vec::new(), [0.0; 16], [0.0; 16]);
            exact.attend(&query, &mut weights, &mut before);
            coded.attend(&query, &mut weights, &mut after);
            let limit = bound(&exact, &coded, length(&query));
            prop_assert!(square_distance(&before, &after).sqrt() <= limit * 1.0001, "{limit}");
        }
    }
}
