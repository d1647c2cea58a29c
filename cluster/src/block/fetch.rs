//! Fetches blocks from other nodes. Concurrent reads of a block share one fetch (single flight), several frames are in flight, each
//! on its own task, a slow request is hedged to a second holder, and all bytes are verified on arrival.
//!
//! A fetch continues after its callers have gone, until it completes or its first caller's deadline passes. It is thus bounded,
//! and the next caller gets the block sooner.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{BootId, Domain, DomainTag, LeasedBlock};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, Codec};
use ultrakv_cluster_protocol::directory::{BlockHolder, RecordLocation};
use ultrakv_cluster_transport::peer::{Callers, PeerError, PeerMessage};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::environment::{BlockLayout, NodeAvailability};
use super::feed::BlockReports;
use super::hedge::{DELAY_MAX, LatencyTracker};
use super::message::{BlockReadRequest, BlockReadResponse, NAMES_MAX, ShardMark, pack_addresses};
use super::options::BlockOptions;
use super::peer_limits::PeerLimits;
use super::telemetry;
use super::verify::{BlockResult, VerifiedResponse, check};

/// The limit on blocks being fetched at once. Further blocks count as misses.
const FLIGHTS_MAX: usize = 16_384;
/// The most holders that are tried when fetching one block.
pub(super) const TRIES_MAX: usize = 6;
/// Concurrent requests for one block: the first and a hedge, which goes to a second holder if the first is slow.
const CONCURRENT_REQUESTS_MAX: usize = 2;
/// Requests that are still awaited although other holders have supplied all their blocks, so that latency samples include slow
/// responses.
const OVERDUE_MAX: usize = 32;
/// The size that frames aim for. A larger fetch uses several connections and cores, and a frame is verified while it is still in the
/// processor's cache.
const FRAME_BYTES: usize = 4_000 << 10;
/// The most domains whose block size is remembered. Each purge makes a new one.
const DOMAINS_MAX: usize = 4_096;

/// The codecs that this build reads. Blocks are transferred as they are stored, and decoded by the consumer.
pub(super) const CODECS: [u8; Codec::ALL.len()] = [
    Codec::Raw.code(),
    Codec::Exponent.code(),
    Codec::Planes.code(),
    Codec::Int8.code(),
    Codec::Fp8.code(),
    Codec::Int4.code(),
    Codec::Entropy.code(),
    Codec::Archive.code(),
];

/// A block to fetch from other nodes.
#[derive(Clone, Debug)]
pub(super) struct WantedBlock {
    pub(super) address: BlockAddress,
    /// The holders that the directory lists, excluding this node.
    pub(super) holders: Vec<BlockHolder>,
    /// Nodes that probably hold the block, although the directory does not say so.
    pub(super) likely: Vec<NodeId>,
    /// Whether the use is reported apart from the read.
    pub(super) is_counted: bool,
}

/// The outcome of fetching one block.
#[derive(Clone, Debug)]
enum FetchOutcome {
    Block(LeasedBlock),
    Missed,
    /// The first caller's deadline passed; another caller's may not have.
    Late,
}

type Flights = Mutex<BTreeMap<(ArenaId, BlockKey), watch::Receiver<Option<FetchOutcome>>>>;

/// Fetches blocks from other nodes.
pub(super) struct Fetcher {
    me: NodeId,
    callers: Callers,
    clock: Clock,
    layout: Arc<dyn BlockLayout>,
    reports: Arc<BlockReports>,
    options: BlockOptions,
    pub(super) latency: LatencyTracker,
    flights: Arc<Flights>,
    peer_limits: Arc<PeerLimits>,
    reads: Arc<Semaphore>,
    overdue: Semaphore,
    /// For each domain, how many of its last blocks make [`FRAME_BYTES`]. A block's size is not known before it arrives.
    frame_blocks: Mutex<BTreeMap<DomainTag, usize>>,
}

