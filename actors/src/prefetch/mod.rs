//! Prefetching on a node: the actor that drives the cache's prefetcher, the handle that notifies it, and the sink through which
//! it fetches remote blocks.
//!
//! ```text
//!   APIs ─── arrived, demanded, computed ──► PrefetchHandle ── permit ──► PrefetchActor ── cache::Prefetcher
//!   shards ── vanished ────────────────────────────┘                       │        ▲
//!                                                        Locate, Fetch     ▼        │ Located, Landed
//!                                                                     PrefetchSink (cluster) ──► local shard
//! ```
//!
//! A lost message costs only a missed prefetch.

mod actor;
mod handle;
mod meters;
mod report;
mod sink;

pub(crate) use actor::PrefetchActor;
#[cfg(any(test, feature = "chaos"))]
pub(crate) use actor::PrefetchMsg;
pub use handle::PrefetchHandle;
pub(crate) use handle::PrefetchPort;
pub use report::{PrefetchReport, SourceReport};
pub use sink::{PrefetchLocation, PrefetchSink};
