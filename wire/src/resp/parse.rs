//! Parses commands: arrays of bulk strings, without copying them, and inline commands.
//!
//! A length past a limit is refused as soon as it is read. The parser resumes where the input ended, so a command costs the same
//! however it is split.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use ultrakv_base::DebugUnwrap as _;

/// The most arguments of a command, its name included.
pub(crate) const ARGUMENTS_MAX: usize = 1 << 20;
/// A parser keeps memory for this many arguments between commands.
const KEPT_ARGUMENTS_MAX: usize = 256;
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The longest line that announces a length: a type marker, a 64-bit number and the line end.
const LENGTH_LINE_BYTES_MAX: usize = 24;
/// The shortest value that is left to the caller to stream.
const STREAM_BYTES_MIN: usize = 16 << 10;

/// A parsed client request.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// A Redis command's name and its arguments; empty for an empty line or array.
    Command(Vec<Bytes>),
    /// The start of `SET key value`. The caller must check the length, and consume the value and its line end.
    LargeSet {
        /// The key of the `SET` command whose large value is streamed.
        key: Bytes,
        /// The length of the `SET` command's value, in bytes.
        length: usize,
    },
}

/// A protocol error after which the next command cannot be found. The messages are those that Redis clients know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The number of arguments is malformed or past the limit.
    #[error("invalid multibulk length")]
    Count,
    /// The length of an argument is malformed or past the limit.
    #[error("invalid bulk length")]
    Length,
    /// An argument is not a bulk string.
    #[error("expected '$', got '{0}'")]
    Marker(char),
    /// An argument does not end after its declared length.
    #[error("invalid CRLF in request")]
    LineEnd,
    /// An inline command is past the limit.
    #[error("too big inline request")]
    Inline,
    /// A quote of an inline command is not closed, or is followed by more than a space.
    #[error("unbalanced quotes in request")]
    Quotes,
}

/// An incremental RESP parser. Holds the progress within one command.
#[derive(Debug, Default)]
pub struct Parser {
    /// The number of arguments that the current command's array announced; 0 before its first line.
    count: usize,
    /// The number of input bytes that have been parsed.
    position: usize,
    arguments: Vec<Range<usize>>,
}

impl Parser {
    /// Removes the next frame from `input`; none if more must be appended first. A command has at most `bytes_max` bytes.
    /// [`Frame::LargeSet`] is returned only if `streams`.
    ///
    /// # Errors
    /// [`ParseError`]; the connection must be closed.
    pub fn parse(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
        streams: bool,
    ) -> Result<Option<Frame>, ParseError> {
        match input.first().copied() {
            None => return Ok(None),
            Some(b'*') => {}
            Some(_) => return self.inline(input, bytes_max.min(INLINE_BYTES_MAX)),
        }
        if self.count == 0 {
            let Some((count, line)) = length_line(input, ParseError::Count)? else {
                return Ok(None);
            };
            self.count = usize::try_from(count.max(0)).unwrap_or(usize::MAX);
            self.position = line;
        }
        if self.count > ARGUMENTS_MAX {
            return Err(ParseError::Count);
        }
        while self.arguments.len() < self.count {
            let rest = input.get(self.position..).debug_unwrap_or_default();
            if let Some(marker) = rest.first().filter(|marker| **marker != b'$') {
                return Err(ParseError::Marker(char::from(*marker)));
            }
            let Some((length, line)) = length_line(rest, ParseError::Length)? else {
                return Ok(None);
            };
            let length = usize::try_from(length).or(Err(ParseError::Length))?;
            let start = self.position + line;
            if streams && length >= STREAM_BYTES_MIN && self.is_at_value_of_set(input) {
                self.position = start;
                let key = self.take(input).pop().unwrap_or_default();
                return Ok(Some(Frame::LargeSet { key, length }));
            }
            let end = start.saturating_add(length);
            if end.saturating_add(2) > bytes_max {
                return Err(ParseError::Length);
            }
            match input.get(end..end + 2) {
                None => return Ok(None),
                Some([b'\r', b'\n']) => {}
                Some(_) => return Err(ParseError::LineEnd),
            }
            self.arguments.push(start..end);
            self.position = end + 2;
        }
        Ok(Some(Frame::Command(self.take(input))))
    }

