//! Synthetic keys, values and queries with the statistics that published work reports for real ones.
//!
//! A random network is too easy: its keys are Gaussian without outlier channels and its attention is flat, so naive quantization
//! looks fine. Keys here have a low-rank part that changes slowly between tokens, channel scales and channel means. Two of the
//! three profiles add a few channels with large means. RoPE mixes the channels, as in real keys.
//!
//! # Source
//! Outlier channels of keys, none of values: KIVI (arXiv 2402.02750). Consistent channels before rotary positions: KVQuant
//! (2401.18079). Tokens resemble their neighbours: CacheGen (2310.07240). First tokens with small values: KVSink (2508.04257).
#![expect(
    clippy::as_conversions,
    reason = "counts and positions, far below 2^24, become numbers"
)]

use clap::ValueEnum;
use half::bf16;
use serde::Serialize;
use ultrakv_base::DebugUnwrap as _;

use super::attention::Attention;
use super::rng::SampleRng;

/// The rank of the low-rank component that all channels of the synthetic keys and values share.
const RANK: usize = 32;
/// Base of the rotary angles.
const ROTARY_BASE: f32 = 500_000.0;
/// Number of attention sinks: the first tokens of a sequence, which attract attention.
const SINKS: usize = 4;
/// The norm of the attention sinks' value vectors.
const SINK_NORM: f32 = 0.05;
/// Noise that is added to a query's target, in standard deviations.
const AIM_NOISE: f32 = 2.0;
/// The target for the mean of a synthetic query's largest attention weight.
const TOP_WEIGHT: f32 = 0.35;

/// A kind of synthetic model, which determines the outliers in its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// No outliers, as in a randomly initialized network.
    Noout,
    /// Three outlier channels per head, with means of about 8 standard deviations.
    Llama,
    /// Four outlier channels per head, with means of about 40 standard deviations, as a projection bias produces.
    Qwen,
}

impl Profile {
    /// All profiles (statistical models) of synthetic keys and values.
    pub const ALL: [Self; 3] = [Self::Noout, Self::Llama, Self::Qwen];

    /// Returns the profile's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Noout => "noout",
            Self::Llama => "llama",
            Self::Qwen => "qwen",
        }
    }

    const fn outliers(self) -> (usize, f32) {
        match self {
            Self::Noout => (0, 0.0),
            Self::Llama => (3, 8.0),
            Self::Qwen => (4, 40.0),
        }
    }
}

/// The dimensions of a sample of keys, values and queries.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct SampleShape {
    /// K/V heads, of all layers together.
    pub heads: usize,
    /// Tokens of the sequence.
    pub tokens: usize,
    /// Elements per head and token; even.
    pub dims: usize,
    /// Queries per head.
    pub queries: usize,
}

impl SampleShape {
    /// Most numbers in the keys, the values or the queries: 4 GiB.
    pub(crate) const NUMBERS_MAX: usize = 1 << 30;

    /// Returns the element counts of the keys (equal to that of the values) and of the queries; `None` if either is zero or too large.
    #[must_use]
    pub fn numbers(self) -> Option<(usize, usize)> {
        let count = |rows: usize| {
            let count = self.heads.checked_mul(rows)?.checked_mul(self.dims)?;
            (1..=Self::NUMBERS_MAX).contains(&count).then_some(count)
        };
        count(self.tokens).zip(count(self.queries))
    }
}

/// Keys, values and queries of one layer, or of a model with the heads of its layers in sequence. Generated keys and values are
/// representable in bf16.
pub struct Sample {
    /// The sample's dimensions.
    pub shape: SampleShape,
    /// The keys, laid out as `[head][token][dim]`.
    pub keys: Vec<f32>,
    /// The values, laid out as `[head][token][dim]`.
    pub values: Vec<f32>,
    /// The attention queries, laid out as `[head][query][dim]`; each attends to all tokens.
    pub queries: Vec<f32>,
}

