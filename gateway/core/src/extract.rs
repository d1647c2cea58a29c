//! Request extractors whose errors name the invalid field.
//!
//! Handlers use [`Json`] and [`Params`] from here instead of axum's, so that invalid UTF-8, wrong types and unknown fields are
//! reported the same way on every route. `limits` sets the body's size and time limits.

#![warn(clippy::indexing_slicing)]

mod document;
mod scan;
mod streamed;

use axum::body::{Bytes, HttpBody};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::BytesMut;
use futures::StreamExt;
use serde::de::DeserializeOwned;
use ultrakv_cache::SALT_BYTES_MAX;

use self::scan::Scan;
use crate::auth::signature;
use crate::limits::{BodyGate, BodyReservation, discard};
use crate::problem::Problem;

pub use self::document::Document;
pub use self::streamed::Streamed;

/// Extracts and deserializes a JSON body.
#[derive(Debug, Clone)]
pub struct Json<T>(pub T);

/// Extracts a JSON body, or the default value if the body is empty.
#[derive(Debug, Clone)]
pub struct JsonOrDefault<T>(pub T);

/// A JSON body as it was sent, within the limits on its size and its parts. [`parse_json`] validates it.
#[derive(Debug, Clone)]
pub struct RawJson(pub Bytes);

/// Extracts and deserializes the query string.
#[derive(Debug, Clone)]
pub struct Params<T>(pub T);

/// A whole body as bytes, within the listener's limits.
#[derive(Debug)]
pub struct Body {
    /// The bytes of the request body.
    pub bytes: Bytes,
    /// The body's share of the listener's memory budget, held while the handler works on it.
    reservation: BodyReservation,
}

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Problem> {
        Self::read(request, |_| Ok(())).await
    }
}

impl Body {
    /// Reads the body, until `check` refuses a piece of it.
    async fn read(
        request: Request,
        mut check: impl FnMut(&[u8]) -> Result<(), Problem>,
    ) -> Result<Self, Problem> {
        let (parts, body) = request.into_parts();
        if is_encoded(&parts.headers) {
            discard(body);
            return Err(encoded());
        }
        let Some(gate) = parts.extensions.get::<BodyGate>().cloned() else {
            return Err(Problem::internal("body_unbounded"));
        };
        let expected = body
            .size_hint()
            .exact()
            .and_then(|bytes| usize::try_from(bytes).ok());
        let mut reservation = gate.reservation();
        reservation.grow_to(expected.unwrap_or(0))?;
        let mut bytes = BytesMut::with_capacity(expected.unwrap_or(0));
        let mut frames = body.into_data_stream();
        while let Some(frame) = frames.next().await {
            let frame = frame.map_err(|error| body_broken(&error))?;
            let grown = reservation.grow_to(bytes.len().saturating_add(frame.len()));
            if let Err(problem) = grown.and_then(|()| check(&frame)) {
                discard(axum::body::Body::from_stream(frames));
                return Err(problem);
            }
            bytes.extend_from_slice(&frame);
        }
        Ok(Self {
            bytes: bytes.freeze(),
            reservation,
        })
    }
}

impl<S: Send + Sync> FromRequest<S> for RawJson {
    type Rejection = Problem;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Problem> {
        require_json(request.headers())?;
        let mut scan = Scan::default();
        let body = Body::read(request, |piece| scan.read(piece)).await?;
        body.reservation.keep_for_parsed(scan.parsed_bytes())?;
        Ok(Self(body.bytes))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let RawJson(bytes) = RawJson::from_request(request, state).await?;
        parse_json(&bytes).map(Self)
    }
}

impl<T: DeserializeOwned + Default, S: Send + Sync> FromRequest<S> for JsonOrDefault<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        if !is_json(request.headers()) {
            let body = Body::from_request(request, state).await?;
            return body
                .bytes
                .is_empty()
                .then(|| Self(T::default()))
                .ok_or_else(not_json);
        }
        match RawJson::from_request(request, state).await? {
            RawJson(bytes) if bytes.is_empty() => Ok(Self(T::default())),
            RawJson(bytes) => parse_json(&bytes).map(Self),
        }
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Params<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let query = axum::extract::Query::<T>::from_request_parts(parts, state).await;
        query
            .map(|axum::extract::Query(value)| Self(value))
            .map_err(|rejection| Problem::bad_request("query_invalid", rejection.body_text()))
    }
}

/// Parses a JSON document that must be exactly one `T`, and no list.
///
/// # Errors
/// 400 with the byte of the first invalid UTF-8, the line and column of a syntax error, or the path of the wrong field.
pub fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        let detail = "the body begins with the byte order mark of UTF-16";
        return Err(Problem::bad_request("invalid_utf8", detail));
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        Problem::bad_request(
            "invalid_utf8",
            format!(
                "the body is not valid UTF-8 at byte {}",
                error.valid_up_to()
            ),
        )
    })?;
    // RFC 8259, section 8.1, lets parsers ignore a byte order mark.
    let text = text.trim_prefix('\u{feff}');
    // Serde would also accept an array of the fields in order, which the schema does not allow.
    if text.trim_start().starts_with('[') {
        let message = "the body must be a JSON object, not a list";
        return Err(Problem::bad_request("field_invalid", message));
    }
    let mut document = serde_json::Deserializer::from_str(text);
    let value = serde_path_to_error::deserialize(&mut document).map_err(|error| {
        let path = error.path().to_string();
        json_problem(error.inner(), Some(path).filter(|path| path != "."))
    })?;
    document.end().map_err(|error| json_problem(&error, None))?;
    Ok(value)
}

