//! The fixed-size record of each entry. Its domain is a number, and a short name needs no allocation.

use std::fmt;
use std::sync::Arc;

use ultrakv_base::to_usize;

use super::domains::DomainId;
use super::recency::Links;
use super::{Entry, EntryBox, EntryClass, EntryValue};
use crate::time::Now;

const SHORT_NAME_BYTES: usize = 22;
/// Records are allocated this many at a time, so that growth copies none.
const CHUNK_RECORDS: usize = 512;

/// Index of an entry in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryId(u32);

impl EntryId {
    pub(super) const MIN: Self = Self(0);
    /// No entry has this id.
    pub(super) const NONE: Self = Self(u32::MAX);

    fn position(self) -> (usize, usize) {
        let index = to_usize(self.0);
        (index / CHUNK_RECORDS, index % CHUNK_RECORDS)
    }
}

/// The part of a key after its domain.
pub(super) enum Name {
    Short(u8, [u8; SHORT_NAME_BYTES]),
    Long(Box<[u8]>),
}

impl Name {
    pub(super) fn new(name: &[u8]) -> Self {
        let mut bytes = [0; SHORT_NAME_BYTES];
        match (bytes.get_mut(..name.len()), u8::try_from(name.len())) {
            (Some(short), Ok(length)) => {
                short.copy_from_slice(name);
                Self::Short(length, bytes)
            }
            _ => Self::Long(name.into()),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Short(length, bytes) => &bytes[..usize::from(*length)],
            Self::Long(bytes) => bytes,
        }
    }
}

/// A value as it was put, and the bytes that were appended since.
pub(super) enum Value {
    Whole(EntryValue),
    Extended(Box<(EntryValue, Vec<u8>)>),
}

impl Value {
    pub(super) fn parts(&self) -> (&EntryValue, &[u8]) {
        match self {
            Self::Whole(value) => (value, &[]),
            Self::Extended(parts) => (&parts.0, &parts.1),
        }
    }

    pub(super) fn len(&self) -> usize {
        let (first, appended) = self.parts();
        first.len() + appended.len()
    }

    pub(super) fn append(&mut self, bytes: &[u8]) {
        match self {
            Self::Whole(first) => {
                *self = Self::Extended(Box::new((Arc::clone(first), bytes.to_vec())));
            }
            Self::Extended(parts) => {
                let appended = &mut parts.1;
                // Spare capacity is not charged, so it stays small.
                if appended.capacity() - appended.len() < bytes.len() {
                    appended.reserve_exact(bytes.len() + appended.len() / 8);
                }
                appended.extend_from_slice(bytes);
            }
        }
    }
}

pub(super) struct Record {
    pub(super) name: Name,
    pub(super) value: Value,
    pub(super) version: u64,
    expires: Now,
    has_ttl: bool,
    pub(super) class: EntryClass,
    pub(super) at: EntryBox,
    pub(super) domain: DomainId,
    pub(super) links: Links,
}

const _: () = assert!(size_of::<Option<Record>>() <= 80);

impl Record {
    pub(super) fn new(at: EntryBox, domain: DomainId, name: Name, entry: Entry) -> Self {
        Self {
            name,
            value: Value::Whole(entry.value),
            version: entry.version,
            expires: entry.expires.unwrap_or_default(),
            has_ttl: entry.expires.is_some(),
            class: entry.class,
            at,
            domain,
            links: Links::NONE,
        }
    }

    pub(super) fn expires(&self) -> Option<Now> {
        self.has_ttl.then_some(self.expires)
    }

    pub(super) fn set_expires(&mut self, expires: Option<Now>) {
        self.has_ttl = expires.is_some();
        self.expires = expires.unwrap_or_default();
    }

    /// The entry without its appended bytes, which takes no copy.
    pub(super) fn head(&self) -> Entry {
        Entry {
            value: Arc::clone(self.value.parts().0),
            version: self.version,
            class: self.class,
            expires: self.expires(),
        }
    }

    pub(super) fn entry(&self) -> Entry {
        let mut entry = self.head();
        if let (first, appended @ [_, ..]) = self.value.parts() {
            entry.value = [first, appended].concat().into();
        }
        entry
    }
}

#[derive(Default)]
pub(super) struct Records {
    chunks: Vec<Vec<Option<Record>>>,
    vacant: Vec<EntryId>,
    ids: u32,
}

impl Records {
    pub(super) fn len(&self) -> usize {
        to_usize(self.ids) - self.vacant.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.vacant.is_empty() && self.ids == EntryId::NONE.0
    }

    /// The memory of a record, for prefetching.
    pub(super) fn cell(&self, id: EntryId) -> Option<&Option<Record>> {
        let (chunk, index) = id.position();
        self.chunks.get(chunk)?.get(index)
    }

    fn cell_mut(&mut self, id: EntryId) -> Option<&mut Option<Record>> {
        let (chunk, index) = id.position();
        self.chunks.get_mut(chunk)?.get_mut(index)
    }

    pub(super) fn get(&self, id: EntryId) -> Option<&Record> {
        self.cell(id)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, id: EntryId) -> Option<&mut Record> {
        self.cell_mut(id)?.as_mut()
    }

    pub(super) fn insert(&mut self, record: Record) -> EntryId {
        let id = self.vacant.pop().unwrap_or_else(|| self.grow());
        if let Some(cell) = self.cell_mut(id) {
            *cell = Some(record);
        }
        id
    }

    fn grow(&mut self) -> EntryId {
        let id = EntryId(self.ids);
        self.ids += 1;
        if id.position().1 == 0 {
            self.chunks.push(Vec::with_capacity(CHUNK_RECORDS));
        }
        if let Some(chunk) = self.chunks.last_mut() {
            chunk.push(None);
        }
        id
    }

    pub(super) fn remove(&mut self, id: EntryId) -> Option<Record> {
        let record = self.cell_mut(id)?.take()?;
        self.vacant.push(id);
        Some(record)
    }
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Records({})", self.len())
    }
}
