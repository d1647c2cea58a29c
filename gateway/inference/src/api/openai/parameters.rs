//! The parameters of both completion routes. Each is honoured, accepted only at its neutral value, or rejected; none is ignored.
//!
//! The table of neutral values covers the parameters that clients send by default. Any other name is rejected, with the closest
//! known name as a suggestion.

use axum::http::HeaderMap;
use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;

use crate::api::fields::Fields;
use crate::api::request_head::cache_control;
use crate::backend::Filters;
use crate::process::{
    CacheControl, Extension, InferenceApi, KeepHints, Priority, ProcessRequest, Prompt, Sampling,
};

/// Declares the OpenAPI schema of a route's request: its own fields, and those that both routes share.
macro_rules! request_schema {
    ($(#[$doc:meta])* $name:ident { $($own:tt)* }) => {
        $(#[$doc])*
        #[derive(Debug, ToSchema)]
        #[expect(dead_code, reason = "this type documents the body; it is read field by field")]
        pub(crate) struct $name {
            /// The model, as `/v1/models` names it.
            model: String,
            $($own)*
            /// Sampling temperature; 0 is greedy.
            #[schema(minimum = 0.0, maximum = 2.0, default = 1.0)]
            temperature: Option<f64>,
            /// The probability mass for nucleus sampling, above 0 and at most 1.
            #[schema(default = 1.0)]
            top_p: Option<f64>,
            /// Draws only among this many of the likeliest tokens; 0 or -1 for all.
            #[schema(minimum = -1)]
            top_k: Option<i32>,
            /// Subtracted from the logit of every token that the response already has.
            #[schema(minimum = -2.0, maximum = 2.0, default = 0.0)]
            presence_penalty: Option<f64>,
            /// Subtracted from a token's logit once for each time that the response has it.
            #[schema(minimum = -2.0, maximum = 2.0, default = 0.0)]
            frequency_penalty: Option<f64>,
            /// Makes a sampled response reproducible, and therefore cacheable.
            seed: Option<i64>,
            /// A stop sequence, or a list of up to four.
            #[schema(value_type = Option<Vec<String>>)]
            stop: Option<Value>,
            /// Whether the response is streamed as server-sent events.
            #[schema(default = false)]
            stream: Option<bool>,
            /// `include_usage`: whether the stream ends with a usage chunk.
            #[schema(value_type = Option<Object>)]
            stream_options: Option<Value>,
            /// Separates this caller's cache from that of other callers of the same service.
            cache_salt: Option<String>,
        }
    };
}
pub(super) use request_schema;

/// The most stop sequences in a request, as in `OpenAI`'s protocol.
const STOP_COUNT_MAX: usize = 4;
/// The maximum length of a stop sequence, in characters.
const STOP_CHARS_MAX: usize = 256;
/// The maximum length of an opaque label such as `user`, in characters.
const LABEL_CHARS_MAX: usize = 512;
/// The largest `max_tokens`; the model's context length ends a response earlier.
const TOKENS_MAX: u32 = 1_000_000;
const TEMPERATURE_MAX: f64 = 2.0;
const PENALTY_MAX: f64 = 2.0;

/// The two completion routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// The route `/v1/chat/completions`.
    Chat,
    /// The route `/v1/completions`.
    Completion,
}

impl Route {
    /// Returns the value of the `object` field in this route's response, or in its streamed chunks if `is_chunk`.
    pub(super) const fn object(self, is_chunk: bool) -> &'static str {
        match (self, is_chunk) {
            (Self::Chat, false) => "chat.completion",
            (Self::Chat, true) => "chat.completion.chunk",
            (Self::Completion, _) => "text_completion",
        }
    }

    pub(super) fn request(
        self,
        prompt: Prompt,
        sampling: Sampling,
        cache_salt: Option<String>,
        cache: CacheControl,
    ) -> ProcessRequest {
        ProcessRequest {
            api: if self == Self::Chat {
                InferenceApi::Chat
            } else {
                InferenceApi::Completion
            },
            prompt,
            sampling,
            session_id: None,
            priority: Priority::Normal,
            cache_salt,
            cache,
            hints: KeepHints::default(),
        }
    }
}

