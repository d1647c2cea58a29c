//! Requests that only warm the cache: `OpenAI`'s `prompt_cache_options.prewarm`, and Anthropic's `max_tokens: 0`.
//!
//! The engines ignore the one and refuse the other. They are asked for one token, which the client does not get.

use axum::http::{HeaderMap, HeaderValue, header};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::backend::{Api, Object, RawRequest, json_text};

/// What the client of such a request expects.
pub(super) struct Warming {
    api: Api,
    is_stream: bool,
}

impl Warming {
    /// If the request only warms the cache, changes it into one for a single token.
    pub(super) fn prepare(raw: &mut RawRequest) -> Option<Self> {
        let is_prewarm = || raw.body.nested("prompt_cache_options")?.get("prewarm");
        let mut edits = match raw.api {
            Api::Messages if raw.get("max_tokens") == Some(0) => vec![("max_tokens", json_text(1))],
            // A stored response would have the token.
            Api::Responses if is_prewarm() == Some(true) => vec![
                ("max_output_tokens", json_text(1)),
                ("store", json_text(false)),
            ],
            _ => return None,
        };
        let warming = Self {
            api: raw.api,
            is_stream: raw.is_stream(),
        };
        let thinking = || raw.body.nested("thinking")?.get::<String>("type");
        // The engines refuse a budget above the one token. This form gives the same prompt without one.
        if thinking().as_deref() == Some("enabled") {
            edits.push(("thinking", json_text(json!({"type": "adaptive"}))));
        }
        edits.extend(["min_tokens", "stream", "stream_options"].map(|name| (name, None)));
        raw.body.edit(&edits);
        Some(warming)
    }

    /// The engine's response without its output, as events if the client wants a stream.
    pub(super) fn response(&self, body: Bytes, headers: &mut HeaderMap) -> Bytes {
        let response = self.without_output(&Object::parse_prefix(body));
        if !self.is_stream {
            return response;
        }
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/event-stream"),
        );
        let response: Value = serde_json::from_slice(&response).unwrap_or_default();
        let events = match self.api {
            Api::Messages => vec![
                ("message_start", json!({"message": response})),
                (
                    "message_delta",
                    json!({"delta": {"stop_reason": "max_tokens"}, "usage": {"output_tokens": 0}}),
                ),
                ("message_stop", json!({})),
            ],
            _ => vec![
                (
                    "response.created",
                    json!({"sequence_number": 0, "response": response}),
                ),
                (
                    "response.completed",
                    json!({"sequence_number": 1, "response": response}),
                ),
            ],
        };
        let mut text = String::new();
        for (name, mut event) in events {
            if let Some(fields) = event.as_object_mut() {
                fields.insert("type".to_owned(), name.into());
            }
            text.push_str(&format!("event: {name}\ndata: {event}\n\n"));
        }
        text.into()
    }

    fn without_output(&self, response: &Object) -> Bytes {
        let mut usage = response.nested("usage").unwrap_or_default();
        usage.edit(&[("output_tokens", json_text(0))]);
        if self.api == Api::Messages {
            return response.edited(&[
                ("content", json_text(json!([]))),
                ("stop_reason", json_text("max_tokens")),
                ("usage", Some(usage.text().clone())),
            ]);
        }
        let input_tokens = usage.get::<u64>("input_tokens").unwrap_or(0);
        usage.edit(&[
            (
                "output_tokens_details",
                json_text(json!({"reasoning_tokens": 0})),
            ),
            ("total_tokens", json_text(input_tokens)),
        ]);
        response.edited(&[
            ("output", json_text(json!([]))),
            ("status", json_text("completed")),
            ("incomplete_details", json_text(Value::Null)),
            ("usage", Some(usage.text().clone())),
        ])
    }
}
