//! Inspects the events of one server's stream, and decides which bytes the caller gets.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::Value;

use super::Form;
use super::api::Api;
use super::attempt::AttemptError;
use super::object::{Object, json_text};
use super::pattern::Pattern;
use super::progress::{Progress, is_blank};
use super::summary::{Fields, Summary};
use super::wire::{Rejection, data_of, edit_data, event_end, object};

/// A longer event is passed on without being read.
const EVENT_BYTES_MAX: usize = 16 << 20;
/// The types of the events that end a stream of the Responses or Messages API, and whether each is a failure.
const ENDS: [(&str, bool); 5] = [
    ("response.completed", false),
    ("response.incomplete", false),
    ("message_stop", false),
    ("response.failed", true),
    ("error", true),
];

/// The types of the events that those APIs send before the prompt is computed.
const PREAMBLE: [&str; 5] = [
    "message_start",
    "ping",
    "response.created",
    "response.in_progress",
    "response.queued",
];

/// Whether the beginning of a stream has an event that a hung engine would not send.
pub(super) fn has_output(mut bytes: &[u8]) -> bool {
    while let Some(end) = event_end(bytes, 0) {
        let event;
        (event, bytes) = bytes.split_at(end);
        if data_of(event).is_some_and(|data| !is_preamble(data)) {
            return true;
        }
    }
    false
}

fn is_preamble(data: &[u8]) -> bool {
    if memchr::memmem::find(data, b"\"choices\"").is_some() {
        return memchr::memmem::find(data, b"\"role\"").is_some()
            && object(data).is_some_and(|it| is_blank(&it));
    }
    data.is_empty()
        || Fields::parse(data)
            .is_some_and(|it| it.kind().is_some_and(|kind| PREAMBLE.contains(&kind)))
}

pub(super) struct EventReader {
    api: Api,
    form: Form,
    /// The beginning of an event whose end has not arrived.
    rest: Vec<u8>,
    /// Whether a part of the current event was passed on unread, and whether any event was.
    pub(super) is_inside_event: bool,
    has_unread: bool,
    /// The bytes for the caller, and the number of tokens that they stand for.
    pub(super) ready: Vec<u8>,
    pub(super) tokens: u64,
    /// The last event so far, which waits for the next: one that ends a choice, or the stream.
    pub(super) held: Vec<u8>,
    pub(super) summary: Summary,
    events: u64,
    /// The last event, if it was a token that is only counted and passed on.
    pattern: Option<Pattern>,
    pub(super) is_done: bool,
    pub(super) is_failed: bool,
}

impl EventReader {
    pub(super) fn new(api: Api, form: Form) -> Self {
        Self {
            api,
            form,
            rest: Vec::new(),
            is_inside_event: false,
            has_unread: false,
            ready: Vec::new(),
            tokens: 0,
            held: Vec::new(),
            summary: Summary::default(),
            events: 0,
            pattern: None,
            is_done: false,
            is_failed: false,
        }
    }

    /// Reads the next bytes of the stream. `is_end` says that none follow.
    pub(super) fn read(
        &mut self,
        bytes: &[u8],
        is_end: bool,
        progress: &mut Progress,
    ) -> Result<(), AttemptError> {
        // An empty line has at most three bytes, so its beginning may have been searched already.
        let mut from = self.rest.len().saturating_sub(2);
        let mut buffer = Cow::Borrowed(bytes);
        if !self.rest.is_empty() {
            self.rest.extend_from_slice(bytes);
            buffer = Cow::Owned(std::mem::take(&mut self.rest));
        }
        let mut rest = &*buffer;
        while !self.is_done
            && let Some(end) = event_end(rest, std::mem::take(&mut from))
        {
            let event;
            (event, rest) = rest.split_at(end);
            if std::mem::take(&mut self.is_inside_event) {
                self.pass(event)
            } else {
                self.event(event, progress)?
            }
        }
        if self.is_done {
            self.held.extend_from_slice(rest);
        } else if is_end {
            // The last event may lack its empty line, but one that was cut off is no use.
            if data_of(rest).is_some_and(|data| data == b"[DONE]" || Fields::parse(data).is_some())
            {
                self.event(&[rest.trim_ascii_end(), b"\n\n"].concat(), progress)?;
            }
        } else if rest.len() > EVENT_BYTES_MAX || self.is_inside_event {
            let (unread, last) = rest.split_at(rest.len().saturating_sub(2));
            self.pass_unread(unread, progress)?;
            self.rest = last.to_vec();
            self.is_inside_event = true;
        } else if rest.len() == buffer.len() {
            self.rest = buffer.into_owned();
        } else {
            self.rest = rest.to_vec();
        }
        Ok(())
    }

