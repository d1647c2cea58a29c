//! The commands that change the metadata.
//!
//! Commands are plain values. Times are Unix milliseconds on the proposer's clock, and the proposer draws any randomness.
//!
//! [`Command`] is released, so a new command is a variant of `change::Change`, with the next [`super::COMMANDS_VERSION`]. It is
//! refused until the cluster's version has been raised, which the leader does once every member supports it. A binary that does
//! not support a command stops at the log entry that contains it, instead of skipping it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_config::StrategyOptions;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::access::{PinKey, QuotaRecord, TokenDigest};
use super::change::Change;
use super::deletions::DeletedBlock;
use super::jobs::{JobId, JobKind, JobState};
use super::logs::EntryLogState;
use super::member::{Addresses, MemberCapacity, MemberState, VersionRange};
use super::services::{KeySource, Secret, Sharing};
use super::slots::SlotsStage;
use super::{ClusterId, packed};
use crate::{Epoch, replica};

/// One change to the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Founds the cluster; the first command of every cluster. From version 6 on, a later one for the same cluster
    /// changes the directory's limit.
    Found(Found),
    /// A node becomes a member.
    MemberJoin(MemberJoin),
    /// A member started a new incarnation, which ends its previous one.
    MemberStart(MemberStart),
    /// A shard started a new incarnation, which ends its previous one.
    ShardStart {
        /// The node's current incarnation.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The shard's number in its node.
        shard: u16,
        /// The shard's new incarnation.
        boot: BootId,
    },
    /// A member goes from one state to another.
    MemberState {
        /// The member's current incarnation.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The state that the member is expected to be in.
        from: MemberState,
        /// The member's new state.
        to: MemberState,
    },
    /// This incarnation's tenure expired. Its slots continue without it where other replicas hold them.
    NodeDown {
        /// The incarnation that no longer serves.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The expected log index of the member's last change, so that a late command cannot mark a recovered incarnation down.
        changed_index: u64,
    },
    /// Removes a member that was drained, is down or never came up.
    MemberLeave {
        /// The current incarnation of the member that leaves.
        #[serde(rename = "life")]
        incarnation: Incarnation,
    },
    /// Every member understands this version: its commands are allowed from now on.
    VersionRaise {
        /// The command version that the cluster is expected to be at.
        from: u16,
        /// The cluster's next command version.
        to: u16,
    },
    /// Sets a service and its sharing domain.
    ServiceSet(ServiceSet),
    /// Removes a service. A domain's secret is removed with its last service.
    ServiceRemove {
        /// The name of the service to remove.
        service: String,
    },
    /// Purges a domain by moving it to its next generation, which makes its data unreachable.
    Purge {
        /// The domain to purge.
        sharing: Sharing,
        /// The purge generation that the domain is expected to be at.
        generation: u64,
    },
    /// An incarnation has applied a purge.
    PurgeConfirm(PurgeConfirm),
    /// An incarnation lost its metadata lease. It serves nothing until it has seen every purge, so no purge waits for it.
    LeaseLost {
        /// The incarnation that lost its metadata lease.
        #[serde(rename = "life")]
        incarnation: Incarnation,
    },
    /// Creates or replaces an access token.
    TokenSet(TokenSet),
    /// Revokes an access token.
    TokenRemove {
        /// The digest of the access token to revoke.
        digest: TokenDigest,
    },
    /// Sets or removes a service's quota.
    QuotaSet(QuotaSet),
    /// Sets or removes a hard pin.
    PinSet(PinSet),
    /// Changes a slot's in-sync replicas.
    SlotChange(SlotChange),
    /// Claims an unowned slot, which starts empty.
    SlotClaim(SlotClaim),
    /// Sets the target nodes of a range of slots.
    SlotsStage(SlotsStage),
    /// Creates a job: a join, drain or rebalance.
    JobCreate(JobCreate),
    /// Records a job's progress.
    JobUpdate(JobUpdate),
    /// Cancels a job.
    JobCancel {
        /// The id of the job to cancel.
        id: JobId,
    },
    /// Sets a job's transfer rate limit.
    JobThrottle {
        /// The id of the job whose rate limit is set.
        id: JobId,
        /// The most bytes per second that the job may move; `None` for no limit.
        bytes_s: Option<u64>,
    },
    /// A batch of directory records ([`crate::directory::BatchBuilder`]), as bytes, or a command that is newer than this type.
    Directory(DirectoryBatch),
    /// Sets the storage strategy for a service's blocks, overriding the nodes' settings.
    StrategySet {
        /// The service whose storage strategy is set.
        service: String,
        /// The strategy's documented name; `None` to use the nodes' settings.
        strategy: Option<String>,
        /// The strategy's options, ignored without a strategy. Omitted when empty, to match the encoding of builds without options.
        #[serde(default, skip_serializing_if = "StrategyOptions::is_empty")]
        options: StrategyOptions,
    },
    /// As `ServiceSet`, but a domain that is new starts at this generation.
    ServiceRestore {
        /// The service, with the secret that its domain had.
        set: ServiceSet,
        /// The purge generation of the service's domain.
        generation: u64,
        /// The key material that a restore had installed.
        restored: Option<KeySource>,
    },
    /// Blocks were deleted while these members were down. Without members, it records [`super::ErasedName`]s.
    DeletionsMissed {
        /// The members that were down and missed the deletions.
        nodes: Vec<NodeId>,
        /// The blocks that were deleted.
        blocks: Vec<DeletedBlock>,
    },
    /// A member has applied the deletions that it missed.
    DeletionsApplied {
        /// The member that has applied its missed deletions.
        node: NodeId,
        /// The position of the last missed deletion that the member applied.
        index: u64,
    },
    /// As `Purge`, but the next generation has the keys of a backup.
    DomainRestore {
        /// The domain to restore.
        sharing: Sharing,
        /// The purge generation that the domain is expected to be at.
        generation: u64,
        /// The backup's secret and generation, from which its keys are derived.
        keys: KeySource,
    },
    /// A member reports its entry log. An incarnation does so before it registers its shards.
    EntryLogSet {
        /// The member's current incarnation.
        #[serde(rename = "life")]
        incarnation: Incarnation,
        /// The state of the member's entry log; `None` if it has no log.
        state: Option<EntryLogState>,
    },
    /// A slot without in-sync replicas continues from the entry log of the claiming node, which need not be a target.
    SlotRestore(SlotClaim),
    /// The slots of a standalone node, of which none was claimed yet, wait to be restored from its entry log.
    SlotsResume {
        /// The formerly standalone node whose slots are to be restored.
        node: NodeId,
        /// The highest epoch that the node reached before its restart.
        epoch: Epoch,
    },
}

