//! The `usage` object: a response's token counts.

use serde::Serialize;
use utoipa::ToSchema;

use crate::process::ProcessOutcome;

/// The token usage of a request.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Usage {
    /// Tokens of the prompt.
    prompt_tokens: u32,
    /// Tokens generated.
    completion_tokens: u32,
    /// Prompt and generated tokens together.
    total_tokens: u32,
    /// Details of the prompt tokens.
    prompt_tokens_details: PromptTokensDetails,
}

/// Details of the prompt tokens.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct PromptTokensDetails {
    /// Prompt tokens that did not have to be computed.
    cached_tokens: u32,
}

impl Usage {
    pub(super) fn of(outcome: &ProcessOutcome) -> Self {
        let answer = &outcome.answer;
        Self {
            prompt_tokens: answer.prompt_tokens,
            completion_tokens: answer.completion_tokens,
            total_tokens: answer
                .prompt_tokens
                .saturating_add(answer.completion_tokens),
            prompt_tokens_details: PromptTokensDetails {
                cached_tokens: outcome.reused_tokens,
            },
        }
    }
}
