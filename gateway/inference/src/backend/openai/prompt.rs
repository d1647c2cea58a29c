//! Finds in a request's JSON text what the server makes its prompt of, without decoding it.
//!
//! A quote inside a JSON string is escaped, so a search for a quoted name finds only keys and whole strings.

use std::borrow::Cow;
use std::sync::LazyLock;

use memchr::memchr;
use memchr::memmem::{self, Finder};
use ultrakv_base::DebugUnwrap as _;

use super::api::Api;
use super::request::RawRequest;

/// The bytes of a recording by which it is routed.
const AUDIO_BYTES: usize = 4_096;

/// The most marks of a kind that are read in one part of a prompt. A conversation may keep those of all its turns.
pub(super) const MARKS_MAX: usize = 1_024;

/// Coding agents begin a system block with this, and change it with every request. Servers drop that block.
static BILLING: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new("\"x-anthropic-billing-header"));
/// Clients move this field to the last message of each turn.
pub(super) static CACHE_CONTROL: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new("\"cache_control\""));
/// The same in `OpenAI`'s protocols.
pub(super) static BREAKPOINT: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new("\"prompt_cache_breakpoint\""));

/// The name of a field of the prompt, and its JSON text.
pub(super) type Part<'a> = (&'static str, Cow<'a, [u8]>);

/// The parts of the prompt, in the order in which chat templates have them.
pub(super) fn parts(request: &RawRequest) -> Vec<Part<'_>> {
    let body = &request.body;
    let text = &**request.body.text();
    let name = request.api.prompt();
    if matches!(request.api, Api::Audio(_)) {
        let middle = text[text.len() / 2..].chunks(AUDIO_BYTES);
        return middle.take(1).map(|it| (name, it.into())).collect();
    }
    if body.raw(name).is_none() {
        return vec![(name, text.into())];
    }
    let names = ["tools", "system", "instructions", name].into_iter();
    names
        .filter_map(|name| Some((name, without_unseen(body.raw(name)?))))
        .collect()
}

/// Removes what the model never sees.
fn without_unseen(json: &[u8]) -> Cow<'_, [u8]> {
    let found = |finder: &Finder<'_>, last: u8| -> Vec<(usize, usize)> {
        let span = |at: usize| Some((at, at + 2 + memchr(last, json.get(at + 1..)?)?));
        finder
            .find_iter(json)
            .map_while(span)
            .take(MARKS_MAX)
            .collect()
    };
    let mut spans = [
        found(&BILLING, b'"'),
        found(&CACHE_CONTROL, b'}'),
        found(&BREAKPOINT, b'}'),
    ]
    .concat();
    if spans.is_empty() {
        return json.into();
    }
    spans.sort_unstable();
    let mut kept = Vec::with_capacity(json.len());
    let mut from = 0;
    for (start, end) in spans {
        // Nothing lies between spans that overlap.
        let before = json.get(from..start).unwrap_or_default().trim_ascii_end();
        kept.extend_from_slice(before.trim_suffix(b","));
        from = from.max(end);
        // The first field of an object has its comma after it.
        if before.ends_with(b"{")
            && let Some(rest) = json.get(from..).and_then(|it| it.strip_prefix(b","))
        {
            from = json.len() - rest.trim_ascii_start().len();
        }
    }
    kept.extend_from_slice(json.get(from..).debug_unwrap_or_default());
    kept.into()
}

/// Whether JSON text has a URL other than a `data:` one, or the id of a file or of a server's cached picture.
pub(super) fn has_reference(json: &[u8]) -> bool {
    ["url\"", "\"file_id\"", "\"uuid\""].iter().any(|key| {
        memmem::find_iter(json, key).any(|at| {
            let rest = json
                .get(at + key.len()..)
                .debug_unwrap_or_default()
                .trim_ascii_start();
            let value = rest.strip_prefix(b":").map(<[u8]>::trim_ascii_start);
            value.is_some_and(|it| it.starts_with(b"\"") && !it.starts_with(b"\"data:"))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_that_the_model_never_sees_are_left_out() {
        let seen = |json: &str| String::from_utf8(without_unseen(json.as_bytes()).into()).unwrap();
        let billed = |nonce| {
            seen(&format!(
                r#"[{{"text": "x-anthropic-billing-header: {nonce};"}}, {{"text": "a"}}]"#
            ))
        };
        assert_eq!(billed("1"), billed("22"));
        for marked in [
            r#"[{"text": "a", "cache_control": {"type": "x"}}]"#,
            r#"[{"cache_control": {}, "text": "a"}]"#,
        ] {
            assert_eq!(seen(marked), r#"[{"text": "a"}]"#);
        }
        let quoted = r#"[{"text": "the \"cache_control\": {} field"}]"#;
        assert_eq!(seen(quoted), quoted);
    }

    #[test]
    fn only_a_field_that_names_outside_data_is_a_reference() {
        for (json, expected) in [
            (
                r#"{"type": "image_url", "image_url": {"url" : "https://a/b.png"}}"#,
                true,
            ),
            (r#"{"video_url":"file:///a"}"#, true),
            (r#"{"file": {"file_id": "f"}}"#, true),
            (
                r#"{"type": "image_url", "image_url": {"url": "data:,"}}"#,
                false,
            ),
            (r#"{"content": "{\"url\": \"https://a\"}"}"#, false),
        ] {
            assert_eq!(has_reference(json.as_bytes()), expected, "{json}");
        }
    }
}
