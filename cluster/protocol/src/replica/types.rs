//! The basic types of replication: keys, versions, records and ownership.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_cache::{ENTRY_OVERHEAD_BYTES, EffectiveDomain, EntryClass, Now};
use ultrakv_wire::{DomainTag, Incarnation};

use super::blob;
use crate::Epoch;

/// Maximum combined size of a record's key and value, in bytes. Such a record fits the prepared list, and the whole list fits one
/// frame of the small-message transport.
pub const RECORD_BYTES_MAX: usize = 1 << 20;

/// Longest name of an entry inside its domain, in bytes.
pub const NAME_BYTES_MAX: usize = 64 << 10;

/// Bytes charged per record besides its name and value. It covers the entry's overhead in the table of every release, so that capacity
/// can be reserved for writes in flight. The record's numbers and field names on the wire take less.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 288;
const _: () = assert!(32 + ENTRY_OVERHEAD_BYTES <= 288);

/// An entry's bytes, shared and never copied.
pub type Value = Arc<[u8]>;

/// An entry's cluster-wide key. Arena numbers are local to each node, so the key contains the domain itself.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// The entry's domain: the tag of its generation, then 16 bytes of a digest of the effective domain.
    ///
    /// The tag comes first, so that the entries of a purged generation are adjacent and a node without the secrets can recognise
    /// them. Half a digest is enough for the rest: without the secret, finding two colliding salts of one domain takes 2^64
    /// requests.
    #[serde(with = "blob::digest")]
    pub domain: [u8; 32],
    /// The entry's name inside its domain.
    #[serde(with = "blob")]
    pub name: Arc<[u8]>,
}

impl Key {
    /// The key of a name in a domain.
    #[must_use]
    pub fn of(
        domain: &(impl AsRef<DomainTag> + Deref<Target = EffectiveDomain>),
        name: &[u8],
    ) -> Self {
        let mut bytes = [0; 32];
        let (tag, salted) = bytes.split_at_mut(16);
        tag.copy_from_slice(&domain.as_ref().0);
        salted.copy_from_slice(&domain.entry_name());
        Self {
            domain: bytes,
            name: name.into(),
        }
    }

    /// The tag of the domain's generation. A [group key](Self::group) has that of its entries.
    #[must_use]
    pub fn tag(&self) -> DomainTag {
        let mut tag = [0; 16];
        let (first, second) = self.domain.split_at(16);
        tag.copy_from_slice(if self.is_group() { second } else { first });
        DomainTag(tag)
    }
}

impl fmt::Debug for Key {
    /// Prints only sizes, because keys are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({} bytes)", self.name.len())
    }
}

/// The sequence number of a write within one slot, consecutive from 1. Epochs do not restart it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Seq(pub u64);

impl Seq {
    /// The sequence number after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Identifies the write that produced an entry: its epoch and sequence number in one `u64`. Compare-and-set therefore never
/// confuses two writes, across owner changes and shard restarts.
///
/// # Units
/// The upper 20 bits are the epoch (a change a minute for two years), and the lower 44 the sequence number (100 000 writes a second
/// to one slot for five years). Beyond either limit the owner refuses writes; the version never wraps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version(pub u64);

impl Version {
    const SEQ_BITS: u32 = 44;
    const SEQ_MAX: u64 = (1 << Self::SEQ_BITS) - 1;
    const EPOCH_MAX: u64 = (1 << (u64::BITS - Self::SEQ_BITS)) - 1;

    /// The version of a write; none when the numbers are used up.
    #[must_use]
    pub const fn new(epoch: Epoch, seq: Seq) -> Option<Self> {
        if epoch.0 > Self::EPOCH_MAX || seq.0 > Self::SEQ_MAX {
            return None;
        }
        Some(Self((epoch.0 << Self::SEQ_BITS) | seq.0))
    }

    /// The sequence numbers from here on stand for absent keys. No slot lives long enough to reach them.
    const ABSENT_SEQ: u64 = Self::SEQ_MAX >> u32::BITS << u32::BITS;

    /// The version of an absent key, from [`super::Store::removals`]. It changes when the key is written and removed again.
    pub(super) fn of_absent(epoch: Epoch, removals: u32) -> Option<Self> {
        Self::new(epoch, Seq(Self::ABSENT_SEQ | u64::from(removals)))
    }

    /// Whether this is the version of an absent key, as [`super::Op::VERSION`] returns it.
    #[must_use]
    pub const fn is_absent(self) -> bool {
        self.seq().0 >= Self::ABSENT_SEQ
    }

    /// The epoch under which the write was numbered.
    #[must_use]
    pub const fn epoch(self) -> Epoch {
        Epoch(self.0 >> Self::SEQ_BITS)
    }

