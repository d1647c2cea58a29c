//! The types of values, and their encoding in entries, format 1.
//!
//! A string is stored as it is. Any other value is the type mark, a letter for the type, and its elements. Each element is its
//! length, in one byte or as 255 and four big-endian bytes, and then its bytes. A score is an element of eight bytes. A string that
//! begins with the mark is stored as the mark, `t` and the string.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes};
use indexmap::{IndexMap, IndexSet};

use super::number::parse_float;
use crate::store::is_guarded;

const TYPE_MARK: &[u8; 16] = b"\xffultrakv:typed\x9c\x01";

/// The maximum encoded size of a collection, since each command reads all of it.
pub(super) const COLLECTION_BYTES_MAX: usize = 4 << 20;

/// The memory overhead of an element, in addition to its bytes.
pub(super) const ELEMENT_OVERHEAD_BYTES: usize = 48;

pub(super) type Hash = IndexMap<Bytes, Bytes>;
pub(super) type List = VecDeque<Bytes>;
pub(super) type Set = IndexSet<Bytes>;
/// A Redis sorted set: members with their scores, ordered by score and then by member.
pub(super) type SortedSet = IndexMap<Bytes, f64>;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Data {
    /// A value that has not been decoded, because no command has needed it yet.
    Unread,
    String(Bytes),
    Hash(Hash),
    List(List),
    Set(Set),
    SortedSet(SortedSet),
}

/// A type of Redis value that has elements, such as a list or a hash. A key never holds an empty collection.
pub(super) trait Collection: Clone + Default {
    fn of(data: &Data) -> Option<&Self>;
    fn of_mut(data: &mut Data) -> Option<&mut Self>;
    fn into_data(self) -> Data;
}

macro_rules! collection {
    ($($name:ident)*) => {$(
        impl Collection for $name {
            fn of(data: &Data) -> Option<&Self> {
                if let Data::$name(it) = data { Some(it) } else { None }
            }

            fn of_mut(data: &mut Data) -> Option<&mut Self> {
                if let Data::$name(it) = data { Some(it) } else { None }
            }

            fn into_data(self) -> Data {
                Data::$name(self)
            }
        }
    )*};
}

collection!(Hash List Set SortedSet);

/// Whether an entry's value is a plain string, and not marked as a Redis collection, a transaction's lock or a value in parts.
pub(super) fn is_plain(value: &[u8]) -> bool {
    !value.starts_with(TYPE_MARK) && !is_guarded(value)
}

pub(super) fn sort(members: &mut SortedSet) {
    // Adding zero makes -0 equal to 0.
    members
        .sort_by(|one, a, other, b| (a + 0.0).total_cmp(&(b + 0.0)).then_with(|| one.cmp(other)));
}

/// The entry for a Redis value of this `TYPE`, from the reply to `GET`, `HGETALL`, `LRANGE`, `SMEMBERS` or `ZRANGE WITHSCORES`.
/// None for another type.
#[must_use]
pub fn redis_entry(kind: &str, elements: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    let mut elements = elements.into_iter().map(Bytes::from);
    let data = match kind {
        "string" => Data::String(elements.next()?),
        "hash" => Data::Hash(pairs(elements).collect()),
        "list" => Data::List(elements.collect()),
        "set" => Data::Set(elements.collect()),
        "zset" => {
            let scored = pairs(elements).map(|(member, it)| Some((member, parse_float(&it)?)));
            Data::SortedSet(scored.collect::<Option<_>>()?)
        }
        _ => return None,
    };
    Some(data.encode().into())
}

fn pairs(mut elements: impl Iterator<Item = Bytes>) -> impl Iterator<Item = (Bytes, Bytes)> {
    std::iter::from_fn(move || elements.next().zip(elements.next()))
}

impl Data {
    /// Decodes an entry's value. An invalid encoding is treated as a string.
    pub(super) fn decode(value: &Bytes) -> Self {
        Self::typed(value).unwrap_or_else(|| Self::String(value.clone()))
    }

