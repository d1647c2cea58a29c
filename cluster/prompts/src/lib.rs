//! What the cluster does with whole prompts: it explains their misses, retains them, erases those of one user, and knows the
//! engines that compute them.
//!
//! A node cannot tell alone why a prompt missed, since the prompt may have been stored through any other. So each node reports its lookups
//! and stores, as hashes, to two *observers*, which keep the history and respond with the reasons.

mod coverage;
mod curve;
mod engines;
mod erase;
mod erased;
#[cfg(test)]
#[path = "../../src/tests/golden.rs"]
mod golden;
mod hand_over;
mod history;
mod listing;
mod message;
mod miss;
mod observer;
mod report;
mod retain;
mod ticket;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, watch};
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{CacheHandle, Domain, DomainTag, Entropy};
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::metadata::UserErasures;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_transport::peer::Callers;
use ultrakv_wire::{BootId, NodeId};

pub use self::coverage::{UncoveredEngine, UncoveredReason};
pub use self::curve::CurvePoint;
pub use self::engines::{
    EngineCursor, EngineReport, EngineState, EngineStatus, EngineTokens, ErasedSalts,
    RefusedEngine, SILENT_MS,
};
pub use self::erase::{EraseError, ErasureReport};
pub use self::erased::Erased;
pub use self::listing::{RetainedList, RetainedRow};
pub use self::message::HEADER;
pub use self::miss::{Miss, MissCount, MissReason, Novelty, model_row};
pub use self::report::{EngineLookup, PromptLookup, PromptStore, extend_hashes, hash_parts};
pub use self::retain::{KEEP_MS_MAX, PromptChain};
pub use self::ticket::{Awaited, PromptOutcome, Ticket};
pub use self::users::IN_MEMORY_SUFFIX;

/// How many lookups a recorder of a trace may lag behind.
const TRACE_LAG_MAX: usize = 256;

/// What only the node's membership knows.
pub trait LocalView: Send + Sync {
    /// Whether a request to a member can be expected to get a response.
    fn responds(&self, node: NodeId) -> bool;

    /// The domain with this tag, for blocks that are addressed by their keys; `None` if it was purged.
    fn domain(&self, tag: DomainTag) -> Option<Domain>;

    /// Copies a chain of this node's blocks to a member, as far as both can.
    fn send_chain<'a>(&'a self, node: NodeId, keys: &'a [BlockKey]) -> BoxFuture<'a, ()>;
}

/// The parts of a node that [`Prompts`] uses.
#[expect(missing_docs, reason = "the types say it")]
pub struct NodeParts {
    pub me: NodeId,
    pub boot: BootId,
    pub consensus: Consensus,
    pub cache: CacheHandle,
    pub callers: Callers,
    pub local: Arc<dyn LocalView>,
    pub erased: Arc<Erased>,
    /// The erasures of a standalone node's earlier runs; `None` for a member.
    pub earlier_erasures: Option<UserErasures>,
    pub clock: Clock,
    pub entropy: Entropy,
}

/// A node's state for prompts.
pub struct Prompts {
    node: NodeParts,
    /// The runtime of the client listeners.
    runtime: tokio::runtime::Handle,
    upgrades_salts: AtomicBool,
    explains: AtomicBool,
    queue: Mutex<report::Queue>,
    /// Ends the reporter's wait.
    urgent: Notify,
    /// Empty until this node gets a report.
    observer: Mutex<Option<observer::Observer>>,
    engines: engines::Engines,
    ledger: Mutex<miss::Ledger>,
    /// The requests of this node's gateway that have a ticket, by its number.
    awaited: Mutex<BTreeMap<u64, watch::Sender<PromptOutcome>>>,
    /// Whether this node's gateway needs `models`: the names under which engines look prompts up, anywhere in the cluster.
    wants_models: AtomicBool,
    models: ArcSwap<BTreeSet<String>>,
    /// Whether a connector has ever reported on a ticket of this node.
    has_outcomes: AtomicBool,
    hand_over: Mutex<hand_over::HandOver>,
    /// The prompts of the hand-over's latest step, each with its last pin or release since that began.
    moving: Mutex<BTreeMap<u64, Option<message::Request>>>,
    /// Held while a chain is copied and offered. One at a time, so that the receiver has little time to evict it.
    copying: tokio::sync::Mutex<()>,
    pending_erasures: users::PendingErasures,
    traces: broadcast::Sender<PromptLookup>,
}

impl Prompts {
    /// Creates the state, on the runtime that is to serve the peers' requests.
    #[must_use]
    pub fn new(node: NodeParts) -> Arc<Self> {
        Arc::new(Self {
            engines: engines::Engines::new(node.clock.now()),
            node,
            runtime: tokio::runtime::Handle::current(),
            upgrades_salts: AtomicBool::new(false),
            explains: AtomicBool::new(false),
            queue: Mutex::default(),
            urgent: Notify::new(),
            observer: Mutex::default(),
            ledger: Mutex::default(),
            awaited: Mutex::default(),
            wants_models: AtomicBool::new(false),
            models: ArcSwap::default(),
            has_outcomes: AtomicBool::new(false),
            hand_over: Mutex::default(),
            moving: Mutex::default(),
            copying: tokio::sync::Mutex::default(),
            pending_erasures: users::PendingErasures::default(),
            traces: broadcast::Sender::new(TRACE_LAG_MAX),
        })
    }

    /// Sets whether services that an earlier release created also get salts that name them.
    pub fn set_upgrades_salts(&self, is_on: bool) {
        self.upgrades_salts.store(is_on, Ordering::Relaxed);
    }

    /// Sends this node's reports, releases the prompts that expire and hands the rest over in a drain, until it is dropped.
    pub async fn run(self: Arc<Self>) -> ! {
        tokio::select! {
            never = self.send_reports() => never,
            never = self.share_engine_sizes() => never,
            never = self.expire_retained() => never,
            never = self.move_retained() => never,
        }
    }
}
