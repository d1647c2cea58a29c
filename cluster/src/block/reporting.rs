//! The actor that reports this node's block changes to the directory. It builds reports, commits a bounded number of batches in
//! parallel, and takes a full inventory where reports were lost. Shards never wait for it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use ultrakv_actors::clock::{Clock, Now};
use ultrakv_actors::{BootId, CacheHandle, ChildSpec};
use ultrakv_cluster_protocol::directory::Applied;
use ultrakv_wire::NodeId;

use super::environment::RecordSink;
use super::feed::{BlockReports, PageRequest, Wake};
use super::options::BlockOptions;
use super::telemetry;

/// The interval between checks for batches to resend, and for inventories.
const TICK: Duration = Duration::from_millis(100);
/// A batch up to this size may wait at the leader for those of other nodes. Waiting with larger ones would limit a node's rate.
const SMALL_BATCH_BYTES_MAX: usize = 8 << 10;
/// For this long after a writer has waited for a record, no batch waits, since it would delay the next one.
const AWAITED_MS: u64 = 10_000;
/// The time after which a batch's outcome counts as unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for one page of a shard's inventory.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reporting actor's messages.
#[derive(Debug)]
pub(crate) enum ReportingMsg {
    /// Block changes are waiting to be reported. Sent at most twice until the actor builds batches.
    Woken {
        /// Whether the pending changes fill a batch.
        full: bool,
    },
    /// The batching delay has passed, so the pending changes are to be sent.
    Cut,
    /// The outcome of a batch of directory reports. Sent once per batch, and the batches in flight are limited.
    Settled {
        /// The incarnations of the batch's sections.
        incarnations: Vec<BootId>,
        /// The result of applying the batch, if it is known.
        applied: Option<Applied>,
    },
    /// An inventory page arrived. At most one is outstanding per shard.
    Paged,
    /// The periodic timer fired.
    Tick,
}

impl ractor::Message for ReportingMsg {}

/// The directory reporting actor, with the dependencies that all its incarnations share.
#[derive(Clone)]
pub(crate) struct DirectoryReporting {
    /// The shards' block changes that are waiting to be reported.
    pub reports: Arc<BlockReports>,
    /// The sink that commits the batches of directory records.
    pub sink: Arc<dyn RecordSink>,
    /// The node's cache, whose shards list their blocks for inventories.
    pub cache: CacheHandle,
    /// The node's clock.
    pub clock: Clock,
    /// This node's id.
    pub node: NodeId,
    /// The settings of the distributed block cache.
    pub options: BlockOptions,
}

/// The state of one incarnation of the reporting actor.
#[derive(Debug, Default)]
pub(crate) struct ReportingState {
    in_flight: usize,
    rotation: usize,
    /// Whether a `Cut` message, which sends the pending changes, is scheduled for the end of the batching delay.
    is_due: bool,
    urgent_until: Now,
}

impl DirectoryReporting {
    /// This actor as a child of a supervisor.
    #[must_use]
    pub(crate) fn child(self) -> ChildSpec {
        ChildSpec::actor("directory", "DirectoryActor", move |_| (self.clone(), ()))
    }

    /// Sends the pending changes, up to the limit on batches in flight.
    fn cut(&self, myself: &ActorRef<ReportingMsg>, state: &mut ReportingState) {
        self.reports.rearm();
        while state.in_flight < self.options.batches_in_flight_max.max(1) {
            state.rotation = state.rotation.wrapping_add(1);
            let now = self.clock.now();
            let Some(batch) = self.reports.cut(self.node, state.rotation, now) else {
                break;
            };
            state.in_flight += 1;
            if self.reports.is_awaited() {
                state.urgent_until = now.add_ms(AWAITED_MS);
            }
            let proposed = if now < state.urgent_until || batch.bytes.len() > SMALL_BATCH_BYTES_MAX
            {
                self.sink.propose(batch.bytes)
            } else {
                self.sink.propose_batched(batch.bytes)
            };
            let proposed = tokio::time::timeout(PROPOSE_TIMEOUT, proposed);
            let myself = myself.clone();
            let incarnations = batch.incarnations;
            // Bounded by the limit on batches in flight and by their timeout.
            tokio::spawn(async move {
                let applied = match proposed.await {
                    Ok(Ok(applied)) => Some(applied),
                    Ok(Err(error)) => {
                        tracing::debug!(%error, "resending a directory batch");
                        None
                    }
                    Err(_) => None,
                };
                telemetry::count(telemetry::BATCHES_FAILED, u64::from(applied.is_none()));
                let _ = myself.send_message(ReportingMsg::Settled {
                    incarnations,
                    applied,
                });
            });
        }
        for request in self.reports.pages() {
            self.page(myself, request);
        }
    }

