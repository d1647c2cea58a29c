//! One request to one model server, and the probe that tells a failing server from a failing request.

use axum::http::{HeaderValue, Method, header};
use bytes::Bytes;
use serde_json::Value;
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::outbound::{Call, Circuit, OutboundError, Target};

use super::chunks::{choices, chunks_of};
use super::progress::{Diverged, Progress};
use super::wire::{Reader, Rejection, object};

/// How long a healthy server takes at most to list its models.
const PROBE_TIME: std::time::Duration = std::time::Duration::from_secs(2);

/// Why a server gave no response.
pub(super) enum AttemptError {
    /// The request was not sent.
    Unsent,
    /// The server hangs.
    Silent,
    /// The response broke off, or is not in `OpenAI`'s protocol.
    Broken,
    Rejected(Rejection),
    /// No server can complete the response.
    Lost,
}

impl From<OutboundError> for AttemptError {
    fn from(error: OutboundError) -> Self {
        match error {
            OutboundError::TooLong { .. } => {
                tracing::error!(%error, "a model server's response is too long");
                Self::Lost
            }
            OutboundError::Silent { .. } => Self::Silent,
            OutboundError::Broken { .. } => Self::Broken,
            _ => Self::Unsent,
        }
    }
}

impl From<Diverged> for AttemptError {
    fn from(_: Diverged) -> Self {
        tracing::warn!("a broken response cannot be continued: the next server's output differs");
        Self::Lost
    }
}

/// A request, ready to be sent to any of the servers.
pub(super) struct Attempt {
    pub(super) route: &'static str,
    pub(super) body: Bytes,
    /// A streamed request for one token on the same route.
    pub(super) canary: Bytes,
    pub(super) is_stream: bool,
    /// Whether the client sees the server's own finish reason. If not, an aborted response is a failure.
    pub(super) is_relayed: bool,
}

/// A whole response.
pub(super) struct Response {
    pub(super) body: Value,
    /// Whether the server marked its end, so that no choice can be missing.
    pub(super) is_terminated: bool,
}

impl Attempt {
    /// Sends the request and reads the response to its end. Each chunk is passed to `emit`.
    pub(super) async fn run(
        &self,
        target: &Target,
        progress: &mut Progress,
        emit: impl FnMut(&Value),
    ) -> Result<Response, AttemptError> {
        if target.circuit() != Circuit::Closed {
            // The trial call blocks all others, so it must not be a long generation.
            target
                .call_once(&models(target))
                .await
                .map_err(|_| AttemptError::Unsent)?;
        }
        // Without a stream a server is silent until it has finished, so only another request shows that its engine hangs.
        let hangs = async {
            let canary = async || {
                target
                    .call_once(&self.call(target, &self.canary))
                    .await?
                    .next()
                    .await
            };
            loop {
                tokio::time::sleep(target.timeout() / 2).await;
                if let Err(OutboundError::Silent { .. }) = canary().await {
                    break;
                }
            }
        };
        tokio::select! {
            response = self.exchange(target, progress, emit) => response,
            () = hangs, if !self.is_stream => Err(AttemptError::Silent),
        }
    }

    fn call(&self, target: &Target, body: &Bytes) -> Call {
        Call::new(Method::POST, path(target, self.route), Deadline::NEVER)
            .header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            )
            .body(body.clone())
            .judged_by_caller()
    }

    async fn exchange(
        &self,
        target: &Target,
        progress: &mut Progress,
        mut emit: impl FnMut(&Value),
    ) -> Result<Response, AttemptError> {
        let call = self.call(target, &self.body).patient(!self.is_stream);
        let mut reply = target.call_once(&call).await?;
        if !reply.status.is_success() {
            let (status, retry_after) = (
                reply.status,
                reply.retry_after().map(|pause| pause.as_secs()),
            );
            let body = reply.whole().await.unwrap_or_default();
            return Err(AttemptError::Rejected(Rejection::new(
                status,
                retry_after,
                &body,
            )));
        }
        let mut add = |progress: &mut Progress, mut chunk: Value| {
            progress.add(&mut chunk, self.is_relayed)?;
            emit(&chunk);
            Ok::<(), Diverged>(())
        };
        let content_type = reply.headers.get(header::CONTENT_TYPE);
        let mut reader = Reader::default();
        if content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json")) {
            let body = self.checked(object(&reply.whole().await?))?;
            if choices(&body).is_empty() {
                return Err(AttemptError::Broken);
            }
            if !self.is_stream && progress.is_empty() {
                return Ok(Response {
                    body,
                    is_terminated: true,
                });
            }
            chunks_of(body)
                .into_iter()
                .try_for_each(|chunk| add(progress, chunk))?;
            reader.is_done = true;
        } else {
            while !reader.is_done
                && let Some(bytes) = reply.next().await?
            {
                for chunk in reader.read(&bytes) {
                    add(progress, self.checked(chunk)?)?;
                }
            }
        }
        // A connection can close cleanly in the middle of a response.
        if !(progress.is_finished() || reader.is_done && !progress.is_empty()) {
            return Err(AttemptError::Broken);
        }
        let body = progress.whole()?;
        let is_terminated = reader.is_done || body.get("usage").is_some_and(Value::is_object);
        Ok(Response {
            body,
            is_terminated,
        })
    }

    /// The object, unless it reports a failure.
    fn checked(&self, object: Option<Value>) -> Result<Value, AttemptError> {
        let object = object.ok_or(AttemptError::Broken)?;
        if let Some(rejection) = Rejection::inside(&object) {
            return Err(AttemptError::Rejected(rejection));
        }
        let reason = object
            .pointer("/choices/0/finish_reason")
            .and_then(Value::as_str);
        if !self.is_relayed && matches!(reason, Some("abort" | "error")) {
            return Err(AttemptError::Broken);
        }
        Ok(object)
    }
}

/// Whether the server is healthy; `None` if it has no `/v1/models` or the probe was not sent.
pub(super) async fn probe(target: &Target) -> Option<bool> {
    let call = models(target).judged_by_caller();
    match tokio::time::timeout(PROBE_TIME, target.call_once(&call)).await {
        Ok(Ok(reply)) if reply.status.is_success() => Some(true),
        Ok(Ok(reply)) => matches!(reply.status.as_u16(), 500 | 502..).then_some(false),
        Ok(Err(OutboundError::Busy { .. } | OutboundError::Open { .. })) => None,
        Ok(Err(_)) | Err(_) => Some(false),
    }
}

fn models(target: &Target) -> Call {
    Call::new(Method::GET, path(target, "models"), Deadline::NEVER)
}

/// Many configure a server's URL with the protocol's version, as its clients do.
fn path(target: &Target, route: &str) -> String {
    if target.ends_with("/v1") {
        format!("/{route}")
    } else {
        format!("/v1/{route}")
    }
}
