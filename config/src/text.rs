//! Reads text files as editors and shells save them: UTF-8 or UTF-16, with byte order marks, and with any line ends.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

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
    decode(&bytes).map_err(|reason| io::Error::new(ErrorKind::InvalidData, reason))
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
        text.ok_or("not valid UTF-16, although it starts with its byte order mark")
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes)?,
        _ => str::from_utf8(bytes)
            .map_err(|error| {
                format!(
                    "not UTF-8: invalid sequence at byte {}",
                    error.valid_up_to()
                )
            })?
            .to_owned(),
    };
    if text.contains('\0') {
        return Err(
            "not UTF-8 text: it has NUL bytes, like UTF-16 without a byte order mark".to_owned(),
        );
    }
    // Concatenated files have marks in the middle.
    let text = text.replace('\u{feff}', "");
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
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
            assert_eq!(decode(&saved).as_deref(), Ok("año\nb\n"), "{saved:?}");
        }
    }

    #[test]
    fn other_encodings_are_named() {
        for (saved, cause) in [
            (&b"a\xf1o"[..], "not UTF-8: invalid sequence at byte 1"),
            (b"a\0b\0", "UTF-16 without a byte order mark"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
        ] {
            let reason = decode(saved).expect_err("not text");
            assert!(reason.contains(cause), "{reason}");
        }
    }

    #[test]
    fn fields_lose_their_quotes_and_the_comment_after_them() {
        assert_eq!(fields(" 'a'\t\"b\" “c” # d", 3), ["a", "b", "c"]);
        assert_eq!(fields("a #b\" c #d", 2), ["a", "#b\"", "c"]);
    }
}
