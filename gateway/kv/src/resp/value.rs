//! The types of values, and their encoding in entries, format 1.
//!
//! A string is stored as it is. Any other value is the type mark, a letter for the type, and its elements. Each element is its
//! length, in one byte or as 255 and four big-endian bytes, and then its bytes. A score is an element of eight bytes. A string that
//! begins with the mark is stored as the mark, `t` and the string.
//!
//! Format 2 adds edits after the elements. Each is four bytes of 255, the letter of an [`Edit`], and its arguments as elements.

#![warn(clippy::indexing_slicing)]

use bytes::{Buf as _, Bytes};

use super::collection::{
    Collection, EDIT_MARK, Edit, Elements, Fields, Items, Members, Ranked, Size, put_element,
    score, take_element,
};
use super::number::parse_float;
use crate::store::is_guarded;

const TYPE_MARK: &[u8; 16] = b"\xffultrakv:typed\x9c\x01";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Data {
    /// A value that has not been decoded, because no command has needed it yet.
    Unread,
    String(Bytes),
    Hash(Collection<Fields>),
    List(Collection<Elements>),
    Set(Collection<Members>),
    SortedSet(Collection<Ranked>),
}

/// The items of one type of collection. A key never holds an empty collection.
pub(super) trait Kind: Items {
    fn of(data: &Data) -> Option<&Collection<Self>>;
    fn of_mut(data: &mut Data) -> Option<&mut Collection<Self>>;
    fn empty() -> Data;
}

macro_rules! kind {
    ($($items:ident $name:ident),*) => {$(
        impl Kind for $items {
            fn of(data: &Data) -> Option<&Collection<Self>> {
                if let Data::$name(it) = data { Some(it) } else { None }
            }

            fn of_mut(data: &mut Data) -> Option<&mut Collection<Self>> {
                if let Data::$name(it) = data { Some(it) } else { None }
            }

            fn empty() -> Data {
                Data::$name(Collection::default())
            }
        }
    )*};
}

kind!(Fields Hash, Elements List, Members Set, Ranked SortedSet);

/// Whether an entry's value is a plain string, and not marked as a Redis collection, a transaction's lock or a value in parts.
pub(super) fn is_plain(value: &[u8]) -> bool {
    !value.starts_with(TYPE_MARK) && !is_guarded(value)
}

/// The entry for a Redis value of this `TYPE`, from the reply to `GET`, `HGETALL`, `LRANGE`, `SMEMBERS` or `ZRANGE WITHSCORES`.
/// None for another type.
#[must_use]
pub fn redis_entry(kind: &str, elements: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    let mut elements = Vec::from_iter(elements.into_iter().map(Bytes::from));
    let data = match kind {
        "string" => Data::String(elements.into_iter().next()?),
        "hash" => Data::Hash(Collection::of(&elements)),
        "list" => Data::List(Collection::of(&elements)),
        "set" => Data::Set(Collection::of(&elements)),
        "zset" => {
            for [_, text] in elements.as_chunks_mut().0 {
                *text = score(parse_float(text)?);
            }
            Data::SortedSet(Collection::of(&elements))
        }
        _ => return None,
    };
    Some(data.encode().into())
}

/// Builds a collection from its stored elements and edits. `rest` is a part of `value`.
fn replay<T: Items>(value: &Bytes, mut rest: &[u8]) -> Option<Collection<T>> {
    let mut collection = Collection::<T>::default();
    let mut edit = Edit::Add;
    let mut elements = Vec::new();
    loop {
        while !rest.is_empty() && !rest.starts_with(EDIT_MARK) {
            elements.push(value.slice_ref(take_element(&mut rest)?));
        }
        collection.apply(edit, &elements)?;
        elements.clear();
        if rest.split_off(..EDIT_MARK.len()).is_none() {
            return Some(collection);
        }
        edit = Edit::with_letter(rest.try_get_u8().ok()?)?;
    }
}

impl Data {
    /// Decodes an entry's value. An invalid encoding is treated as a string.
    pub(super) fn decode(value: &Bytes) -> Self {
        Self::typed(value).unwrap_or_else(|| Self::String(value.clone()))
    }

