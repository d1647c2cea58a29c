//! The few fields that are read of a response and of its events: usage, finish reasons and errors.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::object::Object;
use crate::process::{Finish, ModelOutput};

/// How much of a long body is kept to find a `usage` that begins in one piece and ends in the next.
const USAGE_BYTES_MAX: usize = 2_048;

/// The top-level fields of a response, or of one event.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Fields<'a> {
    #[serde(borrow)]
    pub(super) choices: Option<Vec<Choice<'a>>>,
    pub(super) usage: Option<&'a RawValue>,
    error: Option<IgnoredAny>,
    object: Option<&'a RawValue>,
    #[serde(rename = "type")]
    kind: Option<&'a RawValue>,
    pub(super) delta: Option<IgnoredAny>,
    system_fingerprint: Option<&'a RawValue>,
    message: Option<&'a RawValue>,
    response: Option<&'a RawValue>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Choice<'a> {
    index: Option<u32>,
    #[serde(borrow)]
    finish_reason: Option<&'a RawValue>,
}

/// The content of a JSON string that has no escapes.
fn text(value: Option<&RawValue>) -> Option<&str> {
    value?.get().strip_prefix('"')?.strip_suffix('"')
}

impl<'a> Fields<'a> {
    pub(super) fn parse(json: &'a [u8]) -> Option<Self> {
        if !json.trim_ascii_start().starts_with(b"{") {
            return None;
        }
        serde_json::from_slice(json).ok()
    }

    /// The event's `type`.
    pub(super) fn kind(&self) -> Option<&str> {
        text(self.kind)
    }

    pub(super) fn is_error(&self) -> bool {
        matches!(self.kind(), None | Some("error"))
            && (self.error.is_some() || text(self.object) == Some("error"))
    }

    pub(super) fn has_choices(&self) -> bool {
        self.choices.as_ref().is_some_and(|it| !it.is_empty())
    }

    pub(super) fn finish_reasons(&self) -> impl Iterator<Item = &str> {
        self.choices
            .iter()
            .flatten()
            .filter_map(|it| text(it.finish_reason))
    }
}

/// What the fields of a response add up to.
#[derive(Debug, Default)]
pub(super) struct Summary {
    usage: Map<String, Value>,
    pub(super) fingerprint: Option<String>,
    /// The choices without a finish reason so far.
    open: BTreeSet<u32>,
    has_finish: bool,
    is_abnormal: bool,
    is_length: bool,
    pub(super) is_filtered: bool,
    /// The last bytes of a body that is only scanned.
    scanned: Vec<u8>,
}

impl Summary {
    pub(super) fn add(&mut self, fields: &Fields<'_>) {
        self.add_usage(
            fields
                .usage
                .and_then(|it| serde_json::from_str(it.get()).ok()),
        );
        for nested in [fields.message, fields.response].into_iter().flatten() {
            self.add_usage(Object::parse_prefix(nested.get().to_owned().into()).get("usage"));
        }
        if self.fingerprint.is_none() {
            self.fingerprint = text(fields.system_fingerprint).map(|it| format!("{it:.256}"));
        }
        for choice in fields.choices.iter().flatten() {
            let index = choice.index.unwrap_or(0);
            let Some(reason) = text(choice.finish_reason) else {
                // A chunk may follow the last one of its choice, with only the usage.
                if fields.usage.is_none() || !self.has_finish {
                    self.open.insert(index.min(u16::MAX.into()));
                }
                continue;
            };
            self.open.remove(&index.min(u16::MAX.into()));
            self.has_finish = true;
            self.is_abnormal |= !matches!(reason, "stop" | "length" | "tool_calls");
            self.is_length |= reason == "length";
            self.is_filtered |= reason == "content_filter";
        }
    }

    fn add_usage(&mut self, usage: Option<Map<String, Value>>) {
        self.usage.extend(
            usage
                .into_iter()
                .flatten()
                .filter(|(name, _)| name.contains("_tokens")),
        );
    }

    /// Looks for the usage in the next piece of a body that is too long to be parsed.
    pub(super) fn scan(&mut self, piece: &[u8]) {
        const KEY: &[u8] = b"\"usage\":";
        self.scanned.extend_from_slice(piece);
        let value = memchr::memmem::rfind(&self.scanned, KEY)
            .and_then(|at| self.scanned.get(at + KEY.len()..));
        let usage = value.and_then(|it| {
            serde_json::Deserializer::from_slice(it)
                .into_iter()
                .next()?
                .ok()
        });
        self.add_usage(usage);
        self.scanned
            .drain(..self.scanned.len().saturating_sub(USAGE_BYTES_MAX));
    }

    pub(super) fn has_choices(&self) -> bool {
        self.has_finish || !self.open.is_empty()
    }

    pub(super) fn has_usage(&self) -> bool {
        !self.usage.is_empty()
    }

    /// Whether every choice so far has a finish reason.
    pub(super) fn is_finished(&self) -> bool {
        self.has_finish && self.open.is_empty()
    }

    /// Whether every choice has ended as the model or the request decided.
    pub(super) fn is_normal(&self) -> bool {
        self.is_finished() && !self.is_abnormal
    }

    pub(super) fn output(&self, text: String) -> ModelOutput {
        let number = |value: Option<&Value>| {
            value
                .and_then(|it| u32::try_from(it.as_u64()?).ok())
                .unwrap_or(0)
        };
        let count = |name| number(self.usage.get(name));
        let cached = |name| number(self.usage.get(name).and_then(|it| it.get("cached_tokens")));
        // Anthropic's protocol counts cached tokens apart from the others.
        let input = [
            "input_tokens",
            "cache_read_input_tokens",
            "cache_creation_input_tokens",
        ]
        .map(count);
        let prompt_tokens = input
            .into_iter()
            .fold(0, u32::saturating_add)
            .max(count("prompt_tokens"));
        let completion_tokens = count("completion_tokens").max(count("output_tokens"));
        // A reranker reports only the total.
        let prompt_tokens = match prompt_tokens {
            0 => count("total_tokens").saturating_sub(completion_tokens),
            tokens => tokens,
        };
        let reused = cached("prompt_tokens_details").max(cached("input_tokens_details"));
        ModelOutput {
            text,
            prompt_tokens,
            completion_tokens,
            finish: if self.is_length {
                Finish::Length
            } else {
                Finish::Stop
            },
            reused_tokens: reused
                .max(count("cache_read_input_tokens"))
                .min(prompt_tokens),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_of_a_long_body_is_found_however_it_is_cut() {
        let body = format!(
            r#"{{"data":"{}\"usage\":1","usage":{{"prompt_tokens":7}},"more":[]}}"#,
            "x".repeat(5_000)
        );
        for size in [1, 7, 4_096] {
            let mut summary = Summary::default();
            body.as_bytes()
                .chunks(size)
                .for_each(|piece| summary.scan(piece));
            assert_eq!(summary.output(String::new()).prompt_tokens, 7);
        }
    }
}