impl Sample {
    /// A sample of this profile; equal seeds give equal samples.
    pub fn generate(profile: Profile, shape: SampleShape, seed: u64) -> Self {
        let mut sample = Self {
            shape,
            keys: Vec::new(),
            values: Vec::new(),
            queries: Vec::new(),
        };
        for head in 0..shape.heads {
            let seed = seed ^ (head as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut rng = SampleRng::new(seed);
            let content = content(&mut rng, shape, 0.7);
            let keys = keys(profile, &mut rng, shape, &content);
            let values = values(&mut rng, shape);
            sample
                .queries
                .extend(queries(&mut rng, shape, &content, &keys, &values));
            sample.keys.extend(keys);
            sample.values.extend(values);
        }
        sample
    }

    /// Attention of one head over `keys` and `values`, laid out as this sample's own.
    pub fn head<'a>(&self, head: usize, keys: &'a [f32], values: &'a [f32]) -> Attention<'a> {
        let each = self.shape.tokens * self.shape.dims;
        let part = |all: &'a [f32]| {
            all.get(head * each..(head + 1) * each)
                .debug_unwrap_or_default()
        };
        Attention {
            keys: part(keys),
            values: part(values),
            dims: self.shape.dims,
        }
    }

    /// The queries of one head.
    pub(crate) fn queries_of(&self, head: usize) -> impl Iterator<Item = &[f32]> {
        let each = self.shape.queries * self.shape.dims;
        let part = self.queries.get(head * each..(head + 1) * each);
        part.unwrap_or_default().chunks_exact(self.shape.dims)
    }
}

/// Generates token content before RoPE: a low-rank part with this correlation between consecutive tokens, plus noise.
fn content(rng: &mut SampleRng, shape: SampleShape, correlation: f32) -> Vec<f32> {
    let spectrum: Vec<f32> = (1..=RANK).map(|rank| (rank as f32).powf(-0.6)).collect();
    let power: f32 = spectrum.iter().map(|weight| weight * weight).sum();
    let mixing = rng.normals(RANK * shape.dims);
    let mut latent = rng.normals(RANK);
    let fresh = (1.0 - correlation * correlation).sqrt();
    let mut content = Vec::with_capacity(shape.tokens * shape.dims);
    for _ in 0..shape.tokens {
        for value in &mut latent {
            *value = correlation * *value + fresh * rng.normal();
        }
        let mut row: Vec<f32> = (0..shape.dims).map(|_| 0.6 * rng.normal()).collect();
        for ((latent, weight), mixing) in latent
            .iter()
            .zip(&spectrum)
            .zip(mixing.chunks_exact(shape.dims))
        {
            for (value, mix) in row.iter_mut().zip(mixing) {
                *value += latent * weight * mix / power.sqrt();
            }
        }
        content.extend(row);
    }
    content
}

/// Rotates each pair `(i, i + dims / 2)` by its angle at this position.
fn rotate(row: &mut [f32], position: usize) {
    let half = row.len() / 2;
    let (left, right) = row.split_at_mut(half);
    for (pair, (a, b)) in left.iter_mut().zip(right).enumerate() {
        let angle = position as f32 * ROTARY_BASE.powf(-(pair as f32) / half as f32);
        let (sine, cosine) = angle.sin_cos();
        (*a, *b) = (*a * cosine - *b * sine, *a * sine + *b * cosine);
    }
}

fn keys(profile: Profile, rng: &mut SampleRng, shape: SampleShape, content: &[f32]) -> Vec<f32> {
    let dims = shape.dims;
    let scales: Vec<f32> = (0..dims).map(|_| rng.log_normal(0.4)).collect();
    let mut means: Vec<f32> = scales
        .iter()
        .map(|scale| scale * rng.normal() * 0.5)
        .collect();
    let (outliers, deviations) = profile.outliers();
    for _ in 0..outliers {
        // Use the slowly rotating half of the pairs, where a mean survives RoPE.
        let pair = dims / 4 + rng.below(dims / 4);
        let channel = pair + if rng.sign() > 0.0 { dims / 2 } else { 0 };
        if let Some(mean) = means.get_mut(channel) {
            *mean = rng.sign() * deviations * rng.log_normal(0.1);
        }
    }
    let mut keys = Vec::with_capacity(content.len());
    for (position, row) in content.chunks_exact(dims).enumerate() {
        let mut key: Vec<f32> = row
            .iter()
            .zip(&scales)
            .zip(&means)
            .map(|((x, scale), mean)| x * scale + mean)
            .collect();
        rotate(&mut key, position);
        keys.extend(key.into_iter().map(rounded));
    }
    keys
}

