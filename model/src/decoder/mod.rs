//! The forward pass of a Llama-family decoder: computes new tokens' hidden states from the preceding keys and values.
//!
//! It covers normalization, grouped-query attention with RoPE, a gated MLP, and a tied or separate output head. Restored and
//! computed blocks are treated alike.

mod kv;
mod ops;
mod weights;

pub(crate) use kv::{KvBlocks, KvGeometry};
pub(crate) use weights::{WeightSource, count_parameters};

use crate::config::{DecoderConfig, Rope};
use crate::kernel::{PackedMatrix, gate};
use ops::{Attention, add, rms_norm, rotate};

/// A decoder with its weights.
pub(crate) struct Decoder {
    config: DecoderConfig,
    embedding: Vec<f32>,
    layers: Vec<Layer>,
    norm: Vec<f32>,
    head: PackedMatrix,
    frequencies: Vec<f32>,
    attention_factor: f32,
}

/// One decoder layer.
struct Layer {
    attention_norm: Vec<f32>,
    /// Query, key and value projections, stacked.
    qkv: PackedMatrix,
    query_norm: Option<Vec<f32>>,
    key_norm: Option<Vec<f32>>,
    output: PackedMatrix,
    mlp_norm: Vec<f32>,
    /// Gate and up projections, stacked.
    gate_up: PackedMatrix,
    down: PackedMatrix,
}

/// The rows of a forward pass, one per token.
struct Rows {
    /// Hidden states, `[count, hidden]`.
    x: Vec<f32>,
    /// The sequence position of the first token in the forward pass.
    first: usize,
    /// The RoPE cosines of the rows' positions, `[count, head_size / 2]`; `sin` has the sines.
    cos: Vec<f32>,
    sin: Vec<f32>,
}

/// The outputs of rows that passed through every layer.
pub(crate) struct ReadRows {
    /// The last layer's hidden states, `[count, hidden]`.
    pub(crate) states: Vec<f32>,
    /// Each layer's rotated queries, `[count, heads, head_size]`.
    pub(crate) queries: Vec<Vec<f32>>,
}

impl Decoder {
    /// Computes keys and values of `tokens`, which follow the `first` tokens already in `kv`, and, if `logits` is set, the logits
    /// after the last of them.
    ///
    /// Without logits the last layer stops after its keys and values: nothing reads its hidden states.
    pub(crate) fn forward(
        &self,
        kv: &mut KvBlocks,
        tokens: &[u32],
        first: usize,
        logits: bool,
    ) -> Option<Vec<f32>> {
        kv.grow(first + tokens.len());
        let mut rows = self.embed(tokens, first);
        let last = self.layers.len().saturating_sub(1);
        for (index, layer) in self.layers.iter().enumerate() {
            let mut queries = self.project(layer, index, &rows, kv);
            if index == last {
                if !logits {
                    return None;
                }
                let skipped = tokens.len() - 1;
                queries.drain(..skipped * self.config.query_width());
                rows.x.drain(..skipped * self.config.hidden);
                rows.first += skipped;
            }
            self.mix(layer, index, &queries, &mut rows, kv);
        }
        Some(self.logits(&rows.x))
    }

    /// Computes keys and values of `tokens` as [`forward`](Self::forward) does, but takes every token through all layers and
    /// returns its hidden state and queries.
    pub(crate) fn read(&self, kv: &mut KvBlocks, tokens: &[u32], first: usize) -> ReadRows {
        kv.grow(first + tokens.len());
        let mut rows = self.embed(tokens, first);
        let mut queries = Vec::with_capacity(self.layers.len());
        for (index, layer) in self.layers.iter().enumerate() {
            let layer_queries = self.project(layer, index, &rows, kv);
            self.mix(layer, index, &layer_queries, &mut rows, kv);
            queries.push(layer_queries);
        }
        ReadRows {
            states: rows.x,
            queries,
        }
    }

    /// Returns the logits, `[count, vocab]`, for the last layer's hidden states, `[count, hidden]`.
    pub(crate) fn logits(&self, states: &[f32]) -> Vec<f32> {
        if states.is_empty() {
            return Vec::new();
        }
        let normed = rms_norm(states, &self.norm, self.config.norm_epsilon);
        self.head.multiply(&normed)
    }

    /// Adds a layer's attention and MLP to rows whose keys and values are stored.
    fn mix(&self, layer: &Layer, index: usize, queries: &[f32], rows: &mut Rows, kv: &KvBlocks) {
        let config = &self.config;
        let attention = Attention {
            kv,
            layer: index,
            heads: config.heads,
            kv_heads: config.kv_heads,
            head_size: config.head_size,
            first: rows.first,
            window: config.windows.get(index).copied().flatten(),
        };
        let mixed = attention.apply(queries);
        add(&mut rows.x, &layer.output.multiply(&mixed));
        let normed = rms_norm(&rows.x, &layer.mlp_norm, config.norm_epsilon);
        let gated = gate(&layer.gate_up.multiply(&normed), config.intermediate);
        add(&mut rows.x, &layer.down.multiply(&gated));
    }

    /// Hidden states of tokens before the first layer.
    #[expect(
        clippy::as_conversions,
        reason = "prompts are checked against the vocabulary, and sampled tokens are indices into it"
    )]
    fn embed(&self, tokens: &[u32], first: usize) -> Rows {
        let hidden = self.config.hidden;
        let mut x = Vec::with_capacity(tokens.len() * hidden);
        for token in tokens {
            x.extend_from_slice(&self.embedding[*token as usize * hidden..][..hidden]);
        }
        let (cos, sin) = Rope::angles(
            &self.frequencies,
            self.attention_factor,
            first,
            tokens.len(),
        );
        Rows { x, first, cos, sin }
    }

    /// Stores a layer's keys and values of the rows and returns their rotated queries,
    /// `[count, heads, head_size]`.
    fn project(&self, layer: &Layer, index: usize, rows: &Rows, kv: &mut KvBlocks) -> Vec<f32> {
        let config = &self.config;
        let normed = rms_norm(&rows.x, &layer.attention_norm, config.norm_epsilon);
        let qkv = layer.qkv.multiply(&normed);
        let query_width = config.query_width();
        let key_width = config.key_width();
        let columns = |at: usize, width: usize| {
            let rows = qkv.chunks_exact(query_width + 2 * key_width);
            let parts: Vec<&[f32]> = rows.filter_map(|row| row.get(at..at + width)).collect();
            parts.concat()
        };
        let rotated = |at: usize, width: usize, norm: Option<&[f32]>| {
            let mut x = columns(at, width);
            if let Some(weight) = norm {
                x = rms_norm(&x, weight, config.norm_epsilon);
            }
            let pairs = self.frequencies.len();
            let angles = rows
                .cos
                .chunks_exact(pairs)
                .zip(rows.sin.chunks_exact(pairs));
            for (heads, (cos, sin)) in x.chunks_exact_mut(width).zip(angles) {
                rotate(heads, cos, sin);
            }
            x
        };
        let keys = rotated(query_width, key_width, layer.key_norm.as_deref());
        let values = columns(query_width + key_width, key_width);
        kv.write(index, rows.first, &keys, &values);
        rotated(0, query_width, layer.query_norm.as_deref())
    }
}
