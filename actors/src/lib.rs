//! The runtime of one node: a supervision tree that runs the cache core on real devices and clocks.
//!
//! This crate has the actors, handles, devices, clock and restart logic. It depends on `cache`, `config`, `disk` and `gpu`. Slots,
//! services, protocols and models belong to higher crates.
//!
//! ```text
//!   node                      NodeSupervisor
//!   ├─ cache                  CacheSupervisor
//!   │  ├─ shard-0 .. shard-n  ShardActor     one cache::Shard and its device each
//!   │  ├─ gpu-0 .. gpu-n      GpuActor       the blocks in one GPU each
//!   │  ├─ eviction            EvictionActor  headroom, expiry, statistics
//!   │  ├─ prefetch            PrefetchActor  fetches remote blocks before they are requested
//!   │  └─ persistence         PersistenceActor  writes evicted blocks to disk, if that is enabled; one for each folder
//!   ├─ cluster ...            attached by the `cluster` crate
//!   └─ gateway ...            attached by the `gateway` crate
//!   CacheHandle ── permit ── deadline ── one message per shard ──► ShardActor
//!   ExtensionPort ── permit ── one wake-up per window ──► ShardActor's extension, which owns the entries
//! ```
//!
//! The `chaos` feature compiles hooks that kill, stall and panic actors, for other crates' tests.

mod auto_traits;
pub mod buffer_limit;
pub mod clock;
mod coder;
mod deletion_times;
pub mod device;
mod domain;
mod error;
mod eviction;
mod extension;
mod gpu;
mod handle;
mod memory_folder;
mod node;
mod persistence;
mod placement;
pub mod plan;
mod prefetch;
mod progress_timeout;
mod retention;
mod runtime;
mod shard;
mod shrinker;
pub mod supervise;
pub mod telemetry;
mod watcher;

#[cfg(test)]
mod tests;

pub use clock::{Clock, Deadline, UnixMs};
pub use coder::{Coder, Encoding, Quality};
pub use domain::Domain;
pub use error::RequestError;
pub use extension::{
    ExtensionContext, ExtensionFactory, ExtensionMessage, ExtensionPermit, ExtensionPort,
    ShardExtension,
};
pub use gpu::{GpuProblem, GpuReport, GpuShardReport, Gpus};
pub use handle::{
    Admission, BlockPut, BlockWriter, BudgetError, CacheHandle, LentPages, NEXT_MAX, PutError,
    Stored,
};
pub use memory_folder::{MemoryFolder, MemoryFolderError};
pub use node::{Node, StartError, StopReason};
pub use persistence::{Disk, MainFolder, ReadTimes};
pub use plan::{NodePlan, UnknownPolicy};
pub use prefetch::{
    PrefetchHandle, PrefetchLocation, PrefetchReport, PrefetchSink,
    SourceReport as PrefetchSourceReport,
};
pub use progress_timeout::{ProgressTimeout, ProgressTimeoutError, Wait};
pub use retention::{RetainError, RetainedChain, RetainedPrefix, RetainedPrompt};
pub use runtime::entry_runtime;
pub use shard::{
    ArenaPurge, BlockLease, BlockPage, Capacity, LeasedBlock, PolicyReport, ShardReport,
    WriteCounts,
};
pub use supervise::{ActorInfo, ActorState, ChildSpec};
pub use ultrakv_disk::{
    Damage, Deletion, Journal, OpenError as DiskError, Report as DiskReport, Status as DiskStatus,
};
pub use ultrakv_wire::{BootId, DomainTag, Entropy, EntropyError, hex_id};
pub use watcher::BlockWatcher;

pub use self::handle::{LossReason, LostCache, LostStore};
