//! The router of a service's listener: the profile's routes, and the standard routes that every service has.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest as _, RawPathParams, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, delete, get, on};
use axum::{Json, Router};
use serde_json::{Value, json};
use ultrakv_config::Method;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::edge::RequestId;
use ultrakv_gateway_core::extract::{
    Body, Document, JsonOrDefault, Params, RawJson, parse_json, require_json,
};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::openapi;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::request_head::cache_control;
use ultrakv_gateway_inference::stats::StatsSnapshot;
use ultrakv_services::workflow::long_numbers;

use super::action::Events;
use super::check::RawRequest;
use super::language::{localized, preferred_language, tag};
use super::prepare::HEALTH;
use super::request::{ServiceRequest, ServiceResponse};
use super::response::put;
use super::{Endpoint, Service, document, order_page, upload};
use crate::BusinessState;
use crate::warning::{MODEL_DOWN, in_language};
use crate::webhook::routes;

/// How long a health check waits for the number of tasks.
const COUNT_WITHIN: Duration = Duration::from_millis(250);

/// Returns the router of a service's listener, and the known paths, from which one is suggested for an unknown path.
///
/// `router` holds the listener's non-profile routes, and `base` describes them.
///
/// Only these routes are served without `utoipa`: their description is built from the same list, see `document`.
pub fn routes(
    service: &Arc<Service>,
    mut router: Router<BusinessState>,
    base: &utoipa::openapi::OpenApi,
) -> (Router<BusinessState>, Vec<String>) {
    let base = Arc::new(serde_json::to_value(base).unwrap_or_default());
    let in_cache = base.get("paths").and_then(Value::as_object);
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
        let handler = move |State(state): State<BusinessState>,
                            caller: Caller,
                            ResponseDeadline(deadline): ResponseDeadline,
                            (request_id, path): (RequestId, RawPathParams),
                            Params(query): Params<Vec<(String, String)>>,
                            headers: HeaderMap,
                            request: Request| async move {
            let name = path.iter().last().map(|(_, value)| value);
            let (body, _reserved) = read_body(&own, &headers, name, request).await?;
            let language = preferred_language(&headers);
            let path = path.iter();
            let request = ServiceRequest {
                caller,
                sent: RawRequest {
                    path: path
                        .map(|(name, value)| (name.to_owned(), value.to_owned()))
                        .collect(),
                    query,
                    body,
                },
                deadline,
                language,
                request_id: request_id.as_str().to_owned(),
                cache: cache_control(&headers),
                events: Events::of(&headers),
                prefix: format!("{}{}", forwarded_prefix(&headers), own.prefix),
                headers,
            };
            respond(&own, &state, request).await
        };
        router = router.route(&served.path, on(filter, handler));
    }
    paths.extend(service.served().iter().map(|served| served.path.clone()));
    paths.extend(["/", "/health", "/openapi.json", "/docs"].map(str::to_owned));
    (standard(service, router, base), paths)
}

/// A request's body as JSON. An upload is also returned as it came, since that holds its share of the listener's memory.
async fn read_body(
    endpoint: &Endpoint,
    headers: &HeaderMap,
    name: Option<&str>,
    request: Request,
) -> Result<(Value, Option<Body>), Problem> {
    let is_json = require_json(headers).is_ok();
    if let Some(field) = endpoint.file_field().filter(|_| !is_json) {
        let body = Body::from_request(request, &()).await?;
        let json = upload::read(field, headers, name, body.bytes.clone()).await?;
        return Ok((json, Some(body)));
    }
    let Document(json) = if is_json && endpoint.route.action.keeps_long_numbers() {
        let RawJson(bytes) = RawJson::from_request(request, &()).await?;
        if bytes.is_empty() {
            Document::default()
        } else {
            parse_json(&long_numbers::wrap(&bytes))?
        }
    } else {
        JsonOrDefault::from_request(request, &()).await?.0
    };
    Ok((json, None))
}

/// Adds the routes that every service listener has. `base` describes the listener's non-profile routes.
fn standard(
    service: &Arc<Service>,
    mut router: Router<BusinessState>,
    base: Arc<Value>,
) -> Router<BusinessState> {
    let root = Arc::clone(service);
    let documented = Arc::clone(service);
    for path in HEALTH {
        let service = Arc::clone(service);
        router = router.route(
            path,
            get(move |state, headers| healthy(service, state, headers)),
        );
    }
    if service.profile.webhooks {
        let list = routes::list_webhooks;
        let register = routes::register_webhook;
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
            get(async move |headers: HeaderMap| openapi_document(&documented, &base, &headers)),
        )
        .route("/redoc", get(openapi::redoc))
        .merge(openapi::page())
}

