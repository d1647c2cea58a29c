//! Exports the spans of sampled traces to an OpenTelemetry collector.

mod export;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use axum::http::StatusCode;
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::trace::{self, Origin};

use self::export::Queued;
use super::trace::{new_span_id, parent, parse};
use crate::outbound::Target;

/// The most spans that wait for the collector.
const WAITING_MAX: usize = 8_192;
/// How long a stopping node waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Like the recorder of metrics, it belongs to the process.
static EXPORTER: ArcSwapOption<Exporter> = ArcSwapOption::const_empty();

tokio::task_local! {
    static REQUEST: Option<RequestSpan>;
}

struct Exporter {
    spans: mpsc::Sender<Queued>,
    clock: Clock,
}

impl Exporter {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_micros(self.clock.unix_us())
    }
}

/// Sends this process's spans to a collector from now on.
pub fn export_to(collector: &Target, node_name: &str, clock: &Clock) {
    let (spans, waiting) = mpsc::channel(WAITING_MAX);
    if let Err(error) = export::start(collector, clock, node_name, waiting) {
        tracing::error!(code = "spans_dropped", %error, "no spans are sent; check the environment's OTEL_ variables");
        return;
    }
    let exporter = Exporter {
        spans,
        clock: clock.clone(),
    };
    EXPORTER.store(Some(Arc::new(exporter)));
}

/// Waits a limited time until the spans that have ended are sent.
pub async fn flush() {
    let Some(exporter) = EXPORTER.load_full() else {
        return;
    };
    let (done, sent) = oneshot::channel();
    let flushed = async {
        exporter.spans.send(Queued::Flush(done)).await.ok()?;
        sent.await.ok()
    };
    if tokio::time::timeout(FLUSH_TIMEOUT, flushed).await.is_err() {
        tracing::warn!(
            code = "spans_dropped",
            "the collector did not take the last spans in time"
        );
    }
}

/// Runs background work in a span of its own, below the current one. The work finds it with [`RequestSpan::current`].
pub async fn in_child<F: Future>(name: &str, work: F) -> F::Output {
    let Some((origin, span)) = trace::current().zip(Span::step(name)) else {
        return work.await;
    };
    let (_, _, id) = span.0.ids;
    let origin = Origin { span: id, ..origin };
    let work = RequestSpan::scope(Some(RequestSpan::new(span)), work);
    trace::within(origin, work).await
}

fn attribute((name, value): (String, Value)) -> KeyValue {
    match value {
        Value::Number(number) => KeyValue::new(name, number.as_i64().unwrap_or(i64::MAX)),
        Value::String(text) => KeyValue::new(name, text),
        other => KeyValue::new(name, other.to_string()),
    }
}

/// The `traceparent` of the current request, if its trace is sampled.
#[must_use]
pub fn sampled_parent() -> Option<String> {
    trace::current()
        .filter(|origin| origin.flags & 1 == 1)
        .map(|origin| parent(&origin))
}

/// A span that ends when it is dropped. There is none unless its trace is sampled and this process exports.
pub struct Span(Box<Fields>);

struct Fields {
    exporter: Arc<Exporter>,
    /// The ids of the trace, the parent and the span.
    ids: (u128, u64, u64),
    name: String,
    is_server: bool,
    began: SystemTime,
    attributes: BTreeMap<String, Value>,
    is_error: bool,
}

impl Span {
    pub(super) fn begin(
        trace: u128,
        parent: u64,
        id: u64,
        name: String,
        is_server: bool,
    ) -> Option<Self> {
        let exporter = EXPORTER.load_full()?;
        Some(Self(Box::new(Fields {
            began: exporter.now(),
            exporter,
            ids: (trace, parent, id),
            name,
            is_server,
            attributes: BTreeMap::new(),
            is_error: false,
        })))
    }

    /// Begins a step of the current request.
    #[must_use]
    pub fn step(name: &str) -> Option<Self> {
        EXPORTER.load().as_ref()?;
        let origin = trace::current().filter(|origin| origin.flags & 1 == 1)?;
        Self::begin(
            origin.trace,
            origin.span,
            new_span_id(),
            name.to_owned(),
            false,
        )
    }

    /// Begins the span of a request that came with a `traceparent`.
    #[must_use]
    pub fn under(traceparent: &str, name: &str) -> Option<Self> {
        let (trace, parent, _) = parse(traceparent).filter(|(.., is_sampled)| *is_sampled)?;
        Self::begin(trace, parent, new_span_id(), name.to_owned(), true)
    }

    /// Sets an attribute: a text or a whole number.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.attributes.insert(name.to_owned(), value.into());
    }

    /// Marks the span as failed, with the error's code.
    pub fn fail(&mut self, code: &str) {
        self.0.is_error = true;
        self.set("error.type", code);
    }
}

/// The span of an HTTP request, or of the background work that it ordered. It ends once all clones are dropped; a response's body has one.
#[derive(Clone)]
pub struct RequestSpan(Arc<Mutex<Span>>);

impl RequestSpan {
    pub(super) fn new(span: Span) -> Self {
        Self(Arc::new(Mutex::new(span)))
    }

    pub(super) fn scope<F: Future>(
        span: Option<Self>,
        handler: F,
    ) -> impl Future<Output = F::Output> {
        REQUEST.scope(span, handler)
    }

    /// The span of the request whose handler is running, if it is exported.
    #[must_use]
    pub fn current() -> Option<Self> {
        REQUEST.try_with(Clone::clone).ok()?
    }

    /// As [`Span::set`].
    pub fn set(&self, name: &str, value: impl Into<Value>) {
        self.0.lock().set(name, value);
    }

    /// Adds to an attribute that is a count.
    pub fn add(&self, name: &str, count: u32) {
        let mut span = self.0.lock();
        let before = span.0.attributes.get(name).and_then(Value::as_u64);
        span.set(name, before.unwrap_or(0).saturating_add(count.into()));
    }

    /// As [`Span::fail`].
    pub fn fail(&self, code: &str) {
        self.0.lock().fail(code);
    }

    /// Records the status of the request's response.
    pub(super) fn set_status(&self, status: StatusCode) {
        self.set("http.response.status_code", status.as_u16());
        if status.is_server_error() {
            self.fail(status.as_str());
        }
    }

    /// Marks the span as failed, and keeps the code that it may have.
    pub(super) fn mark_failed(&self) {
        let mut span = self.0.lock();
        span.0.is_error = true;
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let fields = &mut self.0;
        let attributes = std::mem::take(&mut fields.attributes).into_iter();
        let (trace, parent, id) = fields.ids;
        let span = Box::new(SpanData {
            span_context: SpanContext::new(
                trace.into(),
                id.into(),
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: parent.into(),
            parent_span_is_remote: fields.is_server,
            span_kind: if fields.is_server {
                SpanKind::Server
            } else {
                SpanKind::Internal
            },
            name: std::mem::take(&mut fields.name).into(),
            start_time: fields.began,
            end_time: fields.exporter.now(),
            attributes: attributes.map(attribute).collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: if fields.is_error {
                Status::error("")
            } else {
                Status::Unset
            },
            instrumentation_scope: InstrumentationScope::builder("ultrakv").build(),
        });
        if fields.exporter.spans.try_send(Queued::Span(span)).is_err() {
            export::count_dropped(1);
        }
    }
}
