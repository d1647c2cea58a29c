//! Workflow steps that make outbound requests. They can reach only the configured targets that callers are allowed to use.

use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::outbound::{Call, Outbound, OutboundError};
use ultrakv_services::workflow::{Workflow, long_numbers};

use super::parameters::{CallParameters, MessageParameters};
use super::step::StepFailure;
use crate::charset;
use crate::task::Fault;

/// The header by which a receiver detects a repeated call.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// One attempt at a step that calls an external server.
pub(super) struct Attempt<'a> {
    pub(super) outbound: &'a Outbound,
    /// The idempotency key, which is equal for every attempt at the step.
    pub(super) key: String,
    pub(super) deadline: Deadline,
    pub(super) workflow: &'a Workflow,
    pub(super) step: &'a str,
}

impl Attempt<'_> {
    pub(super) async fn call(
        &self,
        method: Method,
        parameters: CallParameters,
    ) -> Result<Value, StepFailure> {
        let mut call = Call::new(method, parameters.path, self.deadline);
        if let Some(repeatable) = parameters.repeatable {
            call = call.repeatable(repeatable);
        }
        self.send(&parameters.target, call, &parameters.body).await
    }

    pub(super) async fn notify(
        &self,
        service: &str,
        parameters: MessageParameters,
    ) -> Result<Value, StepFailure> {
        // The key is hashed because a step's name may contain characters that headers cannot, and full stops, which delimit the
        // signed content.
        let name = blake3::hash(self.key.as_bytes()).to_hex();
        let call = Call::new(Method::POST, parameters.path, self.deadline)
            .message(format!("msg_{name}"))
            .repeatable(parameters.repeatable.unwrap_or(false));
        let body = json!({
            "service": service,
            "message": parameters.message,
            "data": parameters.data,
        });
        self.send(&parameters.target, call, &body).await
    }

    async fn send(&self, target: &str, mut call: Call, body: &Value) -> Result<Value, StepFailure> {
        if !body.is_null() {
            call = call.header(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            );
            call = call.body(long_numbers::unwrap(&body.to_string()));
        }
        // A step's name may contain characters that headers cannot.
        if let Ok(key) = HeaderValue::from_str(&self.key) {
            call = call.header(IDEMPOTENCY_KEY, key);
        }
        let reply = self.outbound.system(target)?.call(&call).await?;
        let status = reply.status;
        let media_type = reply.headers.get(header::CONTENT_TYPE).cloned();
        let bytes = reply.whole().await?;
        if !status.is_success() {
            let detail = format!("`{target}` responded with {status}");
            let hint = "correct the step, or see the log of the server that was called";
            return Err(StepFailure {
                fault: Fault::new("call_refused", detail).hint(hint),
                may_retry: status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
            });
        }
        let media_type = media_type.as_ref().and_then(|it| it.to_str().ok());
        let body = match charset::decode(&bytes, media_type.unwrap_or_default()) {
            Ok(text) => serde_json::from_slice(&long_numbers::wrap(text.as_bytes()))
                .unwrap_or(Value::String(text)),
            Err(error) if self.workflow.reads_reply_of(self.step) => {
                let detail =
                    format!("`{target}` took the call, but its reply cannot be read: {error}");
                let hint = "have the server send UTF-8, or state its charset in content-type";
                return Err(Fault::new("reply_unreadable", detail).hint(hint).into());
            }
            // No step needs it, so it may be a file.
            Err(_) => Value::Null,
        };
        Ok(json!({ "status": status.as_u16(), "body": body }))
    }
}

impl From<OutboundError> for Fault {
    fn from(error: OutboundError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl From<OutboundError> for StepFailure {
    fn from(error: OutboundError) -> Self {
        Self {
            may_retry: error.is_passing(),
            fault: error.into(),
        }
    }
}
