//! Workflow steps that make outbound requests. They can reach only the configured targets that callers are allowed to use.

use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::outbound::{Call, Outbound, OutboundError};

use super::outbound::{OutboundStep, StepClient, StepFailure};
use crate::task::Fault;

/// The header by which a receiver detects a repeated call; equal for every attempt at one step.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The methods that steps may use. TRACE is excluded because its response echoes the request, including the node's token.
const METHODS: [Method; 6] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
];

/// The parameters of an `api_call` step.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CallParameters {
    target: String,
    #[serde(default, alias = "endpoint")]
    path: String,
    method: Option<String>,
    #[serde(default, alias = "data")]
    body: Value,
    repeatable: Option<bool>,
}

/// The parameters of a `notification` step.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageParameters {
    target: String,
    #[serde(default)]
    path: String,
    message: String,
    #[serde(default)]
    data: Map<String, Value>,
    repeatable: Option<bool>,
}

impl StepClient for Outbound {
    fn call(&self, step: OutboundStep) -> BoxFuture<'static, Result<Value, StepFailure>> {
        let outbound = self.clone();
        async move {
            let parameters: CallParameters = read(&step)?;
            let method = parameters.method.as_deref().unwrap_or("GET");
            let known = METHODS
                .into_iter()
                .find(|known| known.as_str().eq_ignore_ascii_case(method));
            let method = known.ok_or_else(|| {
                let names = METHODS.map(|known| known.to_string()).join(", ");
                invalid(format!("`method` must be one of {names}"))
            })?;
            let mut call = Call::new(method, parameters.path, step.deadline);
            if let Some(repeatable) = parameters.repeatable {
                call = call.repeatable(repeatable);
            }
            if !parameters.body.is_null() {
                call = call.json(&parameters.body);
            }
            send(&outbound, &parameters.target, keyed(call, &step)).await
        }
        .boxed()
    }

    fn notify(&self, step: OutboundStep) -> BoxFuture<'static, Result<Value, StepFailure>> {
        let outbound = self.clone();
        async move {
            let parameters: MessageParameters = read(&step)?;
            // The key is hashed because a step's name may contain characters that headers cannot, and full stops, which delimit the
            // signed content.
            let name = blake3::hash(step.key.as_bytes()).to_hex();
            let call = Call::new(Method::POST, parameters.path, step.deadline)
                .message(format!("msg_{name}"))
                .repeatable(parameters.repeatable.unwrap_or(false))
                .json(&json!({
                    "service": step.service,
                    "message": parameters.message,
                    "data": parameters.data,
                }));
            send(&outbound, &parameters.target, keyed(call, &step)).await
        }
        .boxed()
    }
}

async fn send(outbound: &Outbound, target: &str, call: Call) -> Result<Value, StepFailure> {
    let target = outbound.system(target).map_err(|error| refused(&error))?;
    let reply = target.call(&call).await.map_err(|error| refused(&error))?;
    let status = reply.status;
    let body = reply.whole().await.map_err(|error| refused(&error))?;
    if status.is_success() {
        let text = || Value::String(String::from_utf8_lossy(&body).into_owned());
        let body = serde_json::from_slice(&body).unwrap_or_else(|_| text());
        return Ok(json!({ "status": status.as_u16(), "body": body }));
    }
    let may_retry = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    let detail = format!("`{}` responded with {status}", target.name());
    let hint = "correct the step, or see the log of the server that was called";
    Err(StepFailure {
        fault: Fault::new("call_refused", detail, hint),
        may_retry,
    })
}

fn keyed(call: Call, step: &OutboundStep) -> Call {
    match HeaderValue::from_str(&step.key) {
        Ok(key) => call.header(IDEMPOTENCY_KEY, key),
        // A step's name may contain characters that headers cannot.
        Err(_) => call,
    }
}

fn read<T: DeserializeOwned>(step: &OutboundStep) -> Result<T, StepFailure> {
    let parameters = Value::Object(step.parameters.clone());
    serde_json::from_value(parameters).map_err(|error| invalid(error.to_string()))
}

fn invalid(detail: String) -> StepFailure {
    let hint = "correct the step's parameters; docs/services.md lists them";
    StepFailure {
        fault: Fault::new("step_parameters_invalid", detail, hint),
        may_retry: false,
    }
}

fn refused(error: &OutboundError) -> StepFailure {
    StepFailure {
        fault: Fault::new(error.code(), error.to_string(), error.hint()),
        may_retry: error.is_passing(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ultrakv_actors::Entropy;
    use ultrakv_actors::clock::Clock;
    use ultrakv_config::{OutboundSettings, TargetSettings};

    use super::*;

    #[tokio::test]
    async fn steps_reach_only_targets_that_callers_may_name() {
        // Nothing listens on port 1, so every call there fails to connect.
        let target = TargetSettings {
            url: Some("http://127.0.0.1:1".parse().expect("a URL")),
            retries: 0,
            ..TargetSettings::default()
        };
        let open = TargetSettings {
            system: true,
            ..target.clone()
        };
        let mut settings = OutboundSettings::default();
        settings.targets.insert("vault".to_owned(), target);
        settings.targets.insert("shop".to_owned(), open);
        let clock = Clock::machine();
        let outbound = Outbound::new(&settings, &clock, &Entropy::seeded(1)).expect("two targets");
        for (name, code) in [("vault", "target_unknown"), ("shop", "target_unreachable")] {
            let parameters = json!({ "target": name, "message": "Let me in." });
            let step = OutboundStep {
                service: "business_agents".to_owned(),
                parameters: parameters.as_object().expect("an object").clone(),
                key: "task/step/1".to_owned(),
                deadline: clock.deadline(Duration::from_secs(30)),
            };
            let refused = outbound.notify(step.clone()).await;
            assert_eq!(refused.expect_err(name).fault.code, code);
            let parameters = json!({ "target": name }).as_object().cloned();
            let step = OutboundStep {
                parameters: parameters.expect("an object"),
                ..step
            };
            let refused = outbound.call(step).await;
            assert_eq!(refused.expect_err(name).fault.code, code);
        }
    }

    #[tokio::test]
    async fn no_step_has_a_server_repeat_our_token() {
        for method in ["TRACE", "connect", "GE T"] {
            let parameters = json!({ "target": "shop", "method": method });
            let step = OutboundStep {
                service: "business_agents".to_owned(),
                parameters: parameters.as_object().expect("an object").clone(),
                key: "task/step/1".to_owned(),
                deadline: Clock::machine().deadline(Duration::from_secs(30)),
            };
            let refused = Outbound::default().call(step).await;
            let refused = refused.expect_err(method);
            assert_eq!(refused.fault.code, "step_parameters_invalid");
        }
    }
}
