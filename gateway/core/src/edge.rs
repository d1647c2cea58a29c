//! The outermost layer: assigns the request id and the tracing span, and renders errors.
//!
//! Every failure, including a panic, is returned as a problem with the request id, in the error format of its path. Logs and
//! metrics use the route pattern, never the path, so that they contain no keys or prompts.

mod body;
mod log;
mod meters;
pub mod spans;
pub mod trace;

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequestParts, MatchedPath, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, Span};
use ultrakv_actors::clock::Clock;

use self::body::TracedBody;
use self::log::PendingRequest;
pub use self::log::log_partial_failure;
use self::meters::Meters;
use self::spans::RequestSpan;
pub(crate) use self::trace::onward;
use crate::audit::{Audit, Record};
use crate::auth::{Caller, ClientAddress, ListenerKind};
use crate::language::{self, Language};
use crate::problem::{Problem, Shape};
use crate::server::Peer;

/// The header that carries a request's id, in both directions.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The longest request id that is accepted from a client.
const REQUEST_ID_CHARS_MAX: usize = 128;

/// The routes whose duration is the documented `kv_cache_request_duration_seconds`.
const GENERATING_ROUTES: [&str; 5] = [
    "/api/v1/kv-cache/process",
    "/v1/chat/completions",
    "/v1/completions",
    "/v1/responses",
    "/v1/messages",
];

/// The route of single entries.
const ENTRY_ROUTE: &str = "/v1/kv/entries/{key}";

/// A request's id, sent by its client or generated here.
#[derive(Debug, Clone)]
pub struct RequestId(HeaderValue);

impl RequestId {
    /// Uses the client's request id if it is short and plain, and otherwise generates one. An invalid id is not an error, since it only
    /// serves the client's own logs.
    fn of(headers: &HeaderMap, clock: &Clock) -> Self {
        let plain = |value: &&HeaderValue| {
            let bytes = value.as_bytes();
            let allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:/+=".contains(byte);
            (1..=REQUEST_ID_CHARS_MAX).contains(&bytes.len()) && bytes.iter().all(allowed)
        };
        let sent = headers.get(REQUEST_ID).filter(plain).cloned();
        let generate = || {
            let id = uuid::Builder::from_unix_timestamp_millis(clock.unix().0, &rand::random());
            let mut text = uuid::Uuid::encode_buffer();
            HeaderValue::from_str(id.as_uuid().hyphenated().encode_lower(&mut text)).ok()
        };
        Self(
            sent.or_else(generate)
                .unwrap_or_else(|| HeaderValue::from_static("unknown")),
        )
    }

    /// The request id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }
}

impl<S: Send + Sync> FromRequestParts<S> for RequestId {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Problem> {
        let id = parts.extensions.get::<Self>().cloned();
        id.ok_or_else(|| Problem::internal("request_id_unknown"))
    }
}

/// Marks a response as relayed from another server, so that its refusal is not attributed to this listener.
#[derive(Debug, Clone, Copy)]
pub struct FromUpstream;

/// The outermost layer of one listener.
pub(crate) struct Edge {
    listener: ListenerKind,
    clock: Clock,
    audit: Audit,
    meters: Meters,
    generation_seconds: std::sync::OnceLock<metrics::Histogram>,
}

tokio::task_local! {
    static IS_AUDITED: Cell<bool>;
}

/// Marks the current request for the audit log, for cases that its path does not show.
pub fn audit_this() {
    let _no_request = IS_AUDITED.try_with(|is_audited| is_audited.set(true));
}

/// Whether the current request goes to the audit log even if it succeeds.
pub(crate) fn is_audited() -> bool {
    IS_AUDITED.try_with(Cell::get).unwrap_or(false)
}

impl Edge {
    pub(crate) fn new(listener: ListenerKind, clock: Clock, audit: Audit) -> Self {
        Self {
            listener,
            clock,
            audit,
            meters: Meters::default(),
            generation_seconds: std::sync::OnceLock::new(),
        }
    }

