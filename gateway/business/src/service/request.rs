//! Handles one request to a service, whether it came through the service's listener or from another service of this node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::{Caller, Door};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_gateway_inference::service_actor::Visit;
use ultrakv_services::analysis::Tongue;

use super::Endpoint;
use super::action::{Call, Events, Reply};
use super::check::{Checker, RawRequest};
use super::language::{said, tag};
use super::response::{Finisher, StreamingResponse, put};
use super::shape::{Shape, scope};
use super::store::ServiceStore;
use crate::BusinessState;
use crate::task::TaskId;

/// How often a route that changes what it found begins again because somebody else changed it meanwhile.
const CHANGES_MAX: usize = 8;

/// A request to a service, and its caller.
#[derive(Clone)]
pub(super) struct ServiceRequest {
    pub(super) caller: Caller,
    pub(super) sent: RawRequest,
    pub(super) deadline: Deadline,
    pub(super) tongue: Tongue,
    pub(super) request_id: String,
    pub(super) cache: CacheControl,
    pub(super) events: Events,
    pub(super) headers: HeaderMap,
}

/// A complete response.
pub(super) enum ServiceResponse {
    /// JSON, with its status.
    Json(StatusCode, Value),
    /// A response as it stands.
    Whole(Response),
}

impl ServiceResponse {
    /// Its status.
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Json(status, _) => *status,
            Self::Whole(response) => response.status(),
        }
    }
}

impl Endpoint {
    /// Answers a request, in one of the service's places.
    ///
    /// # Errors
    /// Whatever the check or the action refuses, 403 where its callers may not be or what their proof does not allow here, and 429 when the
    /// service has no place free or its rate is used up.
    pub(super) async fn answer(
        &self,
        state: &BusinessState,
        ask: ServiceRequest,
    ) -> Result<ServiceResponse, Problem> {
        let (services, service) = (state.processor.services(), &self.service.name);
        // Its own door has looked; other services that pass requests on, or have its routes among theirs, have not.
        if let Some(address) = ask.caller.address {
            state.access.check_place(service, address)?;
        }
        if ask.caller.service != *service {
            ask.caller.check_service(service, self.verb())?;
            let rates = state.rates.at(Door::Service(super::lasting(service)));
            rates.count_passed(&ask.caller).await?;
        }
        let stopwatch = state.clock.stopwatch();
        let answered = match services.enter(service) {
            Ok(place) => match self.work(state, ask).await {
                Ok(Outcome::Answered(answered)) => Ok(answered),
                Ok(Outcome::Telling(telling)) => {
                    telling.response(place).await.map(ServiceResponse::Whole)
                }
                Err(problem) => Err(problem),
            },
            Err(max) => Err(Problem::busy(format!(
                "the service is at its limit of {max} concurrent requests"
            ))),
        };
        let status = match &answered {
            Ok(answered) => answered.status(),
            Err(problem) => problem.status(),
        };
        let elapsed_us = u64::try_from(stopwatch.elapsed().as_micros()).unwrap_or(u64::MAX);
        let status = status.as_u16();
        services.visited(
            service,
            Visit {
                route: self.route.name,
                status,
                elapsed_us,
            },
        );
        answered
    }

