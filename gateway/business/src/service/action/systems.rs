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
use ultrakv_config::Method;
use ultrakv_gateway_core::outbound::Target;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::seconds;
use ultrakv_gateway_inference::stats::{Figures, Standing, float};

use super::forward::{HEADERS, UpstreamRequest, forward};
use super::{Action, ActionSignature, Call, Reply};
use crate::forward::Defaults;
use crate::service::journal::JournalEntry;
use crate::service::language::said;
use crate::service::pass::{InternalRequest, json_of, pass, told};
use crate::service::prepare::HEALTH;
use crate::service::routes::healthy;
use crate::service::{Endpoint, RouteMatch, Service, lasting};

/// `systems`: every other service, or one, with its health and its operations.
pub(super) struct Systems;

/// `route`: asks a system at one of its paths.
pub(super) struct Route;

/// `operate`: asks a system for one of its operations, by name.
pub(super) struct Operate;

/// The `passages` action: lists recent requests between services and their outcomes.
pub(super) struct RecentRequests;

/// `recall`: tells what was kept of a system to those who may read that system.
pub(super) struct Recall;

impl Action for Systems {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &["system"],
            tells: &[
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
            let asked: Vec<&Arc<Service>> = match &system {
                Some(name) => vec![find(&call, name, "system")?],
                None => others(&call).collect(),
            };
            let standing = Figures::gather(&call.state.stats).await.standing();
            let looks = asked.iter().map(|service| look(&call, service, standing));
            let systems: Map<String, Value> = join_all(looks).await.into_iter().collect();
            let are = |word: &str| systems.values().filter(|it| it["status"] == word).count();
            let operations: Map<String, Value> = asked
                .iter()
                .map(|service| (service.name.to_owned(), operations(service).into()))
                .collect();
            Ok(Reply::Data(json!({
                "healthy": are("healthy"),
                "offline": are("offline"),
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
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["system", "endpoint"],
            takes: &["method", "data", "source"],
            tells: &[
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
            let asked: Parameters = call.parameters()?;
            let method = asked.method.as_deref().unwrap_or("GET");
            let method = Method::from_name(method).ok_or_else(|| {
                let told = "`method` must be GET, POST, PUT, PATCH or DELETE";
                Problem::bad_request("field_invalid", told).param("method")
            })?;
            let data = asked.data.unwrap_or_default();
            if let Some(target) = elsewhere(&call, &asked.system) {
                let what = format!("{} {}", method.name(), target.name());
                let upstream = UpstreamRequest {
                    target,
                    method,
                    path: asked.endpoint,
                    fields: data,
                    headers: &HEADERS,
                    defaults: Defaults::default(),
                };
                return Ok(Reply::Data(
                    sent_out(&call, upstream, asked.source, what).await,
                ));
            }
            let service = find(&call, &asked.system, "target_system")?;
            if method == Method::Get && HEALTH.contains(&&*asked.endpoint) {
                let health = healthy(Arc::clone(service), State(call.state.clone()));
                let health = health.map(|(status, Json(told))| (status, told));
                let passage = (
                    service.name,
                    asked.source,
                    format!("GET {}", asked.endpoint),
                );
                return Ok(Reply::Data(noted(&call, passage, health).await));
            }
            let passed = service.endpoint(method, &asked.endpoint, data)?;
            let what = format!("{} {}", method.name(), passed.way.path());
            Ok(Reply::Data(
                passed_on(&call, passed, asked.source, what).await,
            ))
        }
        .boxed()
    }
}

impl Action for Operate {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["system", "operation"],
            takes: &["data", "source"],
            tells: Route.terms().tells,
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
            let asked: Parameters = call.parameters()?;
            let service = find(&call, &asked.system, "target_system")?;
            let data = asked.data.unwrap_or_default();
            let passed = operation(service, &asked.operation, data)?;
            let answer = passed_on(&call, passed, asked.source, asked.operation);
            Ok(Reply::Data(answer.await))
        }
        .boxed()
    }
}

impl Action for RecentRequests {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &["source", "target", "status"],
            tells: &[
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
            let last = journal.last(|passage| {
                check_reader(&call, passage.target_system).is_ok()
                    && is(&wanted.source, &passage.source_system)
                    && is(&wanted.target, passage.target_system)
                    && is(&wanted.status, passage.status)
            });
            let sums = journal.sums();
            let mean = sums.seconds / float(sums.total_requests.max(1));
            Ok(Reply::Data(json!({
                "requests": last,
                "total_requests": sums.total_requests,
                "failed_requests": sums.failed_requests,
                "mean_seconds": mean,
                "requests_by_system": sums.requests_by_system,
            })))
        }
        .boxed()
    }
}

impl Action for Recall {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["system", "data"],
            takes: &[],
            tells: &["data"],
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

/// What a service was asked and answered is that service's, whoever passed it on. Servers of others have no scopes.
fn check_reader(call: &Call, system: &str) -> Result<(), Problem> {
    match call.state.catalogue.find(system) {
        Some(service) => call
            .caller
            .check_service(service.name, ultrakv_gateway_core::auth::Verb::Read),
        None => Ok(()),
    }
}

/// Asks, notes it, and tells what came of it.
async fn passed_on(
    call: &Call,
    passed: InternalRequest<'_>,
    source: Option<String>,
    operation: String,
) -> Value {
    let to = passed.way.service();
    noted(call, (to, source, operation), pass(call, passed)).await
}

/// The same for a system that lives elsewhere.
async fn sent_out(
    call: &Call,
    upstream: UpstreamRequest<'_>,
    source: Option<String>,
    operation: String,
) -> Value {
    let to = lasting(upstream.target.name());
    let answer = async {
        let answered = async { json_of(forward(call, upstream).await?).await };
        answered.await.unwrap_or_else(|problem| told(call, problem))
    };
    noted(call, (to, source, operation), answer).await
}

/// Waits for an answer, notes how it went, and tells it.
async fn noted(
    call: &Call,
    (target_system, source, operation): (&'static str, Option<String>, String),
    answer: impl Future<Output = (StatusCode, Value)>,
) -> Value {
    let stopwatch = call.state.clock.stopwatch();
    let (status, response) = answer.await;
    let elapsed_us = u64::try_from(stopwatch.elapsed().as_micros()).unwrap_or(u64::MAX);
    let (ok, processing_time) = (status.is_success(), seconds(elapsed_us));
    let detail = response.get("detail").and_then(Value::as_str);
    let error = (!ok).then(|| detail.unwrap_or("failed").to_owned());
    call.state.catalogue.journal().note(JournalEntry {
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

/// The target of that name, where no service has it and its settings let callers name it.
fn elsewhere(call: &Call, name: &str) -> Option<Target> {
    let target = call.state.outbound.system(name).ok()?;
    let is_here = call.state.catalogue.find(name).is_some();
    (!is_here).then(|| target.clone())
}

/// The services that are no part of the one that asks.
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

/// One system as it is told of.
async fn look(call: &Call, service: &Service, standing: Standing) -> (String, Value) {
    let stopwatch = call.state.clock.stopwatch();
    let figures = call.state.processor.services().stats(service.name).await;
    let elapsed_us = u64::try_from(stopwatch.elapsed().as_micros()).unwrap_or(u64::MAX);
    let (status, error) = match (figures, standing) {
        (None, _) => ("offline", Some("the service's actor does not respond")),
        (Some(_), Standing::Ready) => ("healthy", None),
        (Some(_), Standing::Degraded) => (
            "warning",
            Some("the node cannot store entries at the moment"),
        ),
        (Some(_), Standing::Draining) => ("warning", Some("the node is shutting down")),
        (Some(_), Standing::NotReady) => ("unhealthy", Some("the node is not ready")),
    };
    let profile = &service.profile;
    let settings = &call.state.settings;
    let port = settings.services.get(service.name).and_then(|it| it.port);
    let door = port.map(|port| SocketAddr::new(settings.service_doors.host, port));
    let told = json!({
        "name": said(&profile.title, call.tongue),
        "type": service.name,
        "status": status,
        "endpoint": door.map(|door| format!("http://{door}")),
        "description": said(&profile.summary, call.tongue),
        "version": env!("CARGO_PKG_VERSION"),
        "capabilities": operations(service),
        "response_time": seconds(elapsed_us),
        "error_message": error,
        "last_check": call.now,
    });
    (service.name.to_owned(), told)
}

/// The operations of a system: its routes, each named by the words of its path, and by its method too where that is not enough.
fn operations(service: &Service) -> Vec<String> {
    named(service).into_iter().map(|(name, _)| name).collect()
}

fn named(service: &Service) -> Vec<(String, &Endpoint)> {
    let mut named: Vec<(String, &Endpoint)> = Vec::new();
    for served in service.operations() {
        let path = served.route.route.paths.first().map_or("", String::as_str);
        let words = path.split('/').filter(|part| !part.starts_with('{'));
        let words: Vec<&str> = words.filter(|part| !part.is_empty()).collect();
        let name = words.join("_").replace('-', "_");
        let method = served.method().name().to_ascii_lowercase();
        let name = match named.iter().any(|(other, _)| *other == name) {
            true => format!("{method}_{name}"),
            false => name,
        };
        named.push((name, served));
    }
    named
}

/// What an operation asks, with the parameters of its path taken out of the data.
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
                .hint("add the field")
                .param(format!("data.{name}")),
        ),
    });
    Ok(InternalRequest {
        way: RouteMatch {
            parameters: parameters.collect::<Result<_, _>>()?,
            served,
        },
        query: Vec::new(),
        data,
    })
}
