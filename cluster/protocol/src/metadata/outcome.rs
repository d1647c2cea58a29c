//! The result of a command, which is the same on every replica and is returned to the proposer.
//!
//! Results are sent over the network and must not contain secrets.

use serde::{Deserialize, Serialize};
use ultrakv_wire::Incarnation;

use super::access::{QuotaRecord, TokenRecord};
use super::jobs::Job;
use super::member::MemberRecord;
use crate::directory;
use crate::replica::Ownership;

/// The result of one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied.
    Applied(Done),
    /// The command was refused, and would be refused again if resent unchanged.
    Refused(Refusal),
    /// The compare-and-set failed and nothing changed. Contains the current record.
    Stale(Present),
}

impl Outcome {
    /// Whether the command was applied.
    #[must_use]
    pub const fn is_applied(&self) -> bool {
        matches!(self, Self::Applied(_))
    }

    /// The committed ownership of the command's slot, if the command was applied or stale.
    #[must_use]
    pub fn ownership(&self) -> Option<&Ownership> {
        match self {
            Self::Applied(Done::Slot(ownership)) | Self::Stale(Present::Slot(ownership)) => {
                Some(ownership)
            }
            _ => None,
        }
    }
}

/// The effect of an applied command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// The state was changed as the command requested.
    Set,
    /// The state was already as requested, as after a duplicate command.
    Already,
    /// A purge was ordered.
    Purge {
        /// The domain's purge generation from now on.
        generation: u64,
        /// Incarnations that must confirm the purge, or lose their metadata lease, before it is acknowledged.
        waiting: Vec<Incarnation>,
    },
    /// A slot's in-sync replicas changed.
    Slot(Box<Ownership>),
    /// A batch of directory records was applied, with this result.
    Directory(directory::Applied),
}

/// The current record, returned when a compare-and-set fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Present {
    /// The member's current record.
    Member(Box<MemberRecord>),
    /// The domain's current purge generation.
    Generation(u64),
    /// The access token's current record; `None` if there is no such token.
    Token(Option<TokenRecord>),
    /// A service's quota; none when it has none.
    Quota(Option<QuotaRecord>),
    /// The version of the cluster's commands.
    Version(u16),
    /// A slot's ownership. If its epoch is the expected one, a member to be added is not alive.
    Slot(Box<Ownership>),
    /// The number of the current slot plan.
    Plan(u64),
    /// The job that the command named, or the unfinished job that conflicts with it.
    Job(Box<Job>),
}

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The first command of a cluster must found it.
    #[error("the cluster has not been founded yet")]
    NotFounded,
    /// The cluster was already founded, and cannot be founded again.
    #[error("the cluster has already been founded")]
    FoundedAlready,
    /// The log entry's index is at or below one that was already applied.
    #[error("log entry {index} was already applied; the last applied entry is {applied}")]
    AppliedBefore {
        /// The index of the refused log entry.
        index: u64,
        /// The index of the last log entry that was applied.
        applied: u64,
    },
    /// The command is newer than what all members understand.
    #[error("the command needs version {needed}, the cluster is at {present}")]
    VersionNotReached {
        /// The command version that the command needs.
        needed: u16,
        /// The cluster's current command version.
        present: u16,
    },
    /// Some member does not support the requested command version.
    #[error("not every member supports version {version}")]
    VersionNotSpoken {
        /// The requested command version, which some member does not support.
        version: u16,
    },
    /// The command names a member that does not exist.
    #[error("there is no such member")]
    UnknownMember,
    /// A member that joins has an id that another one uses.
    #[error("a member with this id already exists")]
    MemberThere,
    /// The incarnation has ended or was never registered.
    #[error("this is not the current incarnation of the node or shard")]
    #[serde(rename = "OtherLife")]
    OtherIncarnation,
    /// The member may not change from its current state to the requested one.
    #[error("a member cannot change from {from} to {to}")]
    Transition {
        /// The member's current state.
        from: super::MemberState,
        /// The state that the command requested for the member.
        to: super::MemberState,
    },
    /// The last member cannot leave.
    #[error("the last member cannot leave")]
    LastMember,
    /// The command names a service or share group that does not exist.
    #[error("there is no such service or share group")]
    UnknownService,
    /// The command names a job that does not exist.
    #[error("there is no such job")]
    UnknownJob,
    /// The command would exceed a limit of the metadata, such as the number of services.
    #[error("the limit of {max} {what} is reached")]
    Full {
        /// The resource whose limit the command would exceed.
        what: Bound,
        /// The limit that the command would exceed.
        max: u64,
    },
    /// A field of the command has an invalid value.
    #[error("the field {field} is invalid")]
    Field {
        /// The name of the command's invalid field.
        field: FieldName,
    },
    /// A directory batch that cannot be read.
    #[error("the directory batch cannot be read")]
    DirectoryBatch,
    /// A joining node has a store that another cluster wrote.
    #[error("this node's data belongs to a different cluster than the one it tried to join")]
    OtherCluster,
}

