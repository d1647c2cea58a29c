//! Describes a generation in its request's span.
//!
//! # Source
//! OpenTelemetry Semantic Conventions, "Generative AI".

use ultrakv_gateway_core::edge::spans::RequestSpan;

use super::{Extension, ProcessOutcome, Prompt};
use crate::backend::Api;

/// Returns the current request's span, if it is exported, with the model and the operation.
pub(super) fn begin(
    default_model: &str,
    prompt: &Prompt,
    extension: &Extension,
) -> Option<RequestSpan> {
    let span = RequestSpan::current()?;
    let (model, api) = match (extension, prompt) {
        (Extension::Relay(request) | Extension::Request(request), _) => {
            (request.model.as_str(), request.api)
        }
        (_, Prompt::Text(_) | Prompt::Tokens(_)) => (default_model, Api::Completions),
        _ => (default_model, Api::Chat),
    };
    span.set("gen_ai.request.model", model);
    let operation = match api {
        Api::Chat | Api::Messages | Api::Responses => "chat",
        Api::Completions => "text_completion",
        Api::Embeddings => "embeddings",
        _ => return Some(span),
    };
    span.set("gen_ai.operation.name", operation);
    Some(span)
}

/// Adds a generation's tokens. A batch has several.
pub(super) fn count(span: &RequestSpan, outcome: &ProcessOutcome) {
    let output = outcome.output();
    span.add("gen_ai.usage.input_tokens", output.prompt_tokens);
    span.add(
        "gen_ai.usage.cache_read.input_tokens",
        outcome.reused_tokens,
    );
    span.add("gen_ai.usage.output_tokens", output.completion_tokens);
}
