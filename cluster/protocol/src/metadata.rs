//! The metadata that Raft replicates: members, slots, jobs, services and their domains, tokens, quotas, pins, purges, the
//! log of deletions, and the block directory.
//!
//! It is a pure state machine: [`State::apply`] is total and deterministic. The proposer puts any time or randomness that a
//! change needs into its [`Command`].

mod access;
mod change;
mod command;
mod deletion_log;
mod deletions;
mod entry;
mod erased;
mod jobs;
mod logs;
mod member;
mod outcome;
mod packed;
mod released;
mod salts;
mod services;
mod slots;
mod snapshot;
mod state;
mod view;

#[cfg(test)]
mod tests;

pub use access::{Access, PinKey, PinRecord, QuotaRecord, TokenDigest, TokenRecord};
pub use command::{
    Command, DirectoryBatch, Found, JobCreate, JobUpdate, MemberJoin, MemberStart, PinSet,
    PurgeConfirm, QuotaSet, ServiceSet, SlotChange, SlotClaim, TokenSet,
};
pub use deletions::{DeletedBlock, Erasure, MissedDeletions};
pub use entry::{ENTRY_BYTES_MAX, Entry, EntryBuilder, EntryDecodeError};
pub use erased::{ErasedName, ErasedUsers};
pub use jobs::{JOBS_MAX, Job, JobId, JobKind, JobState, Jobs};
pub use logs::EntryLogState;
pub use member::{
    Addresses, MEMBERS_MAX, MemberCapacity, MemberRecord, MemberState, Members, SHARDS_MAX,
    VersionRange,
};
pub use outcome::{Bound, Done, FieldName, Outcome, Present, Refusal};
pub use released::DRAIN_ERASED;
pub use salts::SaltPrefix;
pub use services::{KeySource, Keyring, SERVICES_MAX, Secret, Services, Sharing};
pub use slots::{COPIES_MAX, SlotCounts, SlotRecord, Slots, SlotsStage, slot_shard};
pub use snapshot::{CHUNK_BYTES_MAX, Freeze, Rebuild, SnapshotError};
pub use state::State;
pub use view::View;

pub use self::deletion_log::{
    ABSENCE_MAX_DAYS, After, Backlog, Cursor, DiskState, ErasureCommands, ErasureMark,
    IN_MEMORY_SUFFIX, KeyPrefix, MemberStores, RevokedTokens, Since, StoreKind, UserErasures,
    key_prefix, user_of,
};
pub use self::salts::unnamed_salt;

/// The newest version of metadata commands that this build understands. Raised together with the first command that needs it
/// ([`Command::since`]). Versions 4 to 10 and 12 add no command.
pub const COMMANDS_VERSION: u16 = 12;

/// The version from which this build serves: that of release 0.3.0. It still applies the commands of all earlier ones, so that
/// it can open their stored clusters and raise their version.
pub const SERVES_SINCE: u16 = 11;

/// The version from which the directory lists only some blocks of a chain, and has a limit that can change.
pub(crate) const BRANCHES_SINCE: u16 = 6;

/// The version from which a slot without entries starts on all its targets at once, without being copied.
const EMPTY_MOVES_SINCE: u16 = 7;

/// The version from which erased users, and members that left with their files, are remembered.
const TENANTS_SINCE: u16 = 9;

/// The version from which a member can hold only blocks.
const BLOCK_MEMBERS_SINCE: u16 = 10;

/// The version from which the cluster has one log of deletions.
const LOG_SINCE: u16 = 11;

/// The version from which members keep a cut of their entries for a backup, and say which services they use.
pub const CUTS_SINCE: u16 = 12;

/// The version from which every member understands a pre-vote. An earlier one would take it for a vote.
pub const PRE_VOTE_SINCE: u16 = 12;

/// The version from which every member counts its disks in its turnover.
pub const DISK_TURNOVER_SINCE: u16 = 12;

/// Maximum length of a name, an address or a zone, in bytes.
pub const TEXT_BYTES_MAX: usize = 255;

/// The id of a cluster, generated randomly at its founding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterId(pub u128);

impl serde::Serialize for ClusterId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ultrakv_wire::hex_id::serialize(self.0, serializer)
    }
}

impl<'de> serde::Deserialize<'de> for ClusterId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ultrakv_wire::hex_id::deserialize(deserializer).map(Self)
    }
}

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Whether a text may be a name: not empty, bounded, and without control characters.
fn is_name(text: &str) -> bool {
    !text.is_empty() && is_text(text)
}

/// Whether a text may be an address or a zone: as a name, or empty.
fn is_text(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control)
}
