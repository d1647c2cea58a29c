//! Measures a codec's stored size and attention error on a sample.
#![expect(
    clippy::as_conversions,
    reason = "counts of heads, far below 2^52, and shares of them"
)]

use serde::Serialize;
use ultrakv_cache::Codec;
use ultrakv_cache::codec::{Decoder, Encoder};

use super::attention::{AttentionResult, Comparison, Distance};
use super::blocks::{Blocks, ReadBack, encode};
use super::profile::Sample;

/// The result of one codec on one sample.
#[derive(Clone, Debug, Serialize)]
pub struct Quality {
    /// The requested codec.
    pub codec: &'static str,
    /// The compression ratio: original bytes over stored bytes.
    pub ratio: f64,
    /// Stored bits per number.
    pub bits: f64,
    /// Whether the round trip was bit-exact.
    pub exact: bool,
    /// The number of tiles (separately encoded parts of a block) that a lossy codec kept exact.
    pub kept_tiles: usize,
    /// The encoder's stated bound on the error of any element.
    pub error_bound: f32,
    /// The largest error of any element.
    pub error_max: f32,
    /// The distance between decoded and original attention, over all heads.
    pub all: Distance,
    /// Error of the attention output by head: median, 95th percentile, largest.
    pub heads: [f64; 3],
    /// Error of the attention output with decoded keys and original values.
    pub keys_only: f64,
    /// Error of the attention output with original keys and decoded values.
    pub values_only: f64,
}

/// Computes the attention results over the sample's original keys and values, by head.
pub(crate) fn exact_results(sample: &Sample) -> Vec<Vec<AttentionResult>> {
    (0..sample.shape.heads)
        .map(|head| {
            let attention = sample.head(head, &sample.keys, &sample.values);
            sample
                .queries_of(head)
                .map(|query| attention.attend(query))
                .collect()
        })
        .collect()
}

/// Measures a codec, and also returns the decoded blocks.
pub fn measure(
    sample: &Sample,
    blocks: &Blocks,
    exact: &[Vec<AttentionResult>],
    codec: Codec,
) -> (Quality, ReadBack) {
    let mut encoder = Encoder::default();
    let mut decoder = Decoder::default();
    let mut back = ReadBack::default();
    let mut kept_tiles = 0;
    let mut error_bound = 0.0_f32;
    for block in blocks.raw() {
        let stored = encode(&mut encoder, codec, &block);
        kept_tiles += stored.encoded.kept_tiles;
        error_bound = error_bound.max(stored.encoded.error_max);
        back.take(&mut decoder, &stored, block.plain.len());
    }
    let (keys, values) = blocks.arrays(&back.plain);
    let pairs = sample
        .keys
        .iter()
        .chain(&sample.values)
        .zip(keys.iter().chain(&values));
    let error_max = pairs.map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    let ratio = blocks.ratio(&back);
    let by_head = compare(sample, exact, &keys, &values);
    let mut heads: Vec<f64> = by_head.iter().map(|head| head.distance().output).collect();
    heads.sort_by(f64::total_cmp);
    let at = |share: f64| {
        heads
            .get((share * (heads.len() - 1) as f64).ceil() as usize)
            .copied()
            .unwrap_or(0.0)
    };
    let quality = Quality {
        codec: codec.name(),
        ratio,
        bits: blocks.bits(&back),
        exact: back.plain.as_slice() == blocks.plain(),
        kept_tiles,
        error_bound,
        error_max,
        all: pooled(&by_head).distance(),
        heads: [at(0.5), at(0.95), at(1.0)],
        keys_only: pooled(&compare(sample, exact, &keys, &sample.values))
            .distance()
            .output,
        values_only: pooled(&compare(sample, exact, &sample.keys, &values))
            .distance()
            .output,
    };
    (quality, back)
}

/// Compares attention over these keys and values with the exact results, by head.
pub fn compare(
    sample: &Sample,
    exact: &[Vec<AttentionResult>],
    keys: &[f32],
    values: &[f32],
) -> Vec<Comparison> {
    exact
        .iter()
        .enumerate()
        .map(|(head, exact)| {
            let attention = sample.head(head, keys, values);
            let mut comparison = Comparison::default();
            for (query, exact) in sample.queries_of(head).zip(exact) {
                comparison.add(exact, &attention.attend(query));
            }
            comparison
        })
        .collect()
}

/// Merges the comparisons of all heads.
pub fn pooled(heads: &[Comparison]) -> Comparison {
    let mut all = Comparison::default();
    heads.iter().for_each(|head| all.merge(head));
    all
}
