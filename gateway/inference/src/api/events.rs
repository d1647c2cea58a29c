//! Streams a response as server-sent events, for any of the inference APIs.
//!
//! The client drives the body. When it disconnects, the body and its response stream are dropped, which ends the generation.
//! During a long prefill, comments are sent so that proxies keep the connection open and a lost client is detected.
//!
//! # Source
//! WHATWG HTML, section 9.2 "Server-sent events".

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::Stream;
use ultrakv_gateway_core::edge::log_partial_failure;
use ultrakv_gateway_core::limits::REQUEST_TIMEOUT;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use crate::process::{ProcessError, ProcessEvent, ProcessStream};

/// How long a stream may be silent before a comment is sent.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// One server-sent event.
#[derive(Debug, ToSchema)]
#[expect(
    dead_code,
    reason = "this type documents events; they are written by hand"
)]
pub(crate) struct ServerSentEvent {
    /// The event's name; `message` if it has none.
    #[schema(example = "token")]
    event: String,
    /// A JSON object; `[DONE]` at the end of a stream in `OpenAI`'s protocol.
    data: String,
}

/// Writes the events of one protocol.
pub(crate) trait EventWriter: Send + 'static {
    /// The name of this API's prompt field, for errors about it.
    const PROMPT: &'static str;

    /// Returns the events that are sent before the first text.
    fn open(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Converts a pipeline event into protocol events. The final one also produces the protocol's terminator.
    fn write(&mut self, event: ProcessEvent) -> Vec<Event>;

    /// Returns the events that report a failure after the response headers were sent.
    fn fail(&mut self, problem: &Problem) -> Vec<Event>;
}

/// Lets a stream from a model server run for as long as it delivers data, unless the client has set its own timeout.
pub fn keep_flowing(stream: &mut ProcessStream, headers: &HeaderMap) {
    if !headers.contains_key(REQUEST_TIMEOUT) {
        stream.keep_flowing();
    }
}

/// Responds with a stream of events.
///
/// # Errors
/// Any failure before the first event, as an ordinary error response with its own status.
pub(crate) async fn respond<W: EventWriter>(
    mut stream: ProcessStream,
    writer: W,
    headers: &HeaderMap,
) -> Result<Response, Problem> {
    keep_flowing(&mut stream, headers);
    let first = stream
        .next()
        .await
        .map_err(|error| error.problem(W::PROMPT))?;
    Ok(response(events(first, stream, writer)))
}

/// The events of a stream, whose first item has been read.
pub(crate) fn events<W: EventWriter>(
    first: ProcessEvent,
    stream: ProcessStream,
    mut writer: W,
) -> impl Stream<Item = Result<Event, !>> + Send {
    let ended = matches!(first, ProcessEvent::Done(_));
    let mut events = writer.open();
    events.extend(writer.write(first));
    let rest = StreamState {
        stream,
        writer,
        ended,
    };
    futures::stream::unfold(
        (events.into_iter(), rest),
        |(mut events, mut rest)| async move {
            loop {
                if let Some(event) = events.next() {
                    return Some((Ok::<_, !>(event), (events, rest)));
                }
                events = rest.more().await?.into_iter();
            }
        },
    )
}

/// The state of an event stream between two events.
struct StreamState<W> {
    stream: ProcessStream,
    writer: W,
    ended: bool,
}

impl<W: EventWriter> StreamState<W> {
    /// The next events, or `None` after the end.
    async fn more(&mut self) -> Option<Vec<Event>> {
        if self.ended {
            return None;
        }
        let next: Result<ProcessEvent, ProcessError> = self.stream.next().await;
        Some(match next {
            Ok(event) => {
                self.ended = matches!(event, ProcessEvent::Done(_));
                self.writer.write(event)
            }
            Err(error) => {
                self.ended = true;
                let problem = error.problem(W::PROMPT);
                log_partial_failure(&problem);
                self.writer.fail(&problem)
            }
        })
    }
}

/// The response that sends these events.
pub fn response(body: impl Stream<Item = Result<Event, !>> + Send + 'static) -> Response {
    let keep_alive = KeepAlive::new().interval(SILENCE_MAX);
    let mut response = Sse::new(body).keep_alive(keep_alive).into_response();
    let headers = response.headers_mut();
    // Responses are private to the caller, so no intermediate cache may store them.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Returns an event with JSON data. If serialization fails, which is not expected, the event is empty.
pub fn json_event(event: Event, data: &impl serde::Serialize) -> Event {
    // JSON has no raw line breaks, so one event is one `data:` line.
    event.data(serde_json::to_string(data).unwrap_or_default())
}