/// The request parameters that the chat and text completion routes have in common.
#[derive(Debug, PartialEq)]
pub(super) struct Parameters {
    /// The requested model.
    pub(super) model: String,
    /// The request's sampling parameters, such as the temperature.
    pub(super) sampling: Sampling,
    filters: Filters,
    /// Whether the response is streamed as server-sent events.
    pub(super) stream: bool,
    /// Whether the stream ends with a usage chunk.
    pub(super) include_usage: bool,
    /// Separates this caller's cache from that of other callers (a vLLM extension).
    pub(super) cache_salt: Option<String>,
    /// Whether the prompt must not reach a disk.
    is_in_memory: bool,
}

/// A request parameter that is accepted only at neutral values, at which it has no effect.
struct NoOp {
    name: &'static str,
    accepted: fn(&Value) -> bool,
    only: &'static str,
    chat: bool,
    completion: bool,
}

const fn both(name: &'static str, only: &'static str, accepted: fn(&Value) -> bool) -> NoOp {
    NoOp {
        name,
        accepted,
        only,
        chat: true,
        completion: true,
    }
}

const fn chat(name: &'static str, only: &'static str, accepted: fn(&Value) -> bool) -> NoOp {
    NoOp {
        name,
        accepted,
        only,
        chat: true,
        completion: false,
    }
}

const fn completion(name: &'static str, only: &'static str, accepted: fn(&Value) -> bool) -> NoOp {
    NoOp {
        name,
        accepted,
        only,
        chat: false,
        completion: true,
    }
}

/// Parameters that clients send by default. `null` is always accepted and not repeated here.
const NO_OPS: [NoOp; 28] = [
    both("n", "1", is_one),
    both("logit_bias", "null or {}", is_empty),
    both(
        "user",
        "a label of at most 512 characters, which is not used",
        is_label,
    ),
    both(
        "safety_identifier",
        "a label of at most 512 characters, which is not used",
        is_label,
    ),
    both("service_tier", "a label, which is not used", is_label),
    both(
        "store",
        "true or false; nothing is logged either way",
        Value::is_boolean,
    ),
    both("metadata", "an object, which is not used", Value::is_object),
    both(
        "prompt_cache_key",
        "a label of at most 512 characters, which is not used",
        is_label,
    ),
    both("prompt_cache_retention", "a label", is_label),
    both("kv_transfer_params", "null", |_| false),
    chat("logprobs", "false", is_false),
    chat("top_logprobs", "null", |_| false),
    chat("tools", "null or []", is_empty),
    chat("tool_choice", "\"none\" or \"auto\"", |it| {
        is_any(it, &["none", "auto"])
    }),
    chat("parallel_tool_calls", "true or false", Value::is_boolean),
    chat("functions", "null or []", is_empty),
    chat("function_call", "\"none\"", |it| is_any(it, &["none"])),
    chat("response_format", "{\"type\": \"text\"}", is_text_format),
    chat("modalities", "[\"text\"]", |it| {
        it == &serde_json::json!(["text"])
    }),
    chat("audio", "null", |_| false),
    chat("prediction", "null", |_| false),
    chat("reasoning_effort", "null", |_| false),
    chat("verbosity", "null", |_| false),
    chat("web_search_options", "null", |_| false),
    completion("logprobs", "null", |_| false),
    completion("echo", "false", is_false),
    completion("best_of", "1", is_one),
    completion("suffix", "null", |_| false),
];

/// The names of the supported parameters, for suggestions.
const HONOURED: [&str; 16] = [
    "top_k",
    "presence_penalty",
    "frequency_penalty",
    "model",
    "messages",
    "prompt",
    "max_tokens",
    "max_completion_tokens",
    "temperature",
    "top_p",
    "seed",
    "stop",
    "stream",
    "stream_options",
    "cache_salt",
    "user",
];

impl Parameters {
    /// How far the request may use the caches.
    pub(super) fn cache_control(&self, headers: &HeaderMap) -> CacheControl {
        if self.is_in_memory {
            CacheControl::NoStore
        } else {
            cache_control(headers)
        }
    }

