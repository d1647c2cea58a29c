//! Per-listener limits on concurrent requests, body size and request time.
//!
//! The layer counts requests in progress, rejects bodies whose declared length is too large, ends requests at the listener's or
//! the caller's timeout, and passes the body limits to the extractors. Rate limits are in `rate`, which runs after
//! authentication.

pub mod quota;
pub mod rate;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_base::{to_u64, to_usize};

use crate::auth::ListenerKind;
use crate::problem::Problem;

/// The largest `next_use_ms` of a request, its hint of when the conversation will continue: ten minutes.
pub const NEXT_USE_MS_MAX: u32 = 600_000;

/// The longest that a request to the backup routes may take.
pub const BACKUP_TIME_MAX: Duration = Duration::from_hours(24);

/// A listener's memory budget for request bodies, as a multiple of the largest body.
const BODIES_IN_MEMORY: u64 = 16;

/// File descriptors reserved for everything except connections of the main listener: other listeners, arenas and files.
const DESCRIPTORS_KEPT: usize = 512;
/// A number of connections that most nodes never reach. A lower limit on open files causes a warning.
const CONNECTIONS_AMPLE: usize = 2_048;

/// The unit of body memory. Permit counts are 32-bit, so one KiB per permit covers 4 TiB.
const BODY_UNIT_BYTES: usize = 1_024;

/// How long the rest of a refused body is drained, so that its sender can read the refusal.
const DISCARD_TIME: Duration = Duration::from_secs(2);

/// The grace period after a request's deadline before this layer times it out. Handlers know the deadline and return more specific
/// errors.
const HANDLER_GRACE: Duration = Duration::from_millis(100);

/// The header with the caller's timeout, in seconds. It can shorten the listener's timeout but not extend it.
pub const REQUEST_TIMEOUT: HeaderName = HeaderName::from_static("x-request-timeout");

/// The limits of one listener.
#[derive(Debug, Clone)]
pub struct Limits {
    listener: ListenerKind,
    clock: Clock,
    request_timeout: Duration,
    body_bytes_max: u64,
    upload_bytes_max: u64,
    requests: Arc<Semaphore>,
    requests_max: usize,
    body_memory: Arc<Semaphore>,
}

/// The limits on one request's body, stored in the request for the extractor that reads it.
#[derive(Debug, Clone)]
pub(crate) struct BodyGate {
    /// The maximum size of the body.
    pub(crate) bytes_max: u64,
    is_upload: bool,
    memory: Arc<Semaphore>,
    /// Memory of the parsed body, held until the response has been sent.
    parsed: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// Memory reserved for a body; released on drop.
#[derive(Debug)]
pub(crate) struct BodyReservation {
    gate: BodyGate,
    permit: Option<OwnedSemaphorePermit>,
    units_held: usize,
}

/// The deadline for the response, computed once when the request's head arrives.
#[derive(Debug, Clone, Copy)]
pub struct ResponseDeadline(pub Deadline);

impl<S: Send + Sync> FromRequestParts<S> for ResponseDeadline {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Problem> {
        let deadline = parts.extensions.get::<Deadline>().copied();
        deadline
            .map(Self)
            .ok_or_else(|| Problem::internal("deadline_unknown"))
    }
}

impl Limits {
    /// Builds a listener's limits from the settings.
    #[must_use]
    pub fn new(
        listener: ListenerKind,
        clock: Clock,
        settings: &ultrakv_config::LimitSettings,
    ) -> Self {
        let requests_max = to_usize(settings.requests_concurrent_max);
        let pool_bytes = to_u64(ultrakv_actors::buffer_limit::pool_bytes(usize::MAX));
        let bodies = (pool_bytes / settings.body_bytes_max.max(1)).clamp(2, BODIES_IN_MEMORY);
        let memory = settings.body_bytes_max.saturating_mul(bodies);
        let memory = if listener == ListenerKind::Http {
            memory.max(settings.upload_bytes_max)
        } else {
            memory
        };
        let units = to_usize(memory) / BODY_UNIT_BYTES;
        Self {
            listener,
            clock,
            request_timeout: settings.request_timeout,
            body_bytes_max: settings.body_bytes_max,
            upload_bytes_max: settings.upload_bytes_max,
            requests: Arc::new(Semaphore::new(requests_max.min(Semaphore::MAX_PERMITS))),
            requests_max,
            body_memory: Arc::new(Semaphore::new(units.clamp(1, Semaphore::MAX_PERMITS))),
        }
    }

