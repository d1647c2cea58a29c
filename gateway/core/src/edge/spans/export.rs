//! Sends finished spans to an OpenTelemetry collector in batches, and counts those that are lost.
//!
//! The library encodes and retries. It sends through an outbound target, so that the target's networks and token apply.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, Request, Response, StatusCode, header};
use bytes::Bytes;
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{
    ExporterBuildError, Protocol, RetryPolicy, SpanExporter, WithExportConfig as _,
    WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_u64;

use crate::outbound::{Call, Target};

const PATH: &str = "/v1/traces";
const BATCH_MAX: usize = 512;
/// The pause after a batch that was not full.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff doubles from the first to the longest.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a batch is tried. Later spans wait in their queue meanwhile.
const RETRY_TIME: Duration = Duration::from_mins(5);
/// The least time between two warnings about lost spans.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// An item of the exporter's queue.
pub(super) enum Queued {
    Span(Box<SpanData>),
    /// A request to be notified when the earlier spans are sent.
    Flush(oneshot::Sender<()>),
}

/// The library's way to the collector.
#[derive(Debug)]
struct Collector {
    target: Target,
    clock: Clock,
    last: Mutex<LastResponse>,
}

/// What the library does not report of the collector's last response.
#[derive(Clone, Copy, Debug, Default)]
struct LastResponse {
    status: Option<StatusCode>,
    /// The spans that the collector has left out of an accepted batch.
    rejected: usize,
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (head, body) = request.into_parts();
        let mut call = Call::new(Method::POST, PATH, self.clock.deadline(TIMEOUT)).body(body);
        // Other headers come from the environment, and may be the credentials for another collector.
        for name in [header::CONTENT_TYPE, header::CONTENT_ENCODING] {
            if let Some(value) = head.headers.get(&name) {
                call = call.header(name, value.clone());
            }
        }
        *self.last.lock() = LastResponse::default();
        let mut reply = self.target.call_once(&call).await?;
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = reply.status;
        *response.headers_mut() = std::mem::take(&mut reply.headers);
        // A batch that was accepted must not be sent again, even if the rest of the response is lost.
        *response.body_mut() = reply.whole().await.unwrap_or_default();
        *self.last.lock() = LastResponse {
            status: Some(response.status()),
            rejected: rejected_spans(response.body()).unwrap_or(0),
        };
        Ok(response)
    }
}

fn rejected_spans(body: &[u8]) -> Option<usize> {
    let body: Value = serde_json::from_slice(body).ok()?;
    match body.pointer("/partialSuccess/rejectedSpans")? {
        Value::String(digits) => digits.parse().ok(),
        number => number.as_u64()?.try_into().ok(),
    }
}

/// Starts the task that sends the waiting spans.
pub(super) fn start(
    target: &Target,
    clock: &Clock,
    node_name: &str,
    waiting: mpsc::Receiver<Queued>,
) -> Result<(), ExporterBuildError> {
    let collector = Arc::new(Collector {
        target: target.without_suffix(PATH),
        clock: clock.clone(),
        last: Mutex::default(),
    });
    let retries = RetryPolicy::recommended()
        .with_max_retries(usize::MAX)
        .with_initial_delay(BACKOFF_FIRST)
        .with_max_delay(BACKOFF_MAX);
    let mut exporter = SpanExporter::builder()
        .with_http()
        .with_shared_http_client(Arc::<Collector>::clone(&collector))
        .with_endpoint(target.url())
        .with_protocol(Protocol::HttpJson)
        .with_timeout(RETRY_TIME)
        .with_retry_policy(retries)
        .build()?;
    let resource = Resource::builder_empty()
        .with_service_name("ultrakv")
        .with_attribute(KeyValue::new("service.instance.id", node_name.to_owned()));
    exporter.set_resource(&resource.build());
    tokio::spawn(run(exporter, collector, waiting));
    Ok(())
}

async fn run(
    exporter: SpanExporter,
    collector: Arc<Collector>,
    mut waiting: mpsc::Receiver<Queued>,
) {
    let clock = &collector.clock;
    let mut batch = Vec::new();
    let mut next_warning = clock.deadline(Duration::ZERO);
    while let count @ 1.. = waiting.recv_many(&mut batch, BATCH_MAX).await {
        let mut spans = Vec::new();
        let mut flushes = Vec::new();
        for queued in std::mem::take(&mut batch) {
            match queued {
                Queued::Span(span) => spans.push(*span),
                Queued::Flush(done) => flushes.push(done),
            }
        }
        let mut lost = spans.len();
        if lost > 0 && exporter.export(spans).await.is_ok() {
            lost = lost.min(collector.last.lock().rejected);
        }
        if lost > 0 {
            count_dropped(lost);
        }
        if lost > 0 && clock.remaining(next_warning).is_zero() {
            next_warning = clock.deadline(WARNING_INTERVAL);
            let status = collector.last.lock().status;
            tracing::warn!(
                code = "spans_dropped",
                target_name = collector.target.name(),
                status = status.map(|status| status.as_u16()),
                spans = lost,
                "the collector did not take spans; check its URL and its token"
            );
        }
        for done in flushes {
            let _gave_up = done.send(());
        }
        if count < BATCH_MAX {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

pub(super) fn count_dropped(spans: usize) {
    metrics::counter!("ultrakv_spans_dropped_total").increment(to_u64(spans));
}
