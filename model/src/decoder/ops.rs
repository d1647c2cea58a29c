//! The decoder's operations on rows of `f32`, other than matrix products: attention, RMSNorm and RoPE.
//!
//! Each output row depends on its own input row only, with one order of operations for any number of rows. A change to
//! that order changes cached keys and values, and needs a new `ARITHMETIC` name in `engine.rs`.

use rayon::prelude::*;
use ultrakv_base::DebugUnwrap as _;

use super::kv::KvBlocks;
use crate::kernel::{Query, attend, isa::Isa};

/// The fewest numbers that are worth a task on another thread.
const TASK_NUMBERS_MIN: usize = 1 << 13;

/// RMSNorm of each row of `x`. A row is as wide as `weight`.
pub(crate) fn rms_norm(x: &[f32], weight: &[f32], epsilon: f32) -> Vec<f32> {
    let width = weight.len();
    let mut out = x.to_vec();
    out.par_chunks_mut(width)
        .with_min_len(TASK_NUMBERS_MIN.div_ceil(width))
        .for_each(|row| {
            let squares = row.iter().fold(0.0, |sum, x| sum + x * x);
            let root = (squares / float(width) + epsilon).sqrt();
            for (x, weight) in row.iter_mut().zip(weight) {
                *x = *x / root * weight;
            }
        });
    out
}

/// RoPE in place on the heads of one position: number `i` of a head's first half is paired with number `i` of its second
/// half, and the pair is rotated by angle `i`.
pub(crate) fn rotate(heads: &mut [f32], cos: &[f32], sin: &[f32]) {
    for head in heads.chunks_exact_mut(2 * cos.len()) {
        let (low, high) = head.split_at_mut(cos.len());
        for ((a, b), (cos, sin)) in low.iter_mut().zip(high).zip(cos.iter().zip(sin)) {
            (*a, *b) = (*a * cos - *b * sin, *a * sin + *b * cos);
        }
    }
}

/// Adds `other` to `x`, number by number.
pub(crate) fn add(x: &mut [f32], other: &[f32]) {
    x.iter_mut().zip(other).for_each(|(x, other)| *x += other);
}

/// Causal attention over one layer's blocks.
pub(crate) struct Attention<'a> {
    pub(crate) kv: &'a KvBlocks,
    pub(crate) layer: usize,
    pub(crate) heads: usize,
    pub(crate) kv_heads: usize,
    pub(crate) head_size: usize,
    /// The sequence position of the first query.
    pub(crate) first: usize,
    /// How many positions, its own included, a query sees.
    pub(crate) window: Option<usize>,
}

impl Attention<'_> {
    /// Attends with rotated queries. Queries and result are `[rows, heads, head_size]`.
    pub(crate) fn apply(&self, queries: &[f32]) -> Vec<f32> {
        let heads = self.heads;
        let size = self.head_size;
        let queries: Vec<&[f32]> = queries.chunks_exact(size).collect();
        let rows = queries.len() / heads;
        let isa = Isa::detect();
        let scale = 1.0 / float(size).sqrt();
        let group = heads / self.kv_heads;
        // Head-major order, so that consecutive rows read the same keys. There is one cell per query.
        let mut cells = vec![0.0; rows * heads * size];
        let cell = |scores: &mut Vec<f32>, (index, out): (usize, &mut [f32])| {
            let head = index / rows;
            let row = index % rows;
            let end = self.first + row + 1;
            let start = self.window.map_or(0, |window| end.saturating_sub(window));
            if let Some(vector) = queries.get(row * heads + head) {
                let query = Query {
                    vector,
                    span: start..end,
                    scale,
                };
                attend(
                    isa,
                    &self.kv.head(self.layer, head / group),
                    &query,
                    scores,
                    out,
                );
            }
        };
        cells
            .par_chunks_mut(size)
            .enumerate()
            .for_each_init(Vec::new, cell);
        if rows == 1 {
            cells
        } else {
            rows_first(&cells, rows, size)
        }
    }
}

/// Transposes `[head][row][size]` to `[row][head][size]`.
fn rows_first(cells: &[f32], rows: usize, size: usize) -> Vec<f32> {
    let mut out = Vec::with_capacity(cells.len());
    for row in 0..rows {
        for head in cells.chunks_exact(rows * size) {
            out.extend_from_slice(
                head.get(row * size..(row + 1) * size)
                    .debug_unwrap_or_default(),
            );
        }
    }
    out
}

#[expect(
    clippy::as_conversions,
    reason = "row widths are far below 2^24, so f32 holds them exactly"
)]
fn float(width: usize) -> f32 {
    width as f32
}
