//! Parses and validates the request body of `process`.
//!
//! The fields and ranges are those that the original system documents, plus `top_p`, `seed`, `stop`, `stream`, `cache_salt` and
//! the block retention options (`pin`, `ttl_ms`, `next_use_ms`). An unknown field is rejected by name.

use serde::Deserialize;
use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use crate::api::fields::Fields;
use crate::process::{
    CacheControl, InferenceApi, KeepHints, NEXT_USE_MS_MAX, Priority, ProcessRequest, Prompt,
    Sampling,
};

/// The maximum length of `session_id`, in characters, as documented.
pub(crate) const SESSION_CHARS_MAX: usize = 255;
/// The most stop sequences in a request.
pub(crate) const STOP_COUNT_MAX: usize = 4;
/// The maximum length of a stop sequence, in characters.
pub(crate) const STOP_CHARS_MAX: usize = 256;
/// The documented temperature where none is given.
const TEMPERATURE_DEFAULT: f64 = 1.0;
/// The documented end of the temperature's range.
const TEMPERATURE_MAX: f64 = 2.0;

const FIELDS: [&str; 14] = [
    "text",
    "max_length",
    "temperature",
    "session_id",
    "continues",
    "priority",
    "top_p",
    "seed",
    "stop",
    "stream",
    "cache_salt",
    "pin",
    "ttl_ms",
    "next_use_ms",
];

/// The limits that the node's settings put on requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestLimits {
    /// `max_length` where none is given.
    pub(crate) max_length_default: u32,
    /// The largest `max_length`.
    pub(crate) max_length_max: u32,
    /// The maximum length of `text`, in characters.
    pub(crate) text_chars_max: u32,
}

/// A request to `process`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ProcessRequest)]
#[expect(
    dead_code,
    reason = "this type documents the body; `parse` reads it field by field"
)]
pub(crate) struct ProcessBody {
    /// The prompt, 1 to 100 000 characters. A prompt that exceeds the model's context is rejected, never truncated.
    #[schema(
        min_length = 1,
        max_length = 100_000,
        example = "Tell me about prefix caching."
    )]
    text: String,
    /// The maximum number of tokens to generate.
    #[schema(minimum = 1, maximum = 10_000, default = 100)]
    max_length: Option<u32>,
    /// Sampling temperature; 0 is greedy. Above 0 and without a seed, each request gets a new response.
    #[schema(minimum = 0.0, maximum = 2.0, default = 1.0)]
    temperature: Option<f64>,
    /// The conversation's id. It is echoed, and is part of the response cache key, so sessions never share responses. A service's
    /// sessions do share prefixes.
    #[schema(max_length = 255)]
    session_id: Option<String>,
    /// Whether `text` is appended to the conversation in `session_id`, which is then required. The history is kept for
    /// `process.session_ttl` after the last message.
    #[schema(default = false)]
    continues: Option<bool>,
    /// Queue priority when the node is busy: `critical`, `high`, `normal`, `low`, `background`, or 1 (most urgent) to 5.
    #[schema(value_type = Option<String>, example = "normal")]
    priority: Option<Value>,
    /// The probability mass for nucleus sampling, above 0 and at most 1.
    #[schema(default = 1.0)]
    top_p: Option<f64>,
    /// Makes a sampled response reproducible.
    seed: Option<i64>,
    /// A stop sequence, or a list of up to four. It is not included in the response.
    #[schema(value_type = Option<Vec<String>>)]
    stop: Option<Value>,
    /// Whether to respond with server-sent events: `token` events, then one `done` event with the complete response.
    #[schema(default = false)]
    stream: Option<bool>,
    /// Separates this caller's cache from that of other callers of the same service.
    #[schema(max_length = 1024)]
    cache_salt: Option<String>,
    /// `soft`: the blocks that this request computes are among the last to be evicted.
    #[schema(example = "soft")]
    pin: Option<String>,
    /// TTL in milliseconds of the blocks that this request computes. No block outlives its parent.
    #[schema(minimum = 1)]
    ttl_ms: Option<u32>,
    /// A hint that the conversation will continue in about this many milliseconds, for example after a tool call. Its blocks are
    /// then kept in preference to others, and prefetched if `session_id` is set. This is not guaranteed.
    #[schema(minimum = 1, maximum = 600_000)]
    next_use_ms: Option<u32>,
}

