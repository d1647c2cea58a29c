//! The commands that change the metadata.
//!
//! Commands are plain values. Times are Unix milliseconds on the proposer's clock, and the proposer draws any randomness.
//!
//! A new command, or a new meaning of an existing one, gets the next [`super::COMMANDS_VERSION`] in [`Command::since`]. It is
//! refused until the cluster's version has been raised, which the leader does once every member supports it. A binary that does
//! not support a command stops at the log entry that contains it, instead of skipping it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_config::StrategyOptions;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::access::{PinKey, QuotaRecord, TokenDigest};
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
    /// The first command of every cluster.
    Found(Found),
    /// A node becomes a member.
    MemberJoin(MemberJoin),
    /// A member started a new incarnation, which ends its previous one.
    MemberStart(MemberStart),
    /// A shard started a new incarnation, which ends its previous one.
    ShardStart {
        /// The node's current incarnation.
        life: Incarnation,
        /// The shard's number in its node.
        shard: u16,
        /// The shard's new incarnation.
        boot: BootId,
    },
    /// A member goes from one state to another.
    MemberState {
        /// The member's current incarnation.
        life: Incarnation,
        /// The expected current state.
        from: MemberState,
        /// The new state.
        to: MemberState,
    },
    /// This incarnation's tenure expired. Its slots continue without it where other replicas hold them.
    NodeDown {
        /// The incarnation that no longer serves.
        life: Incarnation,
        /// The expected log index of the member's last change, so that a late command cannot mark a recovered incarnation down.
        changed_index: u64,
    },
    /// Removes a member that was drained, is down or never came up.
    MemberLeave {
        /// The member's current incarnation.
        life: Incarnation,
    },
    /// Every member understands this version: its commands are allowed from now on.
    VersionRaise {
        /// The expected current version.
        from: u16,
        /// The next version.
        to: u16,
    },
    /// Sets a service and its sharing domain.
    ServiceSet(ServiceSet),
    /// Removes a service. A domain's secret is removed with its last service.
    ServiceRemove {
        /// The service's name.
        service: String,
    },
    /// A domain moves to its next generation.
    Purge {
        /// The domain.
        sharing: Sharing,
        /// The expected current generation.
        generation: u64,
    },
    /// An incarnation has applied a purge.
    PurgeConfirm(PurgeConfirm),
    /// An incarnation lost its metadata lease. It serves nothing until it has seen every purge, so no purge waits for it.
    LeaseLost {
        /// The incarnation.
        life: Incarnation,
    },
    /// Creates or replaces a token.
    TokenSet(TokenSet),
    /// Revokes a token.
    TokenRemove {
        /// The token's digest.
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
    /// Creates a job.
    JobCreate(JobCreate),
    /// Records a job's progress.
    JobUpdate(JobUpdate),
    /// Cancels a job.
    JobCancel {
        /// The job.
        id: JobId,
    },
    /// Sets a job's transfer rate limit.
    JobThrottle {
        /// The job.
        id: JobId,
        /// The most bytes a second; none for no limit.
        bytes_s: Option<u64>,
    },
    /// A batch of directory records ([`crate::directory::BatchBuilder`]), as bytes.
    Directory(DirectoryBatch),
    /// Sets the storage strategy for a service's blocks, overriding the nodes' settings.
    StrategySet {
        /// The service.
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
        /// The keys that a restore had installed.
        restored: Option<KeySource>,
    },
    /// Blocks were deleted while these members were down.
    DeletionsMissed {
        /// The members.
        nodes: Vec<NodeId>,
        /// The blocks.
        blocks: Vec<DeletedBlock>,
    },
    /// A member has applied the deletions that it missed.
    DeletionsApplied {
        /// The member.
        node: NodeId,
        /// The log index of the last missed deletion that the member applied.
        index: u64,
    },
    /// As `Purge`, but the next generation has the keys of a backup.
    DomainRestore {
        /// The domain.
        sharing: Sharing,
        /// The expected current generation.
        generation: u64,
        /// The backup's keys.
        keys: KeySource,
    },
    /// A member reports its entry log. An incarnation does so before it registers its shards.
    EntryLogSet {
        /// The member's current incarnation.
        life: Incarnation,
        /// `None` if it has no log.
        state: Option<EntryLogState>,
    },
    /// A slot without in-sync replicas continues from the entry log of the claiming node, which need not be a target.
    SlotRestore(SlotClaim),
    /// The slots of a standalone node, of which none was claimed yet, wait to be restored from its entry log.
    SlotsResume {
        /// The node.
        node: NodeId,
        /// The highest epoch of its earlier runs.
        epoch: Epoch,
    },
}

impl Command {
    /// Creates [`Self::ShardStart`].
    pub const fn shard_start(incarnation: Incarnation, shard: u16, boot: BootId) -> Self {
        Self::ShardStart {
            life: incarnation,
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
            life: incarnation,
            from,
            to,
        }
    }

