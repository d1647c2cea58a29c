//! The `usage` object: a response's token counts.

use serde::Serialize;
use utoipa::ToSchema;

use crate::process::ProcessOutcome;

/// The token usage of a request.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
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
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub(crate) struct PromptTokensDetails {
    /// Prompt tokens that did not have to be computed.
    cached_tokens: u32,
}

impl Usage {
    pub(super) fn of(outcome: &ProcessOutcome) -> Self {
        let mut usage = Self::default();
        usage.add(outcome);
        usage
    }

    pub(super) fn add(&mut self, outcome: &ProcessOutcome) {
        let details = &mut self.prompt_tokens_details;
        details.cached_tokens = details.cached_tokens.saturating_add(outcome.reused_tokens);
        self.prompt_tokens = self
            .prompt_tokens
            .saturating_add(outcome.output().prompt_tokens);
        self.completion_tokens = self
            .completion_tokens
            .saturating_add(outcome.output().completion_tokens);
        self.total_tokens = self.prompt_tokens.saturating_add(self.completion_tokens);
    }
}
