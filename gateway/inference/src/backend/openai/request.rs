//! A request to a model server: a client's own, or one built from a prompt.

use axum::http::{HeaderMap, HeaderValue, Method, header};
use bytes::Bytes;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::extract::Body;
use ultrakv_gateway_core::outbound::Call;

use super::api::Api;
use super::engine::RANK_HEADER;
use super::keep::{self, Keep};
use super::object::{Edit, Object, json_text};
use super::prompt;
use crate::backend::ChatMessage;
use crate::process::{Prompt, Sampling};

pub(super) const TRANSFER: &str = "kv_transfer_params";
/// The parameter by which a prefiller and a decoder find each other in NIXL's push mode. Both requests must have it.
pub(super) const TRANSFER_ID: &str = "transfer_id";
/// The most prompt bytes that count towards a request's estimated cost; the rest is mostly images.
const PROMPT_BYTES_MAX: usize = 512 << 10;
/// The bytes of a recording that count as one token.
const AUDIO_TOKEN_BYTES: usize = 1_024;
/// The beginnings of the names of request headers that have no effect on a response.
const NEUTRAL_HEADERS: [&str; 18] = [
    "accept",
    "baggage",
    "cache-control",
    "content-type",
    "forwarded",
    "idempotency-key",
    "origin",
    "referer",
    "sec-",
    "tracestate",
    "user-agent",
    "via",
    "x-b3-",
    "x-envoy-",
    "x-forwarded-",
    "x-real-ip",
    "x-session-id",
    "x-stainless-",
];

/// A request to a model server.
#[derive(Debug)]
pub(crate) struct RawRequest {
    pub(crate) api: Api,
    pub(crate) model: String,
    /// The path with the query.
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Object,
    /// The only server that can serve this request, because it stores the response that the request continues.
    pub(crate) server: Option<String>,
    /// The body's share of the listener's memory.
    pub(crate) reservation: Option<Body>,
    pub(crate) keep: Option<Keep>,
    /// The fields that this node adds to `kv_transfer_params`.
    pub(super) transfer_params: Vec<Edit<'static>>,
}

/// A request as it is sent.
pub(super) struct Payload {
    pub(super) call: Call,
    pub(super) body: Bytes,
    /// The call with a prefiller's parameters. Only the first server gets it, because reading the prefiller's blocks frees them.
    pub(super) handed_over: Option<Box<Call>>,
    /// Whether the request has one prompt and one choice.
    pub(super) is_single: bool,
    _reservation: Option<Body>,
}

impl RawRequest {
    pub(crate) fn new(api: Api, model: &str, body: Object) -> Self {
        Self {
            api,
            model: model.to_owned(),
            path: api.path().to_owned(),
            headers: HeaderMap::new(),
            body,
            server: None,
            reservation: None,
            keep: None,
            transfer_params: Vec::new(),
        }
    }

    /// The streamed request for a prompt of the `process` route or of a service.
    pub(crate) fn of(model: &str, prompt: &Prompt, sampling: &Sampling) -> Self {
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
        let fields: Map<_, _> = fields
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let api = match prompt {
            Prompt::Chat(_) => Api::Chat,
            _ => Api::Completions,
        };
        Self::of_json(api, model, json_text(fields))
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
        request
            .body
            .edit(&[("stream", None), ("response_format", json_text(format))]);
        request
    }

    /// The request with the switch that vLLM, SGLang and llama.cpp have for skipping a model's reasoning phase.
    pub(crate) fn without_thinking(mut self) -> Self {
        let options = json_text(json!({"enable_thinking": false}));
        self.body.edit(&[("chat_template_kwargs", options)]);
        self
    }

    /// The request for the embeddings of texts.
    pub(crate) fn for_embeddings(model: &str, texts: &[String]) -> Self {
        let body = json_text(json!({"model": model, "input": texts}));
        Self::of_json(Api::Embeddings, model, body)
    }