    /// Makes a shard report one page of its inventory.
    fn page(&self, myself: &ActorRef<ReportingMsg>, request: PageRequest) {
        let cache = self.cache.clone();
        let reports = Arc::clone(&self.reports);
        let myself = myself.clone();
        let deadline = self.clock.deadline(PAGE_TIMEOUT);
        // One for each shard at most, bounded by its deadline.
        tokio::spawn(async move {
            let page = cache.tell_blocks(request.shard, request.from, request.blocks_max, deadline);
            let response = page.await.ok().map(|page| (page.boot, page.next));
            let has_responded = response.is_some();
            reports.paged(request, response);
            // A shard that did not respond is retried at the next tick, not at once.
            if has_responded {
                let _ = myself.send_message(ReportingMsg::Paged);
            }
        });
    }

    /// Schedules a batch after the batching delay, so that changes close in time are sent together.
    fn cut_soon(&self, myself: &ActorRef<ReportingMsg>, state: &mut ReportingState) {
        if !state.is_due {
            state.is_due = true;
            let pause = Duration::from_millis(self.options.report_ms);
            myself.send_after(pause, || ReportingMsg::Cut);
        }
    }
}

/// Wakes the current incarnation of the reporting actor.
struct ActorWaker(ActorRef<ReportingMsg>);

impl Wake for ActorWaker {
    fn wake(&self, full: bool) {
        let _ = self.0.send_message(ReportingMsg::Woken { full });
    }
}

impl Actor for DirectoryReporting {
    type Msg = ReportingMsg;
    type State = ReportingState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<ReportingMsg>,
        (): (),
    ) -> Result<ReportingState, ActorProcessingErr> {
        self.reports.resume(self.clock.now());
        self.reports.attach(Box::new(ActorWaker(myself.clone())));
        myself.send_after(TICK, || ReportingMsg::Tick);
        Ok(ReportingState::default())
    }

    async fn handle(
        &self,
        myself: ActorRef<ReportingMsg>,
        message: ReportingMsg,
        state: &mut ReportingState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ReportingMsg::Woken { full: true } => self.cut(&myself, state),
            ReportingMsg::Woken { full: false } => self.cut_soon(&myself, state),
            ReportingMsg::Cut => {
                state.is_due = false;
                self.cut(&myself, state);
            }
            ReportingMsg::Settled {
                incarnations,
                applied,
            } => {
                state.in_flight = state.in_flight.saturating_sub(1);
                self.reports
                    .settle(&incarnations, applied.as_ref(), self.clock.now());
                match self.reports.has_more() {
                    (_, true) => self.cut(&myself, state),
                    (true, false) if self.reports.is_awaited() => self.cut(&myself, state),
                    (true, false) => self.cut_soon(&myself, state),
                    (false, false) => {}
                }
            }
            ReportingMsg::Paged => self.cut(&myself, state),
            ReportingMsg::Tick => {
                if !state.is_due {
                    self.cut(&myself, state);
                }
                myself.send_after(TICK, || ReportingMsg::Tick);
            }
        }
        Ok(())
    }
}

impl fmt::Debug for DirectoryReporting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectoryReporting")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}
