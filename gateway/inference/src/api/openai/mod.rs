//! The `OpenAI`-compatible API: models, chat completions and completions.
//!
//! The embedded engine serves one model, and honours or rejects every parameter (`parameters`); model servers
//! get them all (`relay`). Responses are cached only if they are reproducible: at temperature 0, or with a seed. The
//! outermost middleware converts errors to the protocol's error object.
//! `usage.prompt_tokens_details.cached_tokens` counts the prompt tokens that were not computed.
//!
//! # Source
//! `OpenAI` API reference, "Chat completions", "Completions", "Models"; vLLM's `cache_salt`.

mod chat;
mod completions;
mod head;
mod messages;
mod models;
mod parameters;
mod pass_through;
mod prompt;
mod relay;
mod rewrite;
mod stored;
mod usage;
mod warming;

use axum::extract::FromRef;
use ultrakv_gateway_core::problem::Problem;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::process::Processor;

/// Returns the routes of the `OpenAI`-compatible API.
pub fn router<S>() -> OpenApiRouter<S>
where
    S: Clone + Send + Sync + 'static,
    Processor: FromRef<S>,
{
    OpenApiRouter::new()
        .routes(routes!(models::list))
        .routes(routes!(models::retrieve))
        .routes(routes!(chat::create))
        .routes(routes!(completions::create))
        .routes(routes!(stored::retrieve))
        .merge(pass_through::router())
}

/// As [`router`]. It is not generic, so the handlers are compiled in this crate, which is optimised for speed.
#[must_use]
pub fn processor_router() -> OpenApiRouter<Processor> {
    router()
}

/// Refuses a model other than the embedded one.
///
/// # Errors
/// 404 with the name of the served model.
fn check_model(processor: &Processor, model: &str) -> Result<(), Problem> {
    if model == processor.model().name {
        return Ok(());
    }
    Err(model_not_found(processor))
}

fn model_not_found(processor: &Processor) -> Problem {
    let served = &processor.model().name;
    Problem::not_found("model_not_found", "the model is not served here")
        .hint(format!("use `{served}`; /v1/models lists what is served"))
        .param("model")
}