    fn typed(value: &Bytes) -> Option<Self> {
        let (kind, mut rest) = value.strip_prefix(TYPE_MARK)?.split_first()?;
        if *kind == b't' {
            return Some(Self::String(value.slice_ref(rest)));
        }
        let mut elements = Vec::new();
        while let Ok(short) = rest.try_get_u8() {
            let length = match short {
                u8::MAX => usize::try_from(rest.try_get_u32().ok()?).ok()?,
                _ => usize::from(short),
            };
            elements.push(value.slice_ref(rest.split_off(..length)?));
        }
        let elements = elements.into_iter();
        let data = match kind {
            b'h' => Self::Hash(pairs(elements).collect()),
            b'l' => Self::List(elements.collect()),
            b's' => Self::Set(elements.collect()),
            b'z' => {
                let score = |mut it: Bytes| it.try_get_f64().ok().filter(|it| !it.is_nan());
                let scored = pairs(elements).map(|(member, it)| Some((member, score(it)?)));
                let mut members = scored.collect::<Option<_>>()?;
                sort(&mut members);
                Self::SortedSet(members)
            }
            _ => return None,
        };
        (!data.is_empty()).then_some(data)
    }

    pub(super) fn encode(&self) -> Bytes {
        let kind = match self {
            Self::Unread => return Bytes::new(),
            Self::String(it) if !it.starts_with(TYPE_MARK) => return it.clone(),
            Self::String(it) => return [TYPE_MARK.as_slice(), b"t", it].concat().into(),
            Self::Hash(_) => b"h",
            Self::List(_) => b"l",
            Self::Set(_) => b"s",
            Self::SortedSet(_) => b"z",
        };
        let mut out = [TYPE_MARK.as_slice(), kind].concat();
        self.for_each(|element| {
            let short = u8::try_from(element.len()).unwrap_or(u8::MAX);
            out.put_u8(short);
            if short == u8::MAX {
                out.put_u32(u32::try_from(element.len()).unwrap_or(u32::MAX));
            }
            out.put_slice(element);
        });
        out.into()
    }

    fn for_each(&self, mut visit: impl FnMut(&[u8])) {
        match self {
            Self::Unread => {}
            Self::String(it) => visit(it),
            Self::Hash(it) => it.iter().flat_map(<[_; 2]>::from).for_each(|it| visit(it)),
            Self::List(it) => it.iter().for_each(|it| visit(it)),
            Self::Set(it) => it.iter().for_each(|it| visit(it)),
            Self::SortedSet(it) => {
                for (member, score) in it {
                    visit(member);
                    visit(&score.to_be_bytes());
                }
            }
        }
    }

    /// The approximate memory that the Redis value holds, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        let mut bytes = 0;
        self.for_each(|element| bytes += element.len() + ELEMENT_OVERHEAD_BYTES);
        bytes
    }

    /// Whether the Redis value is a collection without elements.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Unread | Self::String(_) => false,
            Self::Hash(it) => it.is_empty(),
            Self::List(it) => it.is_empty(),
            Self::Set(it) => it.is_empty(),
            Self::SortedSet(it) => it.is_empty(),
        }
    }

    pub(super) const fn type_name(&self) -> &'static str {
        match self {
            Self::Unread | Self::String(_) => "string",
            Self::Hash(_) => "hash",
            Self::List(_) => "list",
            Self::Set(_) => "set",
            Self::SortedSet(_) => "zset",
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GOLDEN: &str = include_str!("value-v1.txt");

    #[test]
    fn format_1_is_encoded_as_its_golden_file() {
        let long = "x".repeat(255);
        let samples: [(&str, &[&[u8]]); 6] = [
            ("string", &[b"plain"]),
            ("string", &[TYPE_MARK]),
            ("hash", &[b"field", b""]),
            ("list", &[long.as_bytes(), b"a"]),
            ("set", &[b"a", b"b"]),
            ("zset", &[b"a", b"-inf", b"b", b"1.5"]),
        ];
        assert_eq!(GOLDEN.lines().count(), samples.len());
        for ((kind, elements), line) in samples.into_iter().zip(GOLDEN.lines()) {
            let elements = elements.iter().map(|it| it.to_vec()).collect();
            let entry = Bytes::from(redis_entry(kind, elements).unwrap());
            assert_eq!(entry.escape_ascii().to_string(), line);
            let data = Data::decode(&entry);
            assert_eq!((data.type_name(), data.encode()), (kind, entry));
        }
    }

    proptest! {
        #[test]
        fn any_entry_decodes_to_a_value_that_survives_encoding(
            kind in prop::sample::select(b"thlszx".to_vec()),
            rest in prop::collection::vec(prop_oneof![0..9_u8, any::<u8>()], 0..24),
        ) {
            let data = Data::decode(&[TYPE_MARK.as_slice(), &[kind], &rest].concat().into());
            prop_assert_eq!(Data::decode(&data.encode()), data);
        }
    }
}
