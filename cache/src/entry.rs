//! Entry storage: small values in numbered partitions (*boxes*), ordered by key.
//!
//! Versions and expiry times are only recorded here. The slots' replicas decide what is written, when it expires and who may read
//! it.

mod domains;
mod leaves;
mod listing;
mod recency;
mod records;
mod sharing;
mod table;

use std::fmt;
use std::sync::Arc;

use ultrakv_base::to_u64;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::domains::EntryTotals;
pub use self::listing::EntryCount;
pub(crate) use self::records::EntryId;
pub use self::sharing::EntryUsage;
pub(crate) use self::sharing::SharedBudget;
pub(crate) use self::table::{Entries, Removal};
use crate::time::Now;

/// Bytes charged per entry besides key and value: its record, and its places in the indexes.
pub const ENTRY_OVERHEAD_BYTES: u64 = 160;

/// The start of the names of the entries that a node itself keeps in a service's domain, such as conversations.
pub const INTERNAL_PREFIX: &[u8] = b"\xffultrakv:";

/// A box: a numbered partition of entries. Its keys are ordered, listed and cleared together. The caller numbers boxes; they are unrelated
/// to block arenas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryBox(pub u16);

/// Whether an entry may be evicted when the quota is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryClass {
    /// The entry is never evicted; a full quota refuses the write.
    Kept,
    /// The entry is evicted when space is needed, least recently used first.
    Cached,
}

/// An entry's bytes, shared and never copied.
pub type EntryValue = Arc<[u8]>;

/// A stored entry. It does not expire by itself: it stays until it is removed, or evicted if it is cached.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's bytes.
    pub value: EntryValue,
    /// The version that the writer assigned to this write.
    pub version: u64,
    /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
    pub class: EntryClass,
    /// When the entry expires, if ever.
    pub expires: Option<Now>,
}

impl fmt::Debug for Entry {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("value_bytes", &self.value.len())
            .field("version", &self.version)
            .field("class", &self.class)
            .field("expires", &self.expires)
            .finish()
    }
}

/// A page of a box's entries, in key order.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryPage {
    /// The keys and entries on this page of the listing.
    pub entries: Vec<(Arc<[u8]>, Entry)>,
    /// Whether this is the last page of the entry listing.
    pub is_last: bool,
}

impl fmt::Debug for EntryPage {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntryPage")
            .field("entries", &self.entries.len())
            .field("is_last", &self.is_last)
            .finish()
    }
}

/// Error: an entry does not fit, and nothing can be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no room for an entry")]
pub struct EntryFull;

/// Returns the bytes charged for an entry with these lengths.
pub(crate) fn charge(key_bytes: usize, value_bytes: usize) -> u64 {
    let bytes = key_bytes.saturating_add(value_bytes);
    to_u64(bytes).saturating_add(ENTRY_OVERHEAD_BYTES)
}

/// Hashes a key for the index. The seed is the part of the key that a domain's secret determines, so clients cannot choose names
/// that collide.
pub(crate) fn hash(at: EntryBox, key: &[u8]) -> u64 {
    let secret = key.get(16..).and_then(<[u8]>::first_chunk).copied();
    let seed = u64::from_le_bytes(secret.unwrap_or_default());
    xxh3_64_with_seed(key, seed ^ u64::from(at.0))
}