/// The dependencies of a [`Fetcher`].
pub(super) struct FetcherParts {
    pub(super) me: NodeId,
    pub(super) callers: Callers,
    pub(super) clock: Clock,
    pub(super) layout: Arc<dyn BlockLayout>,
    pub(super) reports: Arc<BlockReports>,
    pub(super) options: BlockOptions,
    pub(super) peer_limits: Arc<PeerLimits>,
}

impl Fetcher {
    pub(super) fn new(parts: FetcherParts) -> Self {
        let FetcherParts {
            me,
            callers,
            clock,
            layout,
            reports,
            options,
            peer_limits,
        } = parts;
        let reads = options.reads_in_flight_max.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            me,
            callers,
            clock,
            layout,
            reports,
            options,
            latency: LatencyTracker::new(Duration::from_millis(options.hedge_ms_default)),
            flights: Arc::default(),
            peer_limits,
            reads: Arc::new(Semaphore::new(reads)),
            overdue: Semaphore::new(OVERDUE_MAX),
            frame_blocks: Mutex::default(),
        }
    }

    /// Fetches the blocks. The result is `None` for each one that no holder supplied in time.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        domain: &Domain,
        wants: &[WantedBlock],
        deadline: Deadline,
    ) -> Vec<Option<LeasedBlock>> {
        let mut blocks: Vec<Option<LeasedBlock>> = vec![None; wants.len()];
        let mut left: Vec<usize> = (0..wants.len()).collect();
        // A shared fetch may end at another caller's deadline, in which case this caller starts its own.
        while !left.is_empty() && !deadline.passed(self.clock.now()) {
            let flights = self.join_or_start(domain, wants, &left, deadline);
            left.clear();
            for (index, mut flight) in flights {
                let outcome = flight.wait_for(Option::is_some);
                let wait = self.clock.remaining(deadline);
                let outcome = match tokio::time::timeout(wait, outcome).await {
                    Ok(Ok(outcome)) => outcome.clone().unwrap_or(FetchOutcome::Missed),
                    // The fetch ended without a result, or the deadline passed.
                    Ok(Err(_)) | Err(_) => FetchOutcome::Missed,
                };
                match outcome {
                    FetchOutcome::Block(block) => {
                        if let Some(to) = blocks.get_mut(index) {
                            *to = Some(block);
                        }
                    }
                    FetchOutcome::Late => left.push(index),
                    FetchOutcome::Missed => {}
                }
            }
        }
        blocks
    }

    /// Joins the fetches in progress, and starts one task for the remaining blocks.
    fn join_or_start(
        self: &Arc<Self>,
        domain: &Domain,
        wants: &[WantedBlock],
        left: &[usize],
        deadline: Deadline,
    ) -> Vec<(usize, watch::Receiver<Option<FetchOutcome>>)> {
        let mut joined = Vec::with_capacity(left.len());
        let mut started = Vec::new();
        let mut shared = 0;
        let mut flights = self.flights.lock();
        for index in left {
            let Some(want) = wants.get(*index) else {
                continue;
            };
            let name = (domain.arena, want.address.key);
            if let Some(flight) = flights.get(&name) {
                shared += 1;
                joined.push((*index, flight.clone()));
                continue;
            }
            if flights.len() >= FLIGHTS_MAX {
                continue;
            }
            let (sender, flight) = watch::channel(None);
            flights.insert(name, flight.clone());
            joined.push((*index, flight));
            let guard = FlightGuard {
                flights: Arc::clone(&self.flights),
                name,
                sender,
            };
            started.push((want, guard));
        }
        drop(flights);
        telemetry::count(telemetry::SHARED, shared);
        if started.is_empty() {
            return joined;
        }
        // Subscribe before choosing holders, so that no later report of a node going down is missed.
        let changes = self.layout.changes();
        // Choose holders outside the lock, which every read on this node takes.
        let pending = started.into_iter().map(|(want, guard)| PendingBlock {
            address: want.address,
            boots: boots(&want.holders),
            candidates: self.candidates(want),
            tries: 0,
            in_flight: 0,
            guard: Some(guard),
        });
        let task = FetchTask {
            fetcher: Arc::clone(self),
            terms: Terms {
                tag: domain.tag,
                deadline,
                is_counted: wants.iter().all(|want| want.is_counted),
            },
            blocks: pending.collect(),
            changes,
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            groups: 0,
        };
        // Bounded by its deadline and by the number of flights.
        tokio::spawn(trace::propagate(task.run()));
        joined
    }

    /// Returns the nodes to try, best first: reachable before suspect, then fast tiers before slow ones. Ties are broken by a hash
    /// of reader and run, to spread reads of a hot run over its holders.
    fn candidates(&self, want: &WantedBlock) -> VecDeque<NodeId> {
        let seed = low(self.me);
        let mut ranked: Vec<_> = want
            .holders
            .iter()
            .filter_map(|holder| {
                let node = holder.node();
                let availability = self.layout.standing(node);
                let score = xxh3_64_with_seed(want.address.run.as_bytes(), seed ^ low(node));
                let rank = (availability, holder.form.tier(), score, node);
                (availability != NodeAvailability::Down && node != self.me).then_some(rank)
            })
            .collect();
        ranked.sort_unstable();
        let mut nodes: Vec<NodeId> = ranked.into_iter().map(|(_, _, _, node)| node).collect();
        let likely = want.likely.iter().copied();
        nodes.extend(likely.filter(|node| *node != self.me && !self.layout.is_down(*node)));
        // A node can be listed with a block in memory and on disk.
        let mut seen = BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        nodes.into()
    }

    /// Requests blocks from one node. Signals when it gets its permit, and again when the request is sent. It releases the permit
    /// as soon as the response is no longer needed, so that an unresponsive holder does not block other requests. `unneeded`
    /// resolves then, because its sender is dropped.
    async fn request_blocks(
        self: Arc<Self>,
        node: NodeId,
        Terms {
            tag,
            deadline,
            is_counted,
        }: Terms,
        addresses: Vec<BlockAddress>,
        admitted: oneshot::Sender<oneshot::Receiver<()>>,
        mut unneeded: oneshot::Receiver<()>,
    ) -> Result<VerifiedResponse, PeerError> {
        let (sent, is_sent) = oneshot::channel();
        let entered = async {
            let permit = self.peer_limits.acquire(node).await;
            let _ = admitted.send(is_sent);
            (permit, self.reads.acquire().await)
        };
        let permit = tokio::select! {
            biased;
            _ = &mut unneeded => return Err(PeerError::Busy { peer: node }),
            permit = entered => permit,
        };
        let within = self.clock.remaining(deadline).as_millis();
        let request = BlockReadRequest {
            domain: tag,
            addresses: pack_addresses(&addresses),
            codecs: CODECS.to_vec(),
            bytes_max: self.options.frame_bytes_max,
            within_ms: u32::try_from(within).unwrap_or(u32::MAX),
            is_counted,
        };
        let protocol = |error| PeerError::Protocol { peer: node, error };
        let message =
            PeerMessage::new(Kind::BlockRead, &request, Bytes::new()).map_err(protocol)?;
        let watch = self.clock.stopwatch();
        let _ = sent.send(());
        let mut call = self.callers.call(node, message, deadline);
        let response = tokio::select! {
            biased;
            response = &mut call => response?,
            _ = &mut unneeded => {
                let overdue_permits = (self.peer_limits.try_acquire_overdue(node), self.overdue.try_acquire());
                let (Some(_peer_permit), Ok(_overdue)) = overdue_permits else {
                    // The request is cancelled first, and its permit is released after that.
                    return Err(PeerError::Busy { peer: node });
                };
                drop(permit);
                call.await?
            }
        };
        self.latency.record(watch.elapsed());
        let header: BlockReadResponse = response.header().map_err(protocol)?;
        let verified = check(&header, &response.payload, &addresses).await;
        let results = verified.results.iter();
        let blocks = results.filter(|it| matches!(it, BlockResult::Block(_)));
        if let count @ 1.. = blocks.count() {
            let fitting = FRAME_BYTES * count / response.payload.len().max(1);
            let mut known = self.frame_blocks.lock();
            if known.len() >= DOMAINS_MAX {
                known.clear();
            }
            known.insert(tag, fitting);
        }
        Ok(verified)
    }
}

