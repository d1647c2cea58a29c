//! The `generate` action: generates text with the model, through the cache.
//!
//! The service's `system` text precedes the route's `prompt`, so that different requests share the K/V blocks of their common
//! prefix. As with `process`, every response is cached for the service.

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde::Deserialize;
use serde_json::json;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::backend::{ChatMessage, ChatRole};
use ultrakv_gateway_inference::process::{
    CacheUse, Door, KeepHints, Priority, ProcessEvent, ProcessOutcome, ProcessRequest,
    ProcessStream, Processor, Sampling, ms, seconds,
};

use super::{Action, ActionSignature, Call, Piece, Reply};

/// What the caller is told is wrong when the model cannot take the prompt.
const PROMPT: &str = "prompt";

/// The action.
pub(super) struct Generate;

/// What `with` says.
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
}

impl Action for Generate {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["prompt"],
            takes: &[
                "max_length",
                "temperature",
                "top_p",
                "seed",
                "stop",
                "session_id",
                "priority",
                "stream",
            ],
            tells: &[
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
            ],
        }
    }

    fn tells_pieces(&self) -> bool {
        true
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let processor = &call.state.processor;
            let parameters: Parameters = call.parameters()?;
            let in_pieces = call.events.are_sent(parameters.stream);
            let request = request(&call, parameters, processor)?;
            if in_pieces {
                let stream = processor.open(&call.caller, request, call.deadline).await;
                let stream = stream.map_err(|error| error.problem(PROMPT))?;
                return Ok(Reply::Pieces(pieces(stream, processor.clone())));
            }
            let outcome = processor.run(&call.caller, request, call.deadline).await;
            let outcome = outcome.map_err(|error| error.problem(PROMPT))?;
            Ok(Reply::Data(told(&outcome, processor)))
        }
        .boxed()
    }
}

/// What the process path is asked.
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
        door: Door::Process,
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

/// The answer as it is made. Whoever drops it ends its generation, unless somebody else waits for the same.
fn pieces(
    stream: ProcessStream,
    processor: Processor,
) -> BoxStream<'static, Result<Piece, Problem>> {
    let next = |(mut stream, processor): (ProcessStream, Processor)| async move {
        let piece = match stream.next().await {
            Ok(ProcessEvent::Delta(text)) => Ok(Piece::Text(text)),
            Ok(ProcessEvent::Done(outcome)) => Ok(Piece::Result(told(&outcome, &processor))),
            Err(error) => Err(error.problem(PROMPT)),
        };
        Some((piece, (stream, processor)))
    };
    // It is read up to its result or its first failure, and no further.
    futures::stream::unfold((stream, processor), next).boxed()
}

/// What the profile makes the answer of.
fn told(outcome: &ProcessOutcome, processor: &Processor) -> serde_json::Value {
    let answer = &outcome.answer;
    json!({
        "text": answer.text,
        "cache_hit": outcome.cache == CacheUse::Response,
        "cache": outcome.cache.name(),
        "coalesced": outcome.coalesced,
        "latency_ms": ms(outcome.latency_us),
        "processing_time": seconds(outcome.latency_us),
        "model": processor.model().name,
        "prompt_tokens": answer.prompt_tokens,
        "completion_tokens": answer.completion_tokens,
        "reused_tokens": outcome.reused_tokens,
        "computed_tokens": outcome.computed_tokens,
        "finish_reason": answer.finish.name(),
    })
}
