//! Turns bytes into text, for settings, uploads and replies alike.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

/// Why bytes are no text. It is displayed as what they are, as in "the file is not valid UTF-8 in line 3".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TextError {
    /// The stated charset has this name, which no encoding has.
    CharsetUnknown(String),
    /// The bytes are not of the encoding with this name, first in this line.
    Malformed(&'static str, usize),
    /// The text has NUL characters.
    Binary,
}

impl fmt::Display for TextError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CharsetUnknown(name) => write!(formatter, "in the unknown charset `{name:.40}`"),
            Self::Malformed(name, line) => write!(formatter, "not valid {name} in line {line}"),
            Self::Binary => {
                formatter.write_str("binary, UTF-32, or UTF-16 without a byte order mark")
            }
        }
    }
}

impl std::error::Error for TextError {}

/// Decodes bytes by their byte order mark, else by the stated charset, else as UTF-8. No encoding is guessed, since a wrong guess
/// gives other letters without an error.
pub fn decode(bytes: &[u8], charset: Option<&str>) -> Result<String, TextError> {
    let stated = charset.map_or(Ok(UTF_8), |name| {
        let known = Encoding::for_label_no_replacement(name.as_bytes());
        known.ok_or_else(|| TextError::CharsetUnknown(name.to_owned()))
    })?;
    let (text, encoding, is_malformed) = stated.decode(bytes);
    if text.contains('\0') {
        return Err(TextError::Binary);
    }
    if is_malformed {
        let before = text.split('\u{fffd}').next().unwrap_or_default();
        let line = with_newlines(before).matches('\n').count() + 1;
        return Err(TextError::Malformed(encoding.name(), line));
    }
    Ok(text.into_owned())
}

/// A file's text with `\n` at the ends of its lines, and without the byte order marks that joined files have in the middle.
#[must_use]
pub fn with_newlines(text: &str) -> String {
    let text = text.replace('\u{feff}', "");
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// The text of a file, without byte order marks and with `\n` as the line end.
///
/// # Errors
/// Those of the system; [`ErrorKind::FileTooLarge`] beyond `bytes_max`; [`ErrorKind::InvalidData`] for other encodings.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(bytes_max.saturating_add(1));
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        let reason = format!("longer than {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    let text =
        decode(&bytes, None).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    Ok(with_newlines(&text))
}

/// The whitespace-separated fields of a line, each without its enclosing quotes. After `expected` fields, `#` starts a comment.
#[must_use]
pub fn fields(line: &str, expected: usize) -> Vec<&str> {
    let words = line.split_whitespace().enumerate();
    let words = words.take_while(|(index, word)| *index < expected || !word.starts_with('#'));
    words.map(|(_, word)| unquoted(word)).collect()
}

fn unquoted(word: &str) -> &str {
    let quotes = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];
    let inner = |(open, close): (char, char)| word.strip_prefix(open)?.strip_suffix(close);
    quotes.into_iter().find_map(inner).unwrap_or(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_of_saving_gives_the_same_text() {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            Vec::from_iter("\u{feff}año\r\nb\r\n".encode_utf16().flat_map(bytes))
        };
        for saved in [
            "año\rb\r".into(),
            "\u{feff}año\r\n\u{feff}b\n".into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let text = decode(&saved, None).unwrap();
            assert_eq!(with_newlines(&text), "año\nb\n", "{saved:?}");
        }
    }

    #[test]
    fn other_encodings_are_named() {
        for (saved, charset, cause) in [
            (&b"a\r\n\xf1o"[..], None, "not valid UTF-8 in line 2"),
            (b"a\0b\0", None, "UTF-16 without a byte order mark"),
            (b"\xff\xfea\0b", Some("gbk"), "not valid UTF-16"),
            (b"a", Some("ansi"), "unknown charset `ansi`"),
        ] {
            let reason = decode(saved, charset).expect_err("not text").to_string();
            assert!(reason.contains(cause), "{reason}");
        }
    }

    #[test]
    fn fields_lose_their_quotes_and_the_comment_after_them() {
        assert_eq!(fields(" 'a'\t\"b\" “c” # d", 3), ["a", "b", "c"]);
        assert_eq!(fields("a #b\" c #d", 2), ["a", "#b\"", "c"]);
    }
}
