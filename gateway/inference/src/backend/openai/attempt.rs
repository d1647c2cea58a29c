//! One request to one model server, and the probe that distinguishes a failing server from a failing request.

use axum::http::{HeaderValue, Method, header};
use bytes::Bytes;
use serde_json::{Map, Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::outbound::{Call, Circuit, OutboundError, Reply, Target};

use super::chunks::{choices, chunks_of};
use super::progress::{Diverged, Progress};
use super::request::{Api, RawRequest};
use super::wire::{Reader, Rejection, object};
use crate::backend::ModelCard;

/// How long a healthy server takes at most to list its models.
const PROBE_TIME: std::time::Duration = std::time::Duration::from_secs(2);

/// The most models that are taken from one server's list.
const MODELS_MAX: usize = 1_024;

/// Why a server gave no response.
pub(super) enum AttemptError {
    /// The request was not sent.
    Unsent,
    /// The model server hangs without responding.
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
    api: Api,
    body: Bytes,
    /// The body of a health probe: a streamed request for one token on the same route.
    canary: Bytes,
    pub(super) is_stream: bool,
    /// Whether the client sees the server's own finish reason. If not, an aborted response is a failure.
    pub(super) is_relayed: bool,
}

/// A whole response.
pub(super) struct Response {
    pub(super) body: Value,
    /// Whether the server marked the end of the response, so that no choice can be missing.
    pub(super) is_terminated: bool,
}

impl Attempt {
    pub(super) fn new(request: &RawRequest, salt: Option<&str>, is_relayed: bool) -> Self {
        Self {
            api: request.api,
            body: request.body(salt).into(),
            canary: request.canary().into(),
            is_stream: request.is_stream(),
            is_relayed,
        }
    }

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
        Call::new(
            Method::POST,
            path(target, self.api.route()),
            Deadline::NEVER,
        )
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
            return Err(AttemptError::Rejected(rejection(reply).await));
        }
        if !self.api.has_choices() {
            return pass_through(reply, self.is_stream, progress, emit).await;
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

    /// Returns a JSON object of a model server's response, unless the object reports a failure.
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

pub(super) async fn rejection(reply: Reply) -> Rejection {
    let (status, retry_after) = (
        reply.status,
        reply.retry_after().map(|pause| pause.as_secs()),
    );
    Rejection::new(
        status,
        retry_after,
        &reply.whole().await.unwrap_or_default(),
    )
}

/// Reads a response that has no choices. Of a stream, only the usage is kept.
async fn pass_through(
    mut reply: Reply,
    is_stream: bool,
    progress: &mut Progress,
    mut emit: impl FnMut(&Value),
) -> Result<Response, AttemptError> {
    const ENDS: [&str; 5] = [
        "response.completed",
        "response.incomplete",
        "response.failed",
        "message_stop",
        "error",
    ];
    let response = |body| Response {
        body,
        is_terminated: true,
    };
    if !is_stream {
        return object(&reply.whole().await?)
            .map(response)
            .ok_or(AttemptError::Broken);
    }
    let (mut reader, mut usage) = (Reader::default(), Map::new());
    while let Some(bytes) = reply.next().await? {
        for event in reader.read(&bytes) {
            let event = event.ok_or(AttemptError::Broken)?;
            let kind = event.get("type").and_then(Value::as_str);
            if let (None | Some("error"), Some(rejection)) = (kind, Rejection::inside(&event)) {
                return Err(AttemptError::Rejected(rejection));
            }
            for pointer in ["/usage", "/response/usage", "/message/usage"] {
                usage.extend(
                    event
                        .pointer(pointer)
                        .and_then(Value::as_object)
                        .cloned()
                        .unwrap_or_default(),
                );
            }
            progress.commit();
            emit(&event);
            if kind.is_some_and(|kind| ENDS.contains(&kind)) {
                return Ok(response(json!({"usage": usage})));
            }
        }
    }
    Err(AttemptError::Broken)
}

/// Fetches the models that a server lists, which may be none. Returns `None` if it does not respond.
pub(super) async fn list_models(target: &Target) -> Option<Vec<ModelCard>> {
    let path = path(target, "models");
    let list = tokio::time::timeout(PROBE_TIME, target.peek(&path)).await;
    let list = object(&list.ok()??).unwrap_or_default();
    let card = |model: &Value| {
        let context = model.get("max_model_len").and_then(Value::as_u64);
        Some(ModelCard {
            name: model.get("id")?.as_str()?.to_owned(),
            context_tokens: context.and_then(|tokens| tokens.try_into().ok()),
            gpu: false,
        })
    };
    let models = list
        .get("data")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    Some(models.filter_map(card).take(MODELS_MAX).collect())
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

/// Returns the path of a route. `/v1` is omitted if the server's configured URL already ends with it, as is common.
pub(super) fn path(target: &Target, route: &str) -> String {
    if target.ends_with("/v1") {
        format!("/{route}")
    } else {
        format!("/v1/{route}")
    }
}
