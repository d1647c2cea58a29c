//! Guarded values and transaction records, format 1. Numbers are big-endian.
//!
//! ```text
//! parts    guard mark · 'P' · reference · bytes that were appended to the value
//! lock     guard mark · 'L' · id 16 · old content · new content
//! record   1 · state u8 · began u64 · (space u8 · length u16 · key · old parts · new parts)*
//!
//! reference   id 16 · index u32 · length u32          optional: 0, or 1 and the reference
//! content     0 if absent, else 1 (kept) or 2 (cached) · expires i64, 0 for never · length u32 · bytes
//! ```
//!
//! The locks and the record of a transaction that adds no data have the reserve mark in front, so a full store accepts them.
//!
//! The record of a large transaction has one key, in the space of records, which is the number of its keys as a u32. They are in
//! further records, its *lists*, whose names are its id and their index as a u32.

#![warn(clippy::indexing_slicing)]

use bytes::{Buf as _, BufMut as _, Bytes};
use ultrakv_cache::EntryClass;
use ultrakv_cluster::entry::{GUARD_MARK, RESERVE_MARK};

use super::{Content, Name, PARTS, RECORDS, VALUE_BYTES_MAX};

/// The size of the parts into which a large value is split; the last part may be shorter.
pub(super) const PART_BYTES: usize = 512 << 10;

const RECORD_FORMAT: u8 = 1;
/// The size from which a record's keys go into lists, and that of each list. A reader that finds a lock polls the record.
const LIST_BYTES: usize = 128 << 10;
/// The most bytes of a key in a record, besides its name.
const KEY_BYTES_MAX: usize = 53;

/// Identifies one attempt of a transaction.
pub(crate) type Id = [u8; 16];

pub(crate) fn is_guarded(value: &[u8]) -> bool {
    value.starts_with(GUARD_MARK)
}

/// A reference to the parts of a large value. They are written once, and deleted when the value is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parts {
    /// The id of the transaction that wrote the value; `index` is the key's position in that transaction.
    pub(super) id: Id,
    pub(super) index: usize,
    pub(crate) length: usize,
}

/// A transaction's lock on a key, with the key's content after an abort (`old`) and after a commit (`new`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) id: Id,
    pub(super) old: Option<Content>,
    pub(super) new: Option<Content>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    Committed,
    Aborted,
}

/// A transaction record: its state decides the outcome, and its keys list what must be cleaned up afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) state: State,
    /// The start time in milliseconds since 1970.
    pub(super) began: i64,
    /// Whether the transaction's record and locks may exceed the service's quota.
    pub(super) uses_reserve: bool,
    /// Each locked key, with the parts of its old and of its new value.
    pub(super) keys: Vec<(Name, [Option<Parts>; 2])>,
}

impl Parts {
    /// The parts that an entry's value refers to, if it does.
    pub(crate) fn of(value: &Bytes) -> Option<Self> {
        Self::take(&mut body(value, b'P')?)
    }

    /// The bytes that follow the reference in an entry's value.
    pub(super) fn appended(value: &Bytes) -> Option<Bytes> {
        let mut rest = body(value, b'P')?;
        Self::take(&mut rest).map(|_| rest)
    }

    pub(super) fn encode(self) -> Bytes {
        let mut out = [GUARD_MARK.as_slice(), b"P"].concat();
        self.put(&mut out);
        out.into()
    }

    pub(crate) fn names(self) -> impl Iterator<Item = Name> {
        (0..self.length.div_ceil(PART_BYTES)).map(move |number| {
            let mut name = self.id.to_vec();
            put_length(&mut name, self.index);
            put_length(&mut name, number);
            (PARTS, name.into())
        })
    }

    fn put(self, out: &mut Vec<u8>) {
        out.put_slice(&self.id);
        put_length(out, self.index);
        put_length(out, self.length);
    }

