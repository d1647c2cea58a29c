//! The delivery worker: sends one message to its target, with retries. Between attempts, the message waits in its task index and uses
//! no runner capacity.

use std::time::Duration;

use axum::http::{HeaderValue, Method, StatusCode, header};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_actors::Entropy;
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_millis;
use ultrakv_gateway_core::auth::{Access, Verb};
use ultrakv_gateway_core::outbound::{Call, Outbound, OutboundError, Secrets, Target};
use ultrakv_gateway_core::problem::Problem;

use super::registry::Registry;
use crate::task::{Fault, Job, Stop, TaskError, TaskId, TaskOutput, Work};

/// The task kind of webhook deliveries.
pub(super) const DELIVERY: &str = "delivery";

/// The maximum number of attempts to send a message. With the pauses, that takes about an hour.
const ATTEMPTS_MAX: u32 = 20;
/// The pause before the first retry of a webhook delivery; each further pause is twice as long.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest pause between delivery attempts, which bounds how late a recovered receiver gets a missed message.
const PAUSE_MS_MAX: u64 = 300_000;
/// The timeout for a receiver, which only has to acknowledge the message.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The recipient of a message.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Recipient {
    /// An outbound target from the settings, by its name.
    Target(String),
    /// A webhook that a caller registered, by its id.
    Webhook(TaskId),
}

/// A message and its recipient.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DeliveryOrder {
    #[serde(flatten)]
    pub(super) to: Recipient,
    /// The message's JSON body, sent byte for byte as it was signed.
    pub(super) body: String,
}

/// The failed attempts at a delivery so far, saved for the next attempt and for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetryState {
    /// The number of failed attempts.
    pub(super) attempts: u32,
    /// The time of the next delivery attempt, in Unix milliseconds, for reports.
    pub(super) next_ms: Option<u64>,
    /// Why the last attempt failed.
    pub(super) last_error: Option<String>,
}

/// Why the receiver did not accept a message.
struct DeliveryFailure {
    fault: Fault,
    may_retry: bool,
    /// The pause that the receiver requested with `Retry-After`.
    pause: Duration,
}

/// Sends webhook messages.
#[derive(Clone)]
pub(super) struct DeliveryWorker {
    outbound: Outbound,
    access: Access,
    registry: Registry,
    clock: Clock,
    entropy: Entropy,
}

impl RetryState {
    /// Decodes a delivery's saved retry state; the default if there is none or another version wrote it.
    pub(super) fn read(saved: Option<&[u8]>) -> Self {
        let saved = saved.and_then(|saved| serde_json::from_slice(saved).ok());
        saved.unwrap_or_default()
    }
}

impl DeliveryWorker {
    pub(super) fn new(
        outbound: Outbound,
        access: Access,
        registry: Registry,
        clock: Clock,
        entropy: Entropy,
    ) -> Self {
        Self {
            outbound,
            access,
            registry,
            clock,
            entropy,
        }
    }

    async fn deliver(&self, job: &Job) -> Result<TaskOutput, Stop> {
        let order: DeliveryOrder = job.order()?;
        let refused = match self.send(&order, job).await {
            Ok(status) => {
                let result = json!({ "status": status.as_u16() });
                let files = Vec::new();
                return Ok(TaskOutput { result, files });
            }
            Err(refused) => refused,
        };
        let mut tried = RetryState::read(job.saved.as_deref());
        tried.attempts += 1;
        tried.last_error = Some(refused.fault.detail.clone());
        let is_over = !refused.may_retry || tried.attempts >= ATTEMPTS_MAX;
        let pause = pause(tried.attempts, &self.entropy).max(refused.pause);
        let pause = pause.min(Duration::from_millis(PAUSE_MS_MAX));
        let pause_ms = to_millis(pause);
        tried.next_ms = (!is_over).then(|| self.clock.unix().0.saturating_add(pause_ms));
        let state = serde_json::to_vec(&tried).unwrap_or_default();
        job.save(state.into()).await?;
        Err(if is_over {
            refused.fault.into()
        } else {
            Stop::Later(pause)
        })
    }

    async fn send(&self, order: &DeliveryOrder, job: &Job) -> Result<StatusCode, DeliveryFailure> {
        let (target, call) = match &order.to {
            Recipient::Target(name) => {
                let target = self.outbound.target(name).map_err(unsent)?;
                (target.clone(), self.post(""))
            }
            Recipient::Webhook(id) => self.registered(&job.service, *id).await?,
        };
        let json = HeaderValue::from_static("application/json");
        let call = call
            .message(job.card.id.to_string())
            .header(header::CONTENT_TYPE, json)
            .body(order.body.clone());
        let reply = target.call_once(&call).await.map_err(unsent)?;
        let status = reply.status;
        if status.is_success() {
            return Ok(status);
        }
        let detail = format!("`{}` responded with {status}", target.name());
        let hint = "see the receiver's log; it must respond with 2xx";
        Err(DeliveryFailure {
            fault: Fault::new("webhook_refused", detail).hint(hint),
            may_retry: is_retryable(status),
            pause: reply.retry_after().unwrap_or_default(),
        })
    }

