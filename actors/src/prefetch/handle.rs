//! The handle through which the API layers, shards and the cluster notify the prefetch actor.
//!
//! It never blocks the caller. A notification that gets no permit is dropped, which costs only a missed prefetch.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use ultrakv_cache::prefetch::{
    Arrival, BlockLocation, Demand, PrefetchEvent, SessionHint, SessionName,
};
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey};

use super::actor::PrefetchMsg;
use super::report::PrefetchReport;
use super::sink::PrefetchSink;
use crate::{Domain, RequestError};

/// Limit on events queued for the prefetch actor. A thousand chains of a hundred blocks take 6 MiB and a few milliseconds to process.
const EVENTS_MAX: usize = 1_024;

/// The most blocks of an arriving chain that are queued. No prefetch reaches further.
const CHAIN_BLOCKS_MAX: usize = 65_536;

/// Limit on queued keys of removed blocks (512 KiB). A removal that is dropped is noticed when the block is requested.
const REMOVED_MAX: usize = 16_384;

/// Limit on concurrent fetches across all incarnations of the actor. The prefetcher's own budgets cover only one incarnation.
const FETCHES_MAX: usize = 64;

/// State shared by all incarnations of the prefetch actor.
#[derive(Debug)]
pub(crate) struct PrefetchPort {
    actor: ArcSwapOption<ActorRef<PrefetchMsg>>,
    event_permits: Arc<Semaphore>,
    pub(super) fetches: Arc<Semaphore>,
    removed: Mutex<VecDeque<BlockKey>>,
    is_removal_signaled: AtomicBool,
    pub(super) reads_ahead: AtomicBool,
    /// Whether the prefetcher needs events for single-block requests. Set by the actor.
    pub(super) needs_demand_events: AtomicBool,
    pub(super) dropped_events: AtomicU64,
    pub(super) sink: OnceLock<Arc<dyn PrefetchSink>>,
    pub(super) report: watch::Sender<PrefetchReport>,
}

impl Default for PrefetchPort {
    fn default() -> Self {
        Self {
            actor: ArcSwapOption::empty(),
            event_permits: Arc::new(Semaphore::new(EVENTS_MAX)),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
            removed: Mutex::default(),
            is_removal_signaled: AtomicBool::new(false),
            reads_ahead: AtomicBool::new(true),
            needs_demand_events: AtomicBool::new(false),
            dropped_events: AtomicU64::new(0),
            sink: OnceLock::new(),
            report: watch::Sender::default(),
        }
    }
}

/// A permit to queue one event.
pub(crate) type EventPermit = OwnedSemaphorePermit;

impl PrefetchPort {
    /// Registers a new incarnation of the actor.
    pub(super) fn begin(&self, actor: ActorRef<PrefetchMsg>) {
        self.actor.store(Some(Arc::new(actor)));
    }

    /// Records that a shard removed a block. Called during the shard's step.
    pub(crate) fn vanished(&self, key: &BlockKey) {
        // Without a sink there is no prefetching, so removals do not matter.
        if self.sink.get().is_none() {
            return;
        }
        let mut removed = self.removed.lock();
        if removed.len() >= REMOVED_MAX {
            removed.pop_front();
        }
        removed.push_back(*key);
        drop(removed);
        if !self.is_removal_signaled.swap(true, Ordering::SeqCst) {
            self.send(PrefetchMsg::BlocksRemoved);
        }
    }

    /// Takes the keys of the blocks removed since the last call.
    pub(super) fn take_removed(&self) -> VecDeque<BlockKey> {
        self.is_removal_signaled.store(false, Ordering::SeqCst);
        std::mem::take(&mut self.removed.lock())
    }

    fn send(&self, message: PrefetchMsg) {
        if let Some(actor) = &*self.actor.load() {
            // A message to an incarnation that has just ended is lost; the next one starts with fresh state.
            let _ = actor.send_message(message);
        }
    }
}

/// A handle to the node's prefetch actor. Clones share the actor.
#[derive(Clone, Debug)]
pub struct PrefetchHandle {
    pub(super) port: Arc<PrefetchPort>,
}

impl PrefetchHandle {
    pub(crate) const fn new(port: Arc<PrefetchPort>) -> Self {
        Self { port }
    }

    /// Sets the sink through which remote blocks are fetched. Later calls are ignored.
    pub fn connect(&self, sink: Arc<dyn PrefetchSink>) {
        if self.port.sink.set(sink).is_err() {
            tracing::warn!(
                code = "prefetch_sink_ignored",
                "the prefetcher already has a sink; ignoring the new one"
            );
        }
    }