    /// Takes the memory for request bodies from the budget of another listener.
    #[must_use]
    pub fn sharing_memory_with(mut self, other: &Self) -> Self {
        self.body_memory = Arc::clone(&other.body_memory);
        self
    }

    /// Takes a permit for one more request in progress on the listener.
    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.requests).try_acquire_owned().map_err(|_| {
            let most = self.requests_max;
            Problem::busy(format!(
                "the listener is at its limit of {most} concurrent requests"
            ))
        })
    }

    /// The number of requests in progress on the listener.
    #[must_use]
    pub fn requests_in_progress(&self) -> usize {
        self.requests_max
            .saturating_sub(self.requests.available_permits())
    }
}

/// Returns a listener's effective connection limit: the configured one, reduced if the process would otherwise run out of file
/// descriptors.
#[must_use]
pub fn connections_max(listener: ListenerKind, requested: u32) -> usize {
    let requested = to_usize(requested);
    let Some(descriptors) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current
    else {
        return requested;
    };
    let descriptors = to_usize(descriptors);
    let possible = descriptors.saturating_sub(DESCRIPTORS_KEPT).max(1);
    // The limit is the process's, so one listener reports it.
    if possible < requested && matches!(listener, ListenerKind::Http) {
        let door = listener.name();
        if possible >= CONNECTIONS_AMPLE {
            tracing::info!(
                door,
                asked = requested,
                possible,
                "the open file limit bounds the connections"
            );
        } else {
            tracing::warn!(
                code = "file_limit_low",
                door,
                asked = requested,
                possible,
                "connection limit reduced: raise the open file limit"
            );
        }
    }
    requested.min(possible)
}

impl Limits {
    /// Passes a request on, within the limits on concurrency, body size and time.
    pub(crate) async fn handle<F: Future<Output = Response>>(
        &self,
        request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        let permit = if self.listener.is_public(request.uri().path()) {
            None
        } else {
            match self.enter() {
                Ok(permit) => Some(permit),
                Err(problem) => return problem.into_response(),
            }
        };
        // Uploads are checked by their routes, which know the limit on blocks too.
        let is_upload =
            self.listener == ListenerKind::Http && is_upload(request.method(), request.uri());
        // Archives are streamed to and from files, so neither their size nor the listener's timeout applies.
        let is_backup = self.listener == ListenerKind::Admin
            && is_backup(request.method(), request.uri().path());
        if !is_upload
            && !is_backup
            && declared_length(request.headers()).is_some_and(|length| length > self.body_bytes_max)
        {
            discard(request.into_body());
            return body_too_large(self.body_bytes_max).into_response();
        }
        let wanted = match requested_timeout(request.headers()) {
            Ok(wanted) => wanted,
            Err(problem) => {
                discard(request.into_body());
                return problem.into_response();
            }
        };
        let within = self.request_timeout;
        let (mut parts, body) = request.into_parts();
        let deadline = parts.extensions.get::<Deadline>().copied();
        let deadline = match deadline {
            _ if is_backup => self.clock.deadline(BACKUP_TIME_MAX),
            Some(deadline) => deadline,
            None => self.clock.deadline(within),
        };
        let deadline = wanted.map_or(deadline, |wanted| deadline.min(self.clock.deadline(wanted)));
        let gate = BodyGate {
            bytes_max: if is_upload {
                self.upload_bytes_max
            } else {
                self.body_bytes_max
            },
            is_upload,
            memory: Arc::clone(&self.body_memory),
            parsed: Arc::default(),
        };
        parts.extensions.insert(deadline);
        parts.extensions.insert(gate.clone());
        let received = Arc::new(AtomicBool::new(body.is_end_stream()));
        let is_received = Arc::clone(&received);
        let body = observed(body, move |_, has_ended| {
            is_received.fetch_or(has_ended, Ordering::Release);
        });
        let future = pin!(next(Request::from_parts(parts, body)));

        let left = self.clock.remaining(deadline) + HANDLER_GRACE;
        let response = match tokio::time::timeout(left, future).await {
            Ok(response) => response,
            Err(_) if received.load(Ordering::Acquire) => Problem::deadline().into_response(),
            Err(_) => body_too_slow().into_response(),
        };
        // The body holds the permit and the memory until it is sent.
        response.map(|body| {
            observed(body, move |_, _| {
                let _held = (&permit, &gate);
            })
        })
    }
}

