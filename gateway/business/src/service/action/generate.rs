//! The `generate` action: generates text with the model, through the cache.
//!
//! The service's `system` text precedes the route's `prompt`, so that different requests share the K/V blocks of their common
//! prefix. As with `process`, every response is cached for the service.

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::events::keep_flowing;
use ultrakv_gateway_inference::backend::{ChatMessage, ChatRole};
use ultrakv_gateway_inference::process::{
    CacheUse, InferenceApi, KeepHints, Priority, ProcessEvent, ProcessOutcome, ProcessRequest,
    ProcessStream, Processor, Sampling, ms, seconds,
};

use super::label::{Choice, Labels, classify};
use super::{Action, ActionSignature, Call, Piece, Reply};
use crate::placeholder;

/// The parameter name that errors about the prompt report.
pub(super) const PROMPT: &str = "prompt";

/// The `generate` action: generates text with the model, through the cache.
pub(super) struct Generate;

/// The parameters of the `generate` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    prompt: String,
    max_length: Option<u32>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    seed: Option<u64>,
    #[serde(default)]
    stop: Vec<String>,
    session_id: Option<String>,
    priority: Option<String>,
    stream: Option<bool>,
    /// The classification labels of which the model must choose one, each with its other spellings.
    #[serde(default)]
    labels: Labels,
}

/// Converts the model's output into the action's result.
struct ResultBuilder {
    model: String,
    placeholder: Option<&'static str>,
}

impl Action for Generate {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["prompt"],
            optional: &[
                "max_length",
                "temperature",
                "top_p",
                "seed",
                "stop",
                "session_id",
                "priority",
                "stream",
                "labels",
            ],
            result_fields: &[
                "text",
                "cache_hit",
                "cache",
                "coalesced",
                "latency_ms",
                "processing_time",
                "model",
                "prompt_tokens",
                "completion_tokens",
                "reused_tokens",
                "computed_tokens",
                "finish_reason",
                "label",
                "confidence",
                "scores",
                "warnings",
            ],
        }
    }

    fn can_stream(&self) -> bool {
        true
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let processor = &call.state.processor;
            let mut parameters: Parameters = call.parameters()?;
            let builder = ResultBuilder {
                model: processor.model().name.clone(),
                placeholder: placeholder::warning(&call.state.settings, call.language),
            };
            let is_streamed = call.events.are_sent(parameters.stream);
            let labels = std::mem::take(&mut parameters.labels);
            let request = request(&call, parameters, processor)?;
            if !labels.is_empty() {
                let (outcome, choice) = classify(&call, request, &labels).await?;
                let result = builder.result(&outcome, Some(&choice));
                if !is_streamed {
                    return Ok(Reply::Data(result));
                }
                let pieces = [Ok(Piece::Text(choice.label)), Ok(Piece::Result(result))];
                return Ok(Reply::Pieces(futures::stream::iter(pieces).boxed()));
            }
            if is_streamed {
                let stream = processor.open(&call.caller, request, call.deadline).await;
                let mut stream = stream.map_err(|error| error.problem(PROMPT))?;
                keep_flowing(&mut stream, &call.headers);
                return Ok(Reply::Pieces(pieces(stream, builder)));
            }
            let outcome = processor.run(&call.caller, request, call.deadline).await;
            let outcome = outcome.map_err(|error| error.problem(PROMPT))?;
            Ok(Reply::Data(builder.result(&outcome, None)))
        }
        .boxed()
    }
}

/// Builds the request for the inference pipeline.
fn request(
    call: &Call,
    parameters: Parameters,
    processor: &Processor,
) -> Result<ProcessRequest, Problem> {
    let message = |role, content: &str| ChatMessage {
        role,
        content: content.to_owned(),
        name: None,
    };
    let system = call.service.system.as_deref();
    let mut messages: Vec<ChatMessage> = system
        .map(|system| message(ChatRole::System, system))
        .into_iter()
        .collect();
    messages.push(message(ChatRole::User, &parameters.prompt));
    let prompt = processor.conversation(messages);
    let prompt = prompt.map_err(|error| error.problem(PROMPT))?;
    let limits = processor.limits();
    let service = call.state.settings.services.get(&call.service.name);
    let priority = parameters
        .priority
        .or_else(|| service.and_then(|service| service.priority.clone()));
    Ok(ProcessRequest {
        door: InferenceApi::Process,
        prompt,
        sampling: Sampling {
            tokens_max: Some(
                parameters
                    .max_length
                    .unwrap_or(limits.max_length_default)
                    .min(limits.max_length_max),
            ),
            temperature: parameters.temperature.unwrap_or(1.0),
            top_p: parameters.top_p.unwrap_or(1.0),
            seed: parameters.seed,
            stop: parameters.stop,
        },
        session_id: parameters.session_id,
        priority: priority
            .and_then(|name| Priority::from_name(&name))
            .unwrap_or_default(),
        cache_salt: None,
        cache: call.cache,
        hints: KeepHints::default(),
    })
}

/// Streams the response. Dropping the stream ends the generation, unless another request waits for the same one.
fn pieces(
    stream: ProcessStream,
    builder: ResultBuilder,
) -> BoxStream<'static, Result<Piece, Problem>> {
    let next = |(mut stream, builder): (ProcessStream, ResultBuilder)| async move {
        let piece = match stream.next().await {
            Ok(ProcessEvent::Delta(text)) => Ok(Piece::Text(text)),
            Ok(ProcessEvent::Done(outcome)) => Ok(Piece::Result(builder.result(&outcome, None))),
            Err(error) => Err(error.problem(PROMPT)),
        };
        Some((piece, (stream, builder)))
    };
    // The consumer stops at the result or the first failure.
    futures::stream::unfold((stream, builder), next).boxed()
}

impl ResultBuilder {
    /// Builds the result, from which the profile shapes the response.
    fn result(&self, outcome: &ProcessOutcome, choice: Option<&Choice>) -> Value {
        let output = outcome.output();
        let label = choice.map(|choice| &choice.label);
        let scores = choice.and_then(|choice| choice.scores.as_ref());
        json!({
            "text": label.unwrap_or(&output.text),
            "label": label,
            "confidence": scores.zip(label).and_then(|(scores, label)| scores.get(label)),
            "scores": scores,
            "warnings": self.placeholder.as_slice(),
            "cache_hit": outcome.cache == CacheUse::Response,
            "cache": outcome.cache.name(),
            "coalesced": outcome.coalesced,
            "latency_ms": ms(outcome.latency_us),
            "processing_time": seconds(outcome.latency_us),
            "model": self.model,
            "prompt_tokens": output.prompt_tokens,
            "completion_tokens": output.completion_tokens,
            "reused_tokens": outcome.reused_tokens,
            "computed_tokens": outcome.computed_tokens,
            "finish_reason": output.finish.name(),
        })
    }
}
