//! The Integration System's actions: list the other services, check their health, and forward requests to them.
//!
//! A *system* is a service of this node that has a profile. It is healthy if the node is ready and its own actor responds, so
//! services fail independently.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_base::to_micros;
use ultrakv_config::Method;
use ultrakv_gateway_core::outbound::Target;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::seconds;
use ultrakv_gateway_inference::stats::{ReadinessStatus, StatsSnapshot, float};

use super::forward::{HEADERS, UpstreamRequest, forward};
use super::{Action, ActionSignature, Call, Reply};
use crate::forward::Defaults;
use crate::service::journal::JournalEntry;
use crate::service::language::localized;
use crate::service::pass::{InternalRequest, call_internal, json_of, problem_response};
use crate::service::prepare::HEALTH;
use crate::service::routes::healthy;
use crate::service::{Endpoint, RouteMatch, Service, intern};

/// The `systems` action: describes the other services, or one of them, with their health and operations.
pub(super) struct Systems;

/// The `route` action: calls another service or an external server at one of its paths.
pub(super) struct Route;

/// The `operate` action: calls an operation of another service or an external server by name.
pub(super) struct Operate;

/// The `passages` action: lists recent requests between services and their outcomes.
pub(super) struct RecentRequests;

/// The `recall` action: returns stored data of another service to callers that may read that service.
pub(super) struct Recall;

impl Action for Systems {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["system"],
            result_fields: &[
                "systems",
                "system",
                "operations",
                "healthy",
                "offline",
                "total",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            #[derive(Deserialize)]
            struct Parameters {
                system: Option<String>,
            }
            let Parameters { system } = call.parameters()?;
            let selected: Vec<&Arc<Service>> = match &system {
                Some(name) => vec![find(&call, name, "system")?],
                None => others(&call).collect(),
            };
            let readiness = StatsSnapshot::gather(&call.state.stats).await.readiness();
            let descriptions = selected
                .iter()
                .map(|service| describe_system(&call, service, readiness));
            let systems: Map<String, Value> = join_all(descriptions).await.into_iter().collect();
            let count_with =
                |status: &str| systems.values().filter(|it| it["status"] == status).count();
            let operations: Map<String, Value> = selected
                .iter()
                .map(|service| (service.name.to_owned(), operations(service).into()))
                .collect();
            Ok(Reply::Data(json!({
                "healthy": count_with("healthy"),
                "offline": count_with("offline"),
                "total": systems.len(),
                "system": system.and_then(|name| systems.get(&name).cloned()),
                "operations": operations,
                "systems": systems,
            })))
        }
        .boxed()
    }
}

impl Action for Route {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["system", "endpoint"],
            optional: &["method", "data", "source"],
            result_fields: &[
                "status_code",
                "status",
                "ok",
                "error",
                "response",
                "processing_time",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            #[derive(Deserialize)]
            struct Parameters {
                system: String,
                endpoint: String,
                method: Option<String>,
                data: Option<Map<String, Value>>,
                source: Option<String>,
            }
            let parameters: Parameters = call.parameters()?;
            let method = parameters.method.as_deref().unwrap_or("GET");
            let method = Method::from_name(method).ok_or_else(|| {
                let body = "`method` must be GET, POST, PUT, PATCH or DELETE";
                Problem::bad_request("field_invalid", body).param("method")
            })?;
            let data = parameters.data.unwrap_or_default();
            if let Some(target) = external_target(&call, &parameters.system) {
                let what = format!("{} {}", method.name(), target.name());
                let upstream = UpstreamRequest {
                    target,
                    method,
                    path: parameters.endpoint,
                    fields: data,
                    headers: &HEADERS,
                    defaults: Defaults::default(),
                };
                return Ok(Reply::Data(
                    call_external(&call, upstream, parameters.source, what).await,
                ));
            }
            let service = find(&call, &parameters.system, "target_system")?;
            if method == Method::Get && HEALTH.contains(&&*parameters.endpoint) {
                let health = healthy(
                    Arc::clone(service),
                    State(call.state.clone()),
                    call.headers.clone(),
                );
                let health = health.map(|(status, Json(body))| (status, body));
                let operation = format!("GET {}", parameters.endpoint);
                let recorded =
                    record_call(&call, service.name, parameters.source, operation, health);
                return Ok(Reply::Data(recorded.await));
            }
            let request = service.endpoint(method, &parameters.endpoint, data)?;
            let what = format!("{} {}", method.name(), request.matched.path());
            Ok(Reply::Data(
                call_service(&call, request, parameters.source, what).await,
            ))
        }
        .boxed()
    }
}