    /// The write's sequence number within its slot.
    #[must_use]
    pub const fn seq(self) -> Seq {
        Seq(self.0 & Self::SEQ_MAX)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Version({}.{})", self.epoch().0, self.seq().0)
    }
}

/// An entry as a replica holds it.
#[derive(Clone, PartialEq, Eq)]
pub struct Stored {
    /// The entry's value.
    pub value: Value,
    /// The version of the write that stored the entry.
    pub version: Version,
    /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
    pub class: EntryClass,
    /// The entry's expiry time on this replica's clock. An expired entry remains until the owner's numbered delete.
    pub expires: Option<Now>,
}

impl Stored {
    /// Whether the entry has expired.
    #[must_use]
    pub fn is_over(&self, now: Now) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

impl fmt::Debug for Stored {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stored")
            .field("value_bytes", &self.value.len())
            .field("version", &self.version)
            .field("class", &self.class)
            .field("expires", &self.expires)
            .finish()
    }
}

/// The wire form of `EntryClass`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "EntryClass")]
pub(super) enum ClassForm {
    Kept,
    Cached,
}

/// What a write does to its key: the outcome, never the condition.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the key to this value.
    Put {
        /// The entry's value.
        #[serde(with = "blob")]
        value: Value,
        /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
        #[serde(with = "ClassForm")]
        class: EntryClass,
        /// The entry's remaining TTL when the change is sent, in milliseconds; `None` for no limit.
        ttl_ms: Option<u64>,
    },
    /// The key holds nothing now. Numbered even when nothing was stored: a follower may hold a cached entry that the
    /// owner has evicted, and must not bring it back.
    Delete,
    /// Sets the entry's remaining time to live; its bytes and version stay.
    Expire {
        /// The entry's remaining TTL when the change is sent, in milliseconds; `None` for no limit.
        ttl_ms: Option<u64>,
    },
}

impl Change {
    /// Applies `convert` to the change's TTL, if it has one.
    pub(super) fn convert_ttl(&mut self, convert: impl FnOnce(u64) -> u64) {
        if let Self::Put { ttl_ms, .. } | Self::Expire { ttl_ms } = self {
            *ttl_ms = ttl_ms.map(convert);
        }
    }
}

impl fmt::Debug for Change {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { value, .. } => write!(f, "Put({} bytes)", value.len()),
            Self::Delete => f.write_str("Delete"),
            Self::Expire { ttl_ms } => write!(f, "Expire({ttl_ms:?} ms)"),
        }
    }
}

/// One numbered write, as it goes to the other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The write's sequence number, and the epoch in which it was first numbered.
    pub version: Version,
    /// The key that the write changes.
    pub key: Key,
    /// What the write does to its key.
    pub change: Change,
}

impl Record {
    /// The bytes that the record is charged in lists and messages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let value = match &self.change {
            Change::Put { value, .. } => value.len(),
            Change::Delete | Change::Expire { .. } => 0,
        };
        entry_bytes(&self.key, value)
    }
}

/// Returns the bytes that are charged for an entry with this key and value length.
pub(super) fn entry_bytes(key: &Key, value_bytes: usize) -> usize {
    RECORD_OVERHEAD_BYTES
        .saturating_add(key.name.len())
        .saturating_add(value_bytes)
}

/// A committed entry on its way to a joining replica.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyEntry {
    /// The entry's key.
    pub key: Key,
    /// The entry's value.
    #[serde(with = "blob")]
    pub value: Value,
    /// The version of the write that stored the entry.
    pub version: Version,
    /// Whether the entry is `kept` (never evicted) or `cached` (evictable).
    #[serde(with = "ClassForm")]
    pub class: EntryClass,
    /// The entry's remaining TTL when it is sent, in milliseconds; `None` for no limit.
    pub ttl_ms: Option<u64>,
}

impl CopyEntry {
    /// The bytes that the entry is charged in messages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        entry_bytes(&self.key, self.value.len())
    }
}

impl fmt::Debug for CopyEntry {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "CopyEntry({:?}, {} bytes)",
            self.version,
            self.value.len()
        )
    }
}

/// A slot's ownership record, as committed by Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The slot's epoch, which grows with every change of its ownership record.
    pub epoch: Epoch,
    /// The epoch at which the slot last started empty; data from before it is invalid. A slot starts empty when it is first
    /// claimed, when it is claimed again after its last member was lost, and when it moves without entries.
    pub founded: Epoch,
    /// The members that hold every acknowledged write; the first is the owner. Empty if the slot has no owner.
    pub in_sync: Vec<Incarnation>,
}

impl Ownership {
    /// The replica that orders the slot's writes and serves its reads.
    #[must_use]
    pub fn owner(&self) -> Option<Incarnation> {
        self.in_sync.first().copied()
    }
}
