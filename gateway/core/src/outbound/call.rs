//! An outbound request with its deadline, and its streamed response.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use bytes::{Bytes, BytesMut};
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::to_u64;

use super::direct;
use super::error::OutboundError;
use super::sign::Secrets;
use super::target::Target;

/// A request to an outbound target.
#[derive(Debug, Clone)]
pub struct Call {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) repeatable: bool,
    /// The message id, if the call is a signed message.
    pub(super) message: Option<String>,
    /// Secrets that sign the message instead of the target's.
    pub(super) secrets: Option<Secrets>,
    pub(super) deadline: Deadline,
    pub(super) policy: Policy,
}

/// How a call's timeouts and failures are treated.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Policy {
    pub(super) is_patient: bool,
    pub(super) is_relayed: bool,
}

impl Call {
    /// Creates a call to a path below the target's URL, optionally with a query. It may be retried if its method is idempotent.
    #[must_use]
    pub fn new(method: Method, path: impl Into<String>, deadline: Deadline) -> Self {
        Self {
            repeatable: method.is_idempotent(),
            method,
            path: path.into(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
            message: None,
            secrets: None,
            policy: Policy::default(),
            deadline,
        }
    }

    /// Sets the body of the outbound request.
    #[must_use]
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Sets a JSON body. A value that cannot be serialized gives an empty body, which the target will refuse.
    #[must_use]
    pub fn json(self, value: &impl Serialize) -> Self {
        let body = serde_json::to_vec(value).unwrap_or_default();
        let json = HeaderValue::from_static("application/json");
        self.header(header::CONTENT_TYPE, json).body(body)
    }

    /// Sets a header of the outbound request.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Adds headers to the outbound request.
    #[must_use]
    pub fn headers(mut self, headers: HeaderMap) -> Self {
        self.headers.extend(headers);
        self
    }

    /// Marks the call as a message with this id. Each attempt is signed if the target has a shared secret.
    #[must_use]
    pub fn message(mut self, id: impl Into<String>) -> Self {
        self.message = Some(id.into());
        self
    }

    /// Signs the message with these secrets instead of the target's.
    #[must_use]
    pub fn signed_with(mut self, secrets: Secrets) -> Self {
        self.secrets = Some(secrets);
        self
    }

    /// Sets whether the call may be retried, regardless of its method.
    #[must_use]
    pub const fn repeatable(mut self, repeatable: bool) -> Self {
        self.repeatable = repeatable;
        self
    }

    /// Sets whether the call may wait longer than the target's `timeout`. The deadline still applies.
    #[must_use]
    pub const fn patient(mut self, is_patient: bool) -> Self {
        self.policy.is_patient = is_patient;
        self
    }

    /// Marks a call whose caller limits its time, its size and the number of such calls, and decides whether the server is healthy.
    /// Of the target's limits, only the timeout for connecting applies.
    #[must_use]
    pub const fn relayed(mut self) -> Self {
        self.policy.is_relayed = true;
        self
    }
}

/// A target's response, with a streamed body. Dropping it ends the call.
#[derive(Debug)]
pub struct Reply {
    /// The HTTP status of the target's response.
    pub status: StatusCode,
    /// The headers of the target's response.
    pub headers: HeaderMap,
    pub(super) body: Body,
}

/// The state of a streamed response body.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) source: Source,
    pub(super) target: Target,
    pub(super) deadline: Deadline,
    pub(super) policy: Policy,
    /// The bytes left until the response body reaches its size limit.
    pub(super) left: u64,
    /// The call's concurrency permit.
    pub(super) _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(super) enum Source {
    Client(Box<reqwest::Response>),
    Direct(direct::Body),
}

impl Reply {
    /// The next piece of the body, or its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, OutboundError> {
        let Body {
            source,
            target,
            deadline,
            policy,
            left,
            ..
        } = &mut self.body;
        let piece = match source {
            Source::Client(response) => {
                Box::pin(target.within(*deadline, *policy, response.chunk())).await?
            }
            Source::Direct(body) => body
                .next()
                .await
                .map_err(|error| target.direct_error(&error, true))?,
        };
        let Some(piece) = piece else {
            return Ok(None);
        };
        let length = to_u64(piece.len());
        *left = left.checked_sub(length).ok_or_else(|| target.too_long())?;
        Ok(Some(piece))
    }

    /// Reads the whole body of the response.
    pub async fn whole(mut self) -> Result<Bytes, OutboundError> {
        let Some(first) = self.next().await? else {
            return Ok(Bytes::new());
        };
        let Some(second) = self.next().await? else {
            return Ok(first);
        };
        let mut whole = BytesMut::from(&*first);
        whole.extend_from_slice(&second);
        while let Some(piece) = self.next().await? {
            whole.extend_from_slice(&piece);
        }
        Ok(whole.freeze())
    }

    /// The response's `Retry-After`, if it is given in seconds.
    pub fn retry_after(&self) -> Option<Duration> {
        let seconds = self.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
        seconds.parse().ok().map(Duration::from_secs)
    }
}
