//! The types that openraft is instantiated with: ids, addresses, command batches and their outcomes.
//!
//! Commands and outcomes are opaque bytes, so that tests can use a toy state machine on the same code as the real one.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ultrakv_wire::NodeId;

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

/// Records whether a batch was appended to this member's log. It is local to the proposing process and never serialized.
///
/// openraft returns "forward to the leader" both for a batch that it never accepted and for one that it accepted and lost. The
/// first may be proposed again; the second may still be committed by another leader. This flag distinguishes them.
#[derive(Clone, Debug, Default)]
pub struct AppendTrace(Option<Arc<AtomicBool>>);

impl PartialEq for AppendTrace {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for AppendTrace {}

impl AppendTrace {
    /// Whether the batch was appended to the log.
    #[must_use]
    pub fn is_logged(&self) -> bool {
        let logged = self.0.as_ref();
        logged.is_some_and(|logged| logged.load(Ordering::SeqCst))
    }

    pub(super) fn logged(&self) {
        if let Some(logged) = &self.0 {
            logged.store(true, Ordering::SeqCst);
        }
    }
}

/// A batch of commands that are committed together, at most [`BATCH_BYTES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    bytes: Bytes,
    trace: AppendTrace,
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
            len if len <= BATCH_BYTES_MAX => Ok(Self {
                bytes,
                trace: AppendTrace::default(),
            }),
            bytes => Err(BatchTooLarge { bytes }),
        }
    }

    /// The batch's encoded commands, as they were proposed.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the batch with a flag that records whether this process logs it.
    #[must_use]
    pub fn traced(self) -> (Self, AppendTrace) {
        let trace = AppendTrace(Some(Arc::new(AtomicBool::new(false))));
        let bytes = self.bytes;
        (
            Self {
                bytes,
                trace: trace.clone(),
            },
            trace,
        )
    }

    pub(super) const fn trace(&self) -> &AppendTrace {
        &self.trace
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
        SnapshotData = SnapshotFile,
);

/// A Raft log entry.
pub type Entry = openraft::Entry<RaftTypes>;
/// The id of a log entry.
pub(crate) type LogId = openraft::LogId<RaftId>;
/// A member's vote in a Raft election.
pub type Vote = openraft::Vote<RaftId>;
/// The metadata of a Raft snapshot: the part of the log that it covers.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<RaftId, Addresses>;
/// The voters and learners.
pub type Membership = openraft::Membership<RaftId, Addresses>;
/// The membership, and the log entry that established it.
pub(crate) type StoredMembership = openraft::StoredMembership<RaftId, Addresses>;
/// A fatal storage error, which stops Raft.
pub type StorageError = openraft::StorageError<RaftId>;
