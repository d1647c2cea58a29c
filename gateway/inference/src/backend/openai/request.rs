//! The body of a request to a model server: a client's own, or one built from a prompt.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use crate::backend::ChatMessage;
use crate::process::{Prompt, Sampling};

const TRANSFER: &str = "kv_transfer_params";

/// The HTTP API of a model server that a request is for, such as chat completions or embeddings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Chat,
    Completions,
    Responses,
    Messages,
    Embeddings,
}

impl Api {
    pub(super) const fn route(self) -> &'static str {
        match self {
            Self::Chat => "chat/completions",
            Self::Completions => "completions",
            Self::Responses => "responses",
            Self::Messages => "messages",
            Self::Embeddings => "embeddings",
        }
    }

    /// The field that holds the prompt.
    pub(crate) const fn prompt(self) -> &'static str {
        match self {
            Self::Chat | Self::Messages => "messages",
            Self::Completions => "prompt",
            Self::Responses | Self::Embeddings => "input",
        }
    }

    /// Whether the API's responses consist of choices. Only those are cached, and continued on another server.
    pub(crate) const fn has_choices(self) -> bool {
        matches!(self, Self::Chat | Self::Completions)
    }
}

/// A request to a model server. Values stay JSON text, so the order of their keys and the digits of their numbers survive.
#[derive(Clone, Debug)]
pub(crate) struct RawRequest {
    pub(crate) api: Api,
    /// The only server that can serve this request, because it stores the response that the request continues.
    pub(crate) server: Option<String>,
    pub(crate) fields: BTreeMap<String, Box<RawValue>>,
}

impl RawRequest {
    /// The streamed request for a prompt of the `process` route or of a service.
    pub(super) fn of(model: &str, prompt: &Prompt, sampling: &Sampling) -> Self {
        let is_sampled = sampling.temperature != 0.0;
        let fields = [
            ("model", json!(model)),
            match prompt {
                Prompt::Text(text) | Prompt::Rendered(text) => ("prompt", json!(text)),
                Prompt::Tokens(tokens) => ("prompt", json!(tokens)),
                Prompt::Chat(messages) => ("messages", messages.iter().map(message).collect()),
            },
            ("max_tokens", json!(sampling.tokens_max)),
            ("temperature", json!(sampling.temperature)),
            ("top_p", json!(is_sampled.then_some(sampling.top_p))),
            // Engines take a signed seed.
            (
                "seed",
                json!(sampling.seed.filter(|_| is_sampled).map(u64::cast_signed)),
            ),
            (
                "stop",
                json!(Some(&sampling.stop).filter(|stop| !stop.is_empty())),
            ),
            ("stream", json!(true)),
        ];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
        Self {
            api: match prompt {
                Prompt::Chat(_) => Api::Chat,
                _ => Api::Completions,
            },
            server: None,
            fields: fields
                .filter_map(|(name, value)| Some((name.to_owned(), to_raw_value(&value).ok()?)))
                .collect(),
        }
    }

    /// The request for a prompt whose response must be `{"label": …}` with one of `labels`. It is not streamed.
    pub(crate) fn for_label(
        model: &str,
        prompt: &Prompt,
        sampling: &Sampling,
        labels: &[&str],
    ) -> Self {
        let schema = json!({
            "type": "object", "properties": {"label": {"type": "string", "enum": labels}},
            "required": ["label"], "additionalProperties": false,
        });
        let format = json!({"type": "json_schema", "json_schema": {"name": "label", "strict": true, "schema": schema}});
        let mut request = Self::of(model, prompt, sampling);
        request.fields.remove("stream");
        if let Ok(format) = to_raw_value(&format) {
            request.fields.insert("response_format".to_owned(), format);
        }
        request
    }