    async fn work(&self, state: &BusinessState, ask: ServiceRequest) -> Result<Outcome, Problem> {
        let ServiceRequest {
            mut caller,
            sent,
            deadline,
            tongue,
            request_id,
            cache,
            events,
            headers,
        } = ask;
        // Wherever it is asked, a service works in its own domain.
        caller.service.clone_from(&self.service.name);
        let request = Checker { tongue }.check(&self.route.route, sent);
        let request = request.map_err(Problem::spoken)?;
        let unix = Duration::from_millis(state.clock.unix().0);
        let now = humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + unix);
        let call = Call {
            // What is told as a task of this name is listed with others in the order of their names.
            id: TaskId::draw().to_string(),
            now: now.to_string(),
            state: state.clone(),
            service: Arc::clone(&self.service),
            route: Arc::clone(&self.route),
            caller,
            request,
            with: Value::Null,
            deadline,
            tongue,
            request_id,
            cache,
            events,
            headers,
        };
        let values = json!({
            "request": call.request,
            "id": call.id,
            "now": call.now,
            "language": tag(tongue),
            "service": {"name": self.service.name, "title": said(&self.service.title, tongue)},
        });
        for _ in 0..CHANGES_MAX {
            match self.attempt(&call, values.clone()).await {
                Err(AttemptError::Changed) => {}
                Err(AttemptError::Refused(problem)) => return Err(problem),
                Ok(outcome) => return Ok(outcome),
            }
        }
        Err(AttemptError::Changed.into())
    }

    /// Finds, does, answers and keeps, once.
    async fn attempt(&self, call: &Call, mut values: Value) -> Result<Outcome, AttemptError> {
        let route = &self.route;
        let mut found = None;
        if let Some(name) = &route.find {
            let name = self.name(name, &values)?;
            let shelf = ServiceStore::of(&call.state.cluster, &call.caller.service, call.deadline)?;
            let there = shelf.find(&name).await.map_err(Problem::from)?;
            let there = there.ok_or_else(nothing)?;
            put(&mut values, "found", there.value);
            found = Some((name, there.version));
        }
        let with = self.fill("with", &route.with, &values)?;
        let with = match with {
            Value::Null => json!({}),
            with => with,
        };
        let ending = Finisher {
            served: self.clone(),
            cluster: call.state.cluster.clone(),
            webhooks: call.state.webhooks.clone(),
            service: call.caller.service.clone(),
            values,
            found,
            ttl: call.ttl(),
            deadline: call.deadline,
        };
        let request_id = call.request_id.clone();
        let call = Call {
            with,
            ..call.clone()
        };
        let reply = route.action.run(call).await?;
        match reply {
            Reply::Whole(response) => Ok(ServiceResponse::Whole(response).into()),
            Reply::Data(result) => {
                let (status, answer) = ending.answer(result).await?;
                Ok(ServiceResponse::Json(status, answer).into())
            }
            Reply::Pieces(pieces) => Ok(Outcome::Telling(Box::new(StreamingResponse {
                pieces,
                ending: Some(ending),
                request_id,
            }))),
        }
    }

    pub(super) fn name(&self, shape: &Shape, values: &Value) -> Result<String, Problem> {
        match self.fill("name", shape, values)? {
            Value::String(name) => Ok(name),
            other => Ok(other.to_string()),
        }
    }

    pub(super) fn fill(
        &self,
        part: &'static str,
        shape: &Shape,
        values: &Value,
    ) -> Result<Value, Problem> {
        shape.fill(&scope(values)).map_err(|error| {
            // Good values and a failing expression: the profile's fault, not the caller's.
            let (file, line) = (&self.service.file, self.route.route.line);
            tracing::error!(file, line, part, %error, "a profile expression failed");
            Problem::internal("profile_broken")
        })
    }
}

/// What an attempt came to.
enum Outcome {
    /// The answer.
    Answered(ServiceResponse),
    /// An answer that is told while it is made.
    Telling(Box<StreamingResponse>),
}

impl From<ServiceResponse> for Outcome {
    fn from(answered: ServiceResponse) -> Self {
        Self::Answered(answered)
    }
}

/// Why an attempt produced no response.
pub(super) enum AttemptError {
    /// What it found has been changed since.
    Changed,
    /// It will not do better.
    Refused(Problem),
}

impl From<AttemptError> for Problem {
    fn from(halt: AttemptError) -> Self {
        match halt {
            AttemptError::Changed => {
                Self::busy("concurrent requests keep modifying the same resource")
            }
            AttemptError::Refused(problem) => problem,
        }
    }
}

impl From<Problem> for AttemptError {
    fn from(problem: Problem) -> Self {
        Self::Refused(problem)
    }
}

pub(crate) fn nothing() -> Problem {
    Problem::not_found("not_there", "there is no resource with that id")
        .hint("check the id; the resource may have expired")
}