fn low(node: NodeId) -> u64 {
    u64::try_from(node.to_u128() & u128::from(u64::MAX)).debug_unwrap_or(0)
}

fn boots(holders: &[BlockHolder]) -> Vec<(NodeId, BootId)> {
    let holders = holders.iter();
    holders
        .map(|holder| (holder.node(), holder.incarnation.boot))
        .collect()
}

/// Publishes the outcome of a block's fetch. If the fetch task ends early, waiters see the sender dropped, so none hangs.
struct FlightGuard {
    flights: Arc<Flights>,
    name: (ArenaId, BlockKey),
    sender: watch::Sender<Option<FetchOutcome>>,
}

impl FlightGuard {
    fn publish(self, outcome: FetchOutcome) {
        self.flights.lock().remove(&self.name);
        self.sender.send_replace(Some(outcome));
    }
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        // Remove only this fetch's own entry: another fetch may have started since it completed.
        let mut flights = self.flights.lock();
        let is_own = flights
            .get(&self.name)
            .is_some_and(|flight| flight.same_channel(&self.sender.subscribe()));
        if is_own {
            flights.remove(&self.name);
        }
    }
}

/// One block that is being fetched.
struct PendingBlock {
    address: BlockAddress,
    /// The incarnations that the directory lists as holders.
    boots: Vec<(NodeId, BootId)>,
    candidates: VecDeque<NodeId>,
    tries: usize,
    /// The number of requests in flight for this block.
    in_flight: usize,
    /// The guard that publishes the outcome of the block's fetch; `None` once the fetch has completed.
    guard: Option<FlightGuard>,
}