    /// Turns read-ahead from other nodes on or off; it starts on. The disk tier's is not affected.
    pub fn set_reads_ahead(&self, is_on: bool) {
        self.port.reads_ahead.store(is_on, Ordering::Relaxed);
    }

    fn reads_ahead(&self) -> bool {
        self.port.reads_ahead.load(Ordering::Relaxed)
    }

    /// Whether a sink is set. A standalone node has none, and cannot prefetch.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.port.sink.get().is_some()
    }

    /// Reports that a request has arrived and will read this chain.
    ///
    /// # Errors
    /// `Busy` if the actor's queue is full. The error can be ignored.
    pub fn arrived(
        &self,
        domain: &Domain,
        mut chain: Vec<BlockAddress>,
        block_tokens: u32,
        session: Option<SessionName>,
    ) -> Result<(), RequestError> {
        chain.truncate(CHAIN_BLOCKS_MAX);
        chain.shrink_to(CHAIN_BLOCKS_MAX);
        let arrival = Arrival {
            arena: domain.arena,
            chain,
            block_tokens,
            session,
        };
        self.notify(Some(*domain), PrefetchEvent::Arrived(arrival))
    }

    /// Reports that a client listed these blocks in chain order.
    pub fn listed(&self, domain: &Domain, chain: &[BlockAddress]) -> Result<(), RequestError> {
        if chain.len() < 2 || !self.is_connected() || !self.reads_ahead() {
            return Ok(());
        }
        let arena = domain.arena;
        let chain = chain.to_vec();
        self.notify(Some(*domain), PrefetchEvent::Listed { arena, chain })
    }

    /// Whether [`PrefetchHandle::demanded`] is worth calling for a request of `blocks` blocks. Single-block reads are frequent and usually
    /// irrelevant.
    #[must_use]
    pub fn wants_demand(&self, blocks: usize) -> bool {
        self.is_connected() && (blocks > 1 || self.port.needs_demand_events.load(Ordering::Relaxed))
    }

    /// Reports the blocks that a request needs, and where each was found.
    pub fn demanded(
        &self,
        domain: &Domain,
        blocks: Vec<BlockAddress>,
        found: Vec<BlockLocation>,
        is_whole: bool,
    ) -> Result<(), RequestError> {
        let demand = Demand {
            arena: domain.arena,
            blocks,
            found,
            is_whole,
            read_ahead_blocks_max: domain.read_ahead_blocks_max,
        };
        self.notify(Some(*domain), PrefetchEvent::Demanded(demand))
    }

    /// Reports that computing `tokens` tokens after a prefix of `before` tokens took `elapsed_us` microseconds.
    pub fn computed(&self, tokens: u32, before: u64, elapsed_us: u64) -> Result<(), RequestError> {
        let event = PrefetchEvent::Computed {
            tokens,
            before,
            elapsed_us,
        };
        self.notify(None, event)
    }

    /// Reports a client's hint about its session.
    pub fn hinted(
        &self,
        domain: &Domain,
        session: SessionName,
        hint: SessionHint,
    ) -> Result<(), RequestError> {
        let event = PrefetchEvent::Hinted {
            arena: domain.arena,
            session,
            hint,
        };
        self.notify(Some(*domain), event)
    }

    /// Reports that a domain was purged. The event is lost if the queue is full; blocks fetched for the domain then find its arena
    /// closed.
    pub(crate) fn purged(&self, arena: ArenaId) {
        let _ = self.notify(None, PrefetchEvent::Purged { arena });
    }

    /// Returns the prefetch statistics, at most a few hundred milliseconds old.
    #[must_use]
    pub fn report(&self) -> PrefetchReport {
        *self.port.report.borrow()
    }

    /// Subscribes to new reports.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<PrefetchReport> {
        self.port.report.subscribe()
    }

    fn notify(&self, domain: Option<Domain>, event: PrefetchEvent) -> Result<(), RequestError> {
        if !self.is_connected() {
            return Ok(());
        }
        let permit = Arc::clone(&self.port.event_permits).try_acquire_owned();
        let Ok(permit) = permit else {
            self.port.dropped_events.fetch_add(1, Ordering::Relaxed);
            return Err(RequestError::Busy);
        };
        self.port.send(PrefetchMsg::Event {
            domain,
            event,
            permit,
        });
        Ok(())
    }
}
