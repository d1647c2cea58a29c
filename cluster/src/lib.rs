//! A node's part in its cluster, behind one [`ClusterHandle`]. A single node is a cluster of one and runs the same code.
//!
//! ```text
//!   ClusterHandle ─┬─ entry: routes to a slot's owner, runs replicas in the shards ─┐
//!                  ├─ block: local cache, then the directory, then the holders ─────┼─ network ── other nodes
//!                  ├─ rate: request rates across the cluster ───────────────────────┘
//!                  └─ admin: status, jobs, tokens, quotas, pins, purges ─┬─ Raft
//!   membership: applies committed metadata to this node ─────────────────┘
//!   backup: exports and restores entries, blocks and metadata
//!   storage: checks the folders at a start, and repairs those of a stopped node
//! ```
//!
//! The pure state machines, the transport and Raft are crates of their own, which this one re-exports.

mod admin;
pub mod backup;
pub mod block;
mod deletion;
mod domains;
pub mod entry;
mod handle;
mod local;
mod membership;
mod network;
mod prompts;
mod rate;
mod start;
pub mod storage;
mod throttle;

#[cfg(test)]
#[path = "tests/golden.rs"]
mod golden;
#[cfg(test)]
mod tests;

pub use ultrakv_actors::{
    ActorInfo, ActorState, BlockPut, BudgetError, Deadline, Domain, DomainTag, LeasedBlock,
    PutError, RequestError, ShardReport, Stored,
};
pub use ultrakv_cluster_prompts as prompt;
pub use ultrakv_cluster_protocol::{Epoch, directory, metadata, placement, rebalance};
pub use ultrakv_cluster_raft::{self as raft, tenure};
pub use ultrakv_cluster_transport::{self as transport, peer, trace};
pub use ultrakv_wire::{Incarnation, NodeId, frame as wire};

pub use admin::access::{AccessError, TokenGrant, TokenStatus};
pub use admin::limits::Limit;
pub use admin::lookups::ModelLookups;
pub use admin::operate::{
    JobKind, JobReport, JoinReport, LayoutReport, NodeLayout, OperateError, SteppedAside,
};
pub use admin::pins::{PinError, PinReport};
pub use admin::purge::{PurgeError, PurgeReport};
pub use admin::quota::{KeptRoom, ServiceUse};
pub use admin::report::{NodeReport, NodeReportResult};
pub use admin::slots::{SlotMap, SlotRange};
pub use admin::status::{
    Check, ClusterStatus, Failover, Member, Persistence, Quorum, Role, ServiceStatus,
};
pub use block::traffic::BlockTraffic;
pub use domains::{Tenant, UnknownService};
pub use entry::{
    COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, EntryAck, EntryCall, EntryChange, EntryError, EntryFound,
    EntryOptions, EntryRefusal, EntryReply, EntryRouter, EntryStep, OnlyIf, SlotOwner,
};
pub use handle::ClusterHandle;
pub use membership::ClusterTooOld;
pub use metadata::{JobId, JobState, QuotaRecord, TokenDigest, TokenRecord};
pub use network::routing::RouterHandler;
pub use rate::{Allowance, ClientKey, crowd};
pub use start::plan::{ClusterPlan, MemberPlan};
pub use start::{ClusterStartError, block_reports};
pub use throttle::Throttle;
