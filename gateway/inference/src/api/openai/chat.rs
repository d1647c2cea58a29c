//! `POST /v1/chat/completions`: generates the assistant's next message in a conversation.

use axum::Json;
use axum::extract::{FromRequest as _, Request, State};
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::{Document, RawJson, parse_json};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::head::{Chunks, Head};
use super::parameters::{Parameters, Route, request_schema};
use super::relay::relay;
use super::usage::Usage;
use super::{check_model, messages};
use crate::api::events;
use crate::api::events::{EventWriter, ServerSentEvent, json_event};
use crate::api::fields::Fields;
use crate::backend::Api;
use crate::process::{ProcessEvent, Processor};

/// The name of this route's prompt field, for errors.
const PROMPT: &str = "messages";

request_schema! {
    /// A chat completion request. Parameters that are not listed are accepted only at their neutral value, and rejected otherwise.
    /// With `model.servers`, every parameter is passed to the server instead.
    ChatCompletionRequest {
        /// The conversation so far: `role` (system, developer, user, assistant), `content` (a text or text
        /// parts), `name`.
        #[schema(value_type = Vec<Object>, example = json!([{"role": "user", "content": "Hello!"}]))]
        messages: Vec<Value>,
        /// The maximum number of tokens to generate; by default, until the context is full.
        max_completion_tokens: Option<u32>,
        /// The older name of `max_completion_tokens`.
        max_tokens: Option<u32>,
    }
}

/// A chat completion.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ChatCompletion {
    /// The completion's id.
    id: String,
    /// The response's object type; always `chat.completion`.
    #[schema(example = "chat.completion")]
    object: &'static str,
    /// Creation time, in Unix seconds.
    created: u64,
    /// The model that generated the chat completion.
    model: String,
    /// The generated messages; always exactly one.
    choices: Vec<ChatChoice>,
    /// Token usage.
    usage: Usage,
    /// Identifies the weights and numerics; equal fingerprints give equal responses.
    system_fingerprint: String,
}

/// The generated message, and why it ended.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ChatChoice {
    /// The index of the choice; always 0.
    index: u32,
    /// The assistant's message.
    message: AssistantMessage,
    /// Always null: log probabilities are not offered.
    #[schema(value_type = Option<Object>)]
    logprobs: Option<Value>,
    /// Why the generation ended: `stop` or `length`.
    #[schema(example = "stop")]
    finish_reason: &'static str,
}

/// The assistant's message.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct AssistantMessage {
    /// The message's role; always `assistant`.
    #[schema(example = "assistant")]
    role: &'static str,
    /// The message's text.
    content: String,
    /// The model's refusal message in `OpenAI`'s protocol; always null.
    refusal: Option<String>,
}

/// Creates a chat completion.
///
/// Responses are cached at temperature 0 or with a `seed`; `Cache-Control: no-cache` and `no-store` are honoured. With `stream`,
/// the response is sent as chunks, followed by `[DONE]`.
#[utoipa::path(
    post,
    path = "/v1/chat/completions",
    tag = "openai",
    request_body = ChatCompletionRequest,
    responses(
        (status = 200, description = "The assistant's message, or a stream of chunks.", content(
            (ChatCompletion = "application/json"),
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
        return relay(&processor, &caller, deadline, Api::Chat, request).await;
    }
    let headers = request.headers().clone();
    let RawJson(body) = RawJson::from_request(request, &()).await?;
    let Document(body) = parse_json(&body)?;
    let mut fields = Fields::of(body)?;
    let conversation = messages::read(&mut fields)?;
    let parameters = Parameters::read(fields, Route::Chat)?;
    check_model(&processor, &parameters.model)?;
    let prompt = processor.conversation(conversation);
    let prompt = prompt.map_err(|error| error.problem(PROMPT))?;
    let extension = parameters.extension();
    let cache = parameters.cache_control(&headers);
    let request = Route::Chat.request(prompt, parameters.sampling, parameters.cache_salt, cache);
    let head = Head::new(&processor, Route::Chat);
    let stream = processor
        .open_extended(&caller, request, extension, deadline)
        .await;
    let stream = stream.map_err(|error| error.problem(PROMPT))?;
    if parameters.stream {
        let chunks = Chunks {
            head,
            object: Route::Chat.object(true),
            include_usage: parameters.include_usage,
        };
        return events::respond(stream, Writer(chunks), &headers).await;
    }
    let outcome = stream.whole().await;
    let outcome = outcome.map_err(|error| error.problem(PROMPT))?;
    let Head {
        id,
        created,
        model,
        system_fingerprint,
    } = head;
    let message = AssistantMessage {
        role: "assistant",
        content: outcome.text().to_owned(),
        refusal: None,
    };
    let choice = ChatChoice {
        index: 0,
        message,
        logprobs: None,
        finish_reason: outcome.finish_reason(),
    };
    let completion = ChatCompletion {
        id,
        object: "chat.completion",
        created,
        model,
        choices: vec![choice],
        usage: Usage::of(&outcome),
        system_fingerprint,
    };
    Ok(Json(completion).into_response())
}

/// Writes the chunks of a chat completion.
struct Writer(Chunks);

impl Writer {
    fn choice(&self, delta: &Value, finish_reason: Option<&str>) -> Event {
        let choice =
            json!({"index": 0, "delta": delta, "logprobs": null, "finish_reason": finish_reason});
        self.0.choice(&choice)
    }
}

impl EventWriter for Writer {
    const PROMPT: &'static str = PROMPT;

    fn open(&mut self) -> Vec<Event> {
        vec![self.choice(&json!({"role": "assistant", "content": ""}), None)]
    }

    fn write(&mut self, event: ProcessEvent) -> Vec<Event> {
        match event {
            ProcessEvent::Delta(text) => vec![self.choice(&json!({"content": text}), None)],
            ProcessEvent::Done(outcome) => {
                let mut events = vec![self.choice(&json!({}), Some(outcome.finish_reason()))];
                events.extend(self.0.end(&Usage::of(&outcome)));
                events
            }
        }
    }

    fn fail(&mut self, problem: &Problem) -> Vec<Event> {
        vec![json_event(Event::default(), &problem.openai_body())]
    }
}