async fn respond(
    served: &Endpoint,
    state: &BusinessState,
    request: ServiceRequest,
) -> Result<Response, Problem> {
    let language = HeaderValue::from_static(tag(request.language));
    let mut response = match served.handle(state, request).await? {
        ServiceResponse::Whole(response) => response,
        ServiceResponse::Json(status, value) if served.route.action.keeps_long_numbers() => {
            let json = [(header::CONTENT_TYPE, "application/json")];
            (status, json, long_numbers::unwrap(&value.to_string())).into_response()
        }
        ServiceResponse::Json(status, value) => (status, Json(value)).into_response(),
    };
    let headers = response.headers_mut();
    headers.entry(header::CONTENT_LANGUAGE).or_insert(language);
    // Responses are private to the caller, so no intermediate cache may store them.
    let no_store = HeaderValue::from_static("no-store");
    headers.entry(header::CACHE_CONTROL).or_insert(no_store);
    Ok(response)
}

/// The path below which a proxy serves this listener, from `X-Forwarded-Prefix`. Anything but a plain path is ignored, so that no
/// link leads to another host.
pub(super) fn forwarded_prefix(headers: &HeaderMap) -> &str {
    let given = headers
        .get("x-forwarded-prefix")
        .and_then(|it| it.to_str().ok());
    let is_plain = |path: &&str| {
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "/-._~".contains(letter);
        path.len() <= 255
            && path.starts_with('/')
            && !path.contains("//")
            && path.chars().all(is_allowed)
    };
    given
        .filter(is_plain)
        .unwrap_or_default()
        .trim_end_matches('/')
}

/// Describes the service at `/`. A browser gets the page for ordering a document, if the listener has one.
fn about(service: &Service, headers: &HeaderMap) -> Response {
    let vary = [(header::VARY, "accept")];
    if let Some(page) = order_page::of(service, headers) {
        return (vary, page).into_response();
    }
    let language = preferred_language(headers);
    let prefix = forwarded_prefix(headers);
    let profile = &service.profile;
    let about = json!({
        "service": profile.name,
        "name": localized(&profile.title, language),
        "description": localized(&profile.summary, language),
        "version": env!("CARGO_PKG_VERSION"),
        "status": "running",
        "docs": if prefix.is_empty() { "/docs".to_owned() } else { format!("{prefix}/docs/") },
        "openapi": format!("{prefix}/openapi.json"),
        "health": format!("{prefix}/health"),
    });
    (vary, Json(about)).into_response()
}

/// Reports the service's health, which is its node's readiness. Without its model it is `degraded`, with status 200: its stored work can
/// still be read, and a restart would not help.
pub(super) async fn healthy(
    service: Arc<Service>,
    State(state): State<BusinessState>,
    headers: HeaderMap,
) -> (StatusCode, Json<Value>) {
    let ready = StatsSnapshot::gather(&state.stats).await.ready();
    let lacks_model = service.lacks_model(&state);
    let (status, health) = match (ready, lacks_model) {
        (true, false) => (StatusCode::OK, "healthy"),
        (true, true) => (StatusCode::OK, "degraded"),
        (false, _) => (StatusCode::SERVICE_UNAVAILABLE, "unhealthy"),
    };
    // This route needs no token, so it reveals the task count only if the node has no authentication.
    let active_tasks = if ready && state.access.is_open() {
        let totals = state
            .tasks
            .totals(service.name, state.clock.deadline(COUNT_WITHIN));
        totals.await.ok().map(|(open, _)| open)
    } else {
        None
    };
    let mut body = json!({"status": health, "service": service.name, "active_tasks": active_tasks});
    if lacks_model {
        put(
            &mut body,
            "detail",
            in_language(MODEL_DOWN, preferred_language(&headers)).into(),
        );
    }
    (status, Json(body))
}

/// Returns the listener's OpenAPI document, in the reader's language.
fn openapi_document(service: &Service, base: &Value, headers: &HeaderMap) -> Json<Value> {
    Json(document::of(service, base, preferred_language(headers)))
}
