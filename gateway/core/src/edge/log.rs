//! Logs each request that fails, with its error code. An error's detail is not logged, since it may repeat what the client sent.

use std::sync::LazyLock;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use ultrakv_actors::clock::{Clock, Stopwatch};

use super::FromUpstream;
use crate::log_limit::LogLimit;
use crate::problem::Problem;

/// The codes that are ordinary results of a cache, and no failures.
const ORDINARY_CODES: [&str; 3] = ["block_missing", "entry_missing", "entry_conflict"];

/// Limits the lines for failures that are the clients' own. Like the log, it belongs to the process.
static CLIENT_ERRORS: LazyLock<(LogLimit, Clock)> =
    LazyLock::new(|| (LogLimit::default(), Clock::machine()));

/// Logs a failure that its response's status does not show: an error event of a stream, or an item of a batch.
/// It must be called within the request's span.
pub fn log_partial_failure(problem: &Problem) {
    let code = problem.code();
    if problem.status().is_server_error() {
        tracing::warn!(code, "request failed in part");
    } else if admits_client_error() {
        tracing::info!(code, "request refused in part");
    }
}

fn admits_client_error() -> bool {
    let (limit, clock) = &*CLIENT_ERRORS;
    let is_admitted = limit.try_admit(clock.unix().0);
    if !is_admitted {
        metrics::counter!("ultrakv_log_lines_omitted_total").increment(1);
    }
    is_admitted
}

/// A request in progress. It is logged as abandoned if it is dropped without a response.
pub(super) struct PendingRequest<F: Fn() -> tracing::Span> {
    /// Returns the request's span. Some requests get one only for a line.
    span: F,
    stopwatch: Stopwatch,
    has_response: bool,
}

impl<F: Fn() -> tracing::Span> PendingRequest<F> {
    pub(super) const fn new(span: F, stopwatch: Stopwatch) -> Self {
        Self {
            span,
            stopwatch,
            has_response: false,
        }
    }

    /// Logs the response: a failure at any level up to `info`, and a success at `debug`.
    pub(super) fn log_response(mut self, response: &Response, elapsed: Duration) {
        self.has_response = true;
        let status = response.status().as_u16();
        let elapsed_ms = milliseconds(elapsed);
        let code = error_code(response).filter(|code| !ORDINARY_CODES.contains(code));
        if response.status().is_server_error() {
            let _entered = (self.span)().entered();
            tracing::warn!(status, code, elapsed_ms, "request failed");
        } else if code.is_some() && admits_client_error() {
            let _entered = (self.span)().entered();
            tracing::info!(status, code, elapsed_ms, "request refused");
        } else if tracing::enabled!(tracing::Level::DEBUG) {
            let _entered = (self.span)().entered();
            tracing::debug!(status, code, elapsed_ms, "request answered");
        }
    }
}

impl<F: Fn() -> tracing::Span> Drop for PendingRequest<F> {
    fn drop(&mut self) {
        if !self.has_response && admits_client_error() {
            let _entered = (self.span)().entered();
            let elapsed_ms = milliseconds(self.stopwatch.elapsed());
            tracing::info!(
                code = "request_abandoned",
                elapsed_ms,
                "the connection closed before the response"
            );
        }
    }
}

fn error_code(response: &Response) -> Option<&'static str> {
    if response.status() < StatusCode::BAD_REQUEST {
        return None;
    }
    let extensions = response.extensions();
    Some(match extensions.get::<Problem>() {
        Some(problem) => problem.code(),
        None if extensions.get::<FromUpstream>().is_some() => "upstream_error",
        None => "request_refused",
    })
}

fn milliseconds(elapsed: Duration) -> f64 {
    f64::from(u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX)) / 1_000.0
}