    fn is_at_value_of_set(&self, input: &[u8]) -> bool {
        let [name, _key] = self.arguments.as_slice() else {
            return false;
        };
        let name = input.get(name.clone()).unwrap_or_default();
        self.count == 3 && name.eq_ignore_ascii_case(b"set")
    }

    fn take(&mut self, input: &mut BytesMut) -> Vec<Bytes> {
        let frame = input.split_to(self.position).freeze();
        self.count = 0;
        self.position = 0;
        let arguments = self.arguments.drain(..);
        let arguments = arguments.map(|range| frame.slice(range)).collect();
        self.arguments.shrink_to(KEPT_ARGUMENTS_MAX);
        arguments
    }

    fn inline(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Frame>, ParseError> {
        let mut unseen = input.iter().take(bytes_max).skip(self.position);
        let Some(offset) = unseen.position(|byte| *byte == b'\n') else {
            self.position = input.len();
            if input.len() >= bytes_max {
                return Err(ParseError::Inline);
            }
            return Ok(None);
        };
        let end = std::mem::take(&mut self.position) + offset;
        let args = input.get(..end).and_then(args).ok_or(ParseError::Quotes)?;
        input.advance(end + 1);
        Ok(Some(Frame::Command(args)))
    }
}

/// A decimal integer in its only accepted spelling: no plus sign, space or leading zero.
#[must_use]
pub fn integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => {
            std::str::from_utf8(text).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// The number after the marker at the start of `input`, and the length of its line.
fn length_line(input: &[u8], error: ParseError) -> Result<Option<(i64, usize)>, ParseError> {
    // Nearly all lengths have one or two digits.
    let digit = |byte: u8| i64::from(byte - b'0');
    match *input {
        [_, ones @ b'0'..=b'9', b'\r', b'\n', ..] => return Ok(Some((digit(ones), 4))),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            return Ok(Some((10 * digit(tens) + digit(ones), 5)));
        }
        _ => {}
    }
    let mut line = input.iter().take(LENGTH_LINE_BYTES_MAX);
    let Some(end) = line.position(|byte| *byte == b'\n') else {
        return if input.len() < LENGTH_LINE_BYTES_MAX {
            Ok(None)
        } else {
            Err(error)
        };
    };
    let digits = input.get(1..end).and_then(|line| line.strip_suffix(b"\r"));
    let number = digits.and_then(integer).ok_or(error)?;
    Ok(Some((number, end + 1)))
}

/// Splits a line at spaces outside quotes.
fn args(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut args = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let mut arg = Vec::new();
        while let Some((&byte, after)) = rest.split_first() {
            if byte.is_ascii_whitespace() {
                break;
            }
            if byte == b'"' || byte == b'\'' {
                rest = quoted(after, byte, &mut arg)?;
            } else {
                arg.push(byte);
                rest = after;
            }
        }
        args.push(Bytes::from(arg));
        rest = rest.trim_ascii_start();
    }
    Some(args)
}

/// Appends the text up to the closing quote to `arg`, and returns what follows.
fn quoted<'a>(mut rest: &'a [u8], quote: u8, arg: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    loop {
        let (byte, after) = match (quote, rest) {
            (b'"', [b'\\', b'x', high, low, after @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (u8::try_from(digit(*high)? * 16 + digit(*low)?).ok()?, after)
            }
            (b'"', [b'\\', escaped, after @ ..]) => match *escaped {
                b'n' => (b'\n', after),
                b'r' => (b'\r', after),
                b't' => (b'\t', after),
                b'a' => (7, after),
                b'b' => (8, after),
                other => (other, after),
            },
            (b'\'', [b'\\', b'\'', after @ ..]) => (b'\'', after),
            (_, [byte, after @ ..]) if *byte == quote => {
                let is_end = after.first().is_none_or(u8::is_ascii_whitespace);
                return is_end.then_some(after);
            }
            (_, [byte, after @ ..]) => (*byte, after),
            (_, []) => return None,
        };
        arg.push(byte);
        rest = after;
    }
}