    /// Whether the stream would be complete if it ended here. A connection can close cleanly in the middle of a response.
    pub(super) fn is_complete(&self) -> bool {
        if self.api.has_choices() {
            return self.summary.is_finished()
                || self.is_done && (self.summary.has_choices() || self.has_unread);
        }
        self.is_done || !self.is_inside_event && (self.has_unread || !self.api.generates())
    }

    fn pass(&mut self, bytes: &[u8]) {
        if self.is_passed() {
            self.ready.append(&mut self.held);
            self.ready.extend_from_slice(bytes);
        }
    }

    /// Whether the caller gets the events themselves.
    pub(super) const fn is_passed(&self) -> bool {
        matches!(self.form, Form::Events { .. }) || !self.api.has_choices()
    }

    fn hold(&mut self, event: &[u8]) {
        if self.is_passed() {
            self.ready.append(&mut self.held);
            self.held.extend_from_slice(event);
        }
    }

    fn pass_unread(&mut self, bytes: &[u8], progress: &mut Progress) -> Result<(), AttemptError> {
        if !self.is_passed() {
            return Err(AttemptError::Broken);
        }
        progress.give_up();
        self.has_unread = true;
        self.pass(bytes);
        Ok(())
    }

    fn event(&mut self, event: &[u8], progress: &mut Progress) -> Result<(), AttemptError> {
        if self.pattern.as_ref().is_some_and(|it| it.matches(event)) {
            self.tokens += 1;
            self.pass(event);
            return Ok(());
        }
        self.pattern = None;
        let Some(data) = data_of(event).filter(|data| !data.is_empty()) else {
            // A comment.
            self.pass(event);
            return Ok(());
        };
        if data == b"[DONE]" {
            self.is_done = true;
            self.hold(event);
            return Ok(());
        }
        let Some(fields) = Fields::parse(data) else {
            if self.events == 0 {
                return Err(AttemptError::Broken);
            }
            return self.pass_unread(event, progress);
        };
        if fields.is_error() {
            self.pass(&[]);
            return Err(AttemptError::Rejected(Box::new(Rejection::inside(
                data, true,
            ))));
        }
        self.events += 1;
        self.summary.add(&fields);
        self.tokens += u64::from(fields.has_choices() || fields.delta.is_some());
        if self.api.has_choices() {
            return self.chunk(event, data, &fields, progress);
        }
        progress.give_up();
        let mut event = Cow::Borrowed(event);
        if event.starts_with(b"data:")
            && self.api.generates()
            && let Some(kind) = fields.kind()
        {
            // Clients of these APIs go by the event's name.
            event = [b"event: ", kind.as_bytes(), b"\n", &event].concat().into();
        }
        match ENDS.iter().find(|(kind, _)| fields.kind() == Some(kind)) {
            Some((_, is_failed)) => {
                self.is_done = true;
                self.is_failed = *is_failed;
                self.hold(&event);
            }
            None => self.pass(&event),
        }
        Ok(())
    }