impl Command {
    /// Creates [`Self::ShardStart`].
    pub const fn shard_start(incarnation: Incarnation, shard: u16, boot: BootId) -> Self {
        Self::ShardStart {
            incarnation,
            shard,
            boot,
        }
    }

    /// Creates [`Self::MemberState`].
    pub const fn member_state(
        incarnation: Incarnation,
        from: MemberState,
        to: MemberState,
    ) -> Self {
        Self::MemberState {
            incarnation,
            from,
            to,
        }
    }

    /// Creates [`Self::NodeDown`].
    pub const fn node_down(incarnation: Incarnation, changed_index: u64) -> Self {
        Self::NodeDown {
            incarnation,
            changed_index,
        }
    }

    /// Creates [`Self::MemberLeave`].
    pub const fn member_leave(incarnation: Incarnation) -> Self {
        Self::MemberLeave { incarnation }
    }

    /// Creates [`Self::LeaseLost`].
    pub const fn lease_lost(incarnation: Incarnation) -> Self {
        Self::LeaseLost { incarnation }
    }

    /// Creates [`Self::EntryLogSet`].
    pub const fn entry_log_set(incarnation: Incarnation, state: Option<EntryLogState>) -> Self {
        Self::EntryLogSet { incarnation, state }
    }

    /// The minimum cluster version that allows this command.
    #[must_use]
    pub const fn since(&self) -> u16 {
        match self {
            Self::ServiceRestore { .. }
            | Self::DomainRestore { .. }
            | Self::EntryLogSet { .. }
            | Self::SlotRestore(_)
            | Self::SlotsResume { .. }
            | Self::DeletionsMissed { .. }
            | Self::DeletionsApplied { .. } => 3,
            Self::StrategySet { .. } => 2,
            Self::SlotChange(change) if change.in_sync.is_empty() => super::EMPTY_MOVES_SINCE,
            Self::Directory(batch) => match Change::version_in(batch) {
                Some(version) => version,
                None => 1,
            },
            _ => 1,
        }
    }

    /// The version that a binary must support to read this command. A binary that does not support the version that the command
    /// sets stops here, not at a later entry.
    #[must_use]
    pub(crate) const fn readable_since(&self) -> u16 {
        match self {
            Self::Found(found) => found.version,
            Self::VersionRaise { to, .. } => *to,
            _ => self.since(),
        }
    }

    /// Whether this is a control command, which is ordered before directory records.
    #[must_use]
    pub const fn is_control(&self) -> bool {
        match self {
            Self::Directory(batch) => Change::version_in(batch).is_some(),
            _ => true,
        }
    }
}

/// The founding of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The new cluster's id, generated randomly by the founder.
    pub cluster: ClusterId,
    /// The version of commands that the cluster begins with.
    pub version: u16,
    /// The directory's memory limit, unless the members' capacity allows more.
    pub directory_bytes_max: u64,
    /// The time of the founding.
    pub at_unix_ms: u64,
}

