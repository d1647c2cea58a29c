//! Sends a call to a target, within its limits, and records the outcome.

use std::error::Error as _;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use tokio::time::Instant;
use ultrakv_actors::clock::Deadline;
use url::Url;

use super::{Inner, Target, calls_counter, with_causes};
use crate::outbound::breaker::Breaker;
use crate::outbound::call::{Body, Call, Policy, Reply, Source};
use crate::outbound::direct;
use crate::outbound::error::OutboundError;
use crate::outbound::path::is_plain;
use crate::outbound::resolver::Forbidden;

/// A timeout counts against the server only if the call waited at least the target's timeout divided by this. A shorter wait was
/// the caller's choice.
const TIMEOUT_SHARE_DIVISOR: u32 = 2;
/// The backoff before the first retry; it doubles with each.
const BACKOFF_MS_MIN: u64 = 50;
/// The longest backoff between retries. Longer outages are left to the circuit breaker.
const BACKOFF_MS_MAX: u64 = 2_000;
/// An idle connection that ends this soon after a request was being closed already, so the request is sent again on a new one.
const CLOSED_WITHIN: Duration = Duration::from_millis(250);

/// A response that has begun.
type Response = (StatusCode, HeaderMap, Source);

impl Target {
    /// Sends a call and retries it where that is safe: if it was never sent, or if it is repeatable and the server is unavailable
    /// or busy. The backoff is exponential, with jitter.
    ///
    /// # Errors
    /// [`OutboundError`] of the last attempt. A response of any status is not an error.
    pub async fn call(&self, call: &Call) -> Result<Reply, OutboundError> {
        let mut repeats = 0;
        loop {
            let outcome = self.call_once(call).await;
            let (again, retry_after) = match &outcome {
                Ok(reply) if is_transient(reply.status) => (call.repeatable, reply.retry_after()),
                Ok(_) => (false, None),
                Err(error) => (
                    error.is_unsent() || call.repeatable && error.is_passing(),
                    None,
                ),
            };
            if !again || repeats >= self.inner.retries || !self.is_available() {
                return outcome;
            }
            let pause = self.pause(repeats).max(retry_after.unwrap_or_default());
            let left = self.inner.clock.remaining(call.deadline);
            if pause > Duration::from_millis(BACKOFF_MS_MAX) || pause >= left {
                return outcome;
            }
            drop(outcome);
            repeats += 1;
            self.inner.repeats.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a call without retries, except on a connection that the server was closing.
    ///
    /// # Errors
    /// [`OutboundError`]. A response of any status is not an error.
    pub async fn call_once(&self, call: &Call) -> Result<Reply, OutboundError> {
        let inner = &self.inner;
        let is_direct =
            call.policy.is_relayed && self.endpoint.url.scheme() == "http" && is_plain(&call.path);
        let url = (!is_direct).then(|| self.url_of(&call.path)).transpose()?;
        let refused = |error| {
            inner.refused.fetch_add(1, Ordering::Relaxed);
            error
        };
        let (permits, bytes_max) = if call.policy.is_relayed {
            (&inner.relayed, u64::MAX)
        } else {
            (&inner.permits, inner.response_bytes_max)
        };
        let permit = Arc::clone(permits).try_acquire_owned();
        let target = || inner.name.clone();
        let permit = permit.map_err(|_| refused(OutboundError::Busy { target: target() }))?;
        if !call.policy.is_relayed {
            let admitted = self.breaker().lock().admit(inner.clock.now());
            admitted.map_err(|pause| {
                refused(OutboundError::Open {
                    target: target(),
                    pause,
                })
            })?;
        }
        let attempt = Attempt {
            target: self,
            policy: call.policy,
            ended: false,
        };
        inner.calls.fetch_add(1, Ordering::Relaxed);
        let response = match url {
            Some(url) => Box::pin(self.send(call, url)).await,
            None => self.send_directly(call).await,
        };
        let (status, headers, source) = attempt.end(response)?;
        Ok(Reply {
            status,
            headers,
            body: Body {
                source,
                target: self.clone(),
                deadline: call.deadline,
                policy: call.policy,
                left: bytes_max,
                _permit: permit,
            },
        })
    }

    fn headers_of(&self, call: &Call) -> HeaderMap {
        let inner = &self.inner;
        let mut headers = crate::edge::onward();
        headers.extend(call.headers.clone());
        if let Some(token) = &inner.token {
            // Replace a caller's token, since a server that gets two may use either.
            headers.insert(header::AUTHORIZATION, token.clone());
        }
        if let Some(id) = &call.message {
            let secrets = call.secrets.as_ref().unwrap_or(&inner.secrets);
            headers.extend(secrets.sign(id, inner.clock.unix().seconds(), &call.body));
        }
        headers
    }

    async fn send(&self, call: &Call, url: Url) -> Result<Response, OutboundError> {
        let mut request = reqwest::Request::new(call.method.clone(), url);
        *request.headers_mut() = self.headers_of(call);
        if !call.body.is_empty() {
            *request.body_mut() = Some(call.body.clone().into());
        }
        let clients = &self.endpoint.clients;
        let sent = async {
            if call.repeatable || call.policy.is_relayed {
                clients.send(request, CLOSED_WITHIN).await
            } else {
                clients.send_once(request).await
            }
        };
        let response = self.within(call.deadline, call.policy, sent).await?;
        Ok((
            response.status(),
            response.headers().clone(),
            Source::Client(Box::new(response)),
        ))
    }

    async fn send_directly(&self, call: &Call) -> Result<Response, OutboundError> {
        let inner = &self.inner;
        let endpoint = &self.endpoint;
        let headers = self.headers_of(call);
        let pool = &endpoint.pool;
        let head = endpoint.head(&call.method, &call.path, &headers, call.body.len());
        let connect = || Box::pin(endpoint.connect(&inner.networks, inner.timeout));
        let exchange = |stream| direct::exchange(stream, pool, &head, &call.body);
        let began = Instant::now();
        let (stream, is_reused) = match pool.take(began).await {
            Some(stream) => (stream, true),
            None => (
                connect()
                    .await
                    .map_err(|error| self.direct_error(&error, false))?,
                false,
            ),
        };
        let mut response = exchange(stream).await;
        // If the server cannot be reached now, the first error stands: this request may have ended it.
        if is_reused
            && response
                .as_ref()
                .is_err_and(|it| it.kind() != ErrorKind::InvalidData)
            && began.elapsed() < CLOSED_WITHIN
            && let Ok(stream) = connect().await
        {
            response = Box::pin(exchange(stream)).await;
        }
        let (status, headers, body) = response.map_err(|error| self.direct_error(&error, true))?;
        Ok((status, headers, Source::Direct(body)))
    }

    /// Records the failure of a direct connection.
    pub(in crate::outbound) fn direct_error(
        &self,
        error: &std::io::Error,
        is_connected: bool,
    ) -> OutboundError {
        let target = self.inner.name.clone();
        tracing::warn!(code = "outbound_call_failed", target_name = %target, reason = %error, "an outbound call failed");
        let error = match error.get_ref() {
            _ if is_connected => OutboundError::Broken { target },
            Some(cause) if cause.is::<Forbidden>() => OutboundError::Forbidden { target },
            _ => OutboundError::Unreachable { target },
        };
        self.failed(error.code(), false);
        error
    }

    /// Awaits a client operation until the timeout or the deadline, and records its failure.
    pub(in crate::outbound) async fn within<T>(
        &self,
        deadline: Deadline,
        policy: Policy,
        work: impl Future<Output = reqwest::Result<T>>,
    ) -> Result<T, OutboundError> {
        if policy.is_relayed {
            let done = work
                .await
                .map_err(|error| self.classify_error(&error.without_url()));
            return done.inspect_err(|error| self.failed(error.code(), false));
        }
        let left = self.inner.clock.remaining(deadline);
        let left = if policy.is_patient {
            left
        } else {
            left.min(self.inner.timeout)
        };
        let error = match tokio::time::timeout(left, work).await {
            Ok(Ok(done)) => return Ok(done),
            // The URL may contain a caller's data.
            Ok(Err(error)) => self.classify_error(&error.without_url()),
            Err(_elapsed) => {
                let target = self.inner.name.clone();
                if left < self.inner.timeout / TIMEOUT_SHARE_DIVISOR {
                    // Otherwise a caller with a short deadline, or a slow sender or reader, could open the circuit for all callers.
                    self.abandoned(policy);
                    return Err(OutboundError::Silent { target });
                }
                OutboundError::Silent { target }
            }
        };
        self.failed(error.code(), true);
        Err(error)
    }

    pub(in crate::outbound) fn too_long(&self) -> OutboundError {
        OutboundError::TooLong {
            target: self.inner.name.clone(),
            bytes_max: self.inner.response_bytes_max,
        }
    }

    /// Classifies the client's error. Its message, which may contain addresses, goes only to the log.
    fn classify_error(&self, error: &reqwest::Error) -> OutboundError {
        let target = self.inner.name.clone();
        tracing::warn!(code = "outbound_call_failed", target_name = %target, reason = %with_causes(error), "an outbound call failed");
        let mut cause = error.source();
        while let Some(inner) = cause {
            if inner.is::<Forbidden>() {
                return OutboundError::Forbidden { target };
            }
            cause = inner.source();
        }
        if error.is_connect() {
            OutboundError::Unreachable { target }
        } else if error.is_timeout() {
            OutboundError::Silent { target }
        } else {
            OutboundError::Broken { target }
        }
    }

    /// The backoff before a retry: exponential, with half of it random.
    fn pause(&self, repeats: u32) -> Duration {
        let whole = BACKOFF_MS_MIN
            .checked_shl(repeats)
            .map_or(BACKOFF_MS_MAX, |pause| pause.min(BACKOFF_MS_MAX));
        let jitter = self.inner.entropy.draw().map_or(0, u64::from_le_bytes);
        Duration::from_millis(whole / 2 + jitter % (whole / 2 + 1))
    }
}

/// A call that the breaker admitted. Its outcome is reported to the breaker even if it is dropped.
struct Attempt<'a> {
    target: &'a Target,
    policy: Policy,
    ended: bool,
}

impl Attempt<'_> {
    fn end(mut self, response: Result<Response, OutboundError>) -> Result<Response, OutboundError> {
        self.ended = true;
        let response = response?;
        let status = response.0;
        let is_counted = !self.policy.is_relayed;
        // A 501 for an unimplemented feature is no sign of an unhealthy server.
        if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
            self.target.failed("target_fault", is_counted);
        } else {
            let Inner {
                responses, name, ..
            } = &*self.target.inner;
            responses
                .get_or_init(|| calls_counter(name, "answered"))
                .increment(1);
            if is_counted {
                self.target.change(Breaker::succeeded);
            }
        }
        Ok(response)
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.target.abandoned(self.policy);
        }
    }
}

/// Whether a status indicates a transient failure.
fn is_transient(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 502 | 503 | 504)
}
