//! Reads for how long a client wants each part of its prompt cached, in the fields that providers have for it.

mod usage;

use bytes::Bytes;
use memchr::memmem::{self, Finder};
use memchr::{memchr, memchr_iter};
use ultrakv_base::to_u64;
use ultrakv_cluster::prompt::KEEP_MS_MAX;

pub(crate) use self::usage::CacheUsage;
use super::novelty::value_end;
use super::object::{Edit, Object, json_text};
use super::prompt::{BREAKPOINT, CACHE_CONTROL, MARKS_MAX, has_reference};
use super::request::{RawRequest, TRANSFER};

/// The durations of a `cache_control` and of a `prompt_cache_breakpoint` that name none, as in their providers' SDKs.
const DEFAULT_SECONDS: u64 = 300;
const BREAKPOINT_SECONDS: u64 = 1_800;
/// The most durations of one prompt. Each costs requests to the cache.
const DURATIONS_MAX: usize = 4;
const MARK_BYTES_MAX: usize = 256;
/// The most tokens that a chat template is taken to add before the first message.
const TEMPLATE_TOKENS_MAX: usize = 2_048;
const MILLION: u64 = 1_000_000;

/// How a client wants its prompt kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Keep {
    /// Each ends later than the one before it, and has a shorter duration.
    marks: Vec<Mark>,
    /// Whether a duration is not valid. There are no marks then.
    pub(super) is_invalid: bool,
    /// Whether the client has used the connector's own parameter.
    pub(super) is_ours: bool,
    /// Whether the prompt must not be written to disk.
    pub(crate) is_in_memory: bool,
}

/// The end of a prefix to keep. Without a tokenizer, only bounds are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    seconds: u64,
    /// At least this many tokens follow.
    tokens_after: usize,
    /// At most this many precede.
    tokens_max: Option<usize>,
    /// The share of the prompt's bytes that precede, in millionths.
    share_ppm: u64,
}

impl Mark {
    const fn whole(seconds: u64) -> Self {
        Self {
            seconds,
            tokens_after: 0,
            tokens_max: None,
            share_ppm: MILLION,
        }
    }
}

/// Where a mark stands, in the order of the prompt. The offset is that of the text after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    Tools,
    System,
    Messages(usize),
    End,
}

impl Keep {
    /// With `is_hint`, a duration in `prompt_cache_retention` is no mark.
    pub(crate) fn of(request: &RawRequest, is_hint: bool) -> Option<Self> {
        let body = request.api.generates().then_some(&request.body)?;
        let retention = body.raw("prompt_cache_retention");
        let is_in_memory = retention.is_some_and(|it| it.ends_with(b"memory\""));
        let is_ours = has_own_parameter(body);
        let marks = if is_ours {
            own_seconds(body).map(|seconds| vec![Mark::whole(seconds)])
        } else {
            provider_marks(request, retention.filter(|_| !is_in_memory && !is_hint))
        };
        let keep = Self {
            is_invalid: marks.is_none(),
            marks: marks.unwrap_or_default(),
            is_ours,
            is_in_memory,
        };
        (keep != Self::default()).then_some(keep)
    }

    /// The duration that all marked tokens have; `None` without marks.
    pub(super) fn seconds(&self) -> Option<u64> {
        self.marks.last().map(|mark| mark.seconds)
    }

    /// The connector's parameters. One of an earlier release reads only the first two, and keeps all for the longest duration.
    pub(super) fn transfer_params(&self) -> Vec<Edit<'static>> {
        let Some((first, last)) = self.marks.first().zip(self.marks.last()) else {
            return Vec::new();
        };
        let mut params = vec![("ultrakv_keep", json_text(first.seconds))];
        if let Ok(tokens @ 1..) = i64::try_from(last.tokens_after) {
            params.push(("ultrakv_keep_tokens", json_text(-tokens)));
        }
        if !self.is_ours {
            let marks = self
                .marks
                .iter()
                .map(|it| (it.seconds, it.tokens_after, it.tokens_max));
            params.push(("ultrakv_keep_marks", json_text(Vec::from_iter(marks))));
        }
        params
    }
}

/// Removes the durations that this node acts on and an engine would refuse. vLLM accepts only `30m` for the one, and `24h` for the other.
pub(super) fn without_durations(body: &Object) -> Vec<Edit<'static>> {
    let mut edits = Vec::new();
    if let Some(options) = body.nested("prompt_cache_options") {
        edits.push((
            "prompt_cache_options",
            Some(options.edited(&[("ttl", None)])),
        ));
    }
    let retention = body.raw("prompt_cache_retention");
    if retention.is_some_and(|it| it != b"\"24h\"" && !it.ends_with(b"memory\"")) {
        edits.push(("prompt_cache_retention", None));
    }
    edits
}