    /// Reads everything but the prompt, which the caller has taken from `fields` already.
    ///
    /// # Errors
    /// 400 naming the parameter that is wrong, unsupported or unknown.
    pub(super) fn read(mut fields: Fields, route: Route) -> Result<Self, Problem> {
        let model = model(&mut fields)?;
        let temperature = fields.number("temperature", 0.0, TEMPERATURE_MAX)?;
        let sampling = Sampling {
            tokens_max: tokens_max(&mut fields, route)?,
            temperature: temperature.unwrap_or(1.0),
            top_p: fields.top_p()?,
            seed: fields.seed()?,
            stop: fields.stop(STOP_COUNT_MAX, STOP_CHARS_MAX)?,
        };
        let stream = fields.flag("stream")?.unwrap_or(false);
        let include_usage = stream_options(&mut fields, stream)?;
        let cache_salt = fields.cache_salt()?;
        let is_in_memory = fields
            .peek("prompt_cache_retention")
            .is_some_and(|it| it == "in_memory" || it == "in-memory");
        let filters = filters(&mut fields)?;
        refuse_meaningful(&mut fields, route)?;
        refuse_unknown(&fields, route)?;
        Ok(Self {
            model,
            sampling,
            stream,
            include_usage,
            cache_salt,
            is_in_memory,
            filters,
        })
    }

    pub(super) fn extension(&self) -> Extension {
        if self.filters == Filters::default() {
            Extension::None
        } else {
            Extension::Filters(self.filters)
        }
    }
}

pub(super) fn model(fields: &mut Fields) -> Result<String, Problem> {
    match fields.required("model")? {
        Value::String(model) => Ok(model),
        other => Err(fields.invalid("model", "a string", &other)),
    }
}

fn filters(fields: &mut Fields) -> Result<Filters, Problem> {
    // As in vLLM, -1 and 0 both mean all tokens.
    let top_k = match fields.take("top_k").filter(|value| *value != -1) {
        None => 0,
        Some(value) => {
            let count = value.as_u64().and_then(|count| u32::try_from(count).ok());
            count.ok_or_else(|| {
                fields.invalid("top_k", "a whole number, or -1 for all tokens", &value)
            })?
        }
    };
    let mut penalty = |name| fields.number(name, -PENALTY_MAX, PENALTY_MAX);
    Ok(Filters {
        top_k,
        presence_penalty: penalty("presence_penalty")?.unwrap_or(0.0),
        frequency_penalty: penalty("frequency_penalty")?.unwrap_or(0.0),
    })
}

/// Reads the output limit from `max_tokens`, or in chats also from `max_completion_tokens`. If both are given, they must be equal.
fn tokens_max(fields: &mut Fields, route: Route) -> Result<Option<u32>, Problem> {
    /// The protocol's default `max_tokens` for completions. Chats have none, and may run until the context is full.
    const COMPLETION_TOKENS_DEFAULT: u32 = 16;
    let old = fields.integer("max_tokens", 1, TOKENS_MAX)?;
    if route == Route::Completion {
        return Ok(Some(old.unwrap_or(COMPLETION_TOKENS_DEFAULT)));
    }
    let new = fields.integer("max_completion_tokens", 1, TOKENS_MAX)?;
    match (old, new) {
        (Some(old), Some(new)) if old != new => Err(Problem::bad_request(
            "field_invalid",
            "`max_tokens` and `max_completion_tokens` differ",
        )
        .hint("send one of them")
        .param("max_tokens")),
        (old, new) => Ok(new.or(old)),
    }
}