/// A request in flight for a group of blocks.
struct OpenRequest {
    /// The node that the request was sent to.
    node: NodeId,
    indices: Vec<usize>,
    /// A channel that is dropped once other holders have supplied all the request's blocks.
    need: Option<oneshot::Sender<()>>,
}

enum Step {
    Responded {
        group: u64,
        node: NodeId,
        indices: Vec<usize>,
        response: Result<VerifiedResponse, PeerError>,
    },
    /// The hedge delay of a request for a group of blocks has passed, so a second holder is tried.
    Slow { group: u64 },
}

/// What all requests of one fetch have in common.
#[derive(Clone, Copy)]
struct Terms {
    tag: DomainTag,
    deadline: Deadline,
    is_counted: bool,
}

/// Fetches those blocks of one call that no other task is fetching already.
struct FetchTask {
    fetcher: Arc<Fetcher>,
    terms: Terms,
    blocks: Vec<PendingBlock>,
    /// A channel that signals when a node may have been declared down.
    changes: watch::Receiver<u64>,
    running: FuturesUnordered<BoxFuture<'static, Step>>,
    open: BTreeMap<u64, OpenRequest>,
    groups: u64,
}

impl FetchTask {
    async fn run(mut self) {
        let wait = self.fetcher.clock.remaining(self.terms.deadline);
        let is_late = {
            let task = async {
                self.launch((0..self.blocks.len()).collect());
                while !self.open.is_empty() {
                    tokio::select! {
                        biased;
                        Some(step) = self.running.next() => self.step(step),
                        Ok(()) = self.changes.changed() => self.abandon_down_holders(),
                        else => break,
                    }
                }
            };
            tokio::time::timeout(wait, task).await.is_err()
        };
        let mut missed = 0;
        for block in &mut self.blocks {
            if let Some(guard) = block.guard.take() {
                missed += 1;
                guard.publish(if is_late {
                    FetchOutcome::Late
                } else {
                    FetchOutcome::Missed
                });
            }
        }
        telemetry::count(telemetry::MISSED, missed);
    }

