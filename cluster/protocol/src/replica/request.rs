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
    /// No condition.
    #[default]
    Always,
    /// Nothing is stored under the key.
    Absent,
    /// An entry is stored under the key.
    Present,
    /// The stored entry has this version.
    Version(u64),
}

/// One client request for one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The client's request number. Exactly one [`SlotResponse`] is sent for it.
    pub ticket: u64,
    /// The slot's epoch as the client knows it.
    pub epoch: Epoch,
    /// The key.
    pub key: Key,
    /// The operation.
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
        /// Kept or cached.
        #[serde(with = "ClassForm")]
        class: EntryClass,
        /// Milliseconds to live, or `None` for no limit.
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
        /// Milliseconds to live, or `None` for no limit.
        ttl_ms: Option<u64>,
        /// The condition under which the operation applies.
        only_if: OnlyIf,
    },
}

impl Op {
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
    /// The bytes.
    #[serde(with = "blob")]
    pub value: Value,
    /// The version of the write that stored the value.
    pub version: Version,
    /// Kept or cached.
    #[serde(with = "ClassForm")]
    pub class: EntryClass,
    /// Milliseconds left to live.
    pub ttl_ms: Option<u64>,
}

impl fmt::Debug for Found {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Found({:?}, {} bytes)", self.version, self.value.len())
    }
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlotResponse {
    /// The key's entry, or `None` if there is none.
    Found(Option<Found>),
    /// The write was done, and every member in sync has it.
    Done {
        /// The version of the entry after a put or touch; of the delete itself after a delete.
        version: Version,
        /// Whether the key held something before.
        existed: bool,
    },
    /// The write was certainly not applied, and an unchanged retry would not help.
    Refused(Refusal),
    /// Certainly not applied: another replica owns this slot, or the client's epoch is old. Contains the newer ownership.
    Moved(Ownership),
    /// Certainly not applied. A retry soon may succeed.
    Retry(Delay),
    /// The write may have been done, or may be done yet. It must not be sent again blindly.
    Unknown,
}

/// Why a write was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The condition does not hold; this is what the key holds.
    Condition {
        /// The version stored; none when nothing is.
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
