//! Metadata of a loaded model, without its weights.

use ultrakv_cache::BlockLayout;

/// The supported decoder families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// Llama 2 and 3, and any other `LlamaForCausalLM` model.
    Llama,
    /// Mistral, with its sliding window when configured.
    Mistral,
    /// Qwen2 and Qwen2.5: biases on query, key and value.
    Qwen2,
    /// Qwen3: normalised queries and keys.
    Qwen3,
}

impl Architecture {
    /// The name that `config.json` uses in `model_type`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Llama => "llama",
            Self::Mistral => "mistral",
            Self::Qwen2 => "qwen2",
            Self::Qwen3 => "qwen3",
        }
    }
}

/// Metadata of a loaded model.
#[derive(Clone, Debug)]
pub struct ModelInfo {
    /// The model's name: that of its folder, `ultrakv-austen` or `ultrakv-reference`.
    pub name: String,
    /// Family of the decoder.
    pub architecture: Architecture,
    /// Count of distinct weights; tied matrices count once.
    pub parameters: u64,
    /// Width of a hidden state.
    pub hidden: usize,
    /// Width of the MLP.
    pub intermediate: usize,
    /// Decoder layers.
    pub layers: usize,
    /// Query heads.
    pub heads: usize,
    /// Key and value heads.
    pub kv_heads: usize,
    /// The number of elements in one attention head's vector.
    pub head_size: usize,
    /// Most tokens of prompt and output together.
    pub context_tokens: usize,
    /// The vocabulary size; token ids are below it.
    pub vocab: usize,
    /// Tokens in a block.
    pub block_tokens: usize,
    /// BLAKE3 over configuration and weights.
    pub weights_digest: [u8; 32],
    /// Shape of one token's keys and values in a block.
    pub layout: BlockLayout,
    /// Bytes of one block's payload.
    pub block_bytes: u64,
    /// True for the seeded reference model, whose text has no meaning.
    pub reference: bool,
    /// Compute threads of the engine.
    pub threads: usize,
}
