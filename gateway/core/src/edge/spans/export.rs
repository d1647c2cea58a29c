//! Sends finished spans to an OpenTelemetry collector in batches.
//!
//! # Source
//! OpenTelemetry Protocol 1, "OTLP/HTTP": "Retryable Response Codes", "OTLP/HTTP Throttling" and "Partial Success".

use std::time::{Duration, UNIX_EPOCH};

use axum::http::{Method, header};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_u64;

use crate::outbound::{Call, Reply, Target};

const PATH: &str = "/v1/traces";
const BATCH_MAX: usize = 512;
/// The pause after a batch that was not full.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff doubles from the first to the longest. Half of it is random.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a batch is tried. Later spans wait in their queue meanwhile.
const RETRY_TIME: Duration = Duration::from_mins(5);

pub(super) async fn run(
    collector: Target,
    clock: Clock,
    resource: Value,
    mut waiting: mpsc::Receiver<Value>,
) {
    let collector = collector.without_suffix(PATH);
    let mut batch = Vec::new();
    while let count @ 1.. = waiting.recv_many(&mut batch, BATCH_MAX).await {
        let scopes = json!([{"scope": {"name": "ultrakv"}, "spans": std::mem::take(&mut batch)}]);
        let body = json!({"resourceSpans": [{"resource": resource, "scopeSpans": scopes}]});
        count_dropped(match send(&collector, &clock, &body).await {
            Some(reply) => rejected_spans(reply).await.unwrap_or(0).min(count),
            None => count,
        });
        if count < BATCH_MAX {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

pub(super) fn count_dropped(spans: usize) {
    metrics::counter!("ultrakv_spans_dropped_total").increment(to_u64(spans));
}

/// Returns the response with which the collector has accepted the batch, if it has.
async fn send(collector: &Target, clock: &Clock, body: &Value) -> Option<Reply> {
    let deadline = clock.deadline(RETRY_TIME);
    let mut backoff = BACKOFF_FIRST;
    while !clock.remaining(deadline).is_zero() {
        let call = Call::new(Method::POST, PATH, clock.deadline(TIMEOUT)).json(body);
        let requested = match collector.call_once(&call).await {
            Ok(reply) if reply.status.is_success() => return Some(reply),
            Ok(reply) if matches!(reply.status.as_u16(), 429 | 502..=504) => {
                retry_after(&reply, clock)
            }
            Ok(_) => return None,
            Err(_) => None,
        };
        let pause = backoff.mul_f64(rand::random_range(0.5..1.0));
        tokio::time::sleep(requested.unwrap_or_default().clamp(pause, RETRY_TIME)).await;
        backoff = BACKOFF_MAX.min(backoff * 2);
    }
    None
}

fn retry_after(reply: &Reply, clock: &Clock) -> Option<Duration> {
    reply.retry_after().or_else(|| {
        let date = reply.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
        let now = UNIX_EPOCH + Duration::from_micros(clock.unix_us());
        httpdate::parse_http_date(date)
            .ok()?
            .duration_since(now)
            .ok()
    })
}

/// The spans that a collector has left out of an accepted batch. They must not be sent again.
async fn rejected_spans(reply: Reply) -> Option<usize> {
    let body: Value = serde_json::from_slice(&reply.whole().await.ok()?).ok()?;
    match body.pointer("/partialSuccess/rejectedSpans")? {
        Value::String(digits) => digits.parse().ok(),
        number => number.as_u64()?.try_into().ok(),
    }
}
