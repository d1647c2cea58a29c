//! The response body of `process`. It combines the fields of the three shapes that the original system documents, with their
//! original meanings, and adds UltraKV's own under `metadata`.

use serde::Serialize;
use utoipa::ToSchema;

use crate::process::{CacheUse, ProcessOutcome, Processor, ms, seconds};

/// The response of `process`.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = ProcessAnswer)]
pub(crate) struct ProcessResponseBody {
    /// The generated text.
    result: String,
    /// The generated text again, and whether it came from the response cache.
    response: ProcessResponse,
    /// Always true; failures are returned as problems with an error status.
    #[schema(example = true)]
    success: bool,
    /// Whether the whole response or a prompt prefix was cached.
    cache_hit: bool,
    /// Time from the request's arrival to the complete response, in milliseconds.
    latency_ms: f64,
    /// The request's latency in milliseconds, repeated from `latency_ms` for compatibility.
    latency: f64,
    /// The latency in seconds.
    processing_time: f64,
    /// The request's `session_id`, or null.
    session_id: Option<String>,
    /// Whether a GPU of this node computed the response, or holds the cache from which the request reused a prefix.
    gpu_used: bool,
    /// Always null; failures are returned as problems.
    error: Option<String>,
    /// Details of the generation and of cache use.
    metadata: ProcessMetadata,
}

/// The generated text in a nested form, for compatibility.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct ProcessResponse {
    /// The generated text.
    text: String,
    /// Whether the whole response came from the cache.
    cached: bool,
}

/// Details of the generation and of cache use.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct ProcessMetadata {
    /// The request's id, as in the header `x-request-id`.
    request_id: String,
    /// The model that generated the text.
    model: String,
    /// Tokens of the prompt.
    prompt_tokens: u32,
    /// Tokens generated, now or when the response was cached.
    completion_tokens: u32,
    /// Prompt tokens that did not have to be computed for this request.
    reused_tokens: u32,
    /// Prompt tokens that were computed: `prompt_tokens` minus `reused_tokens`.
    computed_tokens: u32,
    /// `stop` if the model or a stop sequence ended the text; `length` if `max_length` or the context did.
    #[schema(example = "length")]
    finish_reason: &'static str,
    /// Time from the request's arrival to the first generated token, in milliseconds.
    time_to_first_token_ms: f64,
    /// What the cache contributed: `response`, `prefix` or `none`.
    #[schema(example = "prefix")]
    cache: &'static str,
    /// Whether the response was shared with an identical request that was already running.
    coalesced: bool,
}

/// The request and session that a response belongs to.
#[derive(Debug, Clone)]
pub(super) struct RequestIds {
    pub(super) request_id: String,
    pub(super) session_id: Option<String>,
}

impl ProcessResponseBody {
    /// Builds the response body from an outcome.
    pub(super) fn new(outcome: &ProcessOutcome, ids: &RequestIds, processor: &Processor) -> Self {
        let output = outcome.output();
        let latency_ms = ms(outcome.latency_us);
        Self {
            result: output.text.clone(),
            response: ProcessResponse {
                text: output.text.clone(),
                cached: outcome.cache == CacheUse::Response,
            },
            success: true,
            cache_hit: outcome.cache != CacheUse::None,
            latency_ms,
            latency: latency_ms,
            processing_time: seconds(outcome.latency_us),
            session_id: ids.session_id.clone(),
            gpu_used: processor.uses_gpu(outcome.cache),
            error: None,
            metadata: ProcessMetadata {
                request_id: ids.request_id.clone(),
                model: processor.model().name.clone(),
                prompt_tokens: output.prompt_tokens,
                completion_tokens: output.completion_tokens,
                reused_tokens: outcome.reused_tokens,
                computed_tokens: outcome.computed_tokens,
                finish_reason: output.finish.name(),
                time_to_first_token_ms: ms(outcome.first_token_us),
                cache: outcome.cache.name(),
                coalesced: outcome.coalesced,
            },
        }
    }
}
