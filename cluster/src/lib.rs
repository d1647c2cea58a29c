//! A node's part in its cluster, behind one [`ClusterHandle`]. A single node is a cluster of one and runs the same code.
//!
//! Its modules stand on floors, and each imports only from those below its own. A test in `tests/tidy` checks that.
//!
//! | Floor | Modules | Job |
//! |---|---|---|
//! | 9 | `handle`, `start` | start the parts, and hand them out |
//! | 8 | `admin` | status, jobs, tokens, quotas, pins and purges |
//! | 7 | `membership` | applies committed metadata to this node |
//! | 6 | `backup`, `prompts`, `storage` | archives, kept prompts, and the folders of a stopped node |
//! | 5 | `stores`, `services`, `peers` | this node's durable stores; domains and members for the gateway |
//! | 4 | `local` | this node's identity, metadata and cache |
//! | 3 | `domains`, `plan` | the services' arenas, and the settings as plain values |
//! | 2 | `block`, `entry`, `rate` | the paths of data between nodes |
//! | 1 | `network`, `throttle` | addresses, transports and their rate |
//!
//! The pure state machines, the transport and Raft are crates of their own, which this one re-exports.

mod admin;
pub mod backup;
pub mod block;
mod domains;
pub mod entry;
mod handle;
mod local;
mod membership;
mod network;
mod peers;
mod plan;
mod prompts;
mod rate;
mod services;
mod start;
pub mod storage;
mod stores;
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

pub use admin::Admin;
pub use admin::access::{AccessError, TokenGrant, TokenStatus};
pub use admin::limits::Limit;
pub use admin::operate::{
    JobKind, JobReport, JoinReport, LayoutReport, NodeLayout, OperateError, SteppedAside,
};
pub use admin::pins::{PinError, PinReport};
pub use admin::purge::PurgeReport;
pub use admin::quota::{KeptRoom, ServiceUse};
pub use admin::report::{NodeReport, NodeReportResult};
pub use admin::savings::ModelSavings;
pub use admin::slots::{SlotMap, SlotRange};
pub use admin::status::{
    Check, ClusterStatus, Failover, Member, Persistence, Quorum, Role, ServiceStatus,
};
pub use domains::{Tenant, UnknownService};
pub use entry::{
    COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, EntryAck, EntryCall, EntryChange, EntryError, EntryFound,
    EntryOptions, EntryRefusal, EntryReply, EntryRouter, EntryStep, OnlyIf, SlotOwner,
};
pub use handle::ClusterHandle;
pub use local::purge::PurgeError;
pub use membership::ClusterTooOld;
pub use metadata::{JobId, JobState, QuotaRecord, TokenDigest, TokenRecord};
pub use peers::{Endpoint, Peers, RouterHandler};
pub use plan::{ClusterPlan, MemberPlan};
pub use rate::{Allowance, ClientKey, Rates, crowd};
pub use services::ServiceDomains;
pub use start::{ClusterStartError, block_reports};
pub use throttle::Throttle;
