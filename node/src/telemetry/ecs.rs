//! Formats log lines as JSON with the field names of the Elastic Common Schema (ECS).
//!
//! A field without an ECS name becomes a label. Labels are always strings, because Elasticsearch rejects a line whose field has
//! another type than in an earlier line.

use std::fmt;
use std::time::Duration;

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

const ECS_VERSION: &str = "8.11.0";

/// The event formatter. The layer must store each span's fields as one JSON object.
pub(super) struct Ecs;

impl<S, N> FormatEvent<S, N> for Ecs
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let mut line = Line(Map::new());
        line.set("@timestamp", time);
        line.set("log.level", event.metadata().level().as_str());
        line.set("log.logger", event.metadata().target());
        line.set("ecs.version", ECS_VERSION);
        line.set("service.name", "ultrakv");
        line.set("service.version", env!("CARGO_PKG_VERSION"));
        let scope = context.event_scope();
        for span in scope.into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            let stored = extensions.get::<FormattedFields<N>>();
            let fields: Option<Map<String, Value>> =
                stored.and_then(|stored| serde_json::from_str(&stored.fields).ok());
            for (name, value) in fields.unwrap_or_default() {
                match value {
                    Value::String(text) => line.add(&name, text),
                    other => line.add(&name, other.to_string()),
                }
            }
        }
        event.record(&mut line);
        writeln!(writer, "{}", Value::Object(line.0))
    }
}

struct Line(Map<String, Value>);

impl Line {
    fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.0.insert(name.to_owned(), value.into());
    }

    /// Adds one of our fields under its ECS name.
    fn add(&mut self, name: &str, text: String) {
        if name == "status"
            && let Ok(status) = text.parse::<u16>()
        {
            return self.set("http.response.status_code", status);
        }
        if name == "elapsed_ms"
            && let Some(nanoseconds) = nanoseconds(&text)
        {
            return self.set("event.duration", nanoseconds);
        }
        let standard = match name {
            "message" => "message",
            // The target of a record from the `log` crate.
            "log.target" => "log.logger",
            "request_id" => "http.request.id",
            "method" => "http.request.method",
            "trace_id" => "trace.id",
            "peer" => "source.address",
            "error" => "error.message",
            "code" => "error.code",
            _ => return self.set(&format!("labels.{}", name.replace('.', "_")), text),
        };
        self.set(standard, text);
    }
}

fn nanoseconds(milliseconds: &str) -> Option<u64> {
    let seconds = milliseconds.parse::<f64>().ok()? / 1_000.0;
    u64::try_from(Duration::try_from_secs_f64(seconds).ok()?.as_nanos()).ok()
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field.name(), format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_of_the_event_and_its_spans_get_ecs_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .json()
            .event_format(Ecs)
            .with_writer(file.reopen().unwrap())
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            let _request = tracing::info_span!("request", request_id = "r1", port = 1).entered();
            let _inner = tracing::info_span!("inner", trace_id = "t1").entered();
            tracing::warn!(target: "ours", status = 503, elapsed_ms = 1.5, service = "bul", "a \"b\"\nc");
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        let mut line: Map<String, Value> = serde_json::from_str(&text).unwrap();
        let time = line.remove("@timestamp").unwrap();
        humantime::parse_rfc3339(time.as_str().unwrap()).unwrap();
        let expected = json!({
            "log.level": "WARN",
            "log.logger": "ours",
            "message": "a \"b\"\nc",
            "ecs.version": ECS_VERSION,
            "service.name": "ultrakv",
            "service.version": env!("CARGO_PKG_VERSION"),
            "http.request.id": "r1",
            "trace.id": "t1",
            "http.response.status_code": 503,
            "event.duration": 1_500_000,
            "labels.port": "1",
            "labels.service": "bul",
        });
        assert_eq!(Value::Object(line), expected);
    }
}