/// Whether a request starts a backup operation.
pub(crate) fn is_backup(method: &Method, path: &str) -> bool {
    method == Method::POST && path.starts_with("/v1/backups")
}

/// Whether a request stores blocks.
fn is_upload(method: &Method, uri: &axum::http::Uri) -> bool {
    let path = uri.path();
    let query = uri.query().unwrap_or_default();
    let has_parts =
        || path.starts_with("/v1/kv/entries/") && query.split('&').any(|it| it == "parts=true");
    method == Method::PUT && (path.starts_with("/v1/kv/blocks/") || has_parts())
        || method == Method::POST && path == "/v1/kv/put"
}

impl BodyGate {
    /// Checks a request body's length against the size limit, and fails with 413 if it is larger.
    pub(crate) fn check(&self, bytes: u64) -> Result<(), Problem> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let problem = body_too_large(self.bytes_max);
        if self.is_upload {
            return Err(problem.hint("send a smaller body, or raise limits.upload_bytes_max"));
        }
        Err(problem)
    }

    /// Creates an empty memory reservation for a body that is about to be read.
    pub(crate) const fn reservation(self) -> BodyReservation {
        BodyReservation {
            gate: self,
            permit: None,
            units_held: 0,
        }
    }
}

impl BodyReservation {
    /// Grows the reservation to `bytes`.
    ///
    /// # Errors
    /// 413 beyond the body's size limit, 429 if the listener's memory for bodies is used up.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), Problem> {
        self.gate.check(to_u64(bytes))?;
        self.reserve(bytes)
    }

    /// Grows the reservation by the size of the parsed body, and keeps it until the response has been sent.
    ///
    /// # Errors
    /// 429 when the memory for bodies is used up.
    pub(crate) fn keep_for_parsed(mut self, parsed_bytes: usize) -> Result<(), Problem> {
        // Every body within the limit must fit into an idle budget.
        let bytes_max = self.gate.bytes_max.saturating_mul(BODIES_IN_MEMORY / 2);
        let parsed_bytes = parsed_bytes.min(to_usize(bytes_max));
        self.reserve(self.units_held * BODY_UNIT_BYTES + parsed_bytes)?;
        *self.gate.parsed.lock() = self.permit.take();
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Problem> {
        let missing = bytes
            .div_ceil(BODY_UNIT_BYTES)
            .saturating_sub(self.units_held);
        if missing == 0 {
            return Ok(());
        }
        let permits = u32::try_from(missing).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.gate.memory).try_acquire_many_owned(permits) else {
            return Err(Problem::busy("the memory for request bodies is exhausted"));
        };
        match &mut self.permit {
            Some(permit) => permit.merge(more),
            none => *none = Some(more),
        }
        self.units_held += missing;
        Ok(())
    }
}

/// Drains the rest of a refused body for a short time. Closing a connection with unread bytes resets it, and the reset could
/// overtake the response.
pub fn discard(body: Body) {
    let mut rest = body.into_data_stream();
    let drained = async move { while let Some(Ok(_)) = rest.next().await {} };
    // This task ends with the connection, since the body ends then.
    drop(tokio::spawn(tokio::time::timeout(DISCARD_TIME, drained)));
}