/// Reads `stream_options` and returns `include_usage`, the only option with an effect.
fn stream_options(fields: &mut Fields, stream: bool) -> Result<bool, Problem> {
    let Some(value) = fields.take("stream_options") else {
        return Ok(false);
    };
    if !stream {
        return Err(Problem::bad_request(
            "field_invalid",
            "`stream_options` is only allowed when `stream` is true",
        )
        .hint("set stream to true, or leave stream_options out")
        .param("stream_options"));
    }
    let mut options = Fields::nested(value, "stream_options.".to_owned())?;
    let include_usage = options.flag("include_usage")?.unwrap_or(false);
    // Obfuscation pads chunks against traffic analysis. It is not implemented, so only `false` is accepted.
    if let Some(value) = options.take("include_obfuscation")
        && !is_false(&value)
    {
        return Err(unsupported_value(
            "stream_options.include_obfuscation",
            "false",
        ));
    }
    options.end(&["include_usage"])?;
    Ok(include_usage)
}

/// Takes every known no-op parameter, and refuses it unless it has a neutral value.
fn refuse_meaningful(fields: &mut Fields, route: Route) -> Result<(), Problem> {
    for no_op in no_ops(route) {
        if let Some(value) = fields.take(no_op.name)
            && !(no_op.accepted)(&value)
        {
            return Err(unsupported_value(no_op.name, no_op.only));
        }
    }
    Ok(())
}

/// Refuses any remaining field as unknown, even if it is `null`.
fn refuse_unknown(fields: &Fields, route: Route) -> Result<(), Problem> {
    let Some((name, _)) = fields.rest() else {
        return Ok(());
    };
    let known: Vec<&'static str> = HONOURED
        .into_iter()
        .chain(no_ops(route).map(|no_op| no_op.name))
        .collect();
    Err(fields.unknown("unsupported_parameter", name, &known))
}

fn no_ops(route: Route) -> impl Iterator<Item = &'static NoOp> {
    NO_OPS.iter().filter(move |no_op| match route {
        Route::Chat => no_op.chat,
        Route::Completion => no_op.completion,
    })
}

fn unsupported_value(name: &str, only: &str) -> Problem {
    Problem::bad_request(
        "unsupported_parameter",
        format!("`{name}` is not supported at this value; accepted: {only}"),
    )
    .param(name)
}

fn is_one(value: &Value) -> bool {
    value.as_u64() == Some(1)
}

fn is_false(value: &Value) -> bool {
    value == &Value::Bool(false)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Object(map) => map.is_empty(),
        Value::Array(list) => list.is_empty(),
        _ => false,
    }
}

fn is_any(value: &Value, accepted: &[&str]) -> bool {
    value.as_str().is_some_and(|text| accepted.contains(&text))
}

fn is_label(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|label| label.chars().count() <= LABEL_CHARS_MAX)
}