    /// Assigns a request its id, passes it on, and logs and counts its response.
    pub(crate) async fn handle<F: Future<Output = Response>>(
        &self,
        mut request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        let stopwatch = self.clock.stopwatch();
        let id = RequestId::of(request.headers(), &self.clock);
        let trace = trace::Trace::of(request.headers());
        let shape = Shape::of(request.uri().path());
        let is_anthropic = request.uri().path().starts_with("/v1/messages");
        let language = language::preferred(request.headers());
        // The route's pattern: a bounded set, unlike paths.
        let matched = request.extensions().get::<MatchedPath>().cloned();
        let route = matched.as_ref().map_or("unmatched", MatchedPath::as_str);
        let method = method_name(request.method());
        let is_audited = self
            .listener
            .is_audited(request.method(), request.uri().path());
        request.extensions_mut().insert(id.clone());
        let peer = request.extensions().get::<Peer>().map(|peer| peer.0);
        // At the highest level, so that a line has the ids whatever `log.level` is.
        let new_span = || {
            tracing::error_span!(
                "request", door = self.listener.name(), method, route = %route, request_id = id.as_str(),
                trace_id = trace.id(), peer = peer.map(tracing::field::display),
            )
        };
        // A span is a tenth of what an entry request costs, and such a request logs nothing unless it fails.
        let is_debugged = LevelFilter::current() >= LevelFilter::DEBUG;
        let span = (is_debugged || route != ENTRY_ROUTE).then(new_span);
        let pending = PendingRequest::new(|| span.clone().unwrap_or_else(new_span), stopwatch);

        let exported = trace.span(|| format!("{method} {route}"));
        let exported = exported.map(RequestSpan::new);
        let future = pin!(next(request));
        let origin = trace.origin(&id, exported.is_some());
        let future =
            ultrakv_cluster::trace::within(origin, RequestSpan::scope(exported.clone(), future));
        let future = IS_AUDITED.scope(Cell::new(is_audited), async {
            (future.await, IS_AUDITED.with(Cell::get))
        });
        let (response, is_audited) = future
            .instrument(span.clone().unwrap_or_else(Span::none))
            .await;

        let status = response.status();
        if is_audited || is_refusal(&response) {
            let about = AuditedRequest {
                listener: self.listener,
                method,
                route,
                id: &id,
                trace,
                at_unix_ms: self.clock.unix().0,
            };
            self.audit.write(&about.record(&response));
        }
        let mut response = render_errors(response, shape, language, &id);
        if is_anthropic {
            render_for_anthropic(&mut response);
        }
        let elapsed = stopwatch.elapsed();
        pending.log_response(&response, elapsed);
        self.meters
            .record(self.listener, route, method, status, elapsed);
        self.time_generation(route, elapsed);
        response.headers_mut().insert(REQUEST_ID, id.0);
        with_spans(response, span, exported)
    }

    fn time_generation(&self, route: &str, elapsed: Duration) {
        if GENERATING_ROUTES.contains(&route) {
            let seconds = || metrics::histogram!("kv_cache_request_duration_seconds");
            self.generation_seconds.get_or_init(seconds).record(elapsed);
        }
    }
}

/// Moves a request's spans into its body, if that is a stream or the request is traced.
fn with_spans(response: Response, span: Option<Span>, exported: Option<RequestSpan>) -> Response {
    if let Some(exported) = &exported {
        exported.set_status(response.status());
    } else if response.body().size_hint().exact().is_some() {
        return response;
    }
    let span = span.unwrap_or_else(Span::none);
    response.map(|body| {
        Body::new(TracedBody {
            body,
            span,
            exported,
        })
    })
}

fn render_for_anthropic(response: &mut Response) {
    if let Some(problem) = response.extensions().get::<Problem>() {
        *response.body_mut() = problem.anthropic_body().to_string().into();
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
}

/// The request that an audit record describes.
struct AuditedRequest<'r> {
    listener: ListenerKind,
    method: &'static str,
    route: &'r str,
    id: &'r RequestId,
    trace: trace::Trace,
    at_unix_ms: u64,
}