/// Parameters that cannot be read here, such as those with a duplicate, may be readable for the engine.
fn has_own_parameter(body: &Object) -> bool {
    match body.nested(TRANSFER) {
        Some(parameters) => parameters.raw("ultrakv_keep").is_some(),
        None => body.raw(TRANSFER).is_some_and(|it| it.starts_with(b"{")),
    }
}

fn own_seconds(body: &Object) -> Option<u64> {
    let seconds = body.nested(TRANSFER)?.get("ultrakv_keep")?;
    (1..=KEEP_MS_MAX / 1_000)
        .contains(&seconds)
        .then_some(seconds)
}

/// The marks that no later one outlasts; `None` if a duration is not valid.
fn provider_marks(request: &RawRequest, retention: Option<&[u8]>) -> Option<Vec<Mark>> {
    let mut found = find_marks(request)?;
    if let Some(retention) = retention {
        found.push((Position::End, seconds(retention)?));
    }
    found.sort_unstable();
    let mut marks: Vec<Mark> = Vec::new();
    for (position, seconds) in found.into_iter().rev() {
        let is_full = marks.len() == DURATIONS_MAX;
        match marks.last_mut() {
            Some(later) if is_full || later.seconds >= seconds => {
                later.seconds = later.seconds.max(seconds)
            }
            _ => marks.push(mark_at(request, position, seconds)),
        }
    }
    marks.reverse();
    Some(marks)
}

fn find_marks(request: &RawRequest) -> Option<Vec<(Position, u64)>> {
    let body = &request.body;
    let ttl = |mark: &Object, default| mark.raw("ttl").map_or(Some(default), seconds);
    let mut found = Vec::new();
    if let Some(mark) = body.nested("cache_control") {
        found.push((Position::End, ttl(&mark, DEFAULT_SECONDS)?));
    }
    let mut inherited = BREAKPOINT_SECONDS;
    if let Some(options) = body.nested("prompt_cache_options") {
        inherited = ttl(&options, inherited)?;
        if options.raw("mode") != Some(b"\"explicit\"") {
            found.push((Position::End, inherited));
        }
    }
    for (name, position) in [
        ("tools", Some(Position::Tools)),
        ("system", Some(Position::System)),
        (request.api.prompt(), None),
    ] {
        let json = body.raw(name).unwrap_or_default();
        for (field, default) in [(&CACHE_CONTROL, DEFAULT_SECONDS), (&BREAKPOINT, inherited)] {
            for (mark, end) in marks_in(json, field) {
                found.push((
                    position.unwrap_or(Position::Messages(end)),
                    ttl(&mark, default)?,
                ));
            }
        }
    }
    Some(found)
}

/// The marks with this name in some JSON text, each with the offset of its end.
fn marks_in(json: &[u8], field: &Finder<'_>) -> impl Iterator<Item = (Object, usize)> {
    field.find_iter(json).take(MARKS_MAX).filter_map(|at| {
        let rest = json
            .get(at + field.needle().len()..)?
            .trim_ascii_start()
            .strip_prefix(b":")?;
        let (value, after) =
            rest.split_at(memchr(b'}', rest.get(..MARK_BYTES_MAX).unwrap_or(rest))? + 1);
        let value = Object::parse(Bytes::copy_from_slice(value)).ok()?;
        // A tool's schema may have a property of the same name.
        let is_mark = value.raw("ttl").is_some()
            || value.raw("type") == Some(b"\"ephemeral\"")
            || value.raw("mode") == Some(b"\"explicit\"");
        is_mark.then_some((value, json.len() - after.len()))
    })
}

fn mark_at(request: &RawRequest, position: Position, seconds: u64) -> Mark {
    let text = |name| request.body.raw(name).unwrap_or_default();
    let messages = text(request.api.prompt());
    // Chat templates have these in any order.
    let head = text("tools").len() + text("system").len() + text("instructions").len();
    let (before, after) = match position {
        // In chat completions, the system prompt is a message that may precede the tools.
        Position::Tools if text("system").is_empty() => messages.split_at(object_end(
            messages,
            memchr(b'{', messages).map_or(0, |at| at + 1),
        )),
        Position::Tools | Position::System => messages.split_at(0),
        Position::Messages(offset) => messages.split_at(object_end(messages, offset)),
        Position::End => return Mark::whole(seconds),
    };
    let bytes = head + before.len();
    // A token has at least one byte. That does not hold for a picture, or for a conversation that the server has stored.
    let has_media = has_reference(before) || memmem::find(before, b"base64").is_some();
    let is_text = !has_media && text("previous_response_id").is_empty();
    Mark {
        seconds,
        tokens_after: words(after),
        tokens_max: is_text.then_some(bytes + TEMPLATE_TOKENS_MAX),
        share_ppm: to_u64(bytes).saturating_mul(MILLION) / to_u64(bytes + after.len()).max(1),
    }
}

