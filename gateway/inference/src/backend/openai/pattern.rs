//! Recognizes a stream's chunk that differs from an earlier one only in its text, so that most need no parsing.

use std::ops::Range;

use memchr::{memchr2, memmem};

/// The ends of the keys that have a chunk's text, up to the quote that opens the value. Inside a string, these quotes would be escaped.
const TEXT_KEYS: [&[u8]; 3] = [b"content\":\"", b"\"text\":\"", b"\"reasoning\":\""];
/// A longer event has more than a token's text, so the next will differ anyway.
const EVENT_BYTES_MAX: usize = 1 << 10;

/// An event with valid JSON, and where its text is.
#[derive(Debug)]
pub(super) struct Pattern {
    event: Box<[u8]>,
    text: Range<usize>,
}

impl Pattern {
    pub(super) fn of(event: &[u8]) -> Option<Self> {
        if event.len() > EVENT_BYTES_MAX {
            return None;
        }
        let after = |key: &&[u8]| Some(memmem::find(event, key)? + key.len());
        let start = TEXT_KEYS.iter().find_map(after)?;
        Some(Self {
            text: start..closing_quote(event, start)?,
            event: event.into(),
        })
    }

    pub(super) fn matches(&self, event: &[u8]) -> bool {
        let Range { start, end } = self.text;
        event.get(..start) == self.event.get(..start)
            && closing_quote(event, start)
                .is_some_and(|at| event.get(at..) == self.event.get(end..))
    }
}

/// The position of the quote that ends the JSON string whose content begins at `from`.
fn closing_quote(json: &[u8], mut from: usize) -> Option<usize> {
    loop {
        from += memchr2(b'"', b'\\', json.get(from..)?)?;
        if json.get(from) == Some(&b'"') {
            return Some(from);
        }
        from += 2;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn chunks_match_exactly_if_only_their_text_differs(
            texts in [r#"(content|text|[":,}\\n])*"#; 2],
            others in [r#"(content":"|\\)?"#; 4],
        ) {
            let event = |at: usize| {
                let choice = json!({"a": others[at], "delta": {"content": texts[at]}, "finish_reason": others[at + 2]});
                format!("data: {}\n\n", json!({"choices": [choice]}))
            };
            let is_alike = others[0] == others[1] && others[2] == others[3];
            prop_assert_eq!(Pattern::of(event(0).as_bytes()).unwrap().matches(event(1).as_bytes()), is_alike);
        }
    }
}