    /// Requests each of these blocks from its next holder, batched into frames per node. A block without further holders is
    /// reported as missed at once, so that its waiters need not wait for the other blocks.
    fn launch(&mut self, indices: Vec<usize>) {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let layout = &self.fetcher.layout;
        for index in indices {
            let Some(block) = self.blocks.get_mut(index) else {
                continue;
            };
            if block.guard.is_none() || block.in_flight >= CONCURRENT_REQUESTS_MAX {
                continue;
            }
            if let Some(node) = block.next_holder(&**layout) {
                block.in_flight += 1;
                by_node.entry(node).or_default().push(index);
            } else if block.in_flight == 0
                && let Some(guard) = block.guard.take()
            {
                telemetry::count(telemetry::MISSED, 1);
                guard.publish(FetchOutcome::Missed);
            }
        }
        let fitting = self
            .fetcher
            .frame_blocks
            .lock()
            .get(&self.terms.tag)
            .copied();
        let fitting = fitting.unwrap_or(NAMES_MAX);
        let frame_blocks_max =
            (fitting.min(self.fetcher.options.frame_blocks_max)).clamp(1, NAMES_MAX);
        for (node, indices) in by_node {
            for indices in indices.chunks(frame_blocks_max) {
                self.request_blocks(node, indices.to_vec());
            }
        }
    }

