//! Reads how long a client wants its prompt cached, in the fields that providers have for it, and reports that in their `usage`.

use bytes::Bytes;
use memchr::{memchr, memchr_iter};
use ultrakv_cluster::prompt::KEEP_MS_MAX;

use super::api::Api;
use super::object::{Edit, Object, json_text};
use super::prompt::CACHE_CONTROL;
use super::request::{RawRequest, TRANSFER};

/// The most `cache_control` marks that are read in a field.
const MARKS_MAX: usize = 16;

/// A client's wish to have its prompt kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keep {
    /// `None` if the client's duration is not valid.
    pub(super) seconds: Option<u64>,
    /// The prompt has at least this many tokens after the part to keep.
    pub(super) tokens_after: usize,
    /// Whether the client has used the connector's own parameter.
    pub(super) is_ours: bool,
}

/// Reads a duration such as `5m`, `1h` or `24h`.
fn seconds(ttl: &[u8]) -> Option<u64> {
    let (unit, number) = ttl.strip_prefix(b"\"")?.strip_suffix(b"\"")?.split_last()?;
    let unit = [(b's', 1), (b'm', 60), (b'h', 3_600)]
        .iter()
        .find(|(it, _)| it == unit)?
        .1;
    let seconds = str::from_utf8(number)
        .ok()?
        .parse::<u64>()
        .ok()?
        .checked_mul(unit)?;
    (1..=KEEP_MS_MAX / 1_000)
        .contains(&seconds)
        .then_some(seconds)
}

/// The `ttl` of each `cache_control` in some JSON text that has one, and the text after it.
fn marks(json: &[u8]) -> impl Iterator<Item = (Option<u64>, &[u8])> {
    CACHE_CONTROL
        .find_iter(json)
        .take(MARKS_MAX)
        .filter_map(|at| {
            let value = json
                .get(at + CACHE_CONTROL.needle().len()..)?
                .trim_ascii_start()
                .strip_prefix(b":")?;
            let (value, after) =
                value.split_at(memchr(b'}', value.get(..256).unwrap_or(value))? + 1);
            let value = Object::parse(Bytes::copy_from_slice(value)).ok()?;
            Some((seconds(value.raw("ttl")?), after))
        })
}

/// The words after the block that some text is the rest of. Each is at least one token.
fn words_after_block(rest: &[u8]) -> usize {
    // The mark may precede its block's text. A quote cannot be in a string unescaped.
    let next = ["{\"", "{\n"]
        .iter()
        .filter_map(|it| memchr::memmem::find(rest, it.as_bytes()))
        .min();
    let rest = rest.split_at(next.unwrap_or(rest.len())).1;
    // Many chat templates leave out earlier reasoning.
    if ["thinking\"", "\"reasoning"]
        .iter()
        .any(|it| memchr::memmem::find(rest, it.as_bytes()).is_some())
    {
        return 0;
    }
    memchr_iter(b' ', rest)
        .filter(|at| rest.get(at + 1).is_some_and(u8::is_ascii_alphabetic))
        .count()
}

impl Keep {
    pub(crate) fn of(request: &RawRequest) -> Option<Self> {
        let body = request.api.generates().then_some(&request.body)?;
        let whole = |seconds| Self {
            seconds,
            tokens_after: 0,
            is_ours: false,
        };
        // Parameters that cannot be read here, such as those with a duplicate, may be readable for the engine.
        let own = body
            .nested(TRANSFER)
            .map(|it| it.raw("ultrakv_keep").map(serde_json::from_slice));
        if own.as_ref().is_some_and(Option::is_some)
            || own.is_none() && body.raw(TRANSFER).is_some_and(|it| it.starts_with(b"{"))
        {
            let seconds = own
                .flatten()
                .and_then(Result::ok)
                .filter(|it| (1..=KEEP_MS_MAX / 1_000).contains(it));
            return Some(Self {
                is_ours: true,
                ..whole(seconds)
            });
        }
        let is_timed = |ttl: &&[u8]| !ttl.ends_with(b"memory\"");
        let of_field = |name| Some(seconds(body.nested(name)?.raw("ttl")?));
        let own = body
            .raw("prompt_cache_retention")
            .filter(is_timed)
            .map(seconds);
        if let Some(seconds) = own
            .or_else(|| of_field("cache_control"))
            .or_else(|| of_field("prompt_cache_options"))
        {
            return Some(whole(seconds));
        }
        let (messages, mut found) = (
            body.raw(request.api.prompt())?,
            None::<(Option<u64>, Option<&[u8]>)>,
        );
        let before = ["tools", "system"]
            .into_iter()
            .filter_map(|name| body.raw(name));
        let before = before.flat_map(marks).map(|(seconds, _)| (seconds, None));
        for (seconds, after) in
            before.chain(marks(messages).map(|(seconds, after)| (seconds, Some(after))))
        {
            let longest = found.map_or(seconds, |(earlier, _)| Some(earlier?.max(seconds?)));
            found = Some((longest, after));
        }
        found.map(|(seconds, after)| Self {
            seconds,
            tokens_after: words_after_block(after.unwrap_or(messages)),
            is_ours: false,
        })
    }
}