    fn of_json(api: Api, model: &str, body: Option<Bytes>) -> Self {
        let mut request = Self::new(api, model, Object::parse_prefix(body.unwrap_or_default()));
        let json = HeaderValue::from_static("application/json");
        request.headers.insert(header::CONTENT_TYPE, json);
        request
    }

    /// Returns a field, if it is present and has this type. Validation is left to the server.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        self.body.get(name)
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.get("stream") == Some(true)
    }

    pub(crate) fn wants_usage(&self) -> bool {
        self.body
            .nested("stream_options")
            .and_then(|it| it.get("include_usage"))
            == Some(true)
    }

    /// The data-parallel rank that the client has chosen.
    pub(super) fn rank(&self) -> Option<usize> {
        let header = self
            .headers
            .get(RANK_HEADER)
            .and_then(|it| it.to_str().ok()?.parse().ok());
        header.or_else(|| self.get("routed_dp_rank"))
    }

    fn is_single(&self) -> bool {
        let items = self.body.raw("prompt").and_then(|it| it.strip_prefix(b"["));
        let is_batch = items.is_some_and(|it| matches!(it.trim_ascii_start(), [b'"' | b'[', ..]))
            && self.get::<[IgnoredAny; 1]>("prompt").is_none();
        let is_default = |name, default: &[u8]| self.body.raw(name).is_none_or(|it| it == default);
        !is_batch
            && is_default("n", b"1")
            && is_default("use_beam_search", b"false")
            && self.body.raw("prompt_embeds").is_none()
    }

    pub(crate) fn tokens_max(&self) -> Option<u32> {
        ["max_completion_tokens", "max_tokens", "max_output_tokens"]
            .iter()
            .find_map(|name| self.get(name))
    }

    /// Estimates the prompt's tokens at four bytes each, because only the servers know their tokenizer.
    pub(crate) fn prompt_tokens(&self) -> usize {
        let prompt = self.body.raw(self.api.prompt()).unwrap_or(self.body.text());
        match self.api {
            Api::Audio(_) => prompt.len() / AUDIO_TOKEN_BYTES,
            Api::Pooling(_) => self.body.text().len().min(PROMPT_BYTES_MAX) / 4,
            api if api.uses_engine() => prompt.len().min(PROMPT_BYTES_MAX) / 4,
            _ => 0,
        }
    }

    /// Whether an equal request may get the same response, if its sampling is reproducible.
    pub(crate) fn is_repeatable(&self) -> bool {
        let is_set = |name| self.body.raw(name).is_some_and(|it| it != b"false");
        // A stream is cached in its merged form, in which these lose their order or are missing.
        let has_logprobs = is_set("prompt_logprobs")
            || self.api == Api::Completions && (is_set("logprobs") || is_set("echo"));
        // vLLM's disaggregated prefill responds with block handles that are valid once. Only an engine can keep a prompt.
        self.api.has_choices()
            && !is_set(TRANSFER)
            && self.keep.is_none()
            && !(has_logprobs && self.is_stream())
    }

    /// Whether the response may depend on data that the request only names.
    pub(crate) fn refers_to_outside_data(&self) -> bool {
        self.body.raw("web_search_options").is_some()
            || self
                .body
                .raw(self.api.prompt())
                .is_some_and(prompt::has_reference)
    }

    /// Hashes the fields that only affect delivery: `stream` and `stream_options`.
    pub(crate) fn hash_delivery(&self, hasher: &mut blake3::Hasher) {
        let options = self.body.raw("stream_options").unwrap_or_default();
        hasher.update(&[u8::from(self.is_stream())]).update(options);
    }

    /// Hashes all that may affect the response.
    pub(crate) fn hash(&self, hasher: &mut blake3::Hasher) {
        let fields = self
            .body
            .fields()
            .filter(|(name, _)| !matches!(*name, "stream" | "stream_options"));
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_bytes()));
        let headers =
            headers.filter(|(name, _)| !NEUTRAL_HEADERS.iter().any(|it| name.starts_with(it)));
        for mut parts in [
            vec![("", self.path.as_bytes())],
            fields.collect(),
            headers.collect(),
        ] {
            parts.sort_by_key(|(name, _)| *name);
            hasher.update(&parts.len().to_le_bytes());
            for part in parts
                .into_iter()
                .flat_map(|(name, value)| [name.as_bytes(), value])
            {
                hasher.update(&part.len().to_le_bytes()).update(part);
            }
        }
    }

    /// Returns the request that makes a server compute the prompt and store it for another; `None` if that does not apply, as when
    /// the client arranges the transfer itself.
    pub(super) fn for_prefill(&self, transfer_id: &str) -> Option<Self> {
        if !self.api.generates() || self.server.is_some() || self.body.raw(TRANSFER).is_some() {
            return None;
        }
        let mut edits = [
            "max_completion_tokens",
            "min_tokens",
            "n",
            "best_of",
            "stream_options",
        ]
        .map(|name| (name, None))
        .to_vec();
        // Only a single sequence is handed over. Without an id, a prefiller that pushes frees its blocks at once.
        let params = if self.is_single() {
            json!({"do_remote_decode": true, TRANSFER_ID: transfer_id})
        } else {
            json!({"do_remote_decode": true})
        };
        edits.extend([
            // Not every stream of vLLM has `kv_transfer_params`.
            ("stream", json_text(false)),
            (TRANSFER, json_text(params)),
        ]);
        match self.api {
            Api::Responses => edits.extend([
                ("max_output_tokens", json_text(1)),
                ("store", json_text(false)),
            ]),
            _ => edits.push(("max_tokens", json_text(1))),
        }
        let body = Object::parse_prefix(self.body.edited(&edits));
        Some(Self {
            path: self.path.clone(),
            headers: self.headers.clone(),
            transfer_params: self.transfer_params.clone(),
            ..Self::new(self.api, &self.model, body)
        })
    }

    /// Returns the bytes to send. The node's salt replaces the client's, and a stream requests its usage, which quotas need.
    fn body(&self, salt: Option<&str>) -> Bytes {
        if matches!(self.api, Api::Audio(_)) || !self.api.uses_engine() {
            return self.body.text().clone();
        }
        let mut edits = vec![("cache_salt", salt.and_then(json_text))];
        edits.extend(keep::without_durations(&self.body));
        if !self.transfer_params.is_empty() {
            let own = self.body.nested(TRANSFER).unwrap_or_default();
            edits.push((TRANSFER, Some(own.edited(&self.transfer_params))));
        }
        if self.api.has_choices() && self.is_stream() && !self.wants_usage() {
            let options = self.body.nested("stream_options").unwrap_or_default();
            edits.push((
                "stream_options",
                Some(options.edited(&[("include_usage", json_text(true))])),
            ));
        }
        self.body.edited(&edits)
    }

    /// `prefilled` has the `kv_transfer_params` of a prefiller's response, which name the blocks of one sequence.
    pub(super) fn into_payload(self, salt: Option<&str>, prefilled: Option<Object>) -> Payload {
        let method = if self.api == Api::Retrieval {
            Method::GET
        } else {
            Method::POST
        };
        let body = self.body(salt);
        let is_single = self.is_single();
        let call = Call::new(method, self.path, Deadline::NEVER)
            .headers(self.headers)
            .body(body.clone())
            .relayed();
        let handed_over = prefilled.filter(|_| is_single).map(|params| {
            let edit = (TRANSFER, Some(params.edited(&self.transfer_params)));
            Box::new(
                call.clone()
                    .body(Object::parse_prefix(body.clone()).edited(&[edit])),
            )
        });
        Payload {
            call,
            body,
            handed_over,
            is_single,
            _reservation: self.reservation,
        }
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