    fn request_blocks(&mut self, node: NodeId, indices: Vec<usize>) {
        self.groups += 1;
        let group = self.groups;
        let addresses = indices.iter().filter_map(|index| self.blocks.get(*index));
        let addresses: Vec<_> = addresses.map(|block| block.address).collect();
        let fetcher = Arc::clone(&self.fetcher);
        let delay = fetcher.latency.delay();
        let (admitted, is_admitted) = oneshot::channel();
        let (need, needed) = oneshot::channel();
        let in_flight = fetcher.request_blocks(node, self.terms, addresses, admitted, needed);
        let in_flight = AbortOnDropHandle::new(tokio::spawn(trace::propagate(in_flight)));
        let open = OpenRequest {
            node,
            indices: indices.clone(),
            need: Some(need),
        };
        self.open.insert(group, open);
        self.running.push(Box::pin(async move {
            let response = in_flight.await;
            let response = response.unwrap_or(Err(PeerError::Busy { peer: node }));
            Step::Responded {
                group,
                node,
                indices,
                response,
            }
        }));
        self.running.push(Box::pin(async move {
            // Start the hedge delay when the request is sent. Waiting for the peer's permit is not the holder's fault, unless it
            // takes so long that the holder must be unresponsive. The wait after that is for this node's own limit, which would
            // delay a hedged request too.
            if let Ok(Ok(is_sent)) = tokio::time::timeout(DELAY_MAX, is_admitted).await {
                let _ = is_sent.await;
            }
            tokio::time::sleep(delay).await;
            Step::Slow { group }
        }));
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Slow { group } => {
                let Some(indices) = self.open.get(&group).map(|open| open.indices.clone()) else {
                    return;
                };
                let before = self.groups;
                self.launch(indices);
                telemetry::count(telemetry::HEDGED, self.groups - before);
            }
            Step::Responded {
                group,
                node,
                indices,
                response,
            } => {
                // Ignore responses from holders that were abandoned.
                if self.open.remove(&group).is_some() {
                    self.handle_response(node, &indices, response);
                    self.release_unneeded();
                    self.try_next_holders(&indices);
                }
            }
        }
    }

    /// Abandons requests to holders that have since been declared down. A hung holder would otherwise block its readers until their
    /// deadline.
    fn abandon_down_holders(&mut self) {
        let layout = &self.fetcher.layout;
        let dead = self
            .open
            .extract_if(.., |_, open| layout.is_down(open.node));
        let dead: Vec<_> = dead.map(|(_, open)| open.indices).collect();
        for indices in dead {
            self.clear_in_flight(&indices);
            self.try_next_holders(&indices);
        }
    }

    fn clear_in_flight(&mut self, indices: &[usize]) {
        for index in indices {
            if let Some(block) = self.blocks.get_mut(*index) {
                block.in_flight -= 1;
            }
        }
    }

    /// Signals to each request whose blocks have all completed that its response is no longer needed.
    fn release_unneeded(&mut self) {
        let blocks = &self.blocks;
        let is_missing = |index: &usize| {
            let block = blocks.get(*index);
            block.is_some_and(|block| block.guard.is_some())
        };
        for open in self.open.values_mut() {
            if !open.indices.iter().any(is_missing) {
                drop(open.need.take());
            }
        }
    }

    /// Tries the next holder for each of these blocks that has no request in flight.
    fn try_next_holders(&mut self, indices: &[usize]) {
        let is_idle = |index: &usize| {
            let block = self.blocks.get(*index);
            block.is_some_and(|block| block.guard.is_some() && block.in_flight == 0)
        };
        let next = indices.iter().copied().filter(is_idle).collect();
        self.launch(next);
    }

    fn handle_response(
        &mut self,
        node: NodeId,
        indices: &[usize],
        response: Result<VerifiedResponse, PeerError>,
    ) {
        self.clear_in_flight(indices);
        let Ok(VerifiedResponse {
            results,
            incarnations,
        }) = response
        else {
            return;
        };
        let has_any = results
            .iter()
            .any(|result| matches!(result, BlockResult::Block(_)));
        for (index, result) in indices.iter().zip(results) {
            let Some(block) = self.blocks.get_mut(*index) else {
                continue;
            };
            match result {
                BlockResult::Block(found) => {
                    if let Some(guard) = block.guard.take() {
                        telemetry::count(telemetry::FETCHED, 1);
                        guard.publish(FetchOutcome::Block(found));
                    }
                }
                BlockResult::Absent => block.correct(&self.fetcher.reports, node, &incarnations),
                BlockResult::Corrupt => {
                    tracing::warn!(code = "block_damaged", %node, key = ?block.address.key, "a block arrived damaged");
                    telemetry::count(telemetry::CORRUPT, 1);
                    block.correct(&self.fetcher.reports, node, &incarnations);
                }
                // Retry the same node, as long as each frame delivers at least one block.
                BlockResult::Later if has_any => {
                    block.candidates.push_front(node);
                    block.tries = block.tries.saturating_sub(1);
                }
                BlockResult::Later | BlockResult::Unsure => {}
            }
        }
    }
}

impl PendingBlock {
    /// Returns the next holder to try, skipping those that were declared down since the first attempt.
    fn next_holder(&mut self, layout: &dyn BlockLayout) -> Option<NodeId> {
        while self.tries < TRIES_MAX {
            let node = self.candidates.pop_front()?;
            self.tries += 1;
            if self.tries == 1 || !layout.is_down(node) {
                return Some(node);
            }
        }
        None
    }

    /// Queues a directory correction: `node` does not have this block, although it is listed.
    fn correct(&self, reports: &BlockReports, node: NodeId, incarnations: &[ShardMark]) {
        for (_, boot) in self.boots.iter().filter(|(holder, _)| *holder == node) {
            let mark = incarnations.iter().find(|mark| mark.boot == *boot);
            // An incarnation that the node no longer lists has ended, and sends no more reports.
            let sequence = mark.map_or(u64::MAX, |mark| mark.sequence);
            reports.correct(*boot, sequence, RecordLocation::of(&self.address));
        }
    }
}