/// A parsed request, with its delivery options.
#[derive(Debug)]
pub(crate) struct Parsed {
    /// The request for the pipeline.
    pub(crate) request: ProcessRequest,
    /// The `stream` field, if it was given.
    pub(crate) stream: Option<bool>,
    /// Whether the request continues its session's conversation.
    pub(crate) continues: bool,
}

/// Parses the body of a `process` request.
///
/// # Errors
/// 400 naming the field that is missing, wrong or unknown.
pub(crate) fn parse(
    body: Value,
    cache: CacheControl,
    limits: RequestLimits,
) -> Result<Parsed, Problem> {
    parse_fields(Fields::of(body)?, cache, limits)
}

/// Reads a request that may be nested in another body.
pub(crate) fn parse_fields(
    mut fields: Fields,
    cache: CacheControl,
    limits: RequestLimits,
) -> Result<Parsed, Problem> {
    let text = text(&mut fields, limits.text_chars_max)?;
    let max_length = fields.integer("max_length", 1, limits.max_length_max)?;
    let temperature = fields.number("temperature", 0.0, TEMPERATURE_MAX)?;
    let sampling = Sampling {
        tokens_max: Some(max_length.unwrap_or(limits.max_length_default)),
        temperature: temperature.unwrap_or(TEMPERATURE_DEFAULT),
        top_p: fields.top_p()?,
        seed: fields.seed()?,
        stop: fields.stop(STOP_COUNT_MAX, STOP_CHARS_MAX)?,
    };
    let request = ProcessRequest {
        api: InferenceApi::Process,
        prompt: Prompt::Text(text),
        sampling,
        session_id: fields.label("session_id", SESSION_CHARS_MAX)?,
        priority: priority(&mut fields)?,
        cache_salt: fields.cache_salt()?,
        cache,
        hints: hints(&mut fields)?,
    };
    let stream = fields.flag("stream")?;
    let continues = fields.flag("continues")?.unwrap_or(false);
    if continues && (request.session_id.is_none() || cache == CacheControl::NoStore) {
        let detail = "`continues` needs a `session_id`, and a `Cache-Control` that allows storing the conversation";
        return Err(Problem::bad_request("field_invalid", detail)
            .hint("set session_id, and do not send Cache-Control: no-store")
            .param(fields.field_path("continues")));
    }
    fields.end(&FIELDS)?;
    Ok(Parsed {
        request,
        stream,
        continues,
    })
}

fn text(fields: &mut Fields, chars_max: u32) -> Result<String, Problem> {
    let value = fields.required("text")?;
    let Value::String(text) = value else {
        return Err(fields.invalid("text", "a string", &value));
    };
    let path = fields.field_path("text");
    let chars = text.chars().count();
    if chars == 0 {
        return Err(
            Problem::bad_request("field_invalid", format!("`{path}` is empty"))
                .hint("send at least one character")
                .param(path),
        );
    }
    if u32::try_from(chars).is_ok_and(|chars| chars <= chars_max) {
        return Ok(text);
    }
    let detail = format!("`{path}` has {chars} characters; at most {chars_max} are allowed");
    Err(Problem::bad_request("field_invalid", detail)
        .hint("send less text; input is never truncated")
        .param(path))
}

fn hints(fields: &mut Fields) -> Result<KeepHints, Problem> {
    let pin = match fields.text("pin")?.as_deref() {
        None | Some("none") => false,
        Some("soft") => true,
        Some(other) => return Err(fields.invalid("pin", "`soft` or `none`", &other.into())),
    };
    Ok(KeepHints {
        pin,
        ttl_ms: fields.integer("ttl_ms", 1, u32::MAX)?.map(u64::from),
        next_use_ms: fields
            .integer("next_use_ms", 1, NEXT_USE_MS_MAX)?
            .map(u64::from),
    })
}

