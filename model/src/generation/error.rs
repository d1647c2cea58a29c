//! Errors of generation: invalid requests, invalid blocks to restore, and failures during computation.

use crate::options::SamplingOptions;
use crate::text::TokenizeError;

/// Highest temperature; above it every token is about as likely as every other.
const TEMPERATURE_MAX: f32 = 100.0;

/// Why a generation did not begin.
#[derive(Debug, thiserror::Error)]
pub enum BeginError {
    /// The prompt has no tokens.
    #[error("the prompt is empty")]
    Empty,
    /// The prompt leaves no space for output in the context. It is never truncated.
    #[error(
        "the prompt has {tokens} tokens, but the context of {context} must also hold at least one output token"
    )]
    PromptTooLong {
        /// Tokens of the prompt.
        tokens: usize,
        /// The model's context length, in tokens.
        context: usize,
    },
    /// A token is not in the vocabulary.
    #[error(transparent)]
    UnknownToken(#[from] TokenizeError),
    /// A sampling option is invalid.
    #[error("{option} is {value}: {why}")]
    BadOption {
        /// The name of the invalid sampling option.
        option: &'static str,
        /// The given value of the invalid sampling option.
        value: String,
        /// The requirement that the sampling option violates.
        why: String,
    },
}

impl BeginError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Empty => "prompt_empty",
            Self::PromptTooLong { .. } => "prompt_too_long",
            Self::UnknownToken(error) => error.code(),
            Self::BadOption { .. } => "sampling_bad_option",
        }
    }
}

/// Why blocks were not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The prompt is computed already, at least in part, or blocks were restored before.
    #[error("blocks can be restored only once and before the prompt is computed")]
    Late,
    /// A payload has the wrong size.
    #[error("block {index} has {bytes} bytes, but this engine's blocks have {expected}")]
    WrongSize {
        /// The index of the wrongly sized payload among the given blocks.
        index: usize,
        /// The block's size in bytes.
        bytes: usize,
        /// The size of this engine's blocks.
        expected: usize,
    },
}

impl RestoreError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Late => "restore_late",
            Self::WrongSize { .. } => "restore_wrong_size",
        }
    }
}

/// Why a computation failed.
#[derive(Debug, thiserror::Error)]
pub enum ComputeError {
    /// A token was requested before the prompt was computed.
    #[error("the prompt is not computed yet")]
    NotReady,
    /// A token was requested after the generation finished.
    #[error("the generation has finished")]
    Finished,
    /// No token is allowed next.
    #[error("no token is allowed next")]
    NoToken,
    /// The decoder was given numbers of the wrong shape.
    #[error("the decoder failed")]
    Tensors(#[source] Box<dyn core::error::Error + Send + Sync>),
    /// The tokenizer failed.
    #[error("the generated tokens cannot be decoded to text")]
    Text(#[from] TokenizeError),
}

impl ComputeError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::NotReady => "generation_not_ready",
            Self::Finished => "generation_finished",
            Self::NoToken => "generation_no_token",
            Self::Tensors(_) => "generation_tensors",
            Self::Text(_) => "generation_text",
        }
    }
}

/// Validates sampling options.
pub(super) fn check_options(options: &SamplingOptions) -> Result<(), BeginError> {
    let bad = |option, value: &dyn core::fmt::Display, why: String| {
        Err(BeginError::BadOption {
            option,
            value: value.to_string(),
            why,
        })
    };
    if options.tokens_max == 0 {
        return bad("tokens_max", &0, "it must be at least 1".to_owned());
    }
    if !(0.0..=TEMPERATURE_MAX).contains(&options.temperature) {
        return bad(
            "temperature",
            &options.temperature,
            format!("it must be from 0 to {TEMPERATURE_MAX}"),
        );
    }
    if !(options.top_p > 0.0 && options.top_p <= 1.0) {
        return bad(
            "top_p",
            &options.top_p,
            "it must be above 0 and at most 1".to_owned(),
        );
    }
    if options.stop.len() > SamplingOptions::STOPS_MAX {
        let why = format!("at most {} are allowed", SamplingOptions::STOPS_MAX);
        return bad("stop", &format!("{} texts", options.stop.len()), why);
    }
    let fits = |stop: &String| (1..=SamplingOptions::STOP_BYTES_MAX).contains(&stop.len());
    if let Some(stop) = options.stop.iter().find(|stop| !fits(stop)) {
        let why = format!(
            "a stop sequence must have from 1 to {} bytes",
            SamplingOptions::STOP_BYTES_MAX
        );
        return bad("stop", &format!("a text of {} bytes", stop.len()), why);
    }
    Ok(())
}
