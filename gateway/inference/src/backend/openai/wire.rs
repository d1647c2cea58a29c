//! Reads a model server's bytes: server-sent events, and error objects.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Splits an event stream into the JSON objects of its `data` lines.
#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The beginning of a line whose end has not arrived.
    rest: Vec<u8>,
    /// Whether the server sent `[DONE]`.
    pub(super) is_done: bool,
}

impl Reader {
    /// Returns the JSON objects that `bytes` complete in the event stream; `None` for data that is no JSON object.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Vec<Option<Value>> {
        let Some(end) = bytes.iter().rposition(|byte| *byte == b'\n') else {
            self.rest.extend_from_slice(bytes);
            return Vec::new();
        };
        let (ended, rest) = bytes.split_at(end);
        let mut lines = std::mem::replace(&mut self.rest, rest.to_vec());
        lines.extend_from_slice(ended);
        let mut objects = Vec::new();
        for line in lines.split(|byte| *byte == b'\n') {
            match line.strip_prefix(b"data:").map(<[u8]>::trim_ascii) {
                // Comments, event names, and the empty lines between events.
                None | Some(b"") => {}
                Some(b"[DONE]") => self.is_done = true,
                Some(data) => objects.push(object(data)),
            }
        }
        objects
    }
}

pub(super) fn object(json: &[u8]) -> Option<Value> {
    serde_json::from_slice(json).ok().filter(Value::is_object)
}

/// A server's error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejection {
    pub(crate) status: u16,
    pub(crate) retry_after_s: Option<u64>,
    pub(crate) body: Value,
}

impl Rejection {
    /// The most characters that are kept of a server's error message that is not relayed as JSON.
    const CHARS_MAX: usize = 500;

    pub(super) fn new(status: StatusCode, retry_after_s: Option<u64>, body: &[u8]) -> Self {
        let body = object(body).unwrap_or_else(|| {
            let message: String = String::from_utf8_lossy(body)
                .chars()
                .take(Self::CHARS_MAX)
                .collect();
            json!({"error": {"message": message}})
        });
        Self {
            status: status.as_u16(),
            retry_after_s,
            body,
        }
    }

    /// The error that a server sent after a 200. vLLM, SGLang and llama.cpp put its status into `code`.
    pub(super) fn inside(object: &Value) -> Option<Self> {
        let is_bare = object.get("object").is_some_and(|kind| kind == "error");
        let error = object
            .get("error")
            .filter(|error| !error.is_null())
            .or(is_bare.then_some(object))?;
        let code = error
            .get("code")
            .and_then(Value::as_u64)
            .and_then(|code| u16::try_from(code).ok());
        Some(Self {
            status: code.filter(|code| (400..600).contains(code)).unwrap_or(500),
            retry_after_s: None,
            body: json!({"error": error}),
        })
    }

    /// The error's message, from any of the fields in which servers put it.
    pub(crate) fn message(&self) -> String {
        let error = self.body.get("error").unwrap_or(&self.body);
        let message = error
            .get("message")
            .or_else(|| error.get("detail"))
            .unwrap_or(error);
        let message = message.as_str().unwrap_or("it gave no reason");
        message.chars().take(Self::CHARS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STREAM: &str = ": a comment\r\n\r\ndata: {\"a\": \"¡Sí\"}\r\n\r\nevent: x\ndata:{\"b\": 1}\n\ndata: <html>\n\ndata: [DONE]\n\n";

    proptest! {
        #[test]
        fn a_stream_reads_the_same_however_it_is_cut(mut cuts in proptest::collection::vec(0..STREAM.len(), 0..8)) {
            cuts.sort_unstable();
            cuts.push(STREAM.len());
            let (mut reader, mut objects, mut from) = (Reader::default(), Vec::new(), 0);
            for cut in cuts {
                objects.extend(reader.read(&STREAM.as_bytes()[from..cut]));
                from = cut;
            }
            prop_assert_eq!(objects, [Some(json!({"a": "¡Sí"})), Some(json!({"b": 1})), None]);
            prop_assert!(reader.is_done);
        }

        #[test]
        fn any_bytes_give_a_bounded_message(bytes in proptest::collection::vec(any::<u8>(), 0..1_024)) {
            let message = Rejection::new(StatusCode::BAD_REQUEST, None, &bytes).message();
            prop_assert!(message.chars().count() <= Rejection::CHARS_MAX);
        }
    }

    #[test]
    fn an_error_inside_a_stream_has_the_status_of_its_code() {
        let status = |object| Rejection::inside(&object).map(|rejection| rejection.status);
        assert_eq!(
            status(json!({"error": {"message": "too long", "code": 400}})),
            Some(400)
        );
        assert_eq!(status(json!({"object": "error", "code": 400})), Some(400));
        assert_eq!(
            status(json!({"error": {"code": "out_of_memory"}})),
            Some(500)
        );
        assert_eq!(status(json!({"choices": [], "error": null})), None);
    }

    #[test]
    fn a_message_is_found_wherever_servers_put_it() {
        for body in [
            r#"{"error": {"message": "too long"}}"#,
            r#"{"message": "too long", "object": "error"}"#,
            r#"{"detail": "too long"}"#,
            "too long",
        ] {
            assert_eq!(
                Rejection::new(StatusCode::BAD_REQUEST, None, body.as_bytes()).message(),
                "too long"
            );
        }
    }
}