fn is_text_format(value: &Value) -> bool {
    value == &serde_json::json!({"type": "text"})
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(body: Value, route: Route) -> Result<Parameters, Problem> {
        let mut fields = Fields::nested(body, String::new()).unwrap();
        let _prompt = fields.take("prompt");
        let _messages = fields.take("messages");
        Parameters::read(fields, route)
    }

    fn with(extra: &Value) -> Value {
        let mut body = json!({"model": "m"});
        for (name, value) in extra.as_object().unwrap() {
            body[name] = value.clone();
        }
        body
    }

    #[test]
    fn the_defaults_are_the_protocols() {
        let chat = read(json!({"model": "m"}), Route::Chat).unwrap();
        assert_eq!(
            (chat.sampling.tokens_max, chat.sampling.temperature),
            (None, 1.0)
        );
        assert!(!chat.stream && !chat.include_usage);
        let completion = read(json!({"model": "m"}), Route::Completion).unwrap();
        assert_eq!(completion.sampling.tokens_max, Some(16));
    }

    #[test]
    fn unsupported_parameters_are_accepted_at_neutral_values() {
        let accepted = json!({
            "n": 1, "presence_penalty": 0, "frequency_penalty": 0.0, "logit_bias": {},
            "user": "someone", "store": true, "metadata": {"a": "b"}, "service_tier": "priority",
            "prompt_cache_key": "thread-7", "top_k": -1,
            "kv_transfer_params": null,
        });
        for route in [Route::Chat, Route::Completion] {
            assert!(read(with(&accepted), route).is_ok(), "{route:?}");
        }
        let chat = json!({
            "logprobs": false, "top_logprobs": null, "tools": [], "tool_choice": "none",
            "parallel_tool_calls": true, "response_format": {"type": "text"},
            "modalities": ["text"], "max_completion_tokens": 5, "max_tokens": 5,
            "stream": true, "stream_options": {"include_usage": true},
        });
        let read_chat = read(with(&chat), Route::Chat).unwrap();
        assert!(read_chat.stream && read_chat.include_usage);
        assert_eq!(read_chat.sampling.tokens_max, Some(5));
        let completion = json!({"echo": false, "best_of": 1, "suffix": null, "logprobs": null});
        assert!(read(with(&completion), Route::Completion).is_ok());
    }

    #[test]
    fn non_neutral_values_are_refused_by_name() {
        let rows = [
            (Route::Chat, json!({"n": 2}), "n"),
            (Route::Chat, json!({"logprobs": true}), "logprobs"),
            (Route::Chat, json!({"top_logprobs": 0}), "top_logprobs"),
            (Route::Chat, json!({"logit_bias": {"1": 5}}), "logit_bias"),
            (Route::Chat, json!({"tools": [{}]}), "tools"),
            (
                Route::Chat,
                json!({"tool_choice": "required"}),
                "tool_choice",
            ),
            (
                Route::Chat,
                json!({"response_format": {"type": "json_object"}}),
                "response_format",
            ),
            (
                Route::Chat,
                json!({"kv_transfer_params": {}}),
                "kv_transfer_params",
            ),
            (
                Route::Chat,
                json!({"reasoning_effort": "low"}),
                "reasoning_effort",
            ),
            (Route::Chat, json!({"user": 5}), "user"),
            (Route::Chat, json!({"echo": false}), "echo"),
            (Route::Completion, json!({"echo": true}), "echo"),
            (Route::Completion, json!({"best_of": 3}), "best_of"),
            (Route::Completion, json!({"suffix": "x"}), "suffix"),
            (Route::Completion, json!({"logprobs": 0}), "logprobs"),
            (
                Route::Completion,
                json!({"max_completion_tokens": 5}),
                "max_completion_tokens",
            ),
            (Route::Completion, json!({"tools": []}), "tools"),
        ];
        for (route, extra, name) in rows {
            let problem = read(with(&extra), route).unwrap_err();
            let body = problem.openai_body().error;
            assert_eq!(problem.status().as_u16(), 400, "{extra}");
            assert_eq!(body.param.as_deref(), Some(name), "{extra}");
            assert_eq!(body.code, "unsupported_parameter", "{extra}");
        }
    }

    #[test]
    fn wrong_values_are_refused_by_name() {
        let rows = [
            (json!({"temperature": 2.1}), "temperature"),
            (json!({"top_p": 0}), "top_p"),
            (json!({"top_k": -2}), "top_k"),
            (json!({"presence_penalty": 2.5}), "presence_penalty"),
            (json!({"max_tokens": 0}), "max_tokens"),
            (
                json!({"max_tokens": 4, "max_completion_tokens": 5}),
                "max_tokens",
            ),
            (json!({"stop": ["a", "b", "c", "d", "e"]}), "stop"),
            (json!({"seed": "7"}), "seed"),
            (json!({"stream": 1}), "stream"),
            (
                json!({"stream_options": {"include_usage": true}}),
                "stream_options",
            ),
            (
                json!({"stream": true, "stream_options": {"x": 1}}),
                "stream_options.x",
            ),
            (json!({"model": 5}), "model"),
        ];
        for (extra, name) in rows {
            let body = read(with(&extra), Route::Chat)
                .unwrap_err()
                .openai_body()
                .error;
            assert_eq!(body.param.as_deref(), Some(name), "{extra}");
        }
        let missing = read(json!({}), Route::Chat)
            .unwrap_err()
            .openai_body()
            .error;
        assert_eq!(missing.param.as_deref(), Some("model"));
    }

    #[test]
    fn misspelt_parameter_gets_the_closest_name() {
        let body = read(json!({"model": "m", "temperatur": 0}), Route::Chat).unwrap_err();
        assert!(body.openai_body().error.message.contains("`temperature`"));
    }
}
