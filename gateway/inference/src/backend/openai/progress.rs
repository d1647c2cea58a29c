//! What a client has received of a streamed response, and whether another server can continue it.
//!
//! Only one choice of plain text can be continued. The new server must repeat that text, which is not passed on again. Nothing is
//! kept of a response that can be neither continued nor cached.

use serde_json::Value;
use ultrakv_base::DebugUnwrap as _;

use super::Form;
use super::chunks::{choices, merge, whole_of};

/// The JSON pointers at which a stream's chunk may have its text.
const TEXT_POINTERS: [&str; 2] = ["/choices/0/text", "/choices/0/delta/content"];
/// The memory that a chunk with more than text takes, for each of its bytes.
const PARSED_FACTOR: usize = 4;

/// The error when, after a failover, the new model server's response does not continue what the client has already received.
pub(super) struct Diverged;

#[derive(Debug)]
pub(super) struct Progress {
    form: Form,
    is_reproducible: bool,
    is_kept: bool,
    /// The merged chunks, while the whole response is wanted.
    sum: Option<Value>,
    text: String,
    /// The approximate memory of `sum` and `text`.
    bytes: usize,
    /// How much of `text` the current server has sent.
    read: usize,
    /// Whether the client has received more than plain text, such as a tool call, so that no other server can continue the response.
    has_more: bool,
    /// The first chunk's id, which is null if it had none.
    id: Option<Value>,
    is_resumed: bool,
}

/// The text of a chunk's first choice.
fn text_of(chunk: &Value) -> &str {
    let text = TEXT_POINTERS
        .iter()
        .find_map(|pointer| chunk.pointer(pointer)?.as_str());
    text.unwrap_or_default()
}

impl Progress {
    /// `is_kept` says that a copy of the response is wanted for the cache.
    pub(super) fn new(form: Form, is_reproducible: bool, is_kept: bool) -> Self {
        let is_merged = form == Form::Whole || is_kept && form != Form::Text;
        Self {
            form,
            is_reproducible,
            is_kept,
            sum: is_merged.then_some(Value::Null),
            text: String::new(),
            bytes: 0,
            read: 0,
            has_more: false,
            id: None,
            is_resumed: false,
        }
    }

    /// Forgets a response of which the client has received nothing.
    pub(super) fn reset(&mut self) {
        *self = Self::new(self.form, self.is_reproducible, self.is_kept);
    }

    /// Records that the response can be neither continued nor cached.
    pub(super) fn give_up(&mut self) {
        self.has_more = true;
        self.sum = None;
    }

    pub(super) const fn has_content(&self) -> bool {
        self.has_more || !self.text.is_empty()
    }

    pub(super) const fn can_resume(&self) -> bool {
        !self.has_more && (self.is_reproducible || self.text.is_empty())
    }

    /// Whether further chunks must be [added](Self::add).
    pub(super) fn is_tracking(&self) -> bool {
        self.form == Form::Text
            || self.sum.is_some()
            || self.can_resume()
            || self.read < self.text.len()
    }

    /// Prepares to continue the response on another server after a failure. Returns false if that is impossible.
    pub(super) const fn resume(&mut self) -> bool {
        self.read = 0;
        self.is_resumed = self.id.is_some();
        self.can_resume()
    }

    /// The id that the chunks of a later server must get.
    pub(super) fn continued_id(&self) -> Option<&Value> {
        self.id
            .as_ref()
            .filter(|id| self.is_resumed && !id.is_null())
    }

    /// Adds a chunk of `bytes`, after removing from it what the client already has. Returns its new text, and whether it was changed.
    pub(super) fn add(
        &mut self,
        chunk: &mut Value,
        bytes: usize,
    ) -> Result<(&str, bool), Diverged> {
        let is_plain = self.form == Form::Text || is_plain(chunk);
        let piece = text_of(chunk);
        let before = self.text.len();
        let known = self.text.get(self.read..).ok_or(Diverged)?;
        let new = match piece.strip_prefix(known) {
            Some(new) => new,
            None if known.starts_with(piece) && is_plain => "",
            None => return Err(Diverged),
        };
        let mut is_rewritten = new.len() < piece.len();
        self.read += piece.len();
        self.bytes += if is_plain {
            new.len()
        } else {
            bytes * PARSED_FACTOR
        };
        self.text.push_str(new);
        self.has_more |= !is_plain;
        self.id
            .get_or_insert_with(|| chunk.get("id").cloned().unwrap_or_default());
        if self.is_resumed {
            is_rewritten |= continue_in(chunk, self.text.get(before..).debug_unwrap_or_default());
        }
        if let Some(sum) = &mut self.sum {
            merge(sum, chunk);
        }
        if self.bytes > self.form.buffer_bytes_max() {
            // Only a caller who gets the events can do without the copy.
            if !matches!(self.form, Form::Events { .. }) {
                return Err(Diverged);
            }
            self.give_up();
        }
        Ok((
            self.text.get(before..).debug_unwrap_or_default(),
            is_rewritten,
        ))
    }

    /// Returns the text, or the merged response as JSON if there is one. Fails if the server that took over ended before it had
    /// repeated the text already sent to the client.
    pub(super) fn finish(&mut self) -> Result<String, Diverged> {
        if self.read != self.text.len() {
            return Err(Diverged);
        }
        Ok(match self.sum.take() {
            _ if self.form == Form::Text => std::mem::take(&mut self.text),
            Some(sum) => whole_of(sum).to_string(),
            None => String::new(),
        })
    }
}

/// Rewrites a chunk from another server so that it continues the first server's response. Returns whether it had a role.
fn continue_in(chunk: &mut Value, text: &str) -> bool {
    for pointer in TEXT_POINTERS {
        if let Some(field) = chunk.pointer_mut(pointer).filter(|field| field.is_string()) {
            *field = text.into();
        }
    }
    let delta = chunk
        .pointer_mut("/choices/0/delta")
        .and_then(Value::as_object_mut);
    delta.is_some_and(|delta| delta.remove("role").is_some())
}

/// Whether a chunk has at most the role of its first choice.
pub(super) fn is_blank(chunk: &Value) -> bool {
    is_plain(chunk) && text_of(chunk).is_empty()
}

/// Whether a chunk has nothing but text of the first choice.
fn is_plain(chunk: &Value) -> bool {
    fn has_only(object: &Value, names: &[&str]) -> bool {
        let mut fields = object.as_object().into_iter().flatten();
        fields.all(|(name, value)| {
            names.contains(&name.as_str()) || value.is_null() || value == "" || *value == 0
        })
    }
    choices(chunk).iter().all(|choice| {
        has_only(choice, &["text", "delta"])
            && choice
                .get("delta")
                .is_none_or(|delta| has_only(delta, &["role", "content"]))
    })
}
