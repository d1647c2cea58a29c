//! The fields that every response and every chunk repeat: id, creation time, model and fingerprint.

use axum::response::sse::Event;
use serde_json::{Value, json};

use super::parameters::Route;
use super::usage::Usage;
use crate::api::events::json_event;
use crate::process::Processor;

/// The fields repeated in a response and in each of its chunks.
#[derive(Debug, Clone)]
pub(super) struct Head {
    pub(super) id: String,
    pub(super) created: u64,
    pub(super) model: String,
    pub(super) system_fingerprint: String,
}

/// Writes the chunks of a streamed response.
#[derive(Debug)]
pub(super) struct Chunks {
    pub(super) head: Head,
    /// The value of the `object` field in each chunk, such as `chat.completion.chunk`.
    pub(super) object: &'static str,
    /// Whether the stream ends with a usage chunk.
    pub(super) include_usage: bool,
}

impl Head {
    /// Creates the fields, such as the id and the model name, that a new response and all its chunks share.
    pub(super) fn new(processor: &Processor, route: Route) -> Self {
        let prefix = if route == Route::Chat {
            "chatcmpl"
        } else {
            "cmpl"
        };
        Self {
            id: format!("{prefix}-{}", uuid::Uuid::now_v7().simple()),
            created: processor.unix_s(),
            model: processor.model().name.clone(),
            system_fingerprint: processor.fingerprint(),
        }
    }
}

impl Chunks {
    /// Returns the event for a streamed chunk that contains `choice`.
    pub(super) fn choice(&self, choice: &Value) -> Event {
        self.chunk(&json!([choice]), None)
    }

    /// Returns the events after the last choice: the usage chunk, if requested, and `[DONE]`.
    pub(super) fn end(&self, usage: &Usage) -> Vec<Event> {
        let usage = self
            .include_usage
            .then(|| self.chunk(&json!([]), Some(usage)));
        usage
            .into_iter()
            .chain([Event::default().data("[DONE]")])
            .collect()
    }

    fn chunk(&self, choices: &Value, usage: Option<&Usage>) -> Event {
        let Head {
            id,
            created,
            model,
            system_fingerprint,
        } = &self.head;
        let mut chunk = json!({
            "id": id,
            "object": self.object,
            "created": created,
            "model": model,
            "system_fingerprint": system_fingerprint,
            "choices": choices,
        });
        // Null on every chunk but the last, as the protocol has it.
        if self.include_usage
            && let Some(chunk) = chunk.as_object_mut()
        {
            chunk.insert("usage".to_owned(), json!(usage));
        }
        json_event(Event::default(), &chunk)
    }
}
