//! The changes that are newer than [`Command`], which is a released type and cannot grow.
//!
//! One travels as the bytes of a [`Command::Directory`]. No directory batch begins with this magic number:
//!
//! ```text
//! "UKVC" · the cluster version that it needs u16, little-endian · MessagePack
//! ```

use serde::{Deserialize, Serialize};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_wire::{DomainTag, Incarnation};

use super::LOG_SINCE;
use super::command::{Command, DirectoryBatch};
use super::deletion_log::{BlockDeletion, ErasedUser, MemberStores};

const MAGIC: [u8; 4] = *b"UKVC";
const HEAD_BYTES: usize = MAGIC.len() + size_of::<u16>();

/// A change of the metadata. A new variant gets the next [`super::COMMANDS_VERSION`] in [`Self::since`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    /// Logs a deletion of blocks that some members have not confirmed.
    Delete(BlockDeletion),
    /// Logs the deletion of a domain's blocks and cached entries.
    Clear(DomainTag),
    /// Logs the erasure of a user, in place of an earlier one.
    Erase(ErasedUser),
    /// A member says which stores it has.
    PublishStores {
        incarnation: Incarnation,
        stores: MemberStores,
    },
    /// Stops logging for the former members that have been away for too long.
    ExpireFormerMembers { now_unix_ms: u64 },
}

impl Change {
    const fn since(&self) -> u16 {
        match self {
            Self::Delete(_)
            | Self::Clear(_)
            | Self::Erase(_)
            | Self::PublishStores { .. }
            | Self::ExpireFormerMembers { .. } => LOG_SINCE,
        }
    }

    /// The version that a carried change needs; `None` for a directory batch.
    pub(super) const fn version_in(batch: &DirectoryBatch) -> Option<u16> {
        match batch.0.as_slice() {
            [b'U', b'K', b'V', b'C', low, high, ..] => Some(u16::from_le_bytes([*low, *high])),
            _ => None,
        }
    }

    pub(super) fn decode(batch: &DirectoryBatch) -> Option<Self> {
        let change: Self = rmp_serde::from_slice(batch.0.get(HEAD_BYTES..)?).ok()?;
        (Self::version_in(batch)? == change.since()).then_some(change)
    }
}

impl From<Change> for Command {
    fn from(change: Change) -> Self {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(change.since().to_le_bytes());
        bytes.extend(rmp_serde::to_vec(&change).debug_unwrap_or_default());
        Self::Directory(DirectoryBatch(bytes))
    }
}