/// A resource with a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bound {
    /// The limit on the number of members, including those that have left.
    Members,
    /// The limit on the number of services.
    Services,
    /// The limit on the number of access tokens.
    Tokens,
    /// The limit on the number of pins.
    Pins,
    /// The limit on the pinned bytes of one service or share group.
    PinnedBytes,
    /// The limit on the number of jobs.
    Jobs,
}

impl std::fmt::Display for Bound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Members => "members",
            Self::Services => "services",
            Self::Tokens => "tokens",
            Self::Pins => "pins",
            Self::PinnedBytes => "bytes of pins",
            Self::Jobs => "jobs",
        })
    }
}

/// The field of a command that has an invalid value, as a refusal names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldName {
    /// The invalid field is a name.
    Name,
    /// The invalid field is a member's address.
    Address,
    /// The invalid field is a member's failure zone.
    Zone,
    /// The invalid field is a binary's version, or a range of command versions.
    Version,
    /// The invalid field is a shard's number, or the number of shards.
    Shard,
    /// The invalid field is a scope of an access token.
    Scope,
    /// The invalid field is a purge generation.
    Generation,
    /// The invalid field is a slot's number, or a range of slots.
    Slot,
    /// The invalid field is a slot's list of in-sync replicas.
    InSync,
    /// The invalid field is the list of nodes that are to hold slots.
    Targets,
    /// The invalid field is the reason why a job waits.
    Reason,
    /// The invalid field is a job's progress.
    Progress,
    /// The invalid field is a job's state.
    JobState,
    /// The invalid field is a job's transfer rate limit.
    Throttle,
}

impl std::fmt::Display for FieldName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Name => "name",
            Self::Address => "address",
            Self::Zone => "zone",
            Self::Version => "version",
            Self::Shard => "shard",
            Self::Scope => "scope",
            Self::Generation => "generation",
            Self::Slot => "slot",
            Self::InSync => "in_sync",
            Self::Targets => "targets",
            Self::Reason => "reason",
            Self::Progress => "progress",
            Self::JobState => "job_state",
            Self::Throttle => "throttle",
        })
    }
}

impl Refusal {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NotFounded => "cluster_not_founded",
            Self::FoundedAlready => "cluster_founded_already",
            Self::AppliedBefore { .. } => "entry_applied_before",
            Self::VersionNotReached { .. } => "cluster_version_not_reached",
            Self::VersionNotSpoken { .. } => "cluster_version_not_spoken",
            Self::UnknownMember => "unknown_member",
            Self::MemberThere => "member_there",
            Self::OtherIncarnation => "other_life",
            Self::Transition { .. } => "member_transition",
            Self::LastMember => "last_member",
            Self::UnknownService => "unknown_service",
            Self::UnknownJob => "unknown_job",
            Self::Full { .. } => "metadata_full",
            Self::Field { .. } => "metadata_field",
            Self::DirectoryBatch => "directory_batch",
            Self::OtherCluster => "other_cluster",
        }
    }
}
