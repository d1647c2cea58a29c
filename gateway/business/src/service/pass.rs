//! In-process calls from one service to another, with the same validation, action, concurrency limit and statistics as a request
//! to the service's own listener.

use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode;
use serde_json::{Map, Value, json};
use ultrakv_config::Method;
use ultrakv_gateway_core::edge::log_partial_failure;
use ultrakv_gateway_core::problem::Problem;

use super::action::{Call, Events};
use super::check::RawRequest;
use super::request::{ServiceRequest, ServiceResponse};
use super::routes::forwarded_prefix;
use super::{RouteMatch, Service, WARNING};

/// The size limit of a file that one service returns to another inside JSON.
const FILE_BYTES_MAX: usize = 8 << 20;

/// A request from one service to a route of another.
pub(super) struct InternalRequest<'a> {
    pub(super) matched: RouteMatch<'a>,
    pub(super) query: Vec<(String, String)>,
    pub(super) data: Map<String, Value>,
}

/// Calls a service, and returns the status and JSON body of its response. An error is returned as its problem body.
pub(super) async fn call_internal(
    call: &Call,
    internal: InternalRequest<'_>,
) -> (StatusCode, Value) {
    match dispatch(call, internal).await {
        Ok(response) => response,
        Err(problem) => problem_response(call, problem),
    }
}

/// Converts a problem into a status and a JSON body, in the caller's language.
pub(super) fn problem_response(call: &Call, problem: Problem) -> (StatusCode, Value) {
    log_partial_failure(&problem);
    let problem = problem.said_in(super::language::language(call.language));
    let body = problem.body(Some(&call.request_id));
    let json = serde_json::to_value(body).unwrap_or_default();
    (problem.status(), json)
}

async fn dispatch(
    call: &Call,
    internal: InternalRequest<'_>,
) -> Result<(StatusCode, Value), Problem> {
    let InternalRequest {
        matched,
        mut query,
        data,
    } = internal;
    let body = if matched.served.route.route.body.is_some() {
        Value::Object(data)
    } else {
        query.extend(data.into_iter().map(|(name, value)| (name, plain(&value))));
        Value::Null
    };
    let owner = &matched.served.service.name;
    let prefix = match call.service.mounts.iter().find(|it| it.service == *owner) {
        Some(mount) => format!("{}{}", forwarded_prefix(&call.headers), mount.prefix),
        None if *owner == call.service.name => call.prefix.clone(),
        None => matched.served.prefix.clone(),
    };
    let request = ServiceRequest {
        prefix,
        caller: call.caller.clone(),
        sent: RawRequest {
            path: matched.parameters,
            query,
            body,
        },
        deadline: call.deadline,
        language: call.language,
        request_id: call.request_id.clone(),
        cache: call.cache,
        // The calling service reads a single response, not a stream.
        events: Events::Never,
        headers: call.headers.clone(),
    };
    match matched.served.handle(&call.state, request).await? {
        ServiceResponse::Json(status, value) => Ok((status, value)),
        ServiceResponse::Whole(response) => json_of(response).await,
    }
}

impl Service {
    /// Builds the request for an endpoint that another service names: a path with an optional query.
    ///
    /// # Errors
    /// 404 if the service has no such route.
    pub(super) fn endpoint(
        &self,
        method: Method,
        endpoint: &str,
        data: Map<String, Value>,
    ) -> Result<InternalRequest<'_>, Problem> {
        let (path, query) = endpoint.split_once('?').unwrap_or((endpoint, ""));
        let path = format!("/{}", path.trim_start_matches('/'));
        let matched = self.match_route(method, &path).ok_or_else(|| {
            let detail = format!("{} has no {} {path}", self.name, method.name());
            Problem::not_found("route_unknown", detail)
                .hint("list the system's operations to see its routes")
                .param("endpoint")
        })?;
        Ok(InternalRequest {
            matched,
            query: parsed(query)?,
            data,
        })
    }
}

/// Parses a query string.
fn parsed(query: &str) -> Result<Vec<(String, String)>, Problem> {
    let uri = format!("/?{query}").parse::<axum::http::Uri>();
    let uri = uri.map_err(|_| {
        Problem::bad_request("query_invalid", "the endpoint's query string is malformed")
            .param("endpoint")
    })?;
    let read = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(&uri);
    let read = read.map_err(|error| {
        Problem::bad_request("query_invalid", error.to_string()).param("endpoint")
    })?;
    Ok(read.0)
}

/// Formats a JSON value as text for a URL: a string without its quotes, anything else as JSON.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Reads a response into its status and a JSON value. A body that is not JSON is wrapped as base64, with its media type and warnings.
pub(super) async fn json_of(response: Response) -> Result<(StatusCode, Value), Problem> {
    let status = response.status();
    let media_type = response.headers().get(axum::http::header::CONTENT_TYPE);
    let media_type = media_type.and_then(|value| value.to_str().ok());
    let media_type = media_type.unwrap_or("application/octet-stream").to_owned();
    let warnings = response.headers().get_all(WARNING).iter();
    let warnings: Value = warnings
        .map(|warning| percent_decode(warning.as_bytes()).decode_utf8_lossy())
        .collect();
    let bytes = axum::body::to_bytes(response.into_body(), FILE_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| {
        let detail = format!("the file has more than {FILE_BYTES_MAX} bytes");
        Problem::new(StatusCode::BAD_GATEWAY, "file_too_large", detail)
    })?;
    if media_type.starts_with("application/json")
        && let Ok(value) = serde_json::from_slice(&bytes)
    {
        return Ok((status, value));
    }
    let value =
        json!({"media_type": media_type, "base64": STANDARD.encode(&bytes), "warnings": warnings});
    Ok((status, value))
}