    /// Creates [`Self::NodeDown`].
    pub const fn node_down(incarnation: Incarnation, changed_index: u64) -> Self {
        Self::NodeDown {
            life: incarnation,
            changed_index,
        }
    }

    /// Creates [`Self::MemberLeave`].
    pub const fn member_leave(incarnation: Incarnation) -> Self {
        Self::MemberLeave { life: incarnation }
    }

    /// Creates [`Self::LeaseLost`].
    pub const fn lease_lost(incarnation: Incarnation) -> Self {
        Self::LeaseLost { life: incarnation }
    }

    /// Creates [`Self::EntryLogSet`].
    pub const fn entry_log_set(incarnation: Incarnation, state: Option<EntryLogState>) -> Self {
        Self::EntryLogSet {
            life: incarnation,
            state,
        }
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
            _ => 1,
        }
    }

    /// The version that a binary must support to read this command. A binary that does not support the version that the command
    /// sets stops here, not at a later entry.
    #[must_use]
    pub const fn readable_since(&self) -> u16 {
        match self {
            Self::Found(found) => found.version,
            Self::VersionRaise { to, .. } => *to,
            _ => self.since(),
        }
    }

    /// Whether this is a control command, which is ordered before directory records.
    #[must_use]
    pub const fn is_control(&self) -> bool {
        !matches!(self, Self::Directory(_))
    }
}

/// The founding of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// Generated randomly by the founder.
    pub cluster: ClusterId,
    /// The version of commands that the cluster begins with.
    pub version: u16,
    /// The directory's memory limit. It must be equal on every node, or replicas would diverge.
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
    /// Versions of commands that this binary understands.
    pub versions: VersionRange,
    /// The member's network addresses.
    pub addresses: Addresses,
    /// The member's capacity.
    pub capacity: MemberCapacity,
    /// The member's failure zone; empty if it has no label.
    pub zone: String,
    /// The start time of its current incarnation.
    pub at_unix_ms: u64,
}

/// A member's new incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStart {
    /// The member's current description.
    pub about: MemberJoin,
    /// The expected current incarnation, which this one replaces.
    pub replaces: BootId,
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSet {
    /// The service's name.
    pub service: String,
    /// The domain in which it shares blocks.
    pub sharing: Sharing,
    /// Generated randomly by the proposer. Used only if the domain has no secret yet.
    pub secret: Secret,
}

/// A purge applied by one incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeConfirm {
    /// The domain.
    pub sharing: Sharing,
    /// The generation that the incarnation moved to.
    pub generation: u64,
    /// The incarnation.
    pub life: Incarnation,
}

/// A token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSet {
    /// Digest of the token; the token itself is never kept.
    pub digest: TokenDigest,
    /// A human-readable name.
    pub name: String,
    /// The scopes that the token grants.
    pub scopes: BTreeSet<String>,
    /// Expiry time; `None` if the token never expires.
    pub expires_unix_ms: Option<u64>,
    /// The log index of the expected current record; `None` if no record may exist.
    pub replaces: Option<u64>,
}

/// A service's quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaSet {
    /// The service.
    pub service: String,
    /// The limits; `None` removes the quota.
    pub quota: Option<QuotaRecord>,
    /// The log index of the expected current record; `None` if no record may exist.
    pub replaces: Option<u64>,
}

/// A hard pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinSet {
    /// The block.
    pub pin: PinKey,
    /// The block's size in bytes; `None` removes the pin.
    pub bytes: Option<u64>,
    /// The time of the change.
    pub at_unix_ms: u64,
}

/// A change of a slot's in-sync replicas, proposed by one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotChange {
    /// The slot.
    pub slot: u16,
    /// The expected current epoch.
    pub epoch: Epoch,
    /// The members from then on; the first is the owner, and must be a member already.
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
    /// The slot.
    pub slot: u16,
    /// The expected current epoch.
    pub epoch: Epoch,
    /// The incarnation of the shard that is to own the slot. Its node is the first live one among the slot's targets.
    pub member: Incarnation,
}

/// A request to create a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCreate {
    /// Generated randomly by the proposer.
    pub id: JobId,
    /// The kind of job.
    pub kind: JobKind,
    /// The most bytes a second that it may move; none for no limit.
    pub throttle_bytes_s: Option<u64>,
    /// The creation time.
    pub at_unix_ms: u64,
}

/// An update of a job's progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobUpdate {
    /// The job.
    pub id: JobId,
    /// The expected log index of the job's last change.
    pub changed_index: u64,
    /// The job's new state.
    pub state: JobState,
    /// Why the job waits, or its last error.
    pub reason: String,
    /// Slots that have reached their target.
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
