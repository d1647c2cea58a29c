//! The router of a service's listener: the profile's routes, and the standard routes that every service has.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{RawPathParams, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, delete, get, on};
use axum::{Json, Router};
use serde_json::{Value, json};
use ultrakv_config::Method;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::edge::RequestId;
use ultrakv_gateway_core::extract::{Document, JsonOrDefault, Params};
use ultrakv_gateway_core::limits::AnswerBy;
use ultrakv_gateway_core::openapi;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::request_head::cache_control;
use ultrakv_gateway_inference::stats::Figures;

use super::action::Events;
use super::check::RawRequest;
use super::language::{said, tag, tongue};
use super::prepare::HEALTH;
use super::request::{ServiceRequest, ServiceResponse};
use super::{Endpoint, Service, document};
use crate::BusinessState;
use crate::webhook::routes;

/// How long a probe of health waits for the number of tasks.
const COUNT_WITHIN: Duration = Duration::from_millis(250);

/// The routes of a service's door, and the paths that an unknown one is compared with.
///
/// `router` holds the routes that the listener has beside its profile's, and `beside` describes them.
///
/// This is the one place where a route is served without `utoipa`: its description is made from the same list, see `document`.
pub fn routes(
    service: &Arc<Service>,
    mut router: Router<BusinessState>,
    beside: &utoipa::openapi::OpenApi,
) -> (Router<BusinessState>, Vec<String>) {
    let beside = Arc::new(serde_json::to_value(beside).unwrap_or_default());
    let in_cache = beside.get("paths").and_then(Value::as_object);
    let in_cache = in_cache.into_iter().flatten();
    let mut paths: Vec<String> = in_cache.map(|(path, _)| path.clone()).collect();
    for served in service.served() {
        let filter = match served.method() {
            Method::Get => MethodFilter::GET,
            Method::Post => MethodFilter::POST,
            Method::Put => MethodFilter::PUT,
            Method::Patch => MethodFilter::PATCH,
            Method::Delete => MethodFilter::DELETE,
        };
        let own = Arc::new(served.clone());
        let answer =
            move |State(state): State<BusinessState>,
                  caller: Caller,
                  AnswerBy(deadline): AnswerBy,
                  (request_id, path): (RequestId, RawPathParams),
                  Params(query): Params<Vec<(String, String)>>,
                  headers: HeaderMap,
                  JsonOrDefault(Document(body)): JsonOrDefault<Document>| async move {
                let path = path.iter();
                let ask = ServiceRequest {
                    caller,
                    sent: RawRequest {
                        path: path
                            .map(|(name, value)| (name.to_owned(), value.to_owned()))
                            .collect(),
                        query,
                        body,
                    },
                    deadline,
                    tongue: tongue(&headers),
                    request_id: request_id.as_str().to_owned(),
                    cache: cache_control(&headers),
                    events: Events::of(&headers),
                    headers,
                };
                respond(&own, &state, ask).await
            };
        router = router.route(&served.path, on(filter, answer));
    }
    paths.extend(service.served().iter().map(|served| served.path.clone()));
    paths.extend(["/", "/health", "/openapi.json", "/docs"].map(str::to_owned));
    (standard(service, router, beside), paths)
}

/// Adds what every such door has. `beside` describes what it has beside its profile's routes.
fn standard(
    service: &Arc<Service>,
    mut router: Router<BusinessState>,
    beside: Arc<Value>,
) -> Router<BusinessState> {
    let (root, documented) = (Arc::clone(service), Arc::clone(service));
    for path in HEALTH {
        let service = Arc::clone(service);
        router = router.route(path, get(move |state| healthy(service, state)));
    }
    if service.profile.webhooks {
        let (list, register) = (routes::list_webhooks, routes::register_webhook);
        router = router
            .route("/webhooks", get(list).post(register))
            .route("/webhooks/{webhook_id}", delete(routes::remove_webhook));
    }
    router
        .route(
            "/",
            get(async move |headers: HeaderMap| about(&root, &headers)),
        )
        .route(
            "/openapi.json",
            get(async move |headers: HeaderMap| described(&documented, &beside, &headers)),
        )
        .route("/redoc", get(openapi::redoc))
        .merge(openapi::page())
}

async fn respond(
    served: &Endpoint,
    state: &BusinessState,
    ask: ServiceRequest,
) -> Result<Response, Problem> {
    let language = HeaderValue::from_static(tag(ask.tongue));
    let mut response = match served.answer(state, ask).await? {
        ServiceResponse::Whole(response) => response,
        ServiceResponse::Json(status, value) => (status, Json(value)).into_response(),
    };
    let headers = response.headers_mut();
    headers.entry(header::CONTENT_LANGUAGE).or_insert(language);
    // Answers belong to their caller: no cache between us may keep one.
    let no_store = HeaderValue::from_static("no-store");
    headers.entry(header::CACHE_CONTROL).or_insert(no_store);
    Ok(response)
}

/// What stands behind the door, for whoever opens it in a browser.
fn about(service: &Service, headers: &HeaderMap) -> Json<Value> {
    let tongue = tongue(headers);
    let profile = &service.profile;
    Json(json!({
        "service": profile.name,
        "name": said(&profile.title, tongue),
        "description": said(&profile.summary, tongue),
        "version": env!("CARGO_PKG_VERSION"),
        "status": "running",
        "docs": "/docs",
        "openapi": "/openapi.json",
        "health": "/health",
    }))
}

/// Whether the service can work: whether its node can.
pub(super) async fn healthy(
    service: Arc<Service>,
    State(state): State<BusinessState>,
) -> (StatusCode, Json<Value>) {
    let ready = Figures::gather(&state.stats).await.ready();
    let (status, word) = if ready {
        (StatusCode::OK, "healthy")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "unhealthy")
    };
    // This answers without a token, so it has a figure only where nothing asks for one.
    let active_tasks = if ready && state.access.is_open() {
        let totals = state
            .tasks
            .totals(service.name, state.clock.deadline(COUNT_WITHIN));
        totals.await.ok().map(|(open, _)| open)
    } else {
        None
    };
    (
        status,
        Json(json!({"status": word, "service": service.name, "active_tasks": active_tasks})),
    )
}

/// The door's description, in the reader's language.
fn described(service: &Service, beside: &Value, headers: &HeaderMap) -> Json<Value> {
    Json(document::of(service, beside, tongue(headers)))
}
