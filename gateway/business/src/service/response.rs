//! Builds a service's response from the action's result, and stores it if the profile specifies that.
//!
//! A streamed response consists of `token` events, followed by `done` with that same response or `error` with a problem. The
//! events have the same format as those of `process`, so one client can read both.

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
use ultrakv_gateway_core::edge::log_partial_failure;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::events::{json_event, response};

use super::action::Piece;
use super::request::AttemptError;
use super::store::{PutOptions, ServiceStore, expires_at};
use super::{Endpoint, KeepRule};
use crate::task::TaskId;
use crate::webhook::Webhooks;

/// Builds the response from the action's result, and stores the value that the profile specifies.
pub(super) struct Finisher {
    pub(super) served: Endpoint,
    pub(super) cluster: ClusterHandle,
    /// The webhooks to notify of the stored value, if any are configured.
    pub(super) webhooks: Option<Webhooks>,
    /// The service in whose domain the value is stored.
    pub(super) service: String,
    /// The variables for the profile's template expressions, except the action's result.
    pub(super) values: Value,
    /// The name and version of the stored value that the route's `find` loaded, if any.
    pub(super) found: Option<(String, u64)>,
    /// The TTL of the stored value if the profile sets none.
    pub(super) ttl: Option<Duration>,
    pub(super) deadline: Deadline,
}

/// A response that is streamed while it is generated.
pub(super) struct StreamingResponse {
    pub(super) pieces: BoxStream<'static, Result<Piece, Problem>>,
    /// Builds and stores the final response; `None` once the stream has ended.
    pub(super) finisher: Option<Finisher>,
    pub(super) request_id: String,
}

impl Finisher {
    /// Builds the response, and returns it once the profile's value is stored.
    pub(super) async fn finish(
        mut self,
        result: Value,
    ) -> Result<(StatusCode, Value), AttemptError> {
        let route = &self.served.route;
        put(&mut self.values, "result", result.clone());
        let mut body = match &route.response {
            Some(shape) => with_notices(self.served.fill("answer", shape, &self.values)?, &result),
            None => result,
        };
        if let (Some(KeepRule { name, value }), Some(keep)) = (&route.keep, &route.route.keep) {
            let name = self.served.name(name, &self.values)?;
            let value = value
                .as_ref()
                .map(|value| self.served.fill("keep", value, &self.values));
            let mut value = value.transpose()?;
            let ttl = keep.ttl.or(self.ttl);
            if keep.firmly {
                let expires_at = expires_at(&self.cluster, ttl);
                for object in value.iter_mut().chain([&mut body]) {
                    put_new(object, "expires_at", expires_at.clone());
                }
            }
            let options = PutOptions {
                class: if keep.firmly {
                    EntryClass::Kept
                } else {
                    EntryClass::Cached
                },
                ttl,
                only_if: replaces(&name, self.found.as_ref()),
            };
            let store = ServiceStore::of(&self.cluster, &self.service, self.deadline)?;
            let put = store.put(&name, value.as_ref().unwrap_or(&body), options);
            match put.await {
                Ok(()) => self.notify_webhooks(keep).await,
                Err(EntryError::Conflict { .. }) => return Err(AttemptError::Changed),
                Err(error) => return Err(Problem::from(error).into()),
            }
        }
        let status = StatusCode::from_u16(route.route.status).unwrap_or(StatusCode::OK);
        Ok((status, body))
    }

    /// Notifies webhooks of the stored value, if the profile specifies that. A failure is only logged.
    async fn notify_webhooks(&self, keep: &Keep) {
        let id = self.values.get("id").and_then(Value::as_str);
        let id = id.and_then(TaskId::parse);
        let (Some(webhooks), Some(kind), Some(id)) = (&self.webhooks, &keep.told_as, id) else {
            return;
        };
        let queued = webhooks.done(&self.service, id, kind, self.deadline);
        if let Err(error) = queued.await {
            tracing::warn!(
                code = error.code(),
                "could not queue the webhook messages for a stored result"
            );
        }
    }
}

impl StreamingResponse {
    /// Returns the streamed response, whose body holds the request's permit until it ends.
    ///
    /// # Errors
    /// Any failure before the first event, as an ordinary error response with its own status.
    pub(super) async fn response(
        mut self,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Response, Problem> {
        let first = self.next().await;
        let first = first.unwrap_or_else(|| Err(Problem::internal("answer_untold")))?;
        let rest = futures::stream::unfold((self, permit), |(mut streaming, permit)| async move {
            let event = streaming.next().await?;
            let event = event.unwrap_or_else(|problem| {
                log_partial_failure(&problem);
                let body = problem.body(Some(&streaming.request_id));
                json_event(Event::default().event("error"), &body)
            });
            Some((event, (streaming, permit)))
        });
        let events = futures::stream::iter([first]).chain(rest);
        Ok(response(events.map(Ok::<_, !>)))
    }

    /// Returns the next event; `None` after the result or a failure.
    async fn next(&mut self) -> Option<Result<Event, Problem>> {
        self.finisher.as_ref()?;
        match self.pieces.next().await {
            Some(Ok(Piece::Text(text))) => {
                let event = Event::default().event("token");
                Some(Ok(json_event(event, &json!({ "text": text }))))
            }
            Some(Ok(Piece::Result(result))) => {
                let finished = self.finisher.take()?.finish(result).await;
                let done = |(_status, body): (StatusCode, Value)| {
                    json_event(Event::default().event("done"), &body)
                };
                Some(finished.map(done).map_err(Problem::from))
            }
            Some(Err(problem)) => {
                self.finisher = None;
                Some(Err(problem))
            }
            None => None,
        }
    }
}

/// Adds the result's warnings and its expiry to a response whose profile does not mention them, so that no service hides any.
fn with_notices(mut body: Value, result: &Value) -> Value {
    if let Some(warnings) = result.get("warnings").filter(|it| it.get(0).is_some()) {
        put_new(&mut body, "warnings", warnings.clone());
    }
    if let Some(time) = result.get("expires_at") {
        put_new(&mut body, "expires_at", time.clone());
    }
    body
}

/// Sets a field of an object.
pub(super) fn put(object: &mut Value, name: &str, value: Value) {
    if let Some(fields) = object.as_object_mut() {
        fields.insert(name.to_owned(), value);
    }
}

/// Sets a field that an object lacks.
fn put_new(object: &mut Value, name: &str, value: Value) {
    if let Some(fields) = object.as_object_mut() {
        fields.entry(name).or_insert(value);
    }
}

/// Returns the write condition: a route that stores under the name that it read replaces only the version that it read.
fn replaces(name: &str, found: Option<&(String, u64)>) -> OnlyIf {
    match found {
        Some((found_name, version)) if found_name == name => OnlyIf::Version(*version),
        _ => OnlyIf::Always,
    }
}
