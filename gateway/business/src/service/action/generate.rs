//! The `generate` action: generates text with the model, through the cache.
//!
//! The service's reference documents and `system` text precede the route's `prompt`, so that different requests share their K/V
//! blocks. As with `process`, a reproducible response is cached.

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::{
    CacheUse, Priority, ProcessRequest, Sampling, ms, seconds,
};
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::draft::title;

use super::label::{Choice, Labels, classify};
use super::{Action, ActionSignature, Call, Piece, Reply};
use crate::draft::{Draft, DraftError, DraftEvent, Drafter, Drafting};
use crate::task::Fault;
use crate::warning::{PLACEHOLDER, in_language};

/// The parameter name that errors about the prompt report.
pub(super) const PROMPT: &str = "prompt";

/// The `generate` action: generates text with the model, through the cache.
pub(super) struct Generate;

/// The parameters of the `generate` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    prompt: String,
    max_length: Option<u32>,
    /// The words that the text should have; they set its limit if `max_length` does not.
    target_words: Option<u32>,
    #[serde(default)]
    may_be_empty: bool,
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
    language: OutputLanguage,
    /// The prompt's system text.
    system: Option<String>,
}

impl Action for Generate {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["prompt"],
            optional: &[
                "max_length",
                "target_words",
                "may_be_empty",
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
                "title",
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
            let writer = call.state.writer();
            let mut parameters = call.parameters::<Parameters>()?;
            let drafter = writer.drafter();
            let builder = ResultBuilder {
                model: drafter.processor.model().name.clone(),
                language: call.language,
                system: system_text(&call).await?,
            };
            let is_streamed = call.events.are_sent(parameters.stream);
            let may_be_empty = parameters.may_be_empty;
            let labels = std::mem::take(&mut parameters.labels);
            let request = request(&call, parameters, drafter, builder.system.clone())?;
            if !labels.is_empty() {
                let (outcome, choice) = classify(&call, request, &labels).await?;
                let text = choice.label.clone();
                let warning = drafter.is_placeholder.then_some(PLACEHOLDER);
                let result = builder.result(
                    &Draft {
                        text,
                        outcome,
                        warning,
                    },
                    Some(&choice),
                );
                if !is_streamed {
                    return Ok(Reply::Data(result));
                }
                let pieces = [Ok(Piece::Text(choice.label)), Ok(Piece::Result(result))];
                return Ok(Reply::Pieces(futures::stream::iter(pieces).boxed()));
            }
            let mut drafting = drafter.begin(&call.caller, request, call.deadline);
            drafting.may_be_empty |= may_be_empty;
            if is_streamed {
                drafting.streams_to = Some(call.headers);
                return Ok(Reply::Pieces(pieces(drafting, builder)));
            }
            let draft = drafting
                .whole(|_| {})
                .await
                .map_err(|error| problem(error, &builder))?;
            Ok(Reply::Data(builder.result(&draft, None)))
        }
        .boxed()
    }
}

async fn system_text(call: &Call) -> Result<Option<String>, Problem> {
    let system = call.service.system.clone();
    // A service that cannot have reference documents does not depend on reading them.
    if call
        .service
        .routes
        .iter()
        .all(|it| it.action != "references")
    {
        return Ok(system);
    }
    Ok(call.references().before(system).await?)
}

/// Builds the request for the inference pipeline.
fn request(
    call: &Call,
    parameters: Parameters,
    drafter: &Drafter,
    system: Option<String>,
) -> Result<ProcessRequest, Problem> {
    let sampling = Sampling {
        tokens_max: Some(drafter.tokens_max(parameters.max_length, parameters.target_words)),
        temperature: parameters.temperature.unwrap_or(1.0),
        top_p: parameters.top_p.unwrap_or(1.0),
        seed: parameters.seed,
        stop: parameters.stop,
    };
    let request = drafter.request(system, parameters.prompt, sampling);
    let service = call.state.settings.services.get(&call.service.name);
    let priority = parameters
        .priority
        .or_else(|| service.and_then(|service| service.priority.clone()));
    Ok(ProcessRequest {
        session_id: parameters.session_id,
        priority: priority
            .and_then(|name| Priority::from_name(&name))
            .unwrap_or_default(),
        cache: call.cache,
        ..request.map_err(|error| error.problem(PROMPT))?
    })
}

fn problem(error: DraftError, builder: &ResultBuilder) -> Problem {
    let error = error.with_references(builder.system.as_deref());
    let parameter = match &error {
        DraftError::Process(error) => return error.clone().problem(PROMPT),
        DraftError::References(error, _) => error.parameter(PROMPT),
        DraftError::Empty => None,
    };
    let problem = Problem::from(Fault::from(error));
    match parameter {
        Some(name) => problem.param(name),
        None => problem,
    }
}

/// Streams the response. Dropping the stream ends the generation, unless another request waits for the same one.
fn pieces(
    drafting: Drafting,
    builder: ResultBuilder,
) -> BoxStream<'static, Result<Piece, Problem>> {
    let next = |(mut drafting, builder): (Drafting, ResultBuilder)| async move {
        let (text, last) = match drafting.next().await {
            Ok(DraftEvent::Text(text)) => (text, None),
            Ok(DraftEvent::Done(rest, draft)) => {
                (rest, Some(Ok(Piece::Result(builder.result(&draft, None)))))
            }
            Err(error) => (String::new(), Some(Err(problem(error, &builder)))),
        };
        let text = (!text.is_empty()).then_some(Ok(Piece::Text(text)));
        Some((
            futures::stream::iter(text.into_iter().chain(last)),
            (drafting, builder),
        ))
    };
    // The consumer stops at the result or the first failure.
    futures::stream::unfold((drafting, builder), next)
        .flatten()
        .boxed()
}

impl ResultBuilder {
    /// Builds the result, from which the profile shapes the response.
    fn result(&self, draft: &Draft, choice: Option<&Choice>) -> Value {
        let outcome = &draft.outcome;
        let output = draft.outcome.output();
        let label = choice.map(|choice| &choice.label);
        let scores = choice.and_then(|choice| choice.scores.as_ref());
        json!({
            "text": draft.text,
            "title": title(&draft.text),
            "label": label,
            "confidence": scores.zip(label).and_then(|(scores, label)| scores.get(label)),
            "scores": scores,
            "warnings": draft.warning.map(|it| in_language(it, self.language)).as_slice(),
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
