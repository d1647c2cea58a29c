//! The error type of all APIs.
//!
//! Handlers return a [`Problem`], and the outermost layer renders it as `application/problem+json` (RFC 9457) or, on the
//! `OpenAI` routes, as that protocol's error object. A problem never contains a token, a key, a prompt or a file path of the
//! host.

mod convert;
pub mod spanish;

use std::borrow::Cow;

use axum::Json;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use ultrakv_base::errors;
use utoipa::ToSchema;

use crate::language::Language;

/// The media type of RFC 9457.
pub const PROBLEM_JSON: &str = "application/problem+json";

/// The error of a failed request, as reported to its caller.
///
/// # Source
/// RFC 9457, *Problem Details for HTTP APIs*, section 3.
#[derive(Debug, Clone)]
pub struct Problem(
    // Boxed to keep `Result` small, since problems are rare.
    Box<ProblemFields>,
);

/// The contents of a problem.
#[derive(Debug, Clone)]
struct ProblemFields {
    status: StatusCode,
    code: &'static str,
    detail: String,
    hint: Cow<'static, str>,
    documented_code: Option<&'static str>,
    param: Option<String>,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Whether the detail and hint are already in the caller's language.
    is_localized: bool,
}

/// The body of every error response outside the `OpenAI` routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemBody {
    /// The problem type: `urn:ultrakv:problem:` followed by the code.
    #[serde(rename = "type")]
    #[schema(example = "urn:ultrakv:problem:body_too_large")]
    pub kind: String,
    /// The reason phrase of the status code.
    #[schema(example = "Payload Too Large")]
    pub title: &'static str,
    /// The HTTP status code, for clients that see only the body.
    #[schema(example = 413)]
    pub status: u16,
    /// What went wrong with this request.
    #[schema(example = "the body is larger than 1048576 bytes")]
    pub detail: String,
    /// A stable error code for programs to match on.
    #[schema(example = "body_too_large")]
    pub code: &'static str,
    /// Advice on how to resolve the problem.
    #[schema(example = "send a smaller body, or raise limits.body_bytes_max")]
    pub hint: String,
    /// The invalid request field, if there is a single one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub param: Option<String>,
    /// The code the original system documented for this kind: E (engine), S (system) or A (API).
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "A002")]
    pub documented_code: Option<&'static str>,
    /// The request's id, as in the header `x-request-id` and in the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

/// The error object of the `OpenAI` protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct OpenAiErrorBody {
    /// The error's message, type, parameter and code.
    pub error: OpenAiError,
}

/// The `error` member of [`OpenAiErrorBody`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct OpenAiError {
    /// What went wrong and what can be done about it.
    pub message: String,
    /// The `OpenAI` error type.
    #[serde(rename = "type")]
    #[schema(example = "invalid_request_error")]
    pub kind: &'static str,
    /// The invalid parameter, if there is a single one.
    pub param: Option<String>,
    /// The stable error code.
    pub code: &'static str,
}

/// The format of an error body, determined only by the request's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// Errors are sent as `application/problem+json`.
    Problem,
    /// `OpenAI`'s error object.
    OpenAi,
}

impl Shape {
    /// The format of error bodies for requests to `path`.
    #[must_use]
    pub fn of(path: &str) -> Self {
        const OPENAI_ROUTES: [&str; 16] = [
            "/v1/chat",
            "/v1/completions",
            "/v1/models",
            "/v1/responses",
            "/v1/messages",
            "/v1/embeddings",
            "/v1/audio",
            "/v1/rerank",
            "/v2/rerank",
            "/rerank",
            "/v1/score",
            "/score",
            "/classify",
            "/pooling",
            "/tokenize",
            "/detokenize",
        ];
        let is_openai = OPENAI_ROUTES.iter().any(|route| {
            path.strip_prefix(route)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
        if is_openai {
            Self::OpenAi
        } else {
            Self::Problem
        }
    }
}

/// A detail or a parameter's name may repeat what the client sent, so the middle of a longer one is left out.
const DETAIL_BYTES_MAX: usize = 1_000;
const PARAM_BYTES_MAX: usize = 200;

fn shortened(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        let start = text.floor_char_boundary(bytes_max / 2);
        let end = text.ceil_char_boundary(text.len() - bytes_max / 2);
        text.replace_range(start..end, "…");
    }
    text
}

impl Problem {
    /// Creates a problem with a status, a stable code, and a description of this occurrence. Its hint is that of the catalogue.
    #[must_use]
    pub fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Self {
        let row = errors::row(code);
        Self(Box::new(ProblemFields {
            status,
            code,
            detail: shortened(detail.into(), DETAIL_BYTES_MAX),
            hint: Cow::Borrowed(row.hint),
            documented_code: row.original_code(status.as_u16()),
            param: None,
            headers: Vec::new(),
            is_localized: false,
        }))
    }