/// The 413 problem, which states the limit.
pub(crate) fn body_too_large(bytes_max: u64) -> Problem {
    let detail = format!("the body is larger than {bytes_max} bytes");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", detail)
        .hint("send a smaller body, or raise limits.body_bytes_max")
        .header(header::CONNECTION, HeaderValue::from_static("close"))
}

/// The 408 problem for a body that did not arrive in time.
#[must_use]
pub fn body_too_slow() -> Problem {
    Problem::new(
        StatusCode::REQUEST_TIMEOUT,
        "body_too_slow",
        "the body did not arrive in time",
    )
    .hint("send the body faster, or raise x-request-timeout or limits.request_timeout")
    .header(header::CONNECTION, HeaderValue::from_static("close"))
}

/// Parses the caller's timeout header, if there is one.
///
/// # Errors
/// 400 for an invalid value. Ignoring it would make the caller wait longer than it expects.
fn requested_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Problem> {
    let mut sent = headers.get_all(REQUEST_TIMEOUT).iter();
    let Some(first) = sent.next() else {
        return Ok(None);
    };
    let text = first.to_str().ok().filter(|_| sent.next().is_none());
    let seconds = text.and_then(|text| text.trim().parse::<f64>().ok());
    let within = seconds
        .filter(|seconds| *seconds > 0.0)
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    within.map(Some).ok_or_else(|| {
        let detail = format!("{REQUEST_TIMEOUT} is not a single positive number of seconds");
        Problem::bad_request("timeout_invalid", detail)
            .hint("send seconds without a unit, such as 2.5")
            .param(REQUEST_TIMEOUT.as_str())
    })
}

/// The request's `content-length`.
fn declared_length(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Wraps a body. After each poll, `observer` gets the number of bytes that passed and whether the body has ended.
fn observed(body: Body, observer: impl Fn(usize, bool) + Send + Unpin + 'static) -> Body {
    Body::new(ObservedBody { body, observer })
}

struct ObservedBody<F> {
    body: Body,
    observer: F,
}

impl<F: Fn(usize, bool) + Unpin> HttpBody for ObservedBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let bytes = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        let has_ended = matches!(polled, Poll::Ready(None)) || self.body.is_end_stream();
        (self.observer)(bytes, has_ended);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(bytes_max: u64, units: usize) -> BodyGate {
        BodyGate {
            bytes_max,
            is_upload: false,
            memory: Arc::new(Semaphore::new(units)),
            parsed: Arc::default(),
        }
    }

    #[test]
    fn timeout_header_is_parsed_as_seconds() {
        let read = |sent: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for text in sent {
                headers.append(REQUEST_TIMEOUT, HeaderValue::from_static(text));
            }
            requested_timeout(&headers).map_err(|problem| problem.code())
        };
        assert_eq!(read(&[]), Ok(None));
        assert_eq!(read(&["2.5"]), Ok(Some(Duration::from_millis(2_500))));
        assert_eq!(read(&[" 30 "]), Ok(Some(Duration::from_secs(30))));
        for wrong in ["", "0", "-1", "soon", "5s", "NaN", "inf", "1e99"] {
            assert_eq!(read(&[wrong]), Err("timeout_invalid"), "{wrong}");
        }
        assert_eq!(read(&["5", "5"]), Err("timeout_invalid"));
    }

    #[test]
    fn body_has_its_own_limit_and_shares_the_listeners_memory() {
        let gate = gate(4_096, 4);
        let mut first = gate.clone().reservation();
        assert!(first.grow_to(1).is_ok());
        assert!(first.grow_to(3_000).is_ok(), "three units of four");
        assert_eq!(
            first.grow_to(4_097).expect_err("too large").code(),
            "body_too_large"
        );
        let mut second = gate.clone().reservation();
        assert!(second.grow_to(1_024).is_ok(), "the last unit");
        assert_eq!(second.grow_to(1_025).expect_err("no memory").code(), "busy");
        drop(first);
        assert!(
            second.grow_to(4_096).is_ok(),
            "the first body gave its room back"
        );
        drop(second);
        assert_eq!(gate.memory.available_permits(), 4);
    }
}
