//! The entry requests that the API layers make, and their results and errors.

use bytes::Bytes;
use ultrakv_actors::RequestError;
use ultrakv_cache::EntryClass;
use ultrakv_cluster_protocol::replica::{Found, OnlyIf};

/// When a write of a `kept` entry is acknowledged, from the weakest promise to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryAck {
    /// The write is acknowledged once every in-sync replica has it in memory, and in its log's file if that works. A deletion also waits
    /// for their disks, if they have any.
    #[default]
    All,
    /// As `Disk`, but as `All` while a replica's log is missing, failing or too slow.
    DiskIfWorking,
    /// As `Disk`, but as `All` while a replica's log is known to be missing or failing. A disk that is merely slow is waited for.
    DiskUnlessFailed,
    /// The write is acknowledged once every in-sync replica has synced it to disk.
    Disk,
}

/// The options of an entry write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryOptions {
    /// Whether the entry may be evicted.
    pub class: EntryClass,
    /// The entry's time to live in milliseconds; `None` for no limit.
    pub ttl_ms: Option<u64>,
    /// The condition for the write.
    pub only_if: OnlyIf,
}

impl EntryOptions {
    /// Options for an entry that may be evicted, with this TTL.
    #[must_use]
    pub const fn cached(ttl_ms: Option<u64>) -> Self {
        Self {
            class: EntryClass::Cached,
            ttl_ms,
            only_if: OnlyIf::Always,
        }
    }

    /// Options for an entry that is never evicted, with this TTL.
    #[must_use]
    pub const fn kept(ttl_ms: Option<u64>) -> Self {
        Self {
            class: EntryClass::Kept,
            ttl_ms,
            only_if: OnlyIf::Always,
        }
    }
}

/// An entry as it was found.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryFound {
    /// The entry's value, shared and not copied.
    pub value: Bytes,
    /// The entry's version; every write gives a new one.
    pub version: u64,
    /// Whether the entry may be evicted.
    pub class: EntryClass,
    /// The entry's remaining TTL in milliseconds; `None` for no limit.
    pub ttl_ms: Option<u64>,
}

impl From<Found> for EntryFound {
    fn from(found: Found) -> Self {
        Self {
            value: Bytes::from_owner(found.value),
            version: found.version.0,
            class: found.class,
            ttl_ms: found.ttl_ms,
        }
    }
}

impl std::fmt::Debug for EntryFound {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EntryFound")
            .field("value_bytes", &self.value.len())
            .field("version", &self.version)
            .field("class", &self.class)
            .field("ttl_ms", &self.ttl_ms)
            .finish()
    }
}

/// Why a write of an entry was refused. A retry would not help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryRefusal {
    /// Name and value are larger than an entry may be.
    #[error("the entry is larger than the limit")]
    TooLarge,
    /// The quota is full of entries that are never evicted, on the slot's owner or on one of its followers.
    #[error("the entry quota is full on a node that must store this entry")]
    Full,
    /// The slot's versions are used up.
    #[error("the versions of this slot are used up")]
    Exhausted,
    /// The write must reach the disk of every in-sync replica, and one has none that works.
    #[error("a node that must store this entry has no working disk")]
    DiskUnavailable,
}

impl EntryRefusal {
    /// Returns a stable code for logs and responses.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::TooLarge => "entry_too_large",
            Self::Full => "entry_quota_full",
            Self::Exhausted => "entry_versions_used_up",
            Self::DiskUnavailable => "entry_disk_unavailable",
        }
    }
}

/// Why an entry was not read or written. This never means that the entry is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The request was not applied.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The request was not applied, because no node currently serves this entry.
    #[error("no node serves this entry at the moment")]
    Unavailable,
    /// The write reached the owner, or may have, but no response arrived.
    #[error("it is not known whether the entry was written: {0}")]
    OutcomeUnknown(RequestError),
    /// The write was refused, and the stored entry is unchanged.
    #[error(transparent)]
    Refused(#[from] EntryRefusal),
    /// The write's condition does not hold; nothing changed.
    #[error("the entry's condition does not hold")]
    Conflict {
        /// The entry's stored version; `None` if the entry is absent.
        version: Option<u64>,
    },
    /// The domain was purged after the caller looked it up.
    #[error("the entry's domain was purged")]
    DomainPurged,
}

impl EntryError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Request(error) => error.code(),
            Self::Unavailable => "entry_unavailable",
            Self::OutcomeUnknown(_) => "outcome_unknown",
            Self::Refused(why) => why.code(),
            Self::Conflict { .. } => "entry_conflict",
            Self::DomainPurged => "domain_purged",
        }
    }
}