    /// 400: the request is invalid, and retrying will not help.
    #[must_use]
    pub fn bad_request(code: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, detail)
    }

    /// 404: the resource does not exist.
    #[must_use]
    pub fn not_found(code: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, detail)
    }

    /// 429: no permit was free; the same request may succeed shortly.
    #[must_use]
    pub fn busy(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "busy", detail).retry_after(1)
    }

    /// 504: the deadline passed before the response was ready.
    #[must_use]
    pub fn deadline() -> Self {
        Self::new(
            StatusCode::GATEWAY_TIMEOUT,
            "deadline",
            "the deadline passed before the response was ready",
        )
    }

    /// 503: a part of the node is down or stopping.
    #[must_use]
    pub fn unavailable(code: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, code, detail).retry_after(1)
    }

    /// 500: an internal error. The cause is logged under the request's id, and never appears in the response.
    #[must_use]
    pub fn internal(code: &'static str) -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            code,
            "the server failed on this request",
        )
    }

    /// Replaces the catalogue's hint with one for this occurrence.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<Cow<'static, str>>) -> Self {
        self.0.hint = hint.into();
        self
    }

    /// Sets the name of the invalid request field.
    #[must_use]
    pub fn param(mut self, param: impl Into<String>) -> Self {
        self.0.param = Some(shortened(param.into(), PARAM_BYTES_MAX));
        self
    }

    /// Adds a header to the response.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.push((name, value));
        self
    }

    /// Sets the `Retry-After` header.
    #[must_use]
    pub fn retry_after(self, seconds: u32) -> Self {
        self.header(header::RETRY_AFTER, HeaderValue::from(seconds))
    }

    /// Marks the detail and hint as already in the caller's language.
    #[must_use]
    pub fn spoken(mut self) -> Self {
        self.0.is_localized = true;
        self
    }

    /// Translates the problem into the caller's language.
    #[must_use]
    pub fn said_in(mut self, language: Language) -> Self {
        if language == Language::Spanish && !self.0.is_localized {
            let texts = [self.0.detail.as_str(), &*self.0.hint];
            if let Some([detail, hint]) = spanish::translate(self.0.code, texts) {
                self.0.detail = detail;
                self.0.hint = hint.into();
            }
        }
        self.spoken()
    }

    /// The response's status code.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    /// The stable name of this kind of problem.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.0.code
    }

    /// What went wrong with this request.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.0.detail
    }

    /// The seconds in the problem's `Retry-After` header, if it has one.
    #[must_use]
    pub fn retry_after_seconds(&self) -> Option<u32> {
        let mut headers = self.0.headers.iter();
        let (_, value) = headers.find(|(name, _)| name == header::RETRY_AFTER)?;
        value.to_str().ok()?.parse().ok()
    }

    /// The error's response body in the format of RFC 9457.
    #[must_use]
    pub fn body(&self, request_id: Option<&str>) -> ProblemBody {
        ProblemBody {
            kind: format!("urn:ultrakv:problem:{}", self.0.code),
            title: self.0.status.canonical_reason().unwrap_or("Error"),
            status: self.0.status.as_u16(),
            detail: self.0.detail.clone(),
            code: self.0.code,
            hint: self.0.hint.clone().into_owned(),
            param: self.0.param.clone(),
            documented_code: self.0.documented_code,
            request_id: request_id.map(ToOwned::to_owned),
        }
    }

    /// The error's response body in `OpenAI`'s format.
    #[must_use]
    pub fn openai_body(&self) -> OpenAiErrorBody {
        let message = if self.0.hint.is_empty() {
            self.0.detail.clone()
        } else {
            format!("{}; {}", self.0.detail, self.0.hint)
        };
        let kind = match self.0.status.as_u16() {
            401 => "authentication_error",
            403 => "permission_error",
            429 => "rate_limit_error",
            400..=499 => "invalid_request_error",
            _ => "server_error",
        };
        let error = OpenAiError {
            message,
            kind,
            param: self.0.param.clone(),
            code: self.0.code,
        };
        OpenAiErrorBody { error }
    }

    /// The error's response body in the format of Anthropic's Messages API, with the code and parameter of [`Self::openai_body`].
    #[must_use]
    pub fn anthropic_body(&self) -> serde_json::Value {
        let mut error = self.openai_body().error;
        error.kind = match self.0.status.as_u16() {
            404 => "not_found_error",
            413 => "request_too_large",
            503 => "overloaded_error",
            504 => "timeout_error",
            500.. => "api_error",
            _ => error.kind,
        };
        serde_json::json!({"type": "error", "error": error})
    }

    /// Renders the response in the given format. The problem is also stored in the response's extensions, so that the outermost
    /// layer can render it again with the request id, format and language.
    #[must_use]
    pub fn render(self, shape: Shape, request_id: Option<&str>) -> Response {
        let mut response = match shape {
            Shape::Problem => {
                let mut response = Json(self.body(request_id)).into_response();
                let media_type = HeaderValue::from_static(PROBLEM_JSON);
                response
                    .headers_mut()
                    .insert(header::CONTENT_TYPE, media_type);
                response
            }
            Shape::OpenAi => Json(self.openai_body()).into_response(),
        };
        *response.status_mut() = self.0.status;
        for (name, value) in &self.0.headers {
            response.headers_mut().insert(name.clone(), value.clone());
        }
        response.extensions_mut().insert(self);
        response
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.render(Shape::Problem, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openai_routes_get_openai_errors_and_no_other_route_does() {
        let check = |path: &str, shape: Shape| assert_eq!(Shape::of(path), shape, "{path}");
        check("/v1/chat/completions", Shape::OpenAi);
        check("/v1/completions", Shape::OpenAi);
        check("/v1/models", Shape::OpenAi);
        check("/v1/models/reference", Shape::OpenAi);
        check("/v1/modelsx", Shape::Problem);
        check("/v1/kv/exists", Shape::Problem);
        check("/", Shape::Problem);
    }

    #[test]
    fn every_status_class_has_its_documented_code() {
        let check = |status: StatusCode, code: Option<&str>| {
            assert_eq!(
                Problem::new(status, "x", "y").body(None).documented_code,
                code,
                "{status}"
            );
        };
        check(StatusCode::UNAUTHORIZED, Some("A001"));
        check(StatusCode::PAYLOAD_TOO_LARGE, Some("A002"));
        check(StatusCode::NOT_FOUND, Some("A003"));
        check(StatusCode::TOO_MANY_REQUESTS, Some("S004"));
        check(StatusCode::SERVICE_UNAVAILABLE, Some("S001"));
        check(StatusCode::INTERNAL_SERVER_ERROR, None);
    }

    #[test]
    fn problem_has_a_detail_and_a_hint() {
        let body = serde_json::to_value(Problem::busy("16 requests are running").body(Some("r-1")));
        let expected = serde_json::json!({
            "type": "urn:ultrakv:problem:busy", "title": "Too Many Requests", "status": 429,
            "detail": "16 requests are running", "code": "busy", "documented_code": "S004",
            "hint": "retry after a moment, with fewer concurrent requests; no part of this one was executed",
            "request_id": "r-1",
        });
        assert_eq!(body.expect("a problem is plain data"), expected);
    }
}