    fn take(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            id: input.try_get_u128().ok()?.to_be_bytes(),
            index: take_length(input)?,
            // A string that looks like a collection has a short prefix.
            length: take_length(input).filter(|it| *it <= VALUE_BYTES_MAX + PART_BYTES)?,
        })
    }
}

impl Lock {
    pub(super) fn of(value: &Bytes) -> Option<Self> {
        let input = &mut body(&unmarked(value), b'L')?;
        let id = input.try_get_u128().ok()?.to_be_bytes();
        let mut content = || {
            let class = match input.try_get_u8().ok()? {
                0 => return Some(None),
                1 => EntryClass::Kept,
                _ => EntryClass::Cached,
            };
            let expires = Some(input.try_get_i64().ok()?).filter(|at| *at != 0);
            let length = take_length(input)?;
            let bytes = take(input, length)?;
            Some(Some(Content {
                bytes,
                class,
                expires,
            }))
        };
        let old = content()?;
        let new = content()?;
        Some(Self { id, old, new })
    }

    pub(super) fn encode(&self, uses_reserve: bool) -> Bytes {
        let mut out = [reserve_mark(uses_reserve), GUARD_MARK, b"L", &self.id].concat();
        for content in [&self.old, &self.new] {
            let Some(content) = content else {
                out.put_u8(0);
                continue;
            };
            out.put_u8(1 + u8::from(content.class == EntryClass::Cached));
            out.put_i64(content.expires.unwrap_or(0));
            put_length(&mut out, content.bytes.len());
            out.put_slice(&content.bytes);
        }
        out.into()
    }
}

pub(super) fn list_name(id: &Id, index: usize) -> Name {
    let mut name = id.to_vec();
    put_length(&mut name, index);
    (RECORDS, name.into())
}

impl Record {
    /// Moves the keys of a large record into lists, and returns those.
    pub(super) fn split(&mut self) -> Vec<Self> {
        let keys = std::mem::take(&mut self.keys);
        let mut bytes = 0;
        let mut is_in_same_list = |name: &Name| {
            let list = bytes / LIST_BYTES;
            bytes += KEY_BYTES_MAX + name.1.len();
            bytes / LIST_BYTES == list
        };
        let lists = keys.chunk_by(|key, _| is_in_same_list(&key.0));
        let lists = Vec::from_iter(lists.map(|keys| Self {
            keys: keys.to_vec(),
            ..*self
        }));
        if lists.len() <= 1 {
            self.keys = keys;
            return Vec::new();
        }
        let mut count = Vec::new();
        put_length(&mut count, keys.len());
        self.keys = vec![((RECORDS, count.into()), [None, None])];
        lists
    }

    /// The number of keys in the record's lists, if it has any.
    pub(super) fn listed_keys(&self) -> Option<usize> {
        match &*self.keys {
            [((RECORDS, count), _)] => take_length(&mut count.clone()),
            _ => None,
        }
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let uses_reserve = value.starts_with(RESERVE_MARK);
        let mut input = unmarked(value);
        let state = match *take(&mut input, 2)? {
            [RECORD_FORMAT, 0] => State::Pending,
            [RECORD_FORMAT, 1] => State::Committed,
            [RECORD_FORMAT, 2] => State::Aborted,
            _ => return None,
        };
        let began = input.try_get_i64().ok()?;
        let mut keys = Vec::new();
        while let Ok(space) = input.try_get_u8() {
            let length = usize::from(input.try_get_u16().ok()?);
            let key = take(&mut input, length)?;
            let mut parts = || match input.try_get_u8().ok()? {
                0 => Some(None),
                _ => Parts::take(&mut input).map(Some),
            };
            keys.push(((space, key), [parts()?, parts()?]));
        }
        Some(Self {
            state,
            began,
            uses_reserve,
            keys,
        })
    }

