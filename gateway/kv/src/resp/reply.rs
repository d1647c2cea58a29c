//! Replies, and their encodings in RESP 2 and 3.

use std::fmt::Display;

use bytes::Bytes;
use ultrakv_wire::resp::Output;

use super::collection::take_element;
use super::error::ErrorReply;
use super::number::format_float;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Reply {
    Status(&'static str),
    /// A simple-string status reply whose text a script chose.
    Line(String),
    Error(ErrorReply),
    Integer(i64),
    /// A boolean; encoded as an integer in RESP 2.
    Boolean(bool),
    /// An integer of any size, as text; a string in RESP 2.
    BigNumber(String),
    /// A float; encoded as a string in RESP 2.
    Double(f64),
    Bulk(Bytes),
    /// One string that is stored in pieces.
    Pieces(Vec<Bytes>),
    /// Human-readable text.
    Verbatim(String),
    Null,
    NullArray,
    Array(Vec<Self>),
    /// An array of strings that are packed as elements, which takes far less memory if they are short.
    Packed(Bytes),
    Set(Vec<Self>),
    /// Alternating names and values; an array in RESP 2.
    Map(Vec<Self>),
    /// A list of pairs, such as members with their scores: nested two-element arrays in RESP 3, and one flat array in RESP 2.
    Pairs(Vec<Self>),
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    /// An error of the class `ERR`.
    pub(super) fn error(text: impl Display) -> Self {
        Self::error_line(format!("ERR {text}"))
    }

    pub(super) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(Bytes::from(text.into()))
    }

    pub(super) fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    pub(super) fn flag(is_true: bool) -> Self {
        Self::Integer(i64::from(is_true))
    }

    pub(super) fn optional(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::Bulk)
    }

    pub(super) fn strings<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Vec<Self> {
        items.into_iter().cloned().map(Self::Bulk).collect()
    }

    pub(super) fn fields(fields: Vec<(&'static str, Self)>) -> Self {
        let pair = |(name, value): (&'static str, Self)| [Self::Bulk(name.into()), value];
        Self::Map(fields.into_iter().flat_map(pair).collect())
    }

    /// The approximate memory that the reply's strings and lists hold, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Self::Bulk(bytes) | Self::Packed(bytes) => bytes.len(),
            Self::Pieces(pieces) => pieces.iter().map(Bytes::len).sum(),
            Self::Verbatim(text) | Self::Line(text) | Self::BigNumber(text) => text.len(),
            Self::Error(error) => error.line.len(),
            Self::Array(items) | Self::Set(items) | Self::Map(items) | Self::Pairs(items) => items
                .iter()
                .map(|it| size_of::<Self>() + it.held_bytes())
                .sum(),
            _ => 0,
        }
    }

    pub(super) fn encode(self, output: &mut Output, is_resp3: bool) {
        match self {
            Self::Status(text) => output.line(b'+', text),
            Self::Line(text) => output.line(b'+', &text.replace(['\r', '\n'], " ")),
            Self::Error(error) => output.line(b'-', &error.line.replace(['\r', '\n'], " ")),
            Self::Integer(number) => output.number(b':', number),
            Self::Boolean(flag) if is_resp3 => output.line(b'#', if flag { "t" } else { "f" }),
            Self::Boolean(flag) => output.number(b':', i64::from(flag)),
            Self::BigNumber(text) if is_resp3 => output.line(b'(', &text),
            Self::Double(number) if is_resp3 => output.line(b',', &format_float(number)),
            Self::Double(number) => output.string(b'$', &[format_float(number).into()]),
            Self::Bulk(bytes) => output.string(b'$', &[bytes]),
            Self::Pieces(pieces) => output.string(b'$', &pieces),
            Self::Packed(packed) => {
                output.length(b'*', unpacked(&packed).count());
                unpacked(&packed).for_each(|it| output.string(b'$', &[it]));
            }
            Self::Verbatim(text) if is_resp3 => output.string(b'=', &["txt:".into(), text.into()]),
            Self::Verbatim(text) | Self::BigNumber(text) => output.string(b'$', &[text.into()]),
            Self::Null | Self::NullArray if is_resp3 => output.line(b'_', ""),
            Self::Null => output.line(b'$', "-1"),
            Self::NullArray => output.line(b'*', "-1"),
            Self::Pairs(items) if is_resp3 => {
                output.length(b'*', items.len() / 2);
                for (index, item) in items.into_iter().enumerate() {
                    if index % 2 == 0 {
                        output.length(b'*', 2);
                    }
                    item.encode(output, is_resp3);
                }
            }
            Self::Map(items) if is_resp3 => list(output, b'%', items.len() / 2, items, is_resp3),
            Self::Set(items) if is_resp3 => list(output, b'~', items.len(), items, is_resp3),
            Self::Array(items) | Self::Set(items) | Self::Map(items) | Self::Pairs(items) => {
                list(output, b'*', items.len(), items, is_resp3);
            }
        }
    }
}

pub(super) fn unpacked(packed: &Bytes) -> impl Iterator<Item = Bytes> {
    let mut rest = &**packed;
    std::iter::from_fn(move || take_element(&mut rest).map(|it| packed.slice_ref(it)))
}

fn list(output: &mut Output, marker: u8, count: usize, items: Vec<Reply>, is_resp3: bool) {
    output.length(marker, count);
    for item in items {
        item.encode(output, is_resp3);
    }
}
