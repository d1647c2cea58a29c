//! The caller's options, as plain values with defaults: the model, its block layout, and sampling.

use std::path::PathBuf;

use ultrakv_cache::Dtype;

/// The source of a model's weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelSource {
    /// The small model inside the binary, which continues English text byte by byte.
    BuiltIn,
    /// The reference model: seeded random weights and a byte tokenizer. Its text has no
    /// meaning; its arithmetic is that of a real decoder of about 24 million parameters.
    Reference {
        /// Seed of the weights. Equal seeds give equal weights on every machine.
        seed: u64,
    },
    /// A Hugging Face folder: `config.json`, safetensors (one file or an index with shards),
    /// `tokenizer.json` and a chat template.
    Folder(PathBuf),
}

/// Options for an engine's computation and block layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// Tokens in a block, 1 to 4096.
    pub block_tokens: usize,
    /// Number format of keys and values, in blocks and in the computation: they are rounded to it at
    /// the moment they are produced, so storing them loses nothing.
    pub kv_dtype: Dtype,
    /// Cap on the model's own context; `None` takes the model's.
    pub context_tokens_max: Option<usize>,
    /// Compute threads; `None` takes one per available core. Results do not depend on it.
    pub threads: Option<usize>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            block_tokens: 64,
            kv_dtype: Dtype::F32,
            context_tokens_max: None,
            threads: None,
        }
    }
}

/// How tokens are drawn, and when to stop.
#[derive(Clone, Debug, PartialEq)]
pub struct SamplingOptions {
    /// Most tokens to generate, at least 1. When prompt and output reach the context's end first,
    /// the generation finishes there with [`Finish::Length`](crate::Finish::Length).
    pub tokens_max: usize,
    /// The sampling temperature, by which logits are divided; 0 takes the most likely token. At most 100.
    pub temperature: f32,
    /// The mass for nucleus sampling, in (0, 1]: tokens are drawn among the fewest whose probabilities add up to that mass.
    pub top_p: f32,
    /// Seed of the draws. Equal seed, prompt and model give equal text.
    pub seed: u64,
    /// Texts that end the generation; none of them is emitted. At most
    /// [`SamplingOptions::STOPS_MAX`], none empty.
    pub stop: Vec<String>,
}

impl SamplingOptions {
    /// Most stop texts in one generation: each is searched for in every piece of new text.
    pub(crate) const STOPS_MAX: usize = 64;
    /// Longest stop text, because that much text may have to be held back.
    pub(crate) const STOP_BYTES_MAX: usize = 4096;
}

impl Default for SamplingOptions {
    fn default() -> Self {
        Self {
            tokens_max: 64,
            temperature: 0.0,
            top_p: 1.0,
            seed: 0,
            stop: Vec::new(),
        }
    }
}

/// Further controls of sampling, with the meanings that `OpenAI` and vLLM give them. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SamplingFilters {
    /// Draw only among this many of the likeliest tokens; 0 for all. It applies before `top_p`.
    pub top_k: usize,
    /// Subtracted from the logit of every token that is already in the output.
    pub presence_penalty: f32,
    /// Subtracted from a token's logit once for each of its occurrences in the output.
    pub frequency_penalty: f32,
}
