//! Adds to each log line the node's name, and the ids of the request that the line's task serves if no span gives them.
//!
//! Requests for entries and from other nodes have no span, which would cost a tenth of their time.

use std::fmt;

use serde_json::Value;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use ultrakv_cluster::trace;

/// How a format names and writes the added fields.
struct Style {
    node_name: &'static str,
    request_id: &'static str,
    trace_id: &'static str,
    is_json: bool,
}

const TEXT: Style = Style {
    node_name: "node_name",
    request_id: "request_id",
    trace_id: "trace_id",
    is_json: false,
};
const JSON: Style = Style {
    is_json: true,
    ..TEXT
};
const ECS: Style = Style {
    node_name: "service.node.name",
    request_id: "http.request.id",
    trace_id: "trace.id",
    is_json: true,
};

/// An event formatter that appends fields to the lines of another.
pub(super) struct WithContext<F> {
    format: F,
    style: Style,
    node_name: String,
}

impl<F> WithContext<F> {
    pub(super) fn text(format: F, node_name: &str) -> Self {
        Self::new(format, TEXT, node_name)
    }

    pub(super) fn json(format: F, node_name: &str) -> Self {
        Self::new(format, JSON, node_name)
    }

    pub(super) fn ecs(format: F, node_name: &str) -> Self {
        Self::new(format, ECS, node_name)
    }

    fn new(format: F, style: Style, node_name: &str) -> Self {
        Self {
            format,
            style,
            node_name: node_name.to_owned(),
        }
    }

    fn append(&self, writer: &mut Writer<'_>, name: &str, value: &str) -> fmt::Result {
        let quoted = Value::from(value);
        if self.style.is_json {
            write!(writer, ",\"{name}\":{quoted}")
        } else {
            write!(writer, " {name}={quoted}")
        }
    }
}

impl<S, N, F> FormatEvent<S, N> for WithContext<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.format
            .format_event(context, Writer::new(&mut line), event)?;
        let end = if self.style.is_json { "}\n" } else { "\n" };
        writer.write_str(line.strip_suffix(end).ok_or(fmt::Error)?)?;
        self.append(&mut writer, self.style.node_name, &self.node_name)?;

        let mut spans = context.event_scope().into_iter().flatten();
        let has_ids =
            names_request(event.metadata()) || spans.any(|span| names_request(span.metadata()));
        if !has_ids && let Some(origin) = trace::current() {
            self.append(&mut writer, self.style.request_id, &origin.request)?;
            self.append(
                &mut writer,
                self.style.trace_id,
                &format!("{:032x}", origin.trace),
            )?;
        }
        writer.write_str(end)
    }
}

fn names_request(metadata: &Metadata<'_>) -> bool {
    metadata.fields().field("request_id").is_some()
}

#[cfg(test)]
mod tests {
    use super::super::ecs::Ecs;
    use super::*;

    #[tokio::test]
    async fn a_line_without_a_span_gets_the_ids_of_its_task() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .json()
            .event_format(WithContext::ecs(Ecs, "a \"b\""))
            .with_writer(file.reopen().unwrap())
            .finish();
        let _default = tracing::subscriber::set_default(subscriber);
        let origin = trace::Origin {
            trace: 0xab,
            span: 1,
            flags: 0,
            request: "r1".into(),
        };
        trace::within(origin, async {
            tracing::info!("without a span");
            tracing::info_span!("task", request_id = "r2").in_scope(|| tracing::info!("in a span"));
        })
        .await;
        tracing::info!("outside");

        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines: Vec<Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let ids = Vec::from_iter(lines.iter().map(|line| line["http.request.id"].as_str()));
        assert_eq!(ids, [Some("r1"), Some("r2"), None]);
        assert_eq!(lines[0]["trace.id"], format!("{:032x}", 0xab));
        assert!(
            lines
                .iter()
                .all(|line| line["service.node.name"] == "a \"b\"")
        );
    }
}