fn values(rng: &mut SampleRng, shape: SampleShape) -> Vec<f32> {
    let mut values = content(rng, shape, 0.5);
    for (token, row) in values.chunks_exact_mut(shape.dims).enumerate() {
        let norm = if token < SINKS {
            SINK_NORM
        } else {
            rng.log_normal(0.15)
        };
        for value in row {
            *value = rounded(*value * norm);
        }
    }
    values
}

/// Queries that each aim at one random token, sharp enough that the largest attention weight is [`TOP_WEIGHT`] on average.
fn queries(
    rng: &mut SampleRng,
    shape: SampleShape,
    content: &[f32],
    keys: &[f32],
    values: &[f32],
) -> Vec<f32> {
    let dims = shape.dims;
    let mut aims = Vec::with_capacity(shape.queries * dims);
    for _ in 0..shape.queries {
        let token = rng.below(shape.tokens);
        let target = content
            .get(token * dims..(token + 1) * dims)
            .debug_unwrap_or_default();
        let mut aim: Vec<f32> = target
            .iter()
            .map(|x| x + AIM_NOISE * rng.normal())
            .collect();
        rotate(&mut aim, token);
        aims.extend(aim);
    }
    let attention = Attention { keys, values, dims };
    let few = aims
        .get(..dims * shape.queries.min(32))
        .debug_unwrap_or_default();
    let mut low = 0.0;
    let mut high = 8.0;
    for _ in 0..12 {
        let gain = (low + high) / 2.0;
        let weights = few.chunks_exact(dims).map(|aim| {
            let query: Vec<f32> = aim.iter().map(|x| x * gain).collect();
            attention
                .attend(&query)
                .weights
                .into_iter()
                .fold(0.0, f32::max)
        });
        let mean = weights.sum::<f32>() / (few.len() / dims) as f32;
        if mean < TOP_WEIGHT {
            low = gain
        } else {
            high = gain
        }
    }
    aims.into_iter().map(|x| x * (low + high) / 2.0).collect()
}

fn rounded(value: f32) -> f32 {
    bf16::from_f32(value).to_f32()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: SampleShape = SampleShape {
        heads: 2,
        tokens: 1024,
        dims: 128,
        queries: 48,
    };

    #[test]
    fn equal_seeds_make_equal_samples() {
        let small = SampleShape {
            tokens: 64,
            queries: 4,
            ..SHAPE
        };
        let sample = |seed| Sample::generate(Profile::Qwen, small, seed).keys;
        assert_eq!(sample(3), sample(3));
        assert_ne!(sample(3), sample(4));
    }

    #[test]
    fn attention_is_as_sharp_as_published_heads_are() {
        for profile in Profile::ALL {
            let sample = Sample::generate(profile, SHAPE, 7);
            let (mut entropy, mut top) = (0.0, 0.0);
            for head in 0..SHAPE.heads {
                let attention = sample.head(head, &sample.keys, &sample.values);
                for query in sample.queries_of(head) {
                    let weights = attention.attend(query).weights;
                    entropy -= weights
                        .iter()
                        .filter(|w| **w > 0.0)
                        .map(|w| w * w.log2())
                        .sum::<f32>();
                    top += weights.into_iter().fold(0.0, f32::max);
                }
            }
            let count = (SHAPE.heads * SHAPE.queries) as f32;
            let (entropy, top) = (entropy / count, top / count);
            assert!(
                (3.0..7.0).contains(&entropy) && (0.2..0.5).contains(&top),
                "{profile:?}: {entropy} bits, top {top}"
            );
        }
    }

    #[test]
    fn outlier_channels_match_their_profile() {
        let largest = |profile| {
            let keys = Sample::generate(profile, SHAPE, 7).keys;
            keys.into_iter()
                .fold(0.0_f32, |most, key| most.max(key.abs()))
        };
        let (none, llama, qwen) = (
            largest(Profile::Noout),
            largest(Profile::Llama),
            largest(Profile::Qwen),
        );
        assert!(
            none < 16.0 && none < llama && (30.0..90.0).contains(&qwen),
            "{none} {llama} {qwen}"
        );
    }
}