fn priority(fields: &mut Fields) -> Result<Priority, Problem> {
    let Some(value) = fields.take("priority") else {
        return Ok(Priority::default());
    };
    let priority = match &value {
        Value::String(name) => Priority::from_name(name),
        Value::Number(number) => number.as_u64().and_then(Priority::from_number),
        _ => None,
    };
    priority.ok_or_else(|| {
        let names = Priority::ALL.map(Priority::name).join(", ");
        fields.invalid("priority", &format!("one of {names}, or 1 to 5"), &value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: RequestLimits = RequestLimits {
        max_length_default: 100,
        max_length_max: 10_000,
        text_chars_max: 20,
    };

    fn read(body: &str) -> Result<Parsed, Problem> {
        parse(
            serde_json::from_str(body).unwrap(),
            CacheControl::Normal,
            LIMITS,
        )
    }

    #[test]
    fn the_smallest_request_gets_the_documented_defaults() {
        let request = read(r#"{"text":"hello"}"#).unwrap().request;
        assert_eq!(request.prompt, Prompt::Text("hello".to_owned()));
        assert_eq!(request.sampling.tokens_max, Some(100));
        assert_eq!(request.sampling.temperature, 1.0);
        assert_eq!(request.sampling.top_p, 1.0);
        assert_eq!(request.priority, Priority::Normal);
        assert_eq!((request.session_id, request.cache_salt), (None, None));
    }

    #[test]
    fn every_field_is_honoured() {
        let body = r#"{"text":"hello","max_length":5,"temperature":0,"session_id":"s","priority":
            "HIGH","top_p":0.5,"seed":7,"stop":["x"],"stream":true,"cache_salt":"salt","pin":"soft",
            "ttl_ms":9,"next_use_ms":5000}"#;
        let Parsed {
            request, stream, ..
        } = read(body).unwrap();
        assert_eq!(stream, Some(true));
        assert_eq!(request.sampling.tokens_max, Some(5));
        assert_eq!(
            (request.sampling.temperature, request.sampling.top_p),
            (0.0, 0.5)
        );
        assert_eq!(
            (request.sampling.seed, request.sampling.stop),
            (Some(7), vec!["x".to_owned()])
        );
        assert_eq!(request.session_id.as_deref(), Some("s"));
        assert_eq!(request.cache_salt.as_deref(), Some("salt"));
        assert_eq!(request.priority, Priority::High);
        let hints = KeepHints {
            pin: true,
            ttl_ms: Some(9),
            next_use_ms: Some(5_000),
        };
        assert_eq!(request.hints, hints);
    }

    #[test]
    fn every_wrong_field_is_refused_by_name() {
        let rows = [
            (r#"{}"#, "text"),
            (r#"{"text":""}"#, "text"),
            (r#"{"text":5}"#, "text"),
            (r#"{"text":"123456789012345678901"}"#, "text"),
            (r#"{"text":"a","max_length":0}"#, "max_length"),
            (r#"{"text":"a","max_length":10001}"#, "max_length"),
            (r#"{"text":"a","temperature":2.5}"#, "temperature"),
            (r#"{"text":"a","temperature":-1}"#, "temperature"),
            (r#"{"text":"a","priority":"urgent"}"#, "priority"),
            (r#"{"text":"a","priority":9}"#, "priority"),
            (r#"{"text":"a","stream":"yes"}"#, "stream"),
            (r#"{"text":"a","pin":"hard"}"#, "pin"),
            (r#"{"text":"a","next_use_ms":600001}"#, "next_use_ms"),
            (r#"{"text":"a","max_lenght":5}"#, "max_lenght"),
            (r#"{"text":"a","continues":true}"#, "continues"),
        ];
        for (body, param) in rows {
            let problem = read(body).unwrap_err().body(None);
            assert_eq!(
                (problem.status, problem.param.as_deref()),
                (400, Some(param)),
                "{body}"
            );
        }
        let long = format!(r#"{{"text":"a","session_id":"{}"}}"#, "x".repeat(256));
        assert_eq!(
            read(&long).unwrap_err().body(None).param.as_deref(),
            Some("session_id")
        );
        let twenty = "ä".repeat(20);
        assert!(
            read(&format!(r#"{{"text":"{twenty}"}}"#)).is_ok(),
            "characters, not bytes"
        );
    }
}
