//! What a client has received of a streamed response, and whether another server can continue it.
//!
//! Only one choice of plain text can be continued. The new server must repeat that text, which is not passed on again.

use serde_json::Value;

use super::chunks::{choices, merge, whole_of};

/// The JSON pointers at which a stream's chunk may have its text.
const TEXT_POINTERS: [&str; 2] = ["/choices/0/text", "/choices/0/delta/content"];

/// The error when, after a failover, the new model server's response does not continue what the client has already received.
pub(super) struct Diverged;

#[derive(Debug, Default)]
pub(super) struct Progress {
    sum: Value,
    text: String,
    /// How much of `text` the current server has sent.
    read: usize,
    /// Whether the client has received more than plain text, such as a tool call, so that no other server can continue the response.
    has_more: bool,
    is_resumed: bool,
}

/// The text of a chunk's first choice.
pub(super) fn text_of(chunk: &Value) -> &str {
    let text = TEXT_POINTERS
        .iter()
        .find_map(|pointer| chunk.pointer(pointer)?.as_str());
    text.unwrap_or_default()
}

impl Progress {
    pub(super) fn is_empty(&self) -> bool {
        self.sum.is_null()
    }

    /// Rules out a failover: records that the client has received something that no other server can continue.
    pub(super) const fn commit(&mut self) {
        self.has_more = true;
    }

    /// Prepares to continue the response on another server after a failure. Returns false if that is impossible.
    pub(super) fn resume(&mut self, is_reproducible: bool) -> bool {
        (self.read, self.is_resumed) = (0, !self.is_empty());
        !self.has_more && (is_reproducible || self.text.is_empty())
    }

    /// Adds a chunk, after removing from it what the client already has. Unless it `is_relayed`, the client gets only its text.
    pub(super) fn add(&mut self, chunk: &mut Value, is_relayed: bool) -> Result<(), Diverged> {
        let is_plain = !is_relayed || is_plain(chunk);
        let piece = text_of(chunk);
        let known = self.text.get(self.read..).ok_or(Diverged)?;
        let new = match piece.strip_prefix(known) {
            Some(new) => new.to_owned(),
            None if known.starts_with(piece) && is_plain => String::new(),
            None => return Err(Diverged),
        };
        self.read += piece.len();
        self.text.push_str(&new);
        self.has_more |= !is_plain;
        if self.is_resumed {
            self.continue_in(chunk, &new);
        }
        merge(&mut self.sum, chunk);
        Ok(())
    }

    /// Rewrites a chunk from another server so that it continues the first server's response.
    fn continue_in(&self, chunk: &mut Value, text: &str) {
        for pointer in TEXT_POINTERS {
            if let Some(field) = chunk.pointer_mut(pointer).filter(|field| field.is_string()) {
                *field = text.into();
            }
        }
        if let Some(Value::Object(delta)) = chunk.pointer_mut("/choices/0/delta") {
            delta.remove("role");
        }
        if let (Some(id), Some(first)) = (chunk.get_mut("id"), self.sum.get("id")) {
            id.clone_from(first);
        }
    }

    /// Whether every choice so far has a finish reason.
    pub(super) fn is_finished(&self) -> bool {
        let choices = choices(&self.sum);
        !choices.is_empty()
            && choices
                .iter()
                .all(|choice| choice.get("finish_reason").is_some_and(Value::is_string))
    }

    /// Returns the merged response. Fails if the server that took over ended before it had repeated the text already sent to the client.
    pub(super) fn whole(&mut self) -> Result<Value, Diverged> {
        (self.read == self.text.len())
            .then(|| whole_of(self.sum.take()))
            .ok_or(Diverged)
    }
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