    /// Returns the target of a registered webhook, and a call of its URL. Both are looked up for each attempt, so that nothing is
    /// sent once the webhook is removed, its creator's credential is invalid, or its server is no longer configured. The target has
    /// its own circuit breaker, so that a caller's URL cannot block the operator's messages to that server.
    async fn registered(
        &self,
        service: &str,
        id: TaskId,
    ) -> Result<(Target, Call), DeliveryFailure> {
        let by = self.clock.deadline(DELIVERY_TIMEOUT);
        let all = self
            .registry
            .of(service, by)
            .await
            .map_err(registry_unavailable)?;
        let found = all.into_iter().find(|registered| registered.id == id);
        let secrets = found
            .as_ref()
            .and_then(|found| Secrets::of_caller(&found.secret));
        let (Some(found), Some(secrets)) = (found, secrets) else {
            let hint = "register the webhook again to receive later events";
            return Err(DeliveryFailure {
                fault: Fault::new("webhook_removed", "the webhook was removed").hint(hint),
                may_retry: false,
                pause: Duration::ZERO,
            });
        };
        let authorized = self
            .access
            .check_again(&found.credential, service, Verb::Write);
        authorized.map_err(|problem| credential_rejected(&problem))?;
        let (target, path) = self.outbound.locate(&found.url).map_err(unsent)?;
        let target = target.apart(&id.to_string());
        Ok((target, self.post(&path).signed_with(secrets)))
    }

    fn post(&self, path: &str) -> Call {
        Call::new(Method::POST, path, self.clock.deadline(DELIVERY_TIMEOUT))
    }
}

/// Returns the retry delay after this many attempts: a capped exponential backoff, jittered to between half and all of it.
fn pause(attempts: u32, entropy: &Entropy) -> Duration {
    let doubled = 1_u64
        .checked_shl(attempts.saturating_sub(1))
        .unwrap_or(u64::MAX);
    let whole = PAUSE_MS_MIN.saturating_mul(doubled).min(PAUSE_MS_MAX);
    let jitter = entropy.draw().map_or(0, u64::from_le_bytes);
    Duration::from_millis(whole / 2 + jitter % (whole / 2 + 1))
}

impl Work for DeliveryWorker {
    fn kind(&self) -> &'static str {
        DELIVERY
    }

    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        let worker = self.clone();
        async move { worker.deliver(&job).await }.boxed()
    }
}

/// Whether a status is worth a retry. An invalid message stays invalid, but a server that is down, busy, moving or denying access
/// may be fixed.
fn is_retryable(status: StatusCode) -> bool {
    status.is_server_error() || matches!(status.as_u16(), 401 | 403 | 404 | 408 | 409 | 425 | 429)
}

fn unsent(error: OutboundError) -> DeliveryFailure {
    let may_retry = !matches!(
        error,
        OutboundError::UnknownTarget { .. }
            | OutboundError::NotConfigured
            | OutboundError::Outside { .. }
    );
    DeliveryFailure {
        fault: Fault::new(error.code(), error.to_string()),
        may_retry,
        pause: Duration::ZERO,
    }
}

/// The failure for a webhook whose creator's credential is now rejected.
fn credential_rejected(problem: &Problem) -> DeliveryFailure {
    let detail = format!(
        "the credential that registered the webhook is rejected: {}",
        problem.detail()
    );
    let hint = "remove the webhook, or register it again with a valid credential";
    DeliveryFailure {
        fault: Fault::new(problem.code(), detail).hint(hint),
        // After a server error, the credential's validity is unknown.
        may_retry: problem.status().is_server_error(),
        pause: Duration::ZERO,
    }
}

/// The failure for a webhook registry that cannot be read at the moment.
fn registry_unavailable(error: TaskError) -> DeliveryFailure {
    DeliveryFailure {
        fault: Fault::new(error.code(), error.to_string()),
        may_retry: true,
        pause: Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_sent_for_an_hour_with_pauses_that_grow_and_differ() {
        let entropy = Entropy::seeded(7);
        let (mut longest, mut differ) = (Duration::ZERO, 0);
        for attempts in 1..ATTEMPTS_MAX {
            let whole = Duration::from_millis(PAUSE_MS_MAX.min(PAUSE_MS_MIN << (attempts - 1)));
            let pauses = [pause(attempts, &entropy), pause(attempts, &entropy)];
            for pause in pauses {
                assert!(
                    (whole / 2..=whole).contains(&pause),
                    "{attempts}: {pause:?}"
                );
            }
            differ += u32::from(pauses[0] != pauses[1]);
            longest += whole;
        }
        assert!(differ > ATTEMPTS_MAX / 2, "{differ}");
        let hour = Duration::from_secs(3_600);
        assert!((hour / 2..=hour).contains(&longest), "{longest:?}");
    }

    #[test]
    fn an_order_names_one_recipient_and_is_read_as_it_was_written() {
        let check = |written: &str, is_registered: bool| {
            let order: DeliveryOrder = serde_json::from_str(written).expect("an order");
            assert_eq!(matches!(order.to, Recipient::Webhook(_)), is_registered);
            assert_eq!(serde_json::to_string(&order).expect("plain data"), written);
        };
        check(r#"{"target":"hooks","body":"{}"}"#, false);
        let id = TaskId::draw();
        check(&format!(r#"{{"webhook":"{id}","body":"{{}}"}}"#), true);
    }

    #[test]
    fn only_retryable_statuses_are_retried() {
        let check = |status: u16, again: bool| {
            let status = StatusCode::from_u16(status).expect("a status");
            assert_eq!(is_retryable(status), again, "{status}");
        };
        for status in [401, 404, 429, 500, 503] {
            check(status, true);
        }
        for status in [301, 400, 410, 413, 422] {
            check(status, false);
        }
    }

    #[test]
    fn unreadable_retry_state_is_ignored() {
        assert_eq!(RetryState::read(None), RetryState::default());
        assert_eq!(
            RetryState::read(Some(b"{\"sent\": 3}")),
            RetryState::default()
        );
        let tried = RetryState {
            attempts: 3,
            next_ms: Some(7),
            last_error: Some("`hooks` responded with 500".to_owned()),
        };
        let saved = serde_json::to_vec(&tried).expect("plain data");
        assert_eq!(RetryState::read(Some(&saved)), tried);
    }
}
