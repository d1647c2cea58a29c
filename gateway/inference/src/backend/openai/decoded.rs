//! A prompt's JSON as the router measures it: strings are decoded, and each picture, video, sound or file has a fixed size.
//!
//! The JSON need not be valid, because marks have been cut out of it.

use std::fmt;

use memchr::{memchr, memchr2_iter};
use serde::Deserializer as _;
use serde::de::Visitor;
use xxhash_rust::xxh3::xxh3_64;

/// An item counts as about 1 000 tokens, whether it is given by its address or by its bytes.
const MEDIA_BYTES: usize = 4_000;
/// Further items count only as their digests, so that a small request cannot take much memory.
const MEDIA_MAX: usize = 1_024;
/// The fields that have an item: as their text, or in an object under one of [`CONTENTS`].
const MEDIA_FIELDS: [&[u8]; 10] = [
    b"image_url",
    b"video_url",
    b"audio_url",
    b"input_audio",
    b"image_embeds",
    b"audio_embeds",
    b"prompt_embeds",
    b"file_url",
    b"file_id",
    b"file_data",
];
const CONTENTS: [&[u8]; 2] = [b"url", b"data"];

/// The decoded parts of a prompt.
#[derive(Default)]
pub(super) struct Decoded {
    pub(super) text: Vec<u8>,
    media: usize,
}

impl Decoded {
    /// Appends a part.
    pub(super) fn push(&mut self, mut json: &[u8]) {
        self.text.reserve(json.len());
        let mut field = Field::Other;
        let mut is_in_item = false;
        while let Some(quote) = memchr(b'"', json) {
            let (between, rest) = json.split_at(quote);
            self.text.extend_from_slice(between);
            if let Some(brace) = memchr2_iter(b'{', b'}', between).next_back() {
                is_in_item =
                    between[brace] == b'{' && matches!(field, Field::Media | Field::Source);
            }
            json = rest;
            let start = self.text.len();
            let Some(length) = decode_string(json, &mut self.text) else {
                break;
            };
            json = &json[length..];
            if json.trim_ascii_start().starts_with(b":") {
                field = Field::named(&self.text[start..]);
                continue;
            }
            let is_value = between.trim_ascii() == b":";
            if is_value && (field == Field::Media || field == Field::Content && is_in_item) {
                self.replace_with_item(start);
            }
            field = Field::Other;
        }
        self.text.extend_from_slice(json);
    }

    /// Replaces the end of the text with a stand-in that only an equal item shares.
    fn replace_with_item(&mut self, start: usize) {
        let digest = xxh3_64(&self.text[start..]).to_le_bytes();
        self.text.truncate(start);
        self.text.extend(digest);
        self.media += 1;
        if self.media <= MEDIA_MAX {
            self.text.resize(start + MEDIA_BYTES, 0);
        }
    }
}

/// The field whose value comes next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Media,
    /// It has an item only as an object.
    Source,
    Content,
    Other,
}

impl Field {
    fn named(name: &[u8]) -> Self {
        match name {
            b"source" => Self::Source,
            _ if MEDIA_FIELDS.contains(&name) => Self::Media,
            _ if CONTENTS.contains(&name) => Self::Content,
            _ => Self::Other,
        }
    }
}

/// Appends the contents of the string with which `json` begins, and returns its length in `json`.
fn decode_string(json: &[u8], text: &mut Vec<u8>) -> Option<usize> {
    let mut strings = serde_json::Deserializer::from_slice(json);
    (&mut strings).deserialize_bytes(Append(text)).ok()?;
    Some(strings.into_iter::<serde::de::IgnoredAny>().byte_offset())
}

struct Append<'a>(&'a mut Vec<u8>);

impl Visitor<'_> for Append<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<(), E> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(json: &str) -> Vec<u8> {
        let mut decoded = Decoded::default();
        decoded.push(json.as_bytes());
        decoded.text
    }

    #[test]
    fn escapes_do_not_change_a_prompt() {
        let plain = format!(r#"[{{"text": "{}\""}}]"#, "合同".repeat(1_000));
        let escaped = plain.replace('合', r"\u5408").replace('同', r"\u540c");
        assert_eq!(decoded(&escaped), decoded(&plain));
        assert_eq!(decoded(&plain).len(), 6_011);
    }

    #[test]
    fn an_item_has_one_size_however_it_is_given() {
        let data = "AAA/".repeat(100_000);
        for (json, items) in [
            (
                r#"{"image_url": {"detail": "low", "url": "https://a/1.jpg"}}"#.to_owned(),
                1,
            ),
            (
                format!(r#"{{"image_url": "data:image/png;base64,{data}"}}"#),
                1,
            ),
            (
                format!(r#"{{"source": {{"type": "base64", "data": "{data}"}}}}"#),
                1,
            ),
            (
                r#"[{"file": {"file_id": "f"}}, {"video_url": {"url": "v"}}]"#.to_owned(),
                2,
            ),
            (
                r#"{"input": {"url": "https://a", "source": "b", "data": "c"}}"#.to_owned(),
                0,
            ),
            (
                r#"{"type": "image_url", "text": "\"image_url\": \"a\""}"#.to_owned(),
                0,
            ),
        ] {
            assert_eq!(decoded(&json).len() / MEDIA_BYTES, items, "{json:.80}");
        }
        assert_ne!(decoded(r#""file_id": "a""#), decoded(r#""file_id": "b""#));
    }

    #[test]
    fn broken_text_is_kept_and_many_items_take_bounded_memory() {
        assert_eq!(decoded(r#"{"text": }, "unended"#), br#"{text: }, "unended"#);
        let many = r#"{"file_id":"f"},"#.repeat(10 * MEDIA_MAX);
        assert!(decoded(&many).len() < 2 * MEDIA_MAX * MEDIA_BYTES);
    }
}