    fn typed(value: &Bytes) -> Option<Self> {
        let (kind, rest) = value.strip_prefix(TYPE_MARK)?.split_first()?;
        let data = match kind {
            b't' => Self::String(value.slice_ref(rest)),
            b'h' => Self::Hash(replay(value, rest)?),
            b'l' => Self::List(replay(value, rest)?),
            b's' => Self::Set(replay(value, rest)?),
            b'z' => Self::SortedSet(replay(value, rest)?),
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
        out.reserve_exact(self.encoded_bytes() - out.len());
        let mut put = |element: &[u8]| put_element(&mut out, element);
        match self {
            Self::Unread | Self::String(_) => {}
            Self::Hash(it) => it.iter().flat_map(<[_; 2]>::from).for_each(|it| put(it)),
            Self::List(it) => it.iter().for_each(|it| put(it)),
            Self::Set(it) => it.iter().for_each(|it| put(it)),
            Self::SortedSet(it) => {
                for (member, score) in it.range(0..it.len()) {
                    put(member);
                    put(&score.to_be_bytes());
                }
            }
        }
        out.into()
    }

    /// The size of a collection; none for a string.
    pub(super) const fn size(&self) -> Option<Size> {
        match self {
            Self::Unread | Self::String(_) => None,
            Self::Hash(it) => Some(it.size()),
            Self::List(it) => Some(it.size()),
            Self::Set(it) => Some(it.size()),
            Self::SortedSet(it) => Some(it.size()),
        }
    }

    /// The length of [`Self::encode`], without the mark that a string rarely needs.
    pub(super) fn encoded_bytes(&self) -> usize {
        let size = self.size().map(|it| TYPE_MARK.len() + 1 + it.encoded_bytes);
        size.unwrap_or_else(|| self.held_bytes())
    }

    /// The approximate memory that the Redis value holds, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Self::String(it) => it.len(),
            _ => self.size().map_or(0, Size::held_bytes),
        }
    }

    /// Whether the Redis value is a collection without elements.
    pub(super) fn is_empty(&self) -> bool {
        self.size() == Some(Size::default())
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
    use crate::resp::collection::{Editor, position};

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

    /// Applies edits to a value, and returns its entry with them appended.
    fn edited<T: Kind>(mut data: Data, edits: &[(Edit, &[Bytes])]) -> (Data, Bytes) {
        let mut entry = data.encode().to_vec();
        let mut editor = Editor {
            collection: T::of_mut(&mut data).unwrap(),
            edits: &mut entry,
        };
        for (edit, arguments) in edits {
            editor.apply(*edit, arguments);
        }
        (data, entry.into())
    }

    #[test]
    fn format_2_is_encoded_as_its_golden_file() {
        let ([a, b, c], [zero, one, two]) =
            (["a", "b", "c"].map(Bytes::from), [0, 1, 2].map(position));
        let list = edited::<Elements>(
            Data::List(Collection::of(&[a.clone(), b.clone()])),
            &[
                (Edit::Add, std::slice::from_ref(&a)),
                (Edit::Insert, &[zero.clone(), b.clone(), c.clone()]),
                (Edit::RemoveEqual, &[one.clone(), two, a.clone()]),
                (Edit::Replace, &[one.clone(), a.clone()]),
                (Edit::RemoveRange, &[zero, one]),
            ],
        );
        let sorted = edited::<Ranked>(
            Data::SortedSet(Collection::of(&[a.clone(), score(2.0)])),
            &[
                (Edit::Add, &[c.clone(), score(2.0)]),
                (Edit::Remove, std::slice::from_ref(&a)),
            ],
        );
        assert_eq!(list.0, Data::List(Collection::of(&[a.clone(), a, b])));
        assert_eq!(sorted.0, Data::SortedSet(Collection::of(&[c, score(2.0)])));
        let mut golden = include_str!("value-v2.txt").lines();
        for (data, entry) in [list, sorted] {
            assert_eq!(golden.next(), Some(&*entry.escape_ascii().to_string()));
            assert_eq!(Data::decode(&entry), data);
            assert_eq!(data.encoded_bytes(), data.encode().len());
        }
    }

    proptest! {
        #[test]
        fn any_entry_decodes_to_a_value_that_survives_encoding(
            kind in prop::sample::select(b"thlszx".to_vec()),
            pieces in prop::collection::vec(prop_oneof![
                prop_oneof![0..9_u8, any::<u8>()].prop_map(|it| vec![it]),
                prop::sample::select(b"adreis".to_vec()).prop_map(|it| vec![255, 255, 255, 255, it]),
                (0..3_u8).prop_map(|it| vec![4, 0, 0, 0, it]),
            ], 0..24),
        ) {
            let rest = pieces.concat();
            let data = Data::decode(&[TYPE_MARK.as_slice(), &[kind], &rest].concat().into());
            prop_assert_eq!(Data::decode(&data.encode()), data);
        }
    }
}