/// The tokens of a prompt that were cached, and those that are kept now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheUsage {
    pub(super) api: Api,
    pub(super) hit: u64,
    pub(super) kept: u64,
    pub(super) seconds: u64,
}

impl CacheUsage {
    /// Adds the API's fields for cached and written tokens to a response, or to one of its events.
    pub(crate) fn add_to(&self, response: &Object) -> Bytes {
        let inner = ["message", "response"]
            .into_iter()
            .find_map(|name| Some((name, response.nested(name)?)));
        match (response.nested("usage"), inner) {
            (Some(usage), _) => {
                response.edited(&[("usage", Some(usage.edited(&self.edits(&usage))))])
            }
            (None, Some((name, inner))) if inner.raw("usage").is_some() => {
                response.edited(&[(name, Some(self.add_to(&inner)))])
            }
            _ => response.text().clone(),
        }
    }

    fn edits(&self, usage: &Object) -> Vec<Edit<'static>> {
        let count = |object: &Object, name| u64::from(object.get::<u32>(name).unwrap_or(0));
        let divide = |prompt: u64, cached: u64| {
            let read = cached.max(self.hit).min(prompt);
            (read, self.kept.min(prompt).saturating_sub(read))
        };
        if self.api != Api::Messages {
            let (prompt, name) = match self.api {
                Api::Responses => ("input_tokens", "input_tokens_details"),
                _ => ("prompt_tokens", "prompt_tokens_details"),
            };
            let details = usage.nested(name).unwrap_or_default();
            let (read, written) = divide(count(usage, prompt), count(&details, "cached_tokens"));
            let edits = [
                ("cached_tokens", json_text(read)),
                ("cache_write_tokens", json_text(written)),
            ];
            return vec![(name, Some(details.edited(&edits)))];
        }
        let names = [
            "input_tokens",
            "cache_read_input_tokens",
            "cache_creation_input_tokens",
        ];
        let counts @ [_, cached, _] = names.map(|name| count(usage, name));
        let prompt = counts.iter().sum();
        let (read, written) = divide(prompt, cached);
        let short = if self.seconds <= 300 { written } else { 0 };
        let by_ttl = serde_json::json!({"ephemeral_5m_input_tokens": short, "ephemeral_1h_input_tokens": written - short});
        let edits = names
            .into_iter()
            .zip([prompt - read - written, read, written].map(json_text));
        edits
            .chain([("cache_creation", json_text(by_ttl))])
            .filter(|_| prompt > 0)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_provider_s_field_is_read() {
        let mark = r#""cache_control": {"type": "ephemeral", "ttl": "1h"}"#;
        let messages = r#""messages": [{"role": "user", "content": "one two three"}]"#;
        for (body, expected) in [
            (
                format!(r#"{messages}, "system": [{{"text": "a b c", {mark}}}]"#),
                Some((Some(3_600), 2)),
            ),
            (
                format!(r#""messages": [{{{mark}, "text": "a b c"}}, {{"text": "d e"}}]"#),
                Some((Some(3_600), 1)),
            ),
            (
                format!(r#""messages": [{{{mark}, "text": "a"}}, {{"thinking": "b c d"}}]"#),
                Some((Some(3_600), 0)),
            ),
            (format!("{messages}, {mark}"), Some((Some(3_600), 0))),
            (
                format!(r#"{messages}, "prompt_cache_retention": "24h""#),
                Some((Some(86_400), 0)),
            ),
            (
                format!(r#"{messages}, "kv_transfer_params": {{"ultrakv_keep": 7}}"#),
                Some((Some(7), 0)),
            ),
            (
                format!(r#"{messages}, "prompt_cache_retention": "25h""#),
                Some((None, 0)),
            ),
            (
                format!(r#"{messages}, "prompt_cache_retention": "in_memory""#),
                None,
            ),
            (
                r#""messages": [{"cache_control": {"type": "ephemeral"}}]"#.to_owned(),
                None,
            ),
        ] {
            let request = RawRequest::new(
                Api::Messages,
                "m",
                Object::parse(format!("{{{body}}}").into()).unwrap(),
            );
            assert_eq!(
                Keep::of(&request).map(|it| (it.seconds, it.tokens_after)),
                expected,
                "{body}"
            );
        }
    }
}