impl Action for Operate {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["system", "operation"],
            optional: &["data", "source"],
            result_fields: Route.signature().result_fields,
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            #[derive(Deserialize)]
            struct Parameters {
                system: String,
                operation: String,
                data: Option<Map<String, Value>>,
                source: Option<String>,
            }
            let parameters: Parameters = call.parameters()?;
            let service = find(&call, &parameters.system, "target_system")?;
            let data = parameters.data.unwrap_or_default();
            let request = operation(service, &parameters.operation, data)?;
            let response = call_service(&call, request, parameters.source, parameters.operation);
            Ok(Reply::Data(response.await))
        }
        .boxed()
    }
}

impl Action for RecentRequests {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["source", "target", "status"],
            result_fields: &[
                "requests",
                "total_requests",
                "failed_requests",
                "mean_seconds",
                "requests_by_system",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            #[derive(Deserialize)]
            struct Parameters {
                source: Option<String>,
                target: Option<String>,
                status: Option<String>,
            }
            let wanted: Parameters = call.parameters()?;
            let is = |wanted: &Option<String>, it: &str| wanted.as_deref().is_none_or(|w| w == it);
            let journal = call.state.catalogue.journal();
            let last = journal.last(|entry| {
                check_reader(&call, entry.target_system).is_ok()
                    && is(&wanted.source, &entry.source_system)
                    && is(&wanted.target, entry.target_system)
                    && is(&wanted.status, entry.status)
            });
            let totals = journal.totals();
            let mean = totals.seconds / float(totals.total_requests.max(1));
            Ok(Reply::Data(json!({
                "requests": last,
                "total_requests": totals.total_requests,
                "failed_requests": totals.failed_requests,
                "mean_seconds": mean,
                "requests_by_system": totals.requests_by_system,
            })))
        }
        .boxed()
    }
}

impl Action for Recall {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["system", "data"],
            optional: &[],
            result_fields: &["data"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            #[derive(Deserialize)]
            struct Parameters {
                system: String,
                data: Value,
            }
            let Parameters { system, data } = call.parameters()?;
            check_reader(&call, &system)?;
            Ok(Reply::Data(json!({"data": data})))
        }
        .boxed()
    }
}

/// Checks that the caller may read a service: its requests and responses belong to it, whichever service forwarded them. External
/// servers have no scopes.
fn check_reader(call: &Call, system: &str) -> Result<(), Problem> {
    match call.state.catalogue.find(system) {
        Some(service) => call
            .caller
            .check_service(service.name, ultrakv_gateway_core::auth::Verb::Read),
        None => Ok(()),
    }
}

/// Calls a service of this node, records the call in the journal, and returns its outcome.
async fn call_service(
    call: &Call,
    request: InternalRequest<'_>,
    source: Option<String>,
    operation: String,
) -> Value {
    let to = request.matched.service();
    record_call(call, to, source, operation, call_internal(call, request)).await
}

/// Calls an external system, records the call in the journal, and returns its outcome.
async fn call_external(
    call: &Call,
    upstream: UpstreamRequest<'_>,
    source: Option<String>,
    operation: String,
) -> Value {
    let to = intern(upstream.target.name());
    let response = async {
        let result = async { json_of(forward(call, upstream).await?).await };
        result
            .await
            .unwrap_or_else(|problem| problem_response(call, problem))
    };
    record_call(call, to, source, operation, response).await
}

/// Awaits a response, records it in the journal, and returns the outcome as JSON.
async fn record_call(
    call: &Call,
    target_system: &'static str,
    source: Option<String>,
    operation: String,
    pending: impl Future<Output = (StatusCode, Value)>,
) -> Value {
    let stopwatch = call.state.clock.stopwatch();
    let (status, response) = pending.await;
    let elapsed_us = to_micros(stopwatch.elapsed());
    let ok = status.is_success();
    let processing_time = seconds(elapsed_us);
    let detail = response.get("detail").and_then(Value::as_str);
    let error = (!ok).then(|| detail.unwrap_or("failed").to_owned());
    call.state.catalogue.journal().record(JournalEntry {
        id: call.id.clone(),
        source_system: source.unwrap_or_else(|| call.service.name.clone()),
        target_system,
        operation,
        status: if ok { "completed" } else { "failed" },
        error: error.clone(),
        created_at: call.now.clone(),
        processing_time,
    });
    json!({
        "status_code": status.as_u16(),
        "status": if ok { "completed" } else { "failed" },
        "ok": ok,
        "error": error,
        "response": response,
        "processing_time": processing_time,
    })
}

/// Returns the external target with this name, unless a service has the name or the settings forbid callers to select it.
fn external_target(call: &Call, name: &str) -> Option<Target> {
    let target = call.state.outbound.system(name).ok()?;
    let is_here = call.state.catalogue.find(name).is_some();
    (!is_here).then(|| target.clone())
}

