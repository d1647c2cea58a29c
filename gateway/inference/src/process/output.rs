//! The result of an inference request: the response, and how the cache contributed to it. Independent of any API's format.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Why a generation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finish {
    /// The model ended the generation, or one of the request's stop sequences did.
    Stop,
    /// `tokens_max` or the model's context was reached.
    Length,
}

impl Finish {
    /// Returns the finish reason's name, which is the same in every API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
        }
    }
}

/// The output of a generation, independent of the request that receives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelOutput {
    /// The generated text.
    pub text: String,
    /// Tokens of the prompt.
    pub prompt_tokens: u32,
    /// Tokens generated.
    pub completion_tokens: u32,
    /// Why the generation ended.
    pub finish: Finish,
    /// Prompt tokens whose K/V was read from the cache when the output was computed.
    pub reused_tokens: u32,
}

/// What the cache contributed to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheUse {
    /// The cache supplied the whole response: it was cached, or an identical request was already computing it.
    Response,
    /// The cache held the K/V of a prefix of the prompt.
    Prefix,
    /// The cache contributed nothing.
    None,
}

impl CacheUse {
    /// Returns the name of this kind of cache use, which is the same in every API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Response => "response",
            Self::Prefix => "prefix",
            Self::None => "none",
        }
    }
}

/// A generation's output, and how this request obtained it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessOutcome {
    /// The generation's output.
    pub answer: Arc<ModelOutput>,
    /// What the cache contributed to the request.
    pub cache: CacheUse,
    /// Whether an equal request that was already running computed the response.
    pub coalesced: bool,
    /// Prompt tokens that this request did not have to compute.
    pub reused_tokens: u32,
    /// Prompt tokens that were computed for this request; with `reused_tokens` this is the prompt.
    pub computed_tokens: u32,
    /// The time from the request's arrival to its first text.
    pub first_token_us: u64,
    /// The time from the request's arrival to its complete response.
    pub latency_us: u64,
}

impl ProcessOutcome {
    /// The generation's output.
    pub fn output(&self) -> &ModelOutput {
        &self.answer
    }

    /// The generated text.
    pub fn text(&self) -> &str {
        &self.output().text
    }

    /// Why generation ended, as the `OpenAI` protocol names it.
    pub(crate) fn finish_reason(&self) -> &'static str {
        self.output().finish.name()
    }
}
