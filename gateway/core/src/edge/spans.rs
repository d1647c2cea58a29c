//! Exports the spans of sampled traces to an OpenTelemetry collector.
//!
//! # Source
//! OpenTelemetry Protocol 1, "OTLP/HTTP" with "JSON Protobuf Encoding".

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::trace;

use super::trace::{new_span_id, parent, parse};
use crate::outbound::{Call, Target};

const PATH: &str = "/v1/traces";
/// The most spans that wait for the collector, and that one request to it has.
const WAITING_MAX: usize = 8_192;
const BATCH_MAX: usize = 512;
/// The pause after a batch that was not full.
const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);

/// Like the recorder of metrics, it belongs to the process.
static EXPORTER: ArcSwapOption<Exporter> = ArcSwapOption::const_empty();

struct Exporter {
    spans: mpsc::Sender<Value>,
    clock: Clock,
}

/// Sends this process's spans to a collector from now on.
pub fn export_to(collector: &Target, node_name: &str, clock: &Clock) {
    let (collector, clock) = (collector.without_suffix(PATH), clock.clone());
    let (spans, mut waiting) = mpsc::channel(WAITING_MAX);
    let exporter = Exporter {
        spans,
        clock: clock.clone(),
    };
    EXPORTER.store(Some(Arc::new(exporter)));
    let resource = [
        ("service.name", "ultrakv"),
        ("service.instance.id", node_name),
    ];
    let resource = resource.map(|(name, value)| attribute(name, value.into()));
    tokio::spawn(async move {
        let mut batch = Vec::new();
        while let count @ 1.. = waiting.recv_many(&mut batch, BATCH_MAX).await {
            let scopes =
                json!([{"scope": {"name": "ultrakv"}, "spans": std::mem::take(&mut batch)}]);
            let body = json!({"resourceSpans": [{"resource": {"attributes": resource}, "scopeSpans": scopes}]});
            let call = Call::new(Method::POST, PATH, clock.deadline(TIMEOUT)).json(&body);
            let reply = collector
                .call(&call)
                .await
                .ok()
                .filter(|it| it.status.is_success());
            match reply {
                Some(reply) => drop(reply.whole().await),
                None => count_dropped(count),
            }
            if count < BATCH_MAX {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    });
}

fn count_dropped(spans: usize) {
    metrics::counter!("ultrakv_spans_dropped_total").increment(u64::try_from(spans).unwrap_or(0));
}

fn attribute(name: &str, value: Value) -> Value {
    match value {
        Value::Number(number) => json!({"key": name, "value": {"intValue": number.to_string()}}),
        text => json!({"key": name, "value": {"stringValue": text}}),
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
    began_us: u64,
    attributes: Vec<Value>,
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
            began_us: exporter.clock.unix_us(),
            exporter,
            ids: (trace, parent, id),
            name,
            is_server,
            attributes: Vec::new(),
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

    /// Adds an attribute: a text or a whole number.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.attributes.push(attribute(name, value.into()));
    }

    /// Marks the span as failed, with the error's code.
    pub fn fail(&mut self, code: &str) {
        self.0.is_error = true;
        self.set("error.type", code);
    }

    pub(super) fn respond(mut self, status: StatusCode) {
        self.set("http.response.status_code", status.as_u16());
        if status.is_server_error() {
            self.fail(status.as_str());
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let (fields, (trace, parent, id)) = (&self.0, self.0.ids);
        let span = json!({
            "traceId": format!("{trace:032x}"), "parentSpanId": format!("{parent:016x}"), "spanId": format!("{id:016x}"),
            "name": fields.name, "kind": if fields.is_server { 2 } else { 1 }, "attributes": fields.attributes,
            "startTimeUnixNano": format!("{}000", fields.began_us), "endTimeUnixNano": format!("{}000", fields.exporter.clock.unix_us()),
            "status": {"code": if fields.is_error { 2 } else { 0 }},
        });
        if fields.exporter.spans.try_send(span).is_err() {
            count_dropped(1);
        }
    }
}
