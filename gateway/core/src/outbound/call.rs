//! An outbound request with its deadline, and its streamed response.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use bytes::{Bytes, BytesMut};
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use ultrakv_actors::clock::Deadline;

use super::error::OutboundError;
use super::sign::Secrets;
use super::target::Target;

/// What is asked of a target.
#[derive(Debug, Clone)]
pub struct Call {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) repeatable: bool,
    /// The name of the message that it is, if it is one.
    pub(super) message: Option<String>,
    /// What the message is signed with in place of the target's secrets.
    pub(super) secrets: Option<Secrets>,
    pub(super) deadline: Deadline,
    pub(super) policy: Policy,
}

/// How a call's silence and failures are treated.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Policy {
    pub(super) is_patient: bool,
    pub(super) is_judged_by_caller: bool,
}

impl Call {
    /// A call of a path, maybe with a query, below the target's URL. It may be sent again when its method promises that this is
    /// harmless.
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

    /// With these bytes as its body.
    #[must_use]
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// With this value as its body, as JSON. A value that JSON cannot hold is an empty body, which the target will refuse.
    #[must_use]
    pub fn json(self, value: &impl Serialize) -> Self {
        let body = serde_json::to_vec(value).unwrap_or_default();
        let json = HeaderValue::from_static("application/json");
        self.header(header::CONTENT_TYPE, json).body(body)
    }

    /// With this header.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// With these headers besides.
    #[must_use]
    pub fn headers(mut self, headers: HeaderMap) -> Self {
        self.headers.extend(headers);
        self
    }

    /// As a message of this name: signed, each time that it is sent, where the target shares a secret with us.
    #[must_use]
    pub fn message(mut self, id: impl Into<String>) -> Self {
        self.message = Some(id.into());
        self
    }

    /// Signed with this, as a message, and not with what the target shares with us.
    #[must_use]
    pub fn signed_with(mut self, secrets: Secrets) -> Self {
        self.secrets = Some(secrets);
        self
    }

    /// Sent again or not, whatever its method promises.
    #[must_use]
    pub const fn repeatable(mut self, repeatable: bool) -> Self {
        self.repeatable = repeatable;
        self
    }

    /// Whether the target may be silent for longer than its `timeout`. The deadline still applies.
    #[must_use]
    pub const fn patient(mut self, is_patient: bool) -> Self {
        self.policy.is_patient = is_patient;
        self
    }

    /// For calls that can fail because of their content: of their outcomes, only a failed connection counts for the circuit
    /// breaker, and the caller reports the rest with [`Target::judge`]. Such a call needs a closed circuit.
    #[must_use]
    pub const fn judged_by_caller(mut self) -> Self {
        self.policy.is_judged_by_caller = true;
        self
    }
}

/// What a target answered: the head at once, the body as it comes. Dropping it ends the call.
#[derive(Debug)]
pub struct Reply {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    pub(super) body: Body,
}

/// The body on its way.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) response: reqwest::Response,
    pub(super) target: Target,
    pub(super) deadline: Deadline,
    pub(super) policy: Policy,
    /// Bytes that may still come.
    pub(super) left: u64,
    /// The call's place among those at the same time.
    pub(super) _place: OwnedSemaphorePermit,
}

impl Reply {
    /// The next piece of the body, or its end.
    ///
    /// # Errors
    /// [`OutboundError::Silent`], [`OutboundError::Broken`], [`OutboundError::TooLong`].
    pub async fn next(&mut self) -> Result<Option<Bytes>, OutboundError> {
        let Body {
            response,
            target,
            deadline,
            policy,
            left,
            ..
        } = &mut self.body;
        let piece = target.within(*deadline, *policy, response.chunk()).await?;
        let Some(piece) = piece else {
            return Ok(None);
        };
        let length = u64::try_from(piece.len()).unwrap_or(u64::MAX);
        *left = left.checked_sub(length).ok_or_else(|| target.too_long())?;
        Ok(Some(piece))
    }

    /// The whole body.
    ///
    /// # Errors
    /// As [`Self::next`].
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

    /// How long the target asks to be left alone, where it says so in seconds.
    pub fn retry_after(&self) -> Option<Duration> {
        let seconds = self.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
        seconds.parse().ok().map(Duration::from_secs)
    }
}