    pub(super) fn encode(&self) -> Bytes {
        let state = match self.state {
            State::Pending => 0,
            State::Committed => 1,
            State::Aborted => 2,
        };
        let mut out = [reserve_mark(self.uses_reserve), &[RECORD_FORMAT, state]].concat();
        out.put_i64(self.began);
        for ((space, key), both) in &self.keys {
            out.put_u8(*space);
            out.put_u16(u16::try_from(key.len()).unwrap_or(u16::MAX));
            out.put_slice(key);
            for parts in both {
                out.put_u8(u8::from(parts.is_some()));
                parts.iter().for_each(|parts| parts.put(&mut out));
            }
        }
        out.into()
    }
}

const fn reserve_mark(uses_reserve: bool) -> &'static [u8] {
    if uses_reserve { RESERVE_MARK } else { &[] }
}

fn unmarked(value: &Bytes) -> Bytes {
    value.slice_ref(value.trim_prefix(RESERVE_MARK))
}

fn body(value: &Bytes, kind: u8) -> Option<Bytes> {
    let rest = value.strip_prefix(GUARD_MARK)?.strip_prefix(&[kind])?;
    Some(value.slice_ref(rest))
}

fn put_length(out: &mut Vec<u8>, length: usize) {
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

fn take_length(input: &mut Bytes) -> Option<usize> {
    usize::try_from(input.try_get_u32().ok()?).ok()
}

fn take(input: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= input.len()).then(|| input.split_to(length))
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::entry::GUARD_BYTES_MAX;

    use super::*;

    const GOLDEN: &str = include_str!("format-v1.txt");

    #[test]
    fn format_1_is_encoded_as_its_golden_file() {
        let parts = Parts {
            id: *b"0123456789abcdef",
            index: 3,
            length: PART_BYTES + 1,
        };
        let content = |bytes, class, expires| {
            Some(Content {
                bytes,
                class,
                expires,
            })
        };
        let lock = Lock {
            id: parts.id,
            old: content(Bytes::from("old"), EntryClass::Kept, None),
            new: content(parts.encode(), EntryClass::Cached, Some(7)),
        };
        let record = Record {
            state: State::Committed,
            began: 9,
            uses_reserve: false,
            keys: vec![((2, Bytes::from("key")), [None, Some(parts)])],
        };
        let mut samples = vec![parts.encode(), lock.encode(false), record.encode()];
        samples.extend(parts.names().map(|name| name.1));
        let marked = Record {
            uses_reserve: true,
            ..record.clone()
        };
        samples.extend([lock.encode(true), marked.encode()]);
        let lines = samples.iter().map(|it| it.escape_ascii().to_string());
        assert_eq!(Vec::from_iter(lines), Vec::from_iter(GOLDEN.lines()));
        assert_eq!(Parts::of(&samples[0]), Some(parts));
        assert_eq!(Lock::of(&samples[1]).as_ref(), Some(&lock));
        assert_eq!(Record::decode(&samples[2]), Some(record));
        assert_eq!(Lock::of(&samples[5]), Some(lock));
        assert_eq!(Record::decode(&samples[6]), Some(marked));
        assert!(is_guarded(&samples[5]) && samples[5].len() <= GUARD_BYTES_MAX);
        for length in 0..samples[1].len() {
            assert_eq!(Lock::of(&samples[1].slice(..length)), None);
        }
    }

    #[test]
    fn a_large_record_is_split_as_its_golden_file() {
        let key = |number: u32| ((2, Bytes::from(format!("{number:0200}"))), [None, None]);
        let keys = Vec::from_iter((0..2_000).map(key));
        let mut record = Record {
            state: State::Pending,
            began: 9,
            uses_reserve: false,
            keys: keys.clone(),
        };
        let lists = record.split();
        let samples = [record.encode(), list_name(b"0123456789abcdef", 1).1];
        let lines = samples.map(|it| it.escape_ascii().to_string());
        assert_eq!(Vec::from_iter(include_str!("lists-v1.txt").lines()), lines);
        assert_eq!((record.listed_keys(), lists.len()), (Some(2_000), 4));
        assert_eq!(
            Vec::from_iter(lists.into_iter().flat_map(|it| it.keys)),
            keys
        );
    }
}
