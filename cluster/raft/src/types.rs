//! The types that openraft is instantiated with: ids, addresses, command batches and their outcomes.
//!
//! Commands and outcomes are opaque bytes, so that tests can use a toy state machine on the same code as the real one.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use openraft::type_config::alias;
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ultrakv_wire::NodeId;

use super::machine::MachineAdapter;
use super::registry::Registry;
use super::snapshot::SnapshotFile;

/// Maximum size of a command batch. The store would put larger log entries in separate files instead of its segments.
pub const BATCH_BYTES_MAX: usize = ultrakv_cluster_protocol::metadata::ENTRY_BYTES_MAX;

/// A member of the consensus: a node, and the disk on which it keeps its votes.
///
/// A node that lost its disk forgot what it voted for, so it is another member, while its certificate still names the
/// same node.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RaftId {
    /// The node, as its certificate names it.
    pub node: NodeId,
    /// The id of the member's disk, generated randomly when the node's vote and log store was created.
    pub disk: u64,
}

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:016x}", self.node, self.disk)
    }
}

#[cfg(test)]
impl From<u64> for RaftId {
    fn from(number: u64) -> Self {
        Self {
            node: NodeId::from_u128(number.into()),
            disk: number,
        }
    }
}

/// The listen addresses of a member's transports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The addresses of the member's transports, in order of preference.
    pub lanes: Vec<SocketAddr>,
}

/// Deserializes `Bytes` from a byte string, as opposed to a list of numbers.
fn as_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct Raw;
    impl Visitor<'_> for Raw {
        type Value = Bytes;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }
        fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            Ok(Bytes::copy_from_slice(bytes))
        }
        fn visit_byte_buf<E: serde::de::Error>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
            Ok(bytes.into())
        }
    }
    deserializer.deserialize_bytes(Raw)
}

/// A batch of commands that are committed together, at most [`BATCH_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    bytes: Bytes,
}

/// A batch that is too large to be one log item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a batch of {bytes} bytes exceeds the limit of {BATCH_BYTES_MAX} for one log entry")]
pub struct BatchTooLarge {
    /// The batch's size in bytes.
    pub bytes: usize,
}

impl BatchTooLarge {
    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        "raft_batch_too_large"
    }
}

impl Batch {
    /// Creates a batch from its encoded commands.
    ///
    /// # Errors
    /// When there are more than [`BATCH_BYTES_MAX`].
    pub fn new(bytes: Bytes) -> Result<Self, BatchTooLarge> {
        match bytes.len() {
            len if len <= BATCH_BYTES_MAX => Ok(Self { bytes }),
            bytes => Err(BatchTooLarge { bytes }),
        }
    }

    /// The batch's encoded commands, as they were proposed.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a batch of {} bytes", self.bytes.len())
    }
}

impl Serialize for Batch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Batch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(as_bytes(deserializer)?).map_err(D::Error::custom)
    }
}

/// The state machine's result for a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome(pub Bytes);

impl Serialize for Outcome {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Outcome {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        as_bytes(deserializer).map(Self)
    }
}

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub RaftTypes:
        D = Batch,
        R = Outcome,
        NodeId = RaftId,
        Node = Addresses,
);

/// A running Raft instance.
pub(crate) type Raft = openraft::Raft<RaftTypes, MachineAdapter<Registry>>;
/// A Raft log entry.
pub type Entry = alias::EntryOf<RaftTypes>;
/// The id of a log entry.
pub(crate) type LogId = alias::LogIdOf<RaftTypes>;
/// A member's vote in a Raft election.
pub type Vote = alias::VoteOf<RaftTypes>;
/// A snapshot's file and its metadata.
pub(crate) type Snapshot = alias::SnapshotOf<RaftTypes, SnapshotFile>;
/// The metadata of a Raft snapshot: the part of the log that it covers.
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<RaftTypes>;
/// The voters and learners.
pub type Membership = openraft::Membership<RaftId, Addresses>;
/// The membership, and the log entry that established it.
pub(crate) type StoredMembership = alias::StoredMembershipOf<RaftTypes>;
