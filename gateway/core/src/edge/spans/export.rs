//! Sends finished spans to an OpenTelemetry collector in batches.
//!
//! # Source
//! OpenTelemetry Protocol 1, "OTLP/HTTP": "Retryable Response Codes", "OTLP/HTTP Throttling" and "Partial Success".

use std::time::{Duration, UNIX_EPOCH};

use axum::http::{Method, StatusCode, header};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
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
/// The least time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// An item of the exporter's queue.
pub(super) enum Queued {
    Span(Value),
    /// A request to be notified when the earlier spans are sent.
    Flush(oneshot::Sender<()>),
}

/// Spans that the collector did not take.
struct Loss {
    spans: usize,
    /// The status of the collector's response, if there was one.
    status: Option<StatusCode>,
}

pub(super) async fn run(
    collector: Target,
    clock: Clock,
    resource: Value,
    mut waiting: mpsc::Receiver<Queued>,
) {
    let collector = collector.without_suffix(PATH);
    let mut batch = Vec::new();
    let mut next_warning = clock.deadline(Duration::ZERO);
    while let count @ 1.. = waiting.recv_many(&mut batch, BATCH_MAX).await {
        let mut spans = Vec::new();
        let mut flushes = Vec::new();
        for queued in std::mem::take(&mut batch) {
            match queued {
                Queued::Span(span) => spans.push(span),
                Queued::Flush(done) => flushes.push(done),
            }
        }
        if let Err(loss) = export(&collector, &clock, &resource, spans).await {
            count_dropped(loss.spans);
            if clock.remaining(next_warning).is_zero() {
                next_warning = clock.deadline(WARNING_INTERVAL);
                tracing::warn!(
                    code = "spans_dropped",
                    target_name = collector.name(),
                    status = loss.status.map(|status| status.as_u16()),
                    spans = loss.spans,
                    "the collector did not take spans; check its URL and its token"
                );
            }
        }
        for done in flushes {
            let _gave_up = done.send(());
        }
        if count < BATCH_MAX {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn export(
    collector: &Target,
    clock: &Clock,
    resource: &Value,
    spans: Vec<Value>,
) -> Result<(), Loss> {
    let count = spans.len();
    if count == 0 {
        return Ok(());
    }
    let scopes = json!([{"scope": {"name": "ultrakv"}, "spans": spans}]);
    let body = json!({"resourceSpans": [{"resource": resource, "scopeSpans": scopes}]});
    let reply = send(collector, clock, &body).await;
    let status = reply.as_ref().map(|reply| reply.status);
    let spans = match reply {
        Some(reply) if reply.status.is_success() => {
            rejected_spans(reply).await.unwrap_or(0).min(count)
        }
        _ => count,
    };
    if spans > 0 {
        return Err(Loss { spans, status });
    }
    Ok(())
}

pub(super) fn count_dropped(spans: usize) {
    metrics::counter!("ultrakv_spans_dropped_total").increment(to_u64(spans));
}

/// Returns the collector's final response to a batch, or `None` if it stays unavailable.
async fn send(collector: &Target, clock: &Clock, body: &Value) -> Option<Reply> {
    let deadline = clock.deadline(RETRY_TIME);
    let mut backoff = BACKOFF_FIRST;
    while !clock.remaining(deadline).is_zero() {
        let call = Call::new(Method::POST, PATH, clock.deadline(TIMEOUT)).json(body);
        let requested = match collector.call_once(&call).await {
            Ok(reply) if matches!(reply.status.as_u16(), 429 | 502..=504) => {
                retry_after(&reply, clock)
            }
            Ok(reply) => return Some(reply),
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