    /// Returns a field, if it is present and has this type. Validation is left to the server.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_str(self.fields.get(name)?.get()).ok()
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.get("stream") == Some(true)
    }

    /// Hashes the fields that only affect delivery: `stream` and `stream_options`.
    pub(crate) fn hash_delivery(&self, hasher: &mut blake3::Hasher) {
        let options = self
            .fields
            .get("stream_options")
            .map_or("", |options| options.get());
        hasher
            .update(&[u8::from(self.is_stream())])
            .update(options.as_bytes());
    }

    /// Returns the body of a health probe: the smallest streamed request to the same model.
    pub(super) fn canary(&self) -> Vec<u8> {
        let model = self.get::<Value>("model");
        let body = match self.api {
            Api::Chat | Api::Messages => {
                json!({"model": model, "messages": [{"role": "user", "content": "."}], "max_tokens": 1, "stream": true})
            }
            Api::Completions => {
                json!({"model": model, "prompt": ".", "max_tokens": 1, "stream": true})
            }
            Api::Responses => {
                json!({"model": model, "input": ".", "max_output_tokens": 1, "store": false, "stream": true})
            }
            Api::Embeddings => json!({"model": model, "input": "."}),
        };
        body.to_string().into_bytes()
    }

    /// Returns the request that makes a server compute the prompt and store it for another; `None` if that does not apply, as when
    /// the client arranges the transfer itself.
    pub(super) fn for_prefill(&self) -> Option<Self> {
        if self.api == Api::Embeddings
            || self.server.is_some()
            || self.fields.contains_key(TRANSFER)
        {
            return None;
        }
        let mut request = self.clone();
        for name in ["max_completion_tokens", "min_tokens", "n", "best_of"] {
            request.fields.remove(name);
        }
        let mut fields = vec![
            ("stream", json!(true)),
            (TRANSFER, json!({"do_remote_decode": true})),
        ];
        match self.api {
            Api::Responses => {
                fields.extend([("max_output_tokens", json!(1)), ("store", json!(false))])
            }
            _ => fields.push(("max_tokens", json!(1))),
        }
        for (name, value) in fields {
            request
                .fields
                .insert(name.to_owned(), to_raw_value(&value).ok()?);
        }
        Some(request)
    }

    /// The fields that make up the prompt, in the order in which chat templates have them.
    pub(super) fn prompt_parts(&self) -> impl Iterator<Item = &str> {
        let names = ["tools", "system", "instructions", self.api.prompt()];
        names
            .into_iter()
            .filter_map(|name| Some(self.fields.get(name)?.get()))
    }

    /// Hashes every field except `stream` and `stream_options`.
    pub(crate) fn hash(&self, hasher: &mut blake3::Hasher) {
        for (name, value) in &self.fields {
            if !matches!(name.as_str(), "stream" | "stream_options") {
                for part in [name, value.get()] {
                    hasher.update(blake3::hash(part.as_bytes()).as_bytes());
                }
            }
        }
    }

    /// Returns the bytes to send. The node's salt replaces the client's, and a stream requests its usage, which quotas need.
    pub(super) fn body(&self, salt: Option<&str>) -> Vec<u8> {
        let salt = salt.and_then(|salt| to_raw_value(salt).ok());
        let mut options: serde_json::Map<String, Value> =
            self.get("stream_options").unwrap_or_default();
        options.insert("include_usage".to_owned(), json!(true));
        let options = to_raw_value(&options)
            .ok()
            .filter(|_| self.is_stream() && self.api.has_choices());
        let added = [("cache_salt", &salt), ("stream_options", &options)];
        let added = added
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let fields = self
            .fields
            .iter()
            .map(|(name, value)| (name.as_str(), value))
            .filter(|(name, _)| *name != "cache_salt");
        let fields: BTreeMap<_, _> = fields.chain(added).collect();
        // Each field has quotes, a colon and a comma.
        let lengths = fields
            .iter()
            .map(|(name, value)| name.len() + value.get().len() + 4);
        let mut body = Vec::with_capacity(lengths.sum::<usize>() + 2);
        serde_json::to_writer(&mut body, &fields).map_or_else(|_| Vec::new(), |()| body)
    }
}

fn message(message: &ChatMessage) -> Value {
    let mut value = json!({"role": message.role.name(), "content": message.content});
    if let (Some(name), Some(fields)) = (&message.name, value.as_object_mut()) {
        fields.insert("name".to_owned(), json!(name));
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::ChatRole;

    #[test]
    fn built_request_has_only_the_requested_fields() {
        let body = |prompt, sampling, salt| -> Value {
            serde_json::from_slice(&RawRequest::of("m", &prompt, sampling).body(salt)).unwrap()
        };
        let greedy = Sampling {
            tokens_max: Some(5),
            temperature: 0.0,
            top_p: 0.5,
            seed: Some(7),
            stop: Vec::new(),
        };
        let expected = json!({"model": "m", "prompt": "hello", "max_tokens": 5, "temperature": 0.0,
            "stream": true, "stream_options": {"include_usage": true}});
        assert_eq!(
            body(Prompt::Text("hello".to_owned()), &greedy, None),
            expected
        );

        let sampled = Sampling {
            temperature: 1.0,
            seed: Some(u64::MAX),
            stop: vec!["\n".to_owned()],
            ..greedy.clone()
        };
        let message = ChatMessage {
            role: ChatRole::User,
            content: "hi".to_owned(),
            name: None,
        };
        let expected = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 5,
            "temperature": 1.0, "top_p": 0.5, "seed": -1, "stop": ["\n"], "cache_salt": "s",
            "stream": true, "stream_options": {"include_usage": true}});
        assert_eq!(
            body(Prompt::Chat(vec![message]), &sampled, Some("s")),
            expected
        );
    }
}
