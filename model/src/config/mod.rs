//! The decoder's configuration: dimensions, biases, attention windows and rotary embedding.
//!
//! It turns `config.json` into a [`DecoderConfig`] whose values are all range-checked, so the rest of the crate can rely on them.

mod json;
mod rope;

pub(crate) use json::{eos_tokens, read_bounded, read_json};
pub(crate) use rope::{Rope, RopeScaling};

use crate::info::Architecture;

/// Upper bounds of a configuration's values. They are far above any dense model in use, and far below values that would overflow or
/// exhaust memory before the weights' real sizes are known.
pub(crate) mod limits {
    /// The most decoder layers.
    pub(crate) const LAYERS: usize = 1024;
    /// The largest width of a hidden state.
    pub(crate) const HIDDEN: usize = 1 << 17;
    /// The largest width of the MLP.
    pub(crate) const INTERMEDIATE: usize = 1 << 19;
    /// The most query heads, or key and value heads.
    pub(crate) const HEADS: usize = 1024;
    /// The largest head dimension.
    pub(crate) const HEAD_SIZE: usize = 1024;
    /// The largest vocabulary, in tokens.
    pub(crate) const VOCAB: usize = 1 << 22;
    /// The longest context, in tokens of prompt and output together.
    pub(crate) const CONTEXT: usize = 1 << 24;
}

/// Everything about a decoder except its weights.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecoderConfig {
    pub(crate) architecture: Architecture,
    pub(crate) hidden: usize,
    pub(crate) intermediate: usize,
    pub(crate) heads: usize,
    pub(crate) kv_heads: usize,
    pub(crate) head_size: usize,
    pub(crate) vocab: usize,
    pub(crate) context_tokens: usize,
    pub(crate) norm_epsilon: f32,
    pub(crate) rope: Rope,
    /// Whether the output head shares the embedding's weight matrix (tied embeddings).
    pub(crate) tied: bool,
    /// Biases on query, key and value.
    pub(crate) qkv_bias: bool,
    /// Bias on the attention's output.
    pub(crate) output_bias: bool,
    /// Biases in the MLP.
    pub(crate) mlp_bias: bool,
    /// Queries and keys are normalised before they are rotated.
    pub(crate) qk_norm: bool,
    /// Attention window of each layer: how many positions a query attends to, including its own. `None` means all.
    pub(crate) windows: Vec<Option<usize>>,
}

impl DecoderConfig {
    /// Decoder layers.
    pub(crate) fn layers(&self) -> usize {
        self.windows.len()
    }

    /// The width of one token's queries, over all heads.
    pub(crate) fn query_width(&self) -> usize {
        self.heads * self.head_size
    }

    /// The width of one token's keys over all heads, which equals that of its values.
    pub(crate) fn key_width(&self) -> usize {
        self.kv_heads * self.head_size
    }
}
