//! Writes a span's fields as a JSON object. Every request opens a span, and the stock formatter sorts its fields in a map first.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::span::Record;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FormatFields, FormattedFields};

/// The initial capacity of the buffer for a tracing span's JSON fields; enough for the span of a request.
const OBJECT_BYTES: usize = 256;

pub(super) struct SpanFields;

/// A JSON object of span fields that is being written, and still lacks its closing brace.
struct OpenObject(Vec<u8>);

impl OpenObject {
    fn add(&mut self, field: &Field, value: impl serde::Serialize) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        // Neither can fail for strings and numbers in memory.
        let _ = serde_json::to_writer(&mut self.0, field.name());
        self.0.push(b':');
        let _ = serde_json::to_writer(&mut self.0, &value);
    }

    fn close(mut self, fields: impl RecordFields) -> Result<String, fmt::Error> {
        fields.record(&mut self);
        self.0.push(b'}');
        String::from_utf8(self.0).map_err(|_| fmt::Error)
    }
}

impl Visit for OpenObject {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format_args!("{value:?}"));
    }
}

impl<'w> FormatFields<'w> for SpanFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut object = Vec::with_capacity(OBJECT_BYTES);
        object.push(b'{');
        writer.write_str(&OpenObject(object).close(fields)?)
    }

    /// Appends fields to a span's JSON object. A repeated field is written twice, and the event formatter keeps the last.
    fn add_fields(&self, known: &'w mut FormattedFields<Self>, more: &Record<'_>) -> fmt::Result {
        let open = known.fields.strip_suffix('}').unwrap_or("{");
        known.fields = OpenObject(open.into()).close(more)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn span_fields_keep_their_types_and_their_text() {
        let mut file = Arc::new(tempfile::tempfile().unwrap());
        let log = tracing_subscriber::fmt().json().fmt_fields(SpanFields);
        tracing::subscriber::with_default(log.with_writer(Arc::clone(&file)).finish(), || {
            let span = tracing::info_span!("request", text = "\"}\n", count = 1, shown = %"a\\b");
            span.record("count", 2);
            span.in_scope(|| tracing::info!("done"));
        });
        let mut line = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut line).unwrap();
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        let span =
            serde_json::json!({"name": "request", "text": "\"}\n", "count": 2, "shown": "a\\b"});
        assert_eq!(line["span"], span);
    }
}
