//! Handles one request to a service, whether it came through the service's listener or from another service of this node.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_base::to_micros;
use ultrakv_gateway_core::auth::{Caller, ListenerKind};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_gateway_inference::service_actor::RouteOutcome;
use ultrakv_services::analysis::OutputLanguage;

use super::Endpoint;
use super::action::{Call, Events, Reply};
use super::check::{Checker, RawRequest};
use super::language::{localized, tag};
use super::response::{Finisher, StreamingResponse, put};
use super::shape::{Shape, scope};
use super::store::ServiceStore;
use crate::BusinessState;
use crate::task::TaskId;

/// The maximum number of attempts of a route that updates a stored value, if other requests keep modifying it.
const ATTEMPTS_MAX: usize = 8;

/// A request to a service, and its caller.
#[derive(Clone)]
pub(super) struct ServiceRequest {
    pub(super) caller: Caller,
    pub(super) sent: RawRequest,
    pub(super) deadline: Deadline,
    pub(super) language: OutputLanguage,
    pub(super) request_id: String,
    pub(super) cache: CacheControl,
    pub(super) events: Events,
    pub(super) headers: HeaderMap,
    /// The path below which the caller reaches the service's routes.
    pub(super) prefix: String,
}

/// A complete response of a business service.
pub(super) enum ServiceResponse {
    /// JSON, with its status.
    Json(StatusCode, Value),
    /// A finished HTTP response.
    Whole(Response),
}

impl ServiceResponse {
    /// The response's status.
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Json(status, _) => *status,
            Self::Whole(response) => response.status(),
        }
    }
}

impl Endpoint {
    /// Handles a request while holding one of the service's permits.
    ///
    /// # Errors
    /// Any error of validation or of the action; 403 if the caller's address or credential is not allowed; 429 if the service has
    /// no free permit or its rate limit is used up.
    pub(super) async fn handle(
        &self,
        state: &BusinessState,
        service_request: ServiceRequest,
    ) -> Result<ServiceResponse, Problem> {
        let services = state.processor.services();
        let service = &self.service.name;
        // The service's own listener has checked this already, but services that forward requests or mount its routes have not.
        if let Some(address) = service_request.caller.address {
            state.access.check_place(service, address)?;
        }
        if service_request.caller.service != *service {
            service_request.caller.check_service(service, self.verb())?;
            let rates = state
                .rates
                .at(ListenerKind::Service(super::intern(service)));
            rates.count_passed(&service_request.caller).await?;
        }
        let stopwatch = state.clock.stopwatch();
        let response = match services.enter(service) {
            Ok(permit) => match self.work(state, service_request).await {
                Ok(Outcome::Complete(response)) => Ok(response),
                Ok(Outcome::Streaming(streaming)) => {
                    streaming.response(permit).await.map(ServiceResponse::Whole)
                }
                Err(problem) => Err(problem),
            },
            Err(max) => Err(Problem::busy(format!(
                "the service is at its limit of {max} concurrent requests"
            ))),
        };
        let status = match &response {
            Ok(response) => response.status(),
            Err(problem) => problem.status(),
        };
        let elapsed_us = to_micros(stopwatch.elapsed());
        let status = status.as_u16();
        services.visited(
            service,
            RouteOutcome {
                route: self.route.name,
                status,
                elapsed_us,
            },
        );
        response
    }

    async fn work(
        &self,
        state: &BusinessState,
        service_request: ServiceRequest,
    ) -> Result<Outcome, Problem> {
        let ServiceRequest {
            mut caller,
            sent,
            deadline,
            language,
            request_id,
            cache,
            events,
            headers,
            prefix,
        } = service_request;
        // A service always works in its own domain, whichever listener received the request.
        caller.service.clone_from(&self.service.name);
        let request = Checker { language }.check(&self.route.route, sent);
        let request = request.map_err(Problem::spoken)?;
        let unix = Duration::from_millis(state.clock.unix().0);
        let now = humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + unix);
        let call = Call {
            // A task id, so that a result reported as a task is listed in order with the other tasks.
            id: TaskId::draw().to_string(),
            now: now.to_string(),
            state: state.clone(),
            service: Arc::clone(&self.service),
            route: Arc::clone(&self.route),
            caller,
            request,
            with: Value::Null,
            deadline,
            language,
            request_id,
            cache,
            events,
            headers,
            prefix,
        };
        let values = json!({
            "request": call.request,
            "id": call.id,
            "now": call.now,
            "language": tag(language),
            "preferred_language": call.preferred_language().map(tag),
            "prefix": call.prefix,
            "service": {"name": self.service.name, "title": localized(&self.service.title, language)},
        });
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(&call, values.clone()).await {
                Err(AttemptError::Changed) => {}
                Err(AttemptError::Refused(problem)) => return Err(problem),
                Ok(outcome) => return Ok(outcome),
            }
        }
        Err(AttemptError::Changed.into())
    }

    /// Makes one attempt: loads the stored value, runs the action, builds the response and stores the result.
    async fn attempt(&self, call: &Call, mut values: Value) -> Result<Outcome, AttemptError> {
        let route = &self.route;
        let mut found = None;
        if let Some(name) = &route.find {
            let name = self.name(name, &values)?;
            let store = ServiceStore::of(&call.state.cluster, &call.caller.service, call.deadline)?;
            let stored = store.find(&name).await.map_err(Problem::from)?;
            let stored = stored.ok_or_else(not_found)?;
            put(&mut values, "found", stored.value);
            found = Some((name, stored.version));
        }
        let kept = route.route.keep.as_ref().filter(|keep| keep.firmly);
        if kept.is_some_and(|keep| route.route.find.as_ref() != Some(&keep.name)) {
            let admitted = call
                .state
                .tasks
                .admit(&call.caller.service, 0, call.deadline);
            admitted.await.map_err(Problem::from)?;
        }
        let with = self.fill("with", &route.with, &values)?;
        let with = match with {
            Value::Null => json!({}),
            with => with,
        };
        let finisher = Finisher {
            served: self.clone(),
            cluster: call.state.cluster.clone(),
            webhooks: call.state.webhooks.clone(),
            service: call.caller.service.clone(),
            values,
            found,
            ttl: match kept {
                Some(_) => call.state.settings.lifecycle.work_retention,
                None => Some(call.ttl()),
            },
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
                let (status, body) = finisher.finish(result).await?;
                Ok(ServiceResponse::Json(status, body).into())
            }
            Reply::Pieces(pieces) => Ok(Outcome::Streaming(Box::new(StreamingResponse {
                pieces,
                finisher: Some(finisher),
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
            let file = &self.service.file;
            let line = self.route.route.line;
            tracing::error!(code = "profile_broken", file, line, part, %error, "a profile expression failed");
            Problem::internal("profile_broken")
        })
    }
}

/// The result of one attempt to handle a request.
enum Outcome {
    /// A complete response.
    Complete(ServiceResponse),
    /// A response that is streamed while it is generated.
    Streaming(Box<StreamingResponse>),
}

impl From<ServiceResponse> for Outcome {
    fn from(response: ServiceResponse) -> Self {
        Self::Complete(response)
    }
}

/// Why an attempt produced no response.
pub(super) enum AttemptError {
    /// The stored value that the attempt read has been modified since.
    Changed,
    /// A failure that a retry would not fix.
    Refused(Problem),
}

impl From<AttemptError> for Problem {
    fn from(error: AttemptError) -> Self {
        match error {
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

pub(crate) fn not_found() -> Problem {
    Problem::not_found("not_there", "there is no resource with that id")
}