/// A node's description of itself when it joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberJoin {
    /// The member's id.
    pub node: NodeId,
    /// The id of the member's Raft store.
    pub disk: u64,
    /// The member's current incarnation.
    pub boot: BootId,
    /// The member's configured name.
    pub name: String,
    /// The version of the member's binary.
    pub binary: String,
    /// The versions of metadata commands that the member's binary understands.
    pub versions: VersionRange,
    /// The member's network addresses.
    pub addresses: Addresses,
    /// The member's capacity.
    pub capacity: MemberCapacity,
    /// The member's failure zone; empty if it has no label.
    pub zone: String,
    /// The start time of the member's current incarnation.
    pub at_unix_ms: u64,
}

/// A member's new incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStart {
    /// The member's current description.
    pub about: MemberJoin,
    /// The member's expected current incarnation, which the new one replaces.
    pub replaces: BootId,
}

/// A command that sets a service and the domain in which it shares blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSet {
    /// The service's name.
    pub service: String,
    /// The domain in which the service shares blocks.
    pub sharing: Sharing,
    /// The domain's secret, generated randomly by the proposer. Used only if the domain has no secret yet.
    pub secret: Secret,
}

/// A command by which an incarnation confirms that it has applied a purge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeConfirm {
    /// The domain that was purged.
    pub sharing: Sharing,
    /// The purge generation that the incarnation moved to.
    pub generation: u64,
    /// The incarnation that has applied the purge.
    #[serde(rename = "life")]
    pub incarnation: Incarnation,
}

/// A command that creates or replaces an access token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSet {
    /// Digest of the token; the token itself is never kept.
    pub digest: TokenDigest,
    /// The access token's human-readable name.
    pub name: String,
    /// The scopes that the token grants.
    pub scopes: BTreeSet<String>,
    /// The token's expiry time; `None` if it never expires.
    pub expires_unix_ms: Option<u64>,
    /// The log index of the token's expected current record; `None` if no record may exist.
    pub replaces: Option<u64>,
}

/// A command that sets or removes a service's quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaSet {
    /// The service whose quota is set.
    pub service: String,
    /// The service's new limits; `None` removes the quota.
    pub quota: Option<QuotaRecord>,
    /// The log index of the quota's expected current record; `None` if no record may exist.
    pub replaces: Option<u64>,
}

/// A command that sets or removes a hard pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinSet {
    /// The block to pin or unpin.
    pub pin: PinKey,
    /// The block's size in bytes; `None` removes the pin.
    pub bytes: Option<u64>,
    /// The time at which the pin was changed.
    pub at_unix_ms: u64,
}

/// A change of a slot's in-sync replicas, proposed by one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotChange {
    /// The slot whose in-sync replicas change.
    pub slot: u16,
    /// The epoch that the slot is expected to be at.
    pub epoch: Epoch,
    /// The slot's new in-sync replicas; the first is the owner, and must be in sync already. From
    /// version 7 on, none means that the owner has no entry and has stopped serving: the slot starts again on its
    /// targets.
    #[serde(with = "packed")]
    pub in_sync: Vec<Incarnation>,
}

impl SlotChange {
    /// Builds the command from a replica's proposal. The proposal's reason does not affect the decision, so it is not logged.
    #[must_use]
    pub fn of(slot: u16, proposal: &replica::Proposal) -> Self {
        Self {
            slot,
            epoch: proposal.epoch,
            in_sync: proposal.in_sync.clone(),
        }
    }
}

/// A claim of an unowned slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotClaim {
    /// The slot that is claimed.
    pub slot: u16,
    /// The epoch that the slot is expected to be at.
    pub epoch: Epoch,
    /// The incarnation of the shard that is to own the slot. Its node is the first live one among the slot's targets.
    pub member: Incarnation,
}

/// A request to create a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCreate {
    /// The new job's id, generated randomly by the proposer.
    pub id: JobId,
    /// The kind of job.
    pub kind: JobKind,
    /// The most bytes per second that the job may move; `None` for no limit.
    pub throttle_bytes_s: Option<u64>,
    /// The job's creation time.
    pub at_unix_ms: u64,
}

/// An update of a job's progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobUpdate {
    /// The id of the job to update.
    pub id: JobId,
    /// The expected log index of the job's last change.
    pub changed_index: u64,
    /// The job's new state.
    pub state: JobState,
    /// Why the job waits, or its last error.
    pub reason: String,
    /// The number of the job's slots that have reached their target nodes.
    pub done: u32,
    /// Slots that the job covers.
    pub total: u32,
}

/// An encoded batch of directory records. `Debug` prints only its length.
#[derive(Clone, PartialEq, Eq)]
pub struct DirectoryBatch(pub Vec<u8>);

impl fmt::Debug for DirectoryBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DirectoryBatch({} bytes)", self.0.len())
    }
}

impl Serialize for DirectoryBatch {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for DirectoryBatch {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl serde::de::Visitor<'_> for Bytes {
            type Value = DirectoryBatch;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes of directory records")
            }
            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
                Ok(DirectoryBatch(bytes.to_vec()))
            }
        }
        deserializer.deserialize_bytes(Bytes)
    }
}
