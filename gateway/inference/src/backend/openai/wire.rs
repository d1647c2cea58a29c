//! The framing of server-sent events, and the error responses of model servers.

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use bytes::Bytes;
use serde_json::{Value, json};

use super::object::{Object, json_text};

/// The length of the first event with the empty line that ends it. The search begins at `from`.
pub(crate) fn event_end(bytes: &[u8], from: usize) -> Option<usize> {
    memchr::memchr_iter(b'\n', bytes.get(from..)?).find_map(|at| {
        match bytes.get(from + at + 1..)? {
            [b'\n', ..] => Some(from + at + 2),
            [b'\r', b'\n', ..] => Some(from + at + 3),
            _ => None,
        }
    })
}

/// The content of an event's first `data` line.
pub(crate) fn data_of(mut event: &[u8]) -> Option<&[u8]> {
    while !event.is_empty() {
        let line;
        (line, event) =
            event.split_at(memchr::memchr(b'\n', event).map_or(event.len(), |at| at + 1));
        if let Some(data) = line.strip_prefix(b"data:") {
            return Some(data.trim_ascii());
        }
    }
    None
}

/// Returns an event with its data changed, if that is a JSON object.
pub(crate) fn edit_data(event: &[u8], edit: impl FnOnce(&Object) -> Bytes) -> Vec<u8> {
    let data = data_of(event).unwrap_or_default();
    let Ok(object) = Object::parse(Bytes::copy_from_slice(data)) else {
        return event.to_vec();
    };
    let (before, rest) = event.split_at(data.as_ptr().addr() - event.as_ptr().addr());
    [before, &edit(&object), &rest[data.len()..]].concat()
}

pub(super) fn object(json: &[u8]) -> Option<Value> {
    serde_json::from_slice(json).ok().filter(Value::is_object)
}

/// A server's error response.
#[derive(Debug, Clone)]
pub(crate) struct Rejection {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    body: Object,
    /// Whether the error was an event of a stream.
    pub(crate) is_event: bool,
}

impl Rejection {
    /// The most characters that are kept of a server's error message that is not relayed as JSON.
    const CHARS_MAX: usize = 500;

    pub(super) fn new(status: StatusCode, mut headers: HeaderMap, body: Bytes) -> Self {
        let body = Object::parse(body.clone()).unwrap_or_else(|_| {
            let message: String = String::from_utf8_lossy(&body)
                .chars()
                .take(Self::CHARS_MAX)
                .collect();
            Object::parse_prefix(json!({"error": {"message": message}}).to_string().into())
        });
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        Self {
            status,
            headers,
            body,
            is_event: false,
        }
    }

    /// The error that a server sent after a 200. vLLM, SGLang and llama.cpp put its status into `code`.
    pub(super) fn inside(json: &[u8], is_event: bool) -> Self {
        let mut rejection = Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            HeaderMap::new(),
            Bytes::copy_from_slice(json),
        );
        let error = rejection.body.nested("error");
        let code = error.as_ref().unwrap_or(&rejection.body).get::<u16>("code");
        let status = code
            .filter(|code| (400..600).contains(code))
            .and_then(|code| StatusCode::from_u16(code).ok());
        rejection.status = status.unwrap_or(rejection.status);
        rejection.is_event = is_event;
        rejection
    }

    pub(super) fn retry_after_s(&self) -> Option<u64> {
        self.headers
            .get(header::RETRY_AFTER)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    }

    /// The error's message, from any of the fields in which servers put it.
    pub(crate) fn message(&self) -> String {
        let error = self.body.nested("error");
        let error = error.as_ref().unwrap_or(&self.body);
        let message = ["message", "detail", "error"]
            .iter()
            .find_map(|name| error.get::<String>(name));
        let message = message.as_deref().unwrap_or("it gave no reason");
        message.chars().take(Self::CHARS_MAX).collect()
    }

    /// The server's body, with the `error` object and the code that clients expect.
    pub(crate) fn body(&self) -> Bytes {
        let code = json!("model_refused");
        let error = match self.body.nested("error") {
            Some(error) if error.raw("code").is_none() => {
                Some(error.edited(&[("code", json_text(code))]))
            }
            None if self.body.raw("error").is_none() => {
                json_text(json!({"message": self.message(), "code": code}))
            }
            _ => return self.body.text().clone(),
        };
        self.body.edited(&[("error", error)])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rejection(body: impl Into<Bytes>) -> Rejection {
        Rejection::new(StatusCode::BAD_REQUEST, HeaderMap::new(), body.into())
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_bounded_message(bytes in proptest::collection::vec(any::<u8>(), 0..1_024)) {
            prop_assert!(rejection(bytes).message().chars().count() <= Rejection::CHARS_MAX);
        }
    }

    #[test]
    fn an_error_inside_a_stream_has_the_status_of_its_code() {
        let status = |json: &str| Rejection::inside(json.as_bytes(), true).status;
        assert_eq!(
            status(r#"{"error": {"message": "too long", "code": 400}}"#),
            400
        );
        assert_eq!(status(r#"{"object": "error", "code": 400}"#), 400);
        assert_eq!(status(r#"{"error": {"code": "out_of_memory"}}"#), 500);
    }

    #[test]
    fn a_message_is_found_wherever_servers_put_it() {
        for body in [
            r#"{"error": {"message": "too long"}}"#,
            r#"{"message": "too long", "object": "error"}"#,
            r#"{"detail": "too long"}"#,
            "too long",
        ] {
            assert_eq!(rejection(body).message(), "too long");
            let relayed = object(&rejection(body).body()).unwrap();
            assert_eq!(
                relayed["error"],
                json!({"message": "too long", "code": "model_refused"})
            );
        }
    }
}