/// Returns all services except the calling one.
fn others(call: &Call) -> impl Iterator<Item = &Arc<Service>> {
    let own = &call.service.name;
    call.state
        .catalogue
        .iter()
        .filter(move |service| service.name != own)
}

fn find<'a>(call: &'a Call, name: &str, param: &'static str) -> Result<&'a Arc<Service>, Problem> {
    others(call)
        .find(|service| service.name == name)
        .ok_or_else(|| {
            let known: Vec<&str> = others(call).map(|service| service.name).collect();
            Problem::new(
                StatusCode::NOT_FOUND,
                "system_unknown",
                "there is no system with that name",
            )
            .hint(format!("use one of: {}", known.join(", ")))
            .param(param)
        })
}

/// Checks the health of another service, and returns its name and description.
async fn describe_system(
    call: &Call,
    service: &Service,
    readiness: ReadinessStatus,
) -> (String, Value) {
    let stopwatch = call.state.clock.stopwatch();
    let stats = call.state.processor.services().stats(service.name).await;
    let elapsed_us = to_micros(stopwatch.elapsed());
    let (status, error) = match (stats, readiness) {
        (None, _) => ("offline", Some("the service's actor does not respond")),
        (Some(_), ReadinessStatus::Ready) if service.lacks_model(&call.state) => {
            ("warning", Some("the model server is down"))
        }
        (Some(_), ReadinessStatus::Ready) => ("healthy", None),
        (Some(_), ReadinessStatus::Degraded) => (
            "warning",
            Some("the node cannot store entries at the moment"),
        ),
        (Some(_), ReadinessStatus::Draining) => ("warning", Some("the node is shutting down")),
        (Some(_), ReadinessStatus::NotReady) => ("unhealthy", Some("the node is not ready")),
    };
    let profile = &service.profile;
    let settings = &call.state.settings;
    let port = settings.services.get(service.name).and_then(|it| it.port);
    let address = port.map(|port| SocketAddr::new(settings.service_doors.host, port));
    let body = json!({
        "name": localized(&profile.title, call.language),
        "type": service.name,
        "status": status,
        "endpoint": address.map(|address| format!("http://{address}")),
        "description": localized(&profile.summary, call.language),
        "version": env!("CARGO_PKG_VERSION"),
        "capabilities": operations(service),
        "response_time": seconds(elapsed_us),
        "error_message": error,
        "last_check": call.now,
    });
    (service.name.to_owned(), body)
}

/// Returns a service's operation names: one per route, made of its path's words, plus its method if the name would be ambiguous.
fn operations(service: &Service) -> Vec<String> {
    named(service).into_iter().map(|(name, _)| name).collect()
}

fn named(service: &Service) -> Vec<(String, &Endpoint)> {
    let mut named: Vec<(String, &Endpoint)> = Vec::new();
    for served in service.operations() {
        let path = served.route.route.paths.first().map_or("", String::as_str);
        let segments = path.split('/').filter(|part| !part.starts_with('{'));
        let segments: Vec<&str> = segments.filter(|part| !part.is_empty()).collect();
        let name = segments.join("_").replace('-', "_");
        let method = served.method().name().to_ascii_lowercase();
        let name = if named.iter().any(|(other, _)| *other == name) {
            format!("{method}_{name}")
        } else {
            name
        };
        named.push((name, served));
    }
    named
}

/// Builds the request for an operation, taking its path parameters out of the data.
pub(super) fn operation<'a>(
    service: &'a Service,
    operation: &str,
    mut data: Map<String, Value>,
) -> Result<InternalRequest<'a>, Problem> {
    let named = named(service);
    let Some(&(_, served)) = named.iter().find(|(name, _)| name == operation) else {
        let known: Vec<&str> = named.iter().map(|(name, _)| name.as_str()).collect();
        let near = ultrakv_config::closest(operation, known.iter().copied());
        let hint = near.map_or_else(
            || format!("use one of: {}", known.join(", ")),
            |near| format!("did you mean `{near}`?"),
        );
        let detail = format!("{} has no such operation", service.name);
        return Err(Problem::bad_request("operation_unknown", detail)
            .hint(hint)
            .param("operation"));
    };
    let parameters = ultrakv_config::Route::parameters(&served.path);
    let parameters = parameters.map(|name| match data.remove(name) {
        Some(Value::String(text)) => Ok((name.to_owned(), text)),
        Some(other) => Ok((name.to_owned(), other.to_string())),
        None => Err(
            Problem::bad_request("field_missing", format!("`data.{name}` is required"))
                .param(format!("data.{name}")),
        ),
    });
    Ok(InternalRequest {
        matched: RouteMatch {
            parameters: parameters.collect::<Result<_, _>>()?,
            served,
        },
        query: Vec::new(),
        data,
    })
}
