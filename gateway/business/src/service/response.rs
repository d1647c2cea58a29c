//! Builds a service's response from the action's result, and stores it if the profile asks for that.
//!
//! A streamed response consists of `token` events, followed by `done` with that same response or `error` with a problem. The
//! events have the same format as those of `process`, so one client can read both.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use axum::response::sse::Event;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{ClusterHandle, EntryError, OnlyIf};
use ultrakv_config::Keep;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::events::{json_event, response};

use super::action::Piece;
use super::request::AttemptError;
use super::store::{PutOptions, ServiceStore};
use super::{Endpoint, KeepRule};
use crate::task::TaskId;
use crate::webhook::Webhooks;

/// Builds the response from the action's result, and stores what the profile asks for.
pub(super) struct Finisher {
    pub(super) served: Endpoint,
    pub(super) cluster: ClusterHandle,
    /// Who is told of what is kept, if anybody is.
    pub(super) webhooks: Option<Webhooks>,
    /// Whose domain things are kept in.
    pub(super) service: String,
    /// What expressions see but for the result.
    pub(super) values: Value,
    /// The name and version of what the route found.
    pub(super) found: Option<(String, u64)>,
    /// How long answers are good for where the profile does not say.
    pub(super) ttl: Duration,
    pub(super) deadline: Deadline,
}

/// A response that is streamed while it is generated.
pub(super) struct StreamingResponse {
    pub(super) pieces: BoxStream<'static, Result<Piece, Problem>>,
    /// Taken when nothing more will come.
    pub(super) ending: Option<Finisher>,
    pub(super) request_id: String,
}

impl Finisher {
    /// The answer, once it is kept.
    pub(super) async fn answer(
        mut self,
        result: Value,
    ) -> Result<(StatusCode, Value), AttemptError> {
        let route = &self.served.route;
        put(&mut self.values, "result", result.clone());
        let answer = match &route.answer {
            Some(shape) => with_warnings(self.served.fill("answer", shape, &self.values)?, &result),
            None => result,
        };
        if let (Some(KeepRule { name, value }), Some(keep)) = (&route.keep, &route.route.keep) {
            let name = self.served.name(name, &self.values)?;
            let value = value
                .as_ref()
                .map(|value| self.served.fill("keep", value, &self.values));
            let value = value.transpose()?;
            let keeping = PutOptions {
                class: if keep.firmly {
                    EntryClass::Kept
                } else {
                    EntryClass::Cached
                },
                ttl: keep.ttl.unwrap_or(self.ttl),
                only_if: replaces(&name, self.found.as_ref()),
            };
            let shelf = ServiceStore::of(&self.cluster, &self.service, self.deadline)?;
            let put = shelf.put(&name, value.as_ref().unwrap_or(&answer), keeping);
            match put.await {
                Ok(()) => self.tell_of(keep).await,
                Err(EntryError::Conflict { .. }) => return Err(AttemptError::Changed),
                Err(error) => return Err(Problem::from(error).into()),
            }
        }
        let status = StatusCode::from_u16(route.route.status).unwrap_or(StatusCode::OK);
        Ok((status, answer))
    }

    /// Has webhooks told of what is kept, where the profile wants it. The answer is good without them.
    async fn tell_of(&self, keep: &Keep) {
        let id = self.values.get("id").and_then(Value::as_str);
        let id = id.and_then(TaskId::parse);
        let (Some(webhooks), Some(kind), Some(id)) = (&self.webhooks, &keep.told_as, id) else {
            return;
        };
        let told = webhooks.done(&self.service, (id, kind), self.deadline);
        if let Err(error) = told.await {
            tracing::warn!(
                code = error.code(),
                "could not queue the webhook messages for a stored result"
            );
        }
    }
}

impl StreamingResponse {
    /// The response, whose body holds the request's place until it ends.
    ///
    /// # Errors
    /// What went wrong before anything was said, as an answer with a status of its own.
    pub(super) async fn response(
        mut self,
        place: Option<OwnedSemaphorePermit>,
    ) -> Result<Response, Problem> {
        let first = self.next().await;
        let first = first.unwrap_or_else(|| Err(Problem::internal("answer_untold")))?;
        let rest = futures::stream::unfold((self, place), |(mut telling, place)| async move {
            let event = telling.next().await?;
            let event = event.unwrap_or_else(|problem| {
                let body = problem.body(Some(&telling.request_id));
                json_event(Event::default().event("error"), &body)
            });
            Some((event, (telling, place)))
        });
        let events = futures::stream::iter([first]).chain(rest);
        Ok(response(events.map(Ok::<_, Infallible>)))
    }

    /// The next event; nothing after the answer or a failure.
    async fn next(&mut self) -> Option<Result<Event, Problem>> {
        self.ending.as_ref()?;
        match self.pieces.next().await {
            Some(Ok(Piece::Text(text))) => {
                let event = Event::default().event("token");
                Some(Ok(json_event(event, &json!({ "text": text }))))
            }
            Some(Ok(Piece::Result(result))) => {
                let answered = self.ending.take()?.answer(result).await;
                let done = |(_status, answer): (StatusCode, Value)| {
                    json_event(Event::default().event("done"), &answer)
                };
                Some(answered.map(done).map_err(Problem::from))
            }
            Some(Err(problem)) => {
                self.ending = None;
                Some(Err(problem))
            }
            None => None,
        }
    }
}

/// Adds the result's warnings to a response whose profile does not mention them, so that no service hides any.
fn with_warnings(mut answer: Value, result: &Value) -> Value {
    let warnings = result.get("warnings").and_then(Value::as_array);
    if let (Some(fields), Some(warnings)) = (answer.as_object_mut(), warnings)
        && !warnings.is_empty()
    {
        fields.entry("warnings").or_insert_with(|| json!(warnings));
    }
    answer
}

/// Writes a name into what expressions see.
pub(super) fn put(values: &mut Value, name: &str, value: Value) {
    if let Some(values) = values.as_object_mut() {
        values.insert(name.to_owned(), value);
    }
}

/// Whoever keeps under the name of what was found replaces just that.
fn replaces(name: &str, found: Option<&(String, u64)>) -> OnlyIf {
    match found {
        Some((there, version)) if there == name => OnlyIf::Version(*version),
        _ => OnlyIf::Always,
    }
}
