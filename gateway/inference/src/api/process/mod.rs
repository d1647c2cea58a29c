//! `POST /api/v1/kv-cache/process`: generates text from a prompt, as one JSON response or as server-sent events.

mod batch;
mod request;
mod response;

use axum::extract::{FromRef, State};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::edge::RequestId;
use ultrakv_gateway_core::extract::{Document, Json};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::events;
use crate::api::events::{EventWriter, ServerSentEvent, json_event};
use crate::api::process::request::{ProcessBody, RequestLimits, parse};
use crate::api::process::response::{ProcessResponseBody, RequestIds};
use crate::api::request_head::{accepted, cache_control};
use crate::process::{ProcessEvent, ProcessLimits, Processor};

/// The name of this route's prompt field, for errors.
const PROMPT: &str = "text";

/// Returns the `process` routes.
pub fn router<S>() -> OpenApiRouter<S>
where
    S: Clone + Send + Sync + 'static,
    Processor: FromRef<S>,
{
    OpenApiRouter::new()
        .routes(routes!(process))
        .routes(routes!(batch::process_batch))
}

/// As [`router`]. It is not generic, so the handlers are compiled in this crate, which is optimised for speed.
#[must_use]
pub fn processor_router() -> OpenApiRouter<Processor> {
    router()
}

/// A piece of a streamed response: the data of a `token` event.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct TokenEvent {
    /// More of the generated text.
    text: String,
}

/// Generates text from a prompt.
///
/// The longest prompt prefix that the caller's service has cached is not computed again. The whole response is cached too at
/// temperature 0, with a seed, or with `Cache-Control: max-stale`, and identical concurrent requests are then computed once.
/// `Cache-Control: no-cache` recomputes it, and `Cache-Control: no-store` also prevents storing the response and its blocks. A
/// generation stops when its client disconnects, unless another client is waiting for the same response.
///
/// With `continues: true`, the text is appended to the conversation with the same `session_id`, including earlier responses. The
/// client sends only the new message, and only that message is computed.
///
/// With `stream: true`, or an `Accept` header that lists `text/event-stream` but not JSON, the response is sent as server-sent
/// events: `token` events (`{"text": …}`), then either a `done` event with the complete response or an `error` event with a
/// problem.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/process",
    tag = "process",
    request_body = ProcessBody,
    responses(
        (status = 200, description = "The generated text.", content(
            (ProcessResponseBody = "application/json"),
            (ServerSentEvent = "text/event-stream"),
        )),
        (status = 406, description = "The client accepts neither JSON nor server-sent events.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "Another message of this conversation was answered in the meantime.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 507, description = "There is no capacity left to store the conversation.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
async fn process(
    State(processor): State<Processor>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    request_id: RequestId,
    headers: HeaderMap,
    Json(Document(body)): Json<Document>,
) -> Result<Response, Problem> {
    let accepted = accepted(&headers)?;
    let parsed = parse(body, cache_control(&headers), limits(processor.limits()))?;
    let ids = RequestIds {
        request_id: request_id.as_str().to_owned(),
        session_id: parsed.request.session_id.clone(),
    };
    let streams = parsed.stream.unwrap_or(accepted.events && !accepted.json);
    let stream = if parsed.continues {
        processor.converse(&caller, parsed.request, deadline).await
    } else {
        processor.open(&caller, parsed.request, deadline).await
    };
    let stream = stream.map_err(|error| error.problem(PROMPT))?;
    if streams {
        let writer = Writer { ids, processor };
        return events::respond(stream, writer, &headers).await;
    }
    let outcome = stream
        .whole()
        .await
        .map_err(|error| error.problem(PROMPT))?;
    let response = ProcessResponseBody::new(&outcome, &ids, &processor);
    let no_store = [(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    Ok((no_store, axum::Json(response)).into_response())
}

fn limits(limits: ProcessLimits) -> RequestLimits {
    RequestLimits {
        max_length_default: limits.max_length_default,
        max_length_max: limits.max_length_max,
        text_chars_max: limits.text_chars_max,
    }
}

/// Writes the events of the `process` route.
struct Writer {
    ids: RequestIds,
    processor: Processor,
}

impl EventWriter for Writer {
    const PROMPT: &'static str = PROMPT;

    fn write(&mut self, event: ProcessEvent) -> Vec<Event> {
        vec![match event {
            ProcessEvent::Delta(text) => {
                json_event(Event::default().event("token"), &TokenEvent { text })
            }
            ProcessEvent::Done(outcome) => {
                let response = ProcessResponseBody::new(&outcome, &self.ids, &self.processor);
                json_event(Event::default().event("done"), &response)
            }
        }]
    }

    fn fail(&mut self, problem: &Problem) -> Vec<Event> {
        let body = problem.body(Some(&self.ids.request_id));
        vec![json_event(Event::default().event("error"), &body)]
    }
}