impl<'r> AuditedRequest<'r> {
    /// Builds the audit record, using the extensions that inner layers added to the response.
    fn record(&self, response: &'r Response) -> Record<'r> {
        let status = response.status();
        let found = response.extensions();
        let caller = found.get::<Caller>();
        let address = found.get::<ClientAddress>();
        Record {
            at_unix_ms: self.at_unix_ms,
            outcome: match status {
                _ if is_refusal(response) => "refused",
                status if status.is_client_error() || status.is_server_error() => "failed",
                _ => "allowed",
            },
            code: found.get::<Problem>().map(Problem::code),
            who: caller.map(|caller| caller.identity.as_str()),
            service: caller.map(|caller| caller.service.as_str()),
            from: address.map(|ClientAddress(address)| address.to_string()),
            door: self.listener.name(),
            method: self.method,
            route: self.route,
            status: status.as_u16(),
            request_id: self.id.as_str(),
            trace_id: Some(self.trace.id()),
            result: found.get(),
        }
    }
}

/// Whether this listener refused the request for lack of authentication or authorization.
fn is_refusal(response: &Response) -> bool {
    let is_ours = response.extensions().get::<FromUpstream>().is_none();
    is_ours && matches!(response.status().as_u16(), 401 | 403 | 421)
}

/// Builds the response to a panic in a handler. The panic hook has already logged the panic.
#[expect(
    clippy::needless_pass_by_value,
    reason = "it takes what `catch_unwind` returns"
)]
pub fn panicked(cause: Box<dyn std::any::Any + Send + 'static>) -> Response {
    let message = cause.downcast_ref::<&str>().copied();
    let message = message.or_else(|| cause.downcast_ref::<String>().map(String::as_str));
    tracing::error!(
        code = "panic",
        panic = message.unwrap_or("non-string payload"),
        "a handler panicked"
    );
    Problem::internal("panic").render(Shape::Problem, None)
}

/// The problem for an unknown path, with a hint at the most similar route.
pub(crate) fn no_such_route(path: &str, routes: &[String]) -> Problem {
    let problem = Problem::not_found("route_unknown", "there is no such route on this listener");
    let nearest = routes
        .iter()
        .map(|route| (strsim::jaro_winkler(route, path), route))
        .filter(|(likeness, _)| *likeness >= 0.88)
        .max_by(|(left, _), (right, _)| left.total_cmp(right));
    match nearest {
        Some((_, route)) => problem.hint(format!("did you mean {route}? /docs lists the routes")),
        None => problem.hint("see /docs for the routes of this listener"),
    }
}

/// The problem for a method that the route does not support. axum adds the `allow` header.
pub(crate) async fn no_such_method() -> Problem {
    Problem::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        "the route does not support this method",
    )
}

/// Renders a failure in the error format of its path and in the caller's language. Rejections from axum itself also become problems.
fn render_errors(
    mut response: Response,
    shape: Shape,
    language: Language,
    id: &RequestId,
) -> Response {
    if let Some(problem) = response.extensions_mut().remove::<Problem>() {
        let mut rendered = problem.said_in(language).render(shape, Some(id.as_str()));
        // Keep the headers that inner layers added, such as `allow`.
        for (name, value) in response.headers() {
            if *name != header::CONTENT_LENGTH && *name != header::CONTENT_TYPE {
                rendered.headers_mut().insert(name.clone(), value.clone());
            }
        }
        return rendered;
    }
    let status = response.status();
    let is_ours =
        response.headers().contains_key(header::CONTENT_TYPE) && !is_plain_text(&response);
    if (status.is_client_error() || status.is_server_error()) && !is_ours {
        let detail = status.canonical_reason().unwrap_or("the request failed");
        return Problem::new(status, "request_refused", detail).render(shape, Some(id.as_str()));
    }
    response
}

fn is_plain_text(response: &Response) -> bool {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"))
}

/// The method when it is one of HTTP's own: a bounded set, unlike what clients may send.
fn method_name(method: &axum::http::Method) -> &'static str {
    const KNOWN: [&str; 7] = ["GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH"];
    KNOWN
        .into_iter()
        .find(|known| *known == method.as_str())
        .unwrap_or("OTHER")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_id_is_kept_and_an_odd_one_replaced() {
        let check = |sent: &'static str, kept: bool| {
            let headers = HeaderMap::from_iter([(REQUEST_ID, HeaderValue::from_static(sent))]);
            assert_eq!(
                RequestId::of(&headers, &Clock::manual()).as_str() == sent,
                kept,
                "{sent}"
            );
        };
        check("7d9f0f4e-1", true);
        check("trace:abc/1.2_3", true);
        check("", false);
        check("two words", false);
        check("<script>", false);
        assert_eq!(
            RequestId::of(&HeaderMap::new(), &Clock::manual())
                .as_str()
                .len(),
            36
        );
    }

    #[test]
    fn mistyped_route_gets_the_nearest_route_as_a_hint() {
        let routes = ["/v1/kv/exists", "/v1/models", "/health"].map(str::to_owned);
        let hint = |path: &str| no_such_route(path, &routes).body(None).hint;
        assert!(hint("/v1/kv/exist").contains("/v1/kv/exists"));
        assert!(hint("/helth").contains("/health"));
        assert!(!hint("/wp-login.php").contains("did you mean"));
    }
}
