//! Encodes replies. Short strings are gathered in one buffer, and long ones are sent from where they are.

use std::collections::VecDeque;
use std::fmt::Display;
use std::fmt::NumBuffer;
use std::io::IoSlice;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The longest string that is copied into the output buffer. Longer ones are sent from their own bytes.
const COPY_BYTES_MAX: usize = 4 << 10;

/// A reply, in either version of the protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A status reply, such as `OK`.
    Status(&'static str),
    /// An error reply, starting with its class, such as `ERR`.
    Error(String),
    /// An integer reply.
    Integer(i64),
    /// A bulk string reply.
    Bulk(Bytes),
    /// A bulk string reply whose bytes are stored in several pieces.
    Pieces(Vec<Bytes>),
    /// A reply of human-readable text: a verbatim string in RESP3.
    Verbatim(String),
    /// The null bulk string, which stands for an absent value.
    Null,
    /// The null array, which stands for an absent list.
    NullArray,
    /// An array reply, which holds a list of replies.
    Array(Vec<Self>),
    /// A map reply, which holds named fields.
    Map(Vec<(&'static str, Self)>),
}

impl Reply {
    /// The reply `+OK`.
    pub const OK: Self = Self::Status("OK");

    /// Creates an error reply of the class `ERR`.
    #[must_use]
    pub fn error(text: impl Display) -> Self {
        Self::Error(format!("ERR {text}"))
    }

    /// Creates a bulk string reply from a text.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self::Bulk(Bytes::from(text.into()))
    }

    /// Creates an integer reply from a count or a length.
    #[must_use]
    pub fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// About how much memory the reply's strings and lists hold.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        let element = |reply: &Self| size_of::<Self>() + reply.held_bytes();
        match self {
            Self::Bulk(bytes) => bytes.len(),
            Self::Pieces(pieces) => pieces.iter().map(Bytes::len).sum(),
            Self::Verbatim(text) => text.len(),
            Self::Array(items) => items.iter().map(element).sum(),
            Self::Map(fields) => fields.iter().map(|(_, value)| element(value)).sum(),
            _ => 0,
        }
    }
}

/// Encoded replies that are not sent yet.
#[derive(Debug, Default)]
pub struct Output {
    pieces: VecDeque<Bytes>,
    /// The encoded bytes that follow the separately held pieces of the output.
    tail: BytesMut,
}

impl Output {
    /// Encodes a reply and appends it to the output.
    pub fn push(&mut self, reply: Reply, is_resp3: bool) {
        match reply {
            Reply::Status(text) => self.line(b'+', text),
            Reply::Error(text) => self.line(b'-', &text.replace(['\r', '\n'], " ")),
            Reply::Integer(number) => self.number(b':', number),
            Reply::Bulk(bytes) => self.string(b'$', &[bytes]),
            Reply::Pieces(pieces) => self.string(b'$', &pieces),
            Reply::Verbatim(text) if is_resp3 => {
                self.string(b'=', &[Bytes::from_static(b"txt:"), Bytes::from(text)]);
            }
            Reply::Verbatim(text) => self.string(b'$', &[Bytes::from(text)]),
            Reply::Null | Reply::NullArray if is_resp3 => self.line(b'_', ""),
            Reply::Null => self.line(b'$', "-1"),
            Reply::NullArray => self.line(b'*', "-1"),
            Reply::Array(items) => {
                self.length(b'*', items.len());
                for item in items {
                    self.push(item, is_resp3);
                }
            }
            Reply::Map(fields) => {
                if is_resp3 {
                    self.length(b'%', fields.len());
                } else {
                    self.length(b'*', 2 * fields.len());
                }
                for (name, value) in fields {
                    self.string(b'$', &[Bytes::from_static(name.as_bytes())]);
                    self.push(value, is_resp3);
                }
            }
        }
    }

    /// Whether all encoded replies have been sent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.tail.is_empty()
    }

    /// The encoded bytes that are not sent yet, if they are in one piece.
    #[must_use]
    pub fn contiguous(&self) -> Option<&[u8]> {
        self.pieces.is_empty().then_some(&*self.tail)
    }

    /// Fills `slices` with the next bytes to send, and returns how many it filled.
    pub fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut count = 0;
        let pieces = self.pieces.iter().map(|piece| &**piece);
        for (slice, piece) in slices.iter_mut().zip(pieces.chain([&*self.tail])) {
            *slice = IoSlice::new(piece);
            count += 1;
        }
        count
    }

    /// Drops bytes that were sent.
    pub fn advance(&mut self, mut bytes: usize) {
        while let Some(piece) = self.pieces.front_mut() {
            if bytes < piece.len() {
                piece.advance(bytes);
                return;
            }
            bytes -= piece.len();
            self.pieces.pop_front();
        }
        if bytes < self.tail.len() {
            self.tail.advance(bytes);
        } else {
            self.tail.clear();
        }
    }

    /// Appends a RESP type marker and a text that has no line end.
    pub fn line(&mut self, marker: u8, text: &str) {
        self.tail.put_u8(marker);
        self.tail.extend_from_slice(text.as_bytes());
        self.tail.extend_from_slice(b"\r\n");
    }

    /// Appends a RESP type marker and a number.
    pub fn number(&mut self, marker: u8, number: i64) {
        self.line(marker, number.format_into(&mut NumBuffer::new()));
    }

    /// Appends a RESP type marker, and the length of a string or a collection.
    pub fn length(&mut self, marker: u8, length: usize) {
        self.line(marker, length.format_into(&mut NumBuffer::new()));
    }

    /// Appends a RESP type marker, and a string with its length.
    pub fn string(&mut self, marker: u8, pieces: &[Bytes]) {
        self.length(marker, pieces.iter().map(Bytes::len).sum());
        for piece in pieces {
            if piece.len() <= COPY_BYTES_MAX {
                self.tail.extend_from_slice(piece);
                continue;
            }
            if !self.tail.is_empty() {
                self.pieces.push_back(self.tail.split().freeze());
            }
            self.pieces.push_back(piece.clone());
        }
        self.tail.extend_from_slice(b"\r\n");
    }
}