/// The problem for a body that is not valid JSON or does not match the schema.
fn json_problem(error: &serde_json::Error, path: Option<String>) -> Problem {
    use serde_json::error::Category;
    match error.classify() {
        Category::Data => {
            let problem = Problem::bad_request("field_invalid", error.to_string());
            match path {
                Some(path) => problem.param(path),
                None => problem,
            }
        }
        Category::Syntax | Category::Eof | Category::Io => {
            Problem::bad_request("json_invalid", format!("the body is not JSON: {error}"))
        }
    }
}

/// Checks that the content type is JSON.
///
/// # Errors
/// 415.
pub fn require_json(headers: &HeaderMap) -> Result<(), Problem> {
    is_json(headers).then_some(()).ok_or_else(not_json)
}

/// The problem for a body without a JSON content type.
fn not_json() -> Problem {
    let detail = "this route requires a JSON body";
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_json", detail)
}

/// The problem for a body with a content encoding.
fn encoded() -> Problem {
    let detail = "this listener does not support content-encoding";
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "body_encoded", detail)
}

/// The problem for a body that could not be read to its end.
fn body_broken(error: &axum::Error) -> Problem {
    if signature::is_forged(error) {
        let detail = "the body does not match the signed digest";
        return Problem::new(StatusCode::UNAUTHORIZED, "body_forged", detail);
    }
    Problem::bad_request("body_broken", "the body ended before it was complete")
}

/// Whether the body has a content encoding other than `identity`.
fn is_encoded(headers: &HeaderMap) -> bool {
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    encodings.any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity"))
}

/// Whether the body's content type is JSON.
fn is_json(headers: &HeaderMap) -> bool {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = content_type
        .and_then(|value| value.split(';').next())
        .map(str::trim);
    media_type.is_some_and(|media_type| {
        media_type.eq_ignore_ascii_case("application/json")
            || media_type.to_ascii_lowercase().ends_with("+json")
    })
}

/// Checks the length of a salt in the field `param`.
///
/// # Errors
/// 400 `field_invalid` if it is too long.
pub fn check_salt(salt: &str, param: &str) -> Result<(), Problem> {
    let bytes = salt.len();
    if bytes <= SALT_BYTES_MAX {
        return Ok(());
    }
    let detail = format!("`{param}` has {bytes} bytes; at most {SALT_BYTES_MAX} are allowed");
    let problem = Problem::bad_request("field_invalid", detail).param(param.to_owned());
    Err(problem.hint("shorten it"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Outer {
        #[expect(dead_code, reason = "only its parsing is under test")]
        inner: Inner,
    }

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Inner {
        #[expect(dead_code, reason = "only its parsing is under test")]
        count: u32,
    }

    fn check(bytes: &[u8], code: &str, param: Option<&str>, expected: &str) {
        let problem = parse_json::<Outer>(bytes).expect_err("the document is wrong");
        assert_eq!(problem.code(), code);
        assert_eq!(problem.body(None).param.as_deref(), param);
        assert!(problem.detail().contains(expected), "{}", problem.detail());
    }

    #[test]
    fn invalid_document_is_reported_with_its_location() {
        check(
            b"{\"inner\":{\"count\":\xff}}",
            "invalid_utf8",
            None,
            "byte 18",
        );
        check(
            b"{\"inner\":{\"count\":1}",
            "json_invalid",
            None,
            "line 1 column",
        );
        check(
            b"{\"inner\":{\"count\":1}} x",
            "json_invalid",
            None,
            "trailing",
        );
        check(b"", "json_invalid", None, "EOF");
        check(
            b"{\"inner\":{\"count\":-1}}",
            "field_invalid",
            Some("inner.count"),
            "-1",
        );
        check(
            b"{\"inner\":{\"count\":1,\"x\":1}}",
            "field_invalid",
            Some("inner.x"),
            "unknown field",
        );
        check(b"{}", "field_invalid", None, "missing field `inner`");
        check(b" [{\"count\":1}]", "field_invalid", None, "not a list");
    }

    #[test]
    fn content_encoding_is_detected() {
        let headers = |encoding: &'static str| {
            HeaderMap::from_iter([(header::CONTENT_ENCODING, encoding.parse().expect("valid"))])
        };
        assert!(is_encoded(&headers("gzip")));
        assert!(!is_encoded(&headers("Identity")));
        assert!(!is_encoded(&HeaderMap::new()));
    }

    #[test]
    fn a_byte_order_mark_is_skipped_or_named() {
        let document: Document = parse_json("\u{feff}{\"a\": 1}\r\n".as_bytes()).unwrap();
        assert_eq!(document.0["a"], 1);
        check(b"\xff\xfe{\0}\0", "invalid_utf8", None, "UTF-16");
    }

    #[test]
    fn deeply_nested_documents_are_refused_before_the_stack_ends() {
        let deep = format!("{{\"a\":{}", "[".repeat(100_000));
        let problem = parse_json::<Document>(deep.as_bytes()).expect_err("too deep");
        assert_eq!(problem.code(), "json_invalid");
    }
}