/// The end of the object in which a field ends at `offset`. A mark may precede its block's text.
fn object_end(json: &[u8], mut offset: usize) -> usize {
    while let Some(length) = json.get(offset..).and_then(value_end) {
        offset += length + 1;
        if json.get(offset - 1) != Some(&b',') {
            return offset;
        }
    }
    json.len()
}

/// The words of some messages that the model will see. Each is at least one token.
fn words(json: &[u8]) -> usize {
    // Many chat templates leave out earlier reasoning.
    if ["thinking\"", "\"reasoning"]
        .iter()
        .any(|it| memmem::find(json, it.as_bytes()).is_some())
    {
        return 0;
    }
    memchr_iter(b' ', json)
        .filter(|at| json.get(at + 1).is_some_and(u8::is_ascii_alphabetic))
        .count()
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

#[cfg(test)]
mod tests {
    use super::super::api::Api;
    use super::*;

    const HOUR: &str = r#""cache_control": {"type": "ephemeral", "ttl": "1h"}"#;
    const DEFAULT: &str = r#""cache_control": {"type": "ephemeral"}"#;
    const PLAIN: &str = r#""messages": [{"role": "user", "content": "one two three"}]"#;

    fn keep(fields: &str, is_hint: bool) -> Keep {
        let body = Object::parse(format!("{{{fields}}}").into()).unwrap();
        Keep::of(&RawRequest::new(Api::Messages, "m", body), is_hint).unwrap_or_default()
    }

    /// Compares each mark's seconds and the tokens after it.
    #[track_caller]
    fn check(fields: &str, expected: &[(u64, usize)]) {
        let marks = keep(fields, false).marks.into_iter();
        assert_eq!(
            Vec::from_iter(marks.map(|it| (it.seconds, it.tokens_after))),
            expected
        );
    }

    #[test]
    fn each_mark_has_its_own_duration() {
        let system = format!(r#""system": [{{"text": "a b c", {HOUR}}}]"#);
        check(&format!("{PLAIN}, {system}"), &[(3_600, 2)]);
        check(
            &format!("{PLAIN}, {system}, {DEFAULT}"),
            &[(3_600, 2), (300, 0)],
        );
        check(&format!("{PLAIN}, {system}, {HOUR}"), &[(3_600, 0)]);
        check(
            &format!(
                r#""messages": [{{{DEFAULT}, "content": [{{"text": "a b }} c"}}]}}, {{"text": "d e"}}]"#
            ),
            &[(300, 1)],
        );
        check(
            &format!(r#""messages": [{{{HOUR}, "text": "a"}}, {{"thinking": "b c d"}}]"#),
            &[(3_600, 0)],
        );
        check(r#""tools": [{"cache_control": {"type": "string"}}]"#, &[]);
        check(r#""kv_transfer_params": {"ultrakv_keep": 7}"#, &[(7, 0)]);
    }

    #[test]
    fn a_breakpoint_inherits_the_requests_duration() {
        let marked =
            r#""messages": [{"prompt_cache_breakpoint": {"mode": "explicit"}}, {"text": "a b"}]"#;
        check(marked, &[(1_800, 1)]);
        check(
            &format!(r#"{marked}, "prompt_cache_options": {{"mode": "explicit", "ttl": "1h"}}"#),
            &[(3_600, 1)],
        );
        check(
            &format!(r#"{marked}, "prompt_cache_options": {{}}"#),
            &[(1_800, 0)],
        );
    }

    #[test]
    fn retention_is_a_guarantee_or_a_hint() {
        let day = format!(r#"{PLAIN}, {DEFAULT}, "prompt_cache_retention": "24h""#);
        assert_eq!(keep(&day, false).seconds(), Some(86_400));
        assert_eq!(keep(&day, true).seconds(), Some(300));
        assert!(keep(r#""prompt_cache_retention": "25h""#, false).is_invalid);
        assert!(keep(r#""prompt_cache_retention": "in_memory""#, true).is_in_memory);
    }
}