    /// Handles a chunk of a completion.
    fn chunk(
        &mut self,
        event: &[u8],
        data: &[u8],
        fields: &Fields<'_>,
        progress: &mut Progress,
    ) -> Result<(), AttemptError> {
        if self.form == Form::Text
            && fields
                .finish_reasons()
                .any(|it| matches!(it, "abort" | "error"))
        {
            return Err(AttemptError::Broken);
        }
        self.is_failed |= fields.finish_reasons().any(|it| it == "error");
        let mut edits = Vec::new();
        if progress.is_tracking() {
            let mut chunk = object(data).ok_or(AttemptError::Broken)?;
            let (text, is_rewritten) = progress.add(&mut chunk, data.len())?;
            if self.form == Form::Text {
                self.ready.extend_from_slice(text.as_bytes());
            } else if is_rewritten {
                edits.push(("choices", chunk.get("choices").and_then(json_text)));
            }
        }
        let Form::Events { wants_usage } = self.form else {
            return Ok(());
        };
        if !wants_usage && fields.usage.is_some() && !fields.has_choices() {
            self.drop_usage(data);
            return Ok(());
        }
        edits.extend(
            progress
                .continued_id()
                .map(|id: &Value| ("id", json_text(id))),
        );
        let mut event = Cow::Borrowed(event);
        let is_finish = fields.finish_reasons().next().is_some();
        if !edits.is_empty() {
            event = edit_data(&event, |it| it.edited(&edits)).into();
        } else if fields.has_choices() && !is_finish && !progress.is_tracking() {
            self.pattern = Pattern::of(&event);
        }
        if !wants_usage && is_finish {
            self.hold(&event)
        } else {
            self.pass(&event)
        }
        Ok(())
    }

    /// Leaves out a usage chunk that only this node asked for. Its fields about the whole response go to the chunk before it, where the
    /// server would have put them.
    fn drop_usage(&mut self, data: &[u8]) {
        let usage = Object::parse_prefix(Bytes::copy_from_slice(data));
        for name in ["system_fingerprint", "timings"] {
            if usage.raw(name).is_some() {
                self.held = edit_data(&self.held, |it| it.with_field_of(&usage, name));
            }
        }
        self.pass(&[]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TOKEN: &str =
        "data:{\"choices\":[{\"text\":\"¡Sí\",\"top\":{\"9\":1.50,\"1\":2}}]}\r\n\r\n";
    const FINISH: &str = "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\n";
    const USAGE: &str =
        "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":3},\"timings\":{\"b\":1,\"a\":2}}\n\n";
    const DONE: &str = "data: [DONE]\n\n";

    fn passed<'a>(wants_usage: bool, pieces: impl Iterator<Item = &'a [u8]>) -> String {
        let form = Form::Events { wants_usage };
        let (mut reader, mut progress) = (
            EventReader::new(Api::Completions, form),
            Progress::new(form, false, false),
        );
        for piece in pieces {
            assert!(reader.read(piece, false, &mut progress).is_ok());
        }
        assert!(reader.is_complete() && !progress.is_tracking());
        assert_eq!(reader.summary.output(String::new()).prompt_tokens, 3);
        String::from_utf8([reader.ready, reader.held].concat()).unwrap()
    }

    proptest! {
        #[test]
        fn a_stream_passes_unchanged_however_it_is_cut(size in 1..99_usize) {
            let stream = [": a comment\n\n", TOKEN, TOKEN, FINISH, USAGE, DONE].concat();
            prop_assert_eq!(&passed(true, stream.as_bytes().chunks(size)), &stream);
            let moved = stream.replace(USAGE, "").replace("\"}]}\n", "\"}],\"timings\":{\"b\":1,\"a\":2}}\n");
            prop_assert_eq!(passed(false, stream.as_bytes().chunks(size)), moved);
        }
    }

    #[test]
    fn only_what_the_engine_computes_is_output() {
        let role = r#"data: {"choices":[{"index":0,"delta":{"role":"assistant","content":""}}]}"#;
        let preamble =
            format!(": ping\n\n{role}\n\nevent: x\ndata: {{\"type\":\"response.created\"}}\n\n");
        assert!(!has_output(
            format!("{preamble}{}", TOKEN.trim_end()).as_bytes()
        ));
        for event in [TOKEN, FINISH, DONE, "data: {\"error\":{}}\n\n"] {
            assert!(
                has_output(format!("{preamble}{event}").as_bytes()),
                "{event}"
            );
        }
    }

    #[test]
    fn an_event_beyond_the_limit_passes_unread() {
        let long = format!(
            "data: {{\"long\":\"{}\"}}\n\n",
            "x".repeat(EVENT_BYTES_MAX + (3 << 20))
        );
        let stream = [TOKEN, &long, FINISH, USAGE, DONE].concat();
        assert!(passed(true, stream.as_bytes().chunks(1 << 20)) == stream);
    }
}
