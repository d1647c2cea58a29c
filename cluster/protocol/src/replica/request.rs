//! Client requests to a slot's owner, and all possible responses.

use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_cache::EntryClass;

use super::blob;
use super::types::{ClassForm, Key, Ownership, Value, Version};
use crate::Epoch;

/// The condition of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnlyIf {
    /// The write has no condition.
    #[default]
    Always,
    /// The write applies only if nothing is stored under the key.
    Absent,
    /// The write applies only if an entry is stored under the key.
    Present,
    /// The write applies only if the stored entry has this version.
    Version(u64),
}

/// One client request for one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The client's request number. Exactly one [`SlotResponse`] is sent for it.
    pub ticket: u64,
    /// The slot's epoch as the client knows it.
    pub epoch: Epoch,
    /// The key of the entry that the request reads or writes.
    pub key: Key,
    /// The operation that the client requests on the key.
    pub op: Op,
}

/// An operation on a key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads the entry.
    Get,
    /// Writes the entry.
    Put {
        /// The value to store.
        #[serde(with = "blob")]
        value: Value,
        /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
        #[serde(with = "ClassForm")]
        class: EntryClass,
        /// The entry's time to live in milliseconds, or `None` for no limit.
        ttl_ms: Option<u64>,
        /// The condition under which the operation applies.
        only_if: OnlyIf,
    },
    /// Deletes the entry.
    Delete {
        /// The condition under which the operation applies.
        only_if: OnlyIf,
    },
    /// Changes the entry's TTL. It is refused if the entry is absent, even without a condition.
    Touch {
        /// The entry's new time to live in milliseconds, or `None` for no limit.
        ttl_ms: Option<u64>,
        /// The condition under which the operation applies.
        only_if: OnlyIf,
    },
}

impl Op {
    /// Reads an entry's version without its value. It is a touch that can never apply, and the refusal has the version. An absent key
    /// has one too, which a later write can name as its condition.
    pub const VERSION: Self = Self::Touch {
        ttl_ms: None,
        only_if: OnlyIf::Absent,
    };

    /// Whether the operation changes nothing, and so may be repeated.
    #[must_use]
    pub fn is_read(&self) -> bool {
        *self == Self::Get || *self == Self::VERSION
    }

    /// Returns the length of the value that the operation carries; 0 unless it is a put.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.len(),
            Self::Get | Self::Delete { .. } | Self::Touch { .. } => 0,
        }
    }
}

impl fmt::Debug for Op {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get => f.write_str("Get"),
            Self::Put { value, only_if, .. } => {
                write!(f, "Put({} bytes, {only_if:?})", value.len())
            }
            Self::Delete { only_if } => write!(f, "Delete({only_if:?})"),
            Self::Touch { ttl_ms, only_if } => write!(f, "Touch({ttl_ms:?} ms, {only_if:?})"),
        }
    }
}

/// The entry that a read found.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The value of the entry that the read found.
    #[serde(with = "blob")]
    pub value: Value,
    /// The version of the write that stored the value.
    pub version: Version,
    /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
    #[serde(with = "ClassForm")]
    pub class: EntryClass,
    /// The entry's remaining time to live in milliseconds; `None` for no limit.
    pub ttl_ms: Option<u64>,
}

impl fmt::Debug for Found {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Found({:?}, {} bytes)", self.version, self.value.len())
    }
}

/// A replica's response to a client's request for an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlotResponse {
    /// The key's entry, or `None` if there is none.
    Found(Option<Found>),
    /// The write was done, and every member in sync has it.
    Done {
        /// The version of the entry after a put or touch; of the delete itself after a delete.
        version: Version,
        /// Whether the key held an entry before the write.
        existed: bool,
    },
    /// The write was certainly not applied, and an unchanged retry would not help.
    Refused(Refusal),
    /// The request was certainly not applied: another replica owns this slot, or the client's epoch is old. Contains the newer ownership.
    Moved(Ownership),
    /// The request was certainly not applied. A retry soon may succeed.
    Retry(Delay),
    /// The write may have been done, or may be done yet. It must not be sent again blindly.
    Unknown,
    /// As `Done`, for a write that preferred the disks and is not known to be on all of them.
    Replicated {
        /// As in `Done`.
        version: Version,
        /// As in `Done`.
        existed: bool,
    },
}

/// Why a write was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The write's condition does not hold for the key's current entry.
    Condition {
        /// The version of the entry that the key holds; `None` if it holds none.
        version: Option<Version>,
    },
    /// The quota is full and nothing may be evicted.
    Full,
    /// Key and value together are larger than a record may be.
    TooLarge,
    /// The slot's version numbers are used up.
    Exhausted,
    /// The key's domain was purged.
    Purged,
}

/// Why a request should be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delay {
    /// This node may not serve now: its tenure is not confirmed.
    NoTenure,
    /// A new owner is still replicating and committing the prepared writes that it took over.
    Reconciling,
    /// Ownership of the slot is being handed over.
    HandingOver,
    /// The limit on requests in flight is reached.
    Busy,
    /// This replica has not yet learned of the client's epoch.
    Behind,
    /// The slot has no owner, or this replica has failed.
    Ownerless,
}
