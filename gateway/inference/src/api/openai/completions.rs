//! `POST /v1/completions`: continues a prompt given as text or token ids.

use std::iter::Enumerate;
use std::vec;

use axum::Json;
use axum::extract::{FromRequest as _, Request, State};
use axum::http::HeaderMap;
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::edge::log_partial_failure;
use ultrakv_gateway_core::extract::{Document, RawJson, parse_json};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::head::{Chunks, Head};
use super::parameters::{Parameters, Route, request_schema};
use super::relay::relay;
use super::usage::Usage;
use super::{check_model, prompt};
use crate::api::events;
use crate::api::events::{ServerSentEvent, json_event};
use crate::api::fields::Fields;
use crate::backend::Api;
use crate::process::{ProcessError, ProcessEvent, ProcessStream, Processor, Prompt};

/// The name of this route's prompt field, for errors.
const PROMPT: &str = "prompt";

request_schema! {
    /// A completion request. Parameters that are not listed are accepted only at their neutral value, and rejected otherwise.
    /// With `model.servers`, every parameter is passed to the server instead.
    CompletionRequest {
        /// The text to continue, its token ids, or a list of up to 128 of either.
        #[schema(value_type = String, example = "Once upon a time")]
        prompt: Value,
        /// The maximum number of tokens to generate.
        #[schema(default = 16)]
        max_tokens: Option<u32>,
    }
}

/// A completion.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Completion {
    /// The completion's id.
    id: String,
    /// The response's object type; always `text_completion`.
    #[schema(example = "text_completion")]
    object: &'static str,
    /// Creation time, in Unix seconds.
    created: u64,
    /// The model that generated the completion.
    model: String,
    /// One choice for each prompt.
    choices: Vec<CompletionChoice>,
    /// Token usage.
    usage: Usage,
    /// Identifies the weights and numerics; equal fingerprints give equal responses.
    system_fingerprint: String,
}

/// The text generated for one prompt, and why it ended.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct CompletionChoice {
    /// The position of the choice's prompt in the request.
    index: usize,
    /// The generated text, without the prompt.
    text: String,
    /// Always null: log probabilities are not offered.
    #[schema(value_type = Option<Object>)]
    logprobs: Option<Value>,
    /// Why the generation ended: `stop` or `length`.
    #[schema(example = "length")]
    finish_reason: &'static str,
}

/// Creates a text completion.
///
/// Responses are cached at temperature 0 or with a `seed`; `Cache-Control: no-cache` and `no-store` are honoured. With `stream`,
/// the response is sent as chunks, followed by `[DONE]`.
#[utoipa::path(
    post,
    path = "/v1/completions",
    tag = "openai",
    request_body = CompletionRequest,
    responses(
        (status = 200, description = "The completion, or a stream of chunks.", content(
            (Completion = "application/json"),
            (ServerSentEvent = "text/event-stream"),
        )),
        (status = 404, description = "The model is not served here."),
    ),
)]
pub(super) async fn create(
    State(processor): State<Processor>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    request: Request,
) -> Result<Response, Problem> {
    if processor.has_servers() {
        return relay(&processor, &caller, deadline, Api::Completions, request).await;
    }
    let headers = request.headers().clone();
    let RawJson(body) = RawJson::from_request(request, &()).await?;
    let Document(body) = parse_json(&body)?;
    let mut fields = Fields::of(body)?;
    let prompts = prompt::read(&mut fields)?;
    let parameters = Parameters::read(fields, Route::Completion)?;
    check_model(&processor, &parameters.model)?;
    let head = Head::new(&processor, Route::Completion);
    let batch = Batch {
        processor,
        caller,
        parameters,
        headers,
    };
    if batch.parameters.stream {
        return batch.stream(prompts, head, deadline).await;
    }
    let mut choices = Vec::new();
    let mut usage = Usage::default();
    for (index, prompt) in prompts.into_iter().enumerate() {
        let outcome = async { batch.open(prompt, deadline).await?.whole().await };
        let outcome = outcome.await.map_err(|error| error.problem(PROMPT))?;
        usage.add(&outcome);
        choices.push(CompletionChoice {
            index,
            text: outcome.text().to_owned(),
            logprobs: None,
            finish_reason: outcome.finish_reason(),
        });
    }
    let completion = Completion {
        id: head.id,
        object: Route::Completion.object(false),
        created: head.created,
        model: head.model,
        choices,
        usage,
        system_fingerprint: head.system_fingerprint,
    };
    Ok(Json(completion).into_response())
}

/// The state shared by the prompts of one request. They run one after the other, so each reuses the blocks of those before it.
struct Batch {
    processor: Processor,
    caller: Caller,
    parameters: Parameters,
    headers: HeaderMap,
}

impl Batch {
    async fn open(
        &self,
        prompt: Prompt,
        deadline: Deadline,
    ) -> Result<ProcessStream, ProcessError> {
        let Self {
            processor,
            caller,
            parameters,
            headers,
        } = self;
        let request = Route::Completion.request(
            prompt,
            parameters.sampling.clone(),
            parameters.cache_salt.clone(),
            parameters.cache_control(headers),
        );
        processor
            .open_extended(caller, request, parameters.extension(), deadline)
            .await
    }

    /// Responds with the chunks of all prompts, or with the error that comes before the first chunk.
    async fn stream(
        self,
        prompts: Vec<Prompt>,
        head: Head,
        deadline: Deadline,
    ) -> Result<Response, Problem> {
        let chunks = Chunks {
            head,
            object: Route::Completion.object(true),
            include_usage: self.parameters.include_usage,
        };
        let mut state = Streaming {
            batch: self,
            prompts: prompts.into_iter().enumerate(),
            current: None,
            usage: Usage::default(),
            chunks,
            deadline,
        };
        let first = state.next().await.map_err(|error| error.problem(PROMPT))?;
        let rest = stream::unfold(Some(state), async |state| {
            let mut state = state?;
            Some(match state.next().await {
                Ok(Some(event)) => (vec![event], Some(state)),
                Ok(None) => (state.chunks.end(&state.usage), None),
                Err(error) => {
                    let problem = error.problem(PROMPT);
                    log_partial_failure(&problem);
                    (
                        vec![json_event(Event::default(), &problem.openai_body())],
                        None,
                    )
                }
            })
        });
        Ok(events::response(
            stream::iter(first)
                .chain(rest.flat_map(stream::iter))
                .map(Ok),
        ))
    }
}

/// The progress of a streamed request.
struct Streaming {
    batch: Batch,
    prompts: Enumerate<vec::IntoIter<Prompt>>,
    current: Option<(usize, ProcessStream)>,
    usage: Usage,
    chunks: Chunks,
    deadline: Deadline,
}

impl Streaming {
    /// The next chunk; `None` after the last prompt's.
    async fn next(&mut self) -> Result<Option<Event>, ProcessError> {
        let (index, mut stream) = if let Some(current) = self.current.take() {
            current
        } else if let Some((index, prompt)) = self.prompts.next() {
            (index, self.batch.open(prompt, self.deadline).await?)
        } else {
            return Ok(None);
        };
        let (text, reason) = match stream.next().await? {
            ProcessEvent::Delta(text) => {
                self.current = Some((index, stream));
                (text, None)
            }
            ProcessEvent::Done(outcome) => {
                self.usage.add(&outcome);
                (String::new(), Some(outcome.finish_reason()))
            }
        };
        let choice =
            json!({"index": index, "text": text, "logprobs": null, "finish_reason": reason});
        Ok(Some(self.chunks.choice(&choice)))
    }
}
