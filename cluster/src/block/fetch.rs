//! Fetches blocks from other nodes. Concurrent reads of a block share one fetch (single flight), one frame carries many blocks, a
//! slow request is hedged to a second holder, and all bytes are verified on arrival.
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
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{BootId, Domain, DomainTag, LeasedBlock};
use ultrakv_cache::{ArenaId, BlockAddress, BlockHeader, BlockKey, Codec};
use ultrakv_cluster_protocol::directory::{BlockHolder, Place};
use ultrakv_cluster_transport::peer::{Callers, Parcel, PeerError};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::environment::{BlockLayout, Standing};
use super::feed::BlockReports;
use super::hedge::{DELAY_MAX, LatencyTracker};
use super::message::{
    BlockReadRequest, BlockReadResponse, Found, NAMES_MAX, Pieces, ShardMark, pack_places,
    unpack_found,
};
use super::options::BlockOptions;
use super::peer_limits::PeerLimits;
use super::telemetry;

/// Blocks on their way at once; what is more is a miss.
const FLIGHTS_MAX: usize = 16_384;
/// Holders tried for one block.
const TRIES_MAX: usize = 6;
/// Holders asked at one time for one block: the first and a hedge.
const ASKED_AT_ONCE: usize = 2;
/// Questions whose answer is waited for though others gave all of its blocks: how long holders take is learnt from slow ones, too.
const OVERDUE_MAX: usize = 32;
/// Frames up to this are checked where they arrive; larger ones on a thread that may block.
const CHECK_INLINE_BYTES_MAX: usize = 256 << 10;

/// The codecs that this build reads: stored bytes travel as they are, and whoever wants numbers decodes them.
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
    /// Who is said to hold it; this node not among them.
    pub(super) holders: Vec<BlockHolder>,
    /// Where it was brought a moment ago, perhaps before anybody lists it.
    pub(super) brought: Option<NodeId>,
}

/// The outcome of fetching one block.
#[derive(Clone, Debug)]
enum FetchOutcome {
    Block(LeasedBlock),
    Missed,
    /// The first caller's time was over; another's may not be.
    Late,
}

type Flights = Mutex<BTreeMap<(ArenaId, BlockKey), watch::Receiver<Option<FetchOutcome>>>>;

/// Fetches blocks.
pub(super) struct Fetcher {
    me: NodeId,
    callers: Callers,
    clock: Clock,
    layout: Arc<dyn BlockLayout>,
    reports: Arc<BlockReports>,
    options: BlockOptions,
    pub(super) pace: LatencyTracker,
    flights: Arc<Flights>,
    gates: Arc<PeerLimits>,
    reads: Arc<Semaphore>,
    overdue: Semaphore,
}

/// What a fetcher is made of.
pub(super) struct FetcherParts {
    pub(super) me: NodeId,
    pub(super) callers: Callers,
    pub(super) clock: Clock,
    pub(super) layout: Arc<dyn BlockLayout>,
    pub(super) reports: Arc<BlockReports>,
    pub(super) options: BlockOptions,
    pub(super) gates: Arc<PeerLimits>,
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
            gates,
        } = parts;
        let reads = options.reads_in_flight_max.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            me,
            callers,
            clock,
            layout,
            reports,
            options,
            pace: LatencyTracker::new(Duration::from_millis(options.hedge_ms_default)),
            flights: Arc::default(),
            gates,
            reads: Arc::new(Semaphore::new(reads)),
            overdue: Semaphore::new(OVERDUE_MAX),
        }
    }

    /// Each of these blocks, where somebody gave it in time.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        domain: &Domain,
        wants: &[WantedBlock],
        deadline: Deadline,
    ) -> Vec<Option<LeasedBlock>> {
        let mut blocks: Vec<Option<LeasedBlock>> = vec![None; wants.len()];
        let mut left: Vec<usize> = (0..wants.len()).collect();
        // A flight of another caller may end with that one's deadline: then this one's own begins.
        while !left.is_empty() && !deadline.passed(self.clock.now()) {
            let flights = self.board(domain, wants, &left, deadline);
            left.clear();
            for (place, mut flight) in flights {
                let landed = flight.wait_for(Option::is_some);
                let wait = self.clock.remaining(deadline);
                let landed = match tokio::time::timeout(wait, landed).await {
                    Ok(Ok(landed)) => landed.clone().unwrap_or(FetchOutcome::Missed),
                    // The flight ended without a word, or the time is over.
                    Ok(Err(_)) | Err(_) => FetchOutcome::Missed,
                };
                match landed {
                    FetchOutcome::Block(block) => {
                        if let Some(to) = blocks.get_mut(place) {
                            *to = Some(block);
                        }
                    }
                    FetchOutcome::Late => left.push(place),
                    FetchOutcome::Missed => {}
                }
            }
        }
        blocks
    }

    /// Joins the flights under way and begins the others, in one chase.
    fn board(
        self: &Arc<Self>,
        domain: &Domain,
        wants: &[WantedBlock],
        left: &[usize],
        deadline: Deadline,
    ) -> Vec<(usize, watch::Receiver<Option<FetchOutcome>>)> {
        let mut boarded = Vec::with_capacity(left.len());
        let mut led = Vec::new();
        let mut shared = 0;
        let mut flights = self.flights.lock();
        for place in left {
            let Some(want) = wants.get(*place) else {
                continue;
            };
            let name = (domain.arena, want.address.key);
            if let Some(flight) = flights.get(&name) {
                shared += 1;
                boarded.push((*place, flight.clone()));
                continue;
            }
            if flights.len() >= FLIGHTS_MAX {
                continue;
            }
            let (land, flight) = watch::channel(None);
            flights.insert(name, flight.clone());
            boarded.push((*place, flight));
            let landing = FlightGuard {
                flights: Arc::clone(&self.flights),
                name,
                land,
            };
            led.push((want, landing));
        }
        drop(flights);
        telemetry::count(telemetry::SHARED, shared);
        if led.is_empty() {
            return boarded;
        }
        // Before anybody is chosen, so that no later word of a node's end is missed.
        let changes = self.layout.changes();
        // Whom to ask is found out without the lock that every read of this node takes.
        let chased = led.into_iter().map(|(want, landing)| PendingBlock {
            address: want.address,
            boots: boots(&want.holders),
            candidates: self.candidates(want),
            tries: 0,
            asked: 0,
            landing: Some(landing),
        });
        let chase = FetchTask {
            fetcher: Arc::clone(self),
            tag: domain.tag,
            deadline,
            blocks: chased.collect(),
            changes,
            running: FuturesUnordered::new(),
            open: BTreeMap::new(),
            groups: 0,
        };
        // Bounded by its deadline and by the number of flights.
        tokio::spawn(trace::carried(chase.run()));
        boarded
    }

    /// The nodes to ask, best first: reached before doubted, fast tiers before slow ones, and among equals another one for
    /// each reader and run, so that holders of a hot run share its readers.
    fn candidates(&self, want: &WantedBlock) -> VecDeque<NodeId> {
        let seed = u64::try_from(self.me.to_u128() & u128::from(u64::MAX)).unwrap_or(0);
        let mut ranked: Vec<_> = want
            .holders
            .iter()
            .filter_map(|holder| {
                let node = holder.life.node;
                let standing = self.layout.standing(node);
                let score = xxh3_64_with_seed(want.address.run.as_bytes(), seed ^ low(node));
                let rank = (standing, holder.form.tier(), score, node);
                (standing != Standing::Down && node != self.me).then_some(rank)
            })
            .collect();
        ranked.sort_unstable();
        let mut nodes: Vec<NodeId> = ranked.into_iter().map(|(_, _, _, node)| node).collect();
        let brought = want
            .brought
            .filter(|node| !nodes.contains(node) && self.layout.standing(*node) != Standing::Down);
        nodes.extend(brought);
        // A node can be listed with a block in memory and on disk.
        let mut seen = BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        nodes.into()
    }

    /// Asks one node for some blocks; tells when its turn came, and then when the question left. The turn is given back as soon as the
    /// need is over: behind a holder that is silent others wait for it.
    async fn ask(
        self: Arc<Self>,
        node: NodeId,
        tag: DomainTag,
        addresses: Vec<BlockAddress>,
        deadline: Deadline,
        (came, mut need): (
            oneshot::Sender<oneshot::Receiver<()>>,
            oneshot::Receiver<()>,
        ),
    ) -> Result<Answer, PeerError> {
        let (left, has_left) = oneshot::channel();
        let entered = async {
            let turn = self.gates.enter(node).await;
            let _ = came.send(has_left);
            (turn, self.reads.acquire().await)
        };
        let turn = tokio::select! {
            biased;
            _ = &mut need => return Err(PeerError::Busy { peer: node }),
            turn = entered => turn,
        };
        let within = self.clock.remaining(deadline).as_millis();
        let ask = BlockReadRequest {
            domain: tag,
            places: pack_places(&addresses),
            codecs: CODECS.to_vec(),
            bytes_max: self.options.frame_bytes_max,
            within_ms: u32::try_from(within).unwrap_or(u32::MAX),
        };
        let protocol = |error| PeerError::Protocol { peer: node, error };
        let parcel = Parcel::new(Kind::BlockRead, &ask, Bytes::new()).map_err(protocol)?;
        let watch = self.clock.stopwatch();
        let _ = left.send(());
        let mut call = self.callers.call(node, parcel, deadline);
        let answer = tokio::select! {
            biased;
            answer = &mut call => answer?,
            _ = &mut need => {
                let places = (self.gates.stay(node), self.overdue.try_acquire());
                let (Some(_place), Ok(_overdue)) = places else {
                    // The question is withdrawn first, and its turn given back then.
                    return Err(PeerError::Busy { peer: node });
                };
                drop(turn);
                call.await?
            }
        };
        self.pace.note(watch.elapsed());
        let header: BlockReadResponse = answer.header().map_err(protocol)?;
        let payload = answer.payload;
        let is_small = payload.len() <= CHECK_INLINE_BYTES_MAX;
        let read = move || check(&header, &payload, &addresses);
        let taken = if is_small {
            Some(read())
        } else {
            tokio::task::spawn_blocking(read).await.ok()
        };
        taken.ok_or(PeerError::Unreachable {
            peer: node,
            reason: "this node is stopping".to_owned(),
        })
    }
}

fn low(node: NodeId) -> u64 {
    u64::try_from(node.to_u128() & u128::from(u64::MAX)).unwrap_or(0)
}

fn boots(holders: &[BlockHolder]) -> Vec<(NodeId, BootId)> {
    let holders = holders.iter();
    holders
        .map(|holder| (holder.life.node, holder.life.boot))
        .collect()
}

/// What a node's answer says of each block asked for.
struct Answer {
    taken: Vec<Taken>,
    lives: Vec<ShardMark>,
}

enum Taken {
    Block(LeasedBlock),
    Absent,
    /// Bytes that are not those of the key: wrong from now on, whoever sends them.
    Wrong,
    Later,
    Unsure,
}

/// Compares every block with its key. An answer that cannot be read says nothing of any block.
fn check(header: &BlockReadResponse, payload: &Bytes, addresses: &[BlockAddress]) -> Answer {
    let unsure = || addresses.iter().map(|_| Taken::Unsure).collect();
    let mut pieces = Pieces::new(payload);
    let taken = unpack_found(&header.found, addresses.len()).and_then(|found| {
        let taken = found.iter().zip(addresses).map(|(found, address)| {
            Ok(match found {
                Found::Absent => Taken::Absent,
                Found::Later => Taken::Later,
                Found::Unsure => Taken::Unsure,
                Found::Here(header, ttl_ms) => {
                    let bytes = pieces.next(header.payload_bytes)?;
                    judge(header, *ttl_ms, bytes, address)
                }
            })
        });
        taken.collect::<Result<Vec<_>, _>>()
    });
    let is_whole = pieces.end().is_ok();
    Answer {
        taken: taken.ok().filter(|_| is_whole).unwrap_or_else(unsure),
        lives: header.lives.clone(),
    }
}

fn judge(
    header: &BlockHeader,
    ttl_ms: Option<u64>,
    payload: Bytes,
    address: &BlockAddress,
) -> Taken {
    if !CODECS.contains(&header.codec.code()) {
        return Taken::Unsure;
    }
    if !header.is_consistent() || !header.verify(&address.key, &payload) {
        return Taken::Wrong;
    }
    Taken::Block(LeasedBlock {
        header: *header,
        payload,
        ttl_ms,
    })
}

/// Publishes the outcome of a block's fetch. If the fetch task ends early, waiters see the sender dropped, so none hangs.
struct FlightGuard {
    flights: Arc<Flights>,
    name: (ArenaId, BlockKey),
    land: watch::Sender<Option<FetchOutcome>>,
}

impl FlightGuard {
    fn tell(self, landed: FetchOutcome) {
        self.flights.lock().remove(&self.name);
        self.land.send_replace(Some(landed));
    }
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        // Only this flight's own entry: another one may have begun since it landed.
        let mut flights = self.flights.lock();
        let is_own = flights
            .get(&self.name)
            .is_some_and(|flight| flight.same_channel(&self.land.subscribe()));
        if is_own {
            flights.remove(&self.name);
        }
    }
}

/// One block that is being fetched.
struct PendingBlock {
    address: BlockAddress,
    /// The lives that the directory named.
    boots: Vec<(NodeId, BootId)>,
    candidates: VecDeque<NodeId>,
    tries: usize,
    /// Holders that are asked just now.
    asked: usize,
    /// None once it landed.
    landing: Option<FlightGuard>,
}

/// A group of blocks whose answer is awaited.
struct Open {
    /// Of whom.
    node: NodeId,
    places: Vec<usize>,
    /// Dropped when others gave all of them.
    need: Option<oneshot::Sender<()>>,
}

enum Step {
    Answered {
        group: u64,
        node: NodeId,
        places: Vec<usize>,
        answer: Result<Answer, PeerError>,
    },
    /// A group's answer should have come by now.
    Slow { group: u64 },
}

/// Fetches those blocks of one call that no other task is fetching already.
struct FetchTask {
    fetcher: Arc<Fetcher>,
    tag: DomainTag,
    deadline: Deadline,
    blocks: Vec<PendingBlock>,
    /// Tells when a node may have been declared down.
    changes: watch::Receiver<u64>,
    running: FuturesUnordered<BoxFuture<'static, Step>>,
    open: BTreeMap<u64, Open>,
    groups: u64,
}

impl FetchTask {
    async fn run(mut self) {
        let wait = self.fetcher.clock.remaining(self.deadline);
        let is_late = {
            let chase = async {
                self.launch((0..self.blocks.len()).collect());
                while !self.open.is_empty() {
                    tokio::select! {
                        biased;
                        Some(step) = self.running.next() => self.step(step),
                        Ok(()) = self.changes.changed() => self.leave_the_dead(),
                        else => break,
                    }
                }
            };
            tokio::time::timeout(wait, chase).await.is_err()
        };
        let mut missed = 0;
        for block in &mut self.blocks {
            if let Some(landing) = block.landing.take() {
                missed += 1;
                landing.tell(if is_late {
                    FetchOutcome::Late
                } else {
                    FetchOutcome::Missed
                });
            }
        }
        telemetry::count(telemetry::MISSED, missed);
    }

    /// Asks the next holder of each of these blocks, one frame a node for as many as it may have. A block that nobody else could
    /// have is missed at once: who waits for it alone need not wait for the others.
    fn launch(&mut self, places: Vec<usize>) {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let layout = &self.fetcher.layout;
        for place in places {
            let Some(block) = self.blocks.get_mut(place) else {
                continue;
            };
            if block.landing.is_none() || block.asked >= ASKED_AT_ONCE {
                continue;
            }
            if let Some(node) = block.next_holder(&**layout) {
                block.asked += 1;
                by_node.entry(node).or_default().push(place);
            } else if block.asked == 0
                && let Some(landing) = block.landing.take()
            {
                telemetry::count(telemetry::MISSED, 1);
                landing.tell(FetchOutcome::Missed);
            }
        }
        let frame_blocks_max = self.fetcher.options.frame_blocks_max.clamp(1, NAMES_MAX);
        for (node, places) in by_node {
            for places in places.chunks(frame_blocks_max) {
                self.ask(node, places.to_vec());
            }
        }
    }

    fn ask(&mut self, node: NodeId, places: Vec<usize>) {
        self.groups += 1;
        let group = self.groups;
        let addresses = places.iter().filter_map(|place| self.blocks.get(*place));
        let addresses: Vec<_> = addresses.map(|block| block.address).collect();
        let fetcher = Arc::clone(&self.fetcher);
        let delay = fetcher.pace.delay();
        let (came, has_come) = oneshot::channel();
        let (need, needed) = oneshot::channel();
        let asked = fetcher.ask(node, self.tag, addresses, self.deadline, (came, needed));
        let open = Open {
            node,
            places: places.clone(),
            need: Some(need),
        };
        self.open.insert(group, open);
        self.running.push(Box::pin(async move {
            let answer = asked.await;
            Step::Answered {
                group,
                node,
                places,
                answer,
            }
        }));
        self.running.push(Box::pin(async move {
            // Time spent waiting for a turn is no fault of the holder, unless it is silent to those who have theirs. What comes between a
            // turn and its question is this node's own limit, for which a second question would only wait, too.
            if let Ok(Ok(has_left)) = tokio::time::timeout(DELAY_MAX, has_come).await {
                let _ = has_left.await;
            }
            tokio::time::sleep(delay).await;
            Step::Slow { group }
        }));
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Slow { group } => {
                let Some(places) = self.open.get(&group).map(|open| open.places.clone()) else {
                    return;
                };
                let before = self.groups;
                self.launch(places);
                telemetry::count(telemetry::HEDGED, self.groups - before);
            }
            Step::Answered {
                group,
                node,
                places,
                answer,
            } => {
                // Whoever was given up is not listened to any more.
                if self.open.remove(&group).is_some() {
                    self.answered(node, &places, answer);
                    self.end_needs();
                    self.go_on(&places);
                }
            }
        }
    }

    /// Waits no more for holders that were declared down since they were asked: one that hangs would keep its readers until their
    /// deadline.
    fn leave_the_dead(&mut self) {
        let layout = &self.fetcher.layout;
        let dead = self
            .open
            .extract_if(.., |_, open| layout.standing(open.node) == Standing::Down);
        let dead: Vec<_> = dead.map(|(_, open)| open.places).collect();
        for places in dead {
            self.unask(&places);
            self.go_on(&places);
        }
    }

    fn unask(&mut self, places: &[usize]) {
        for place in places {
            if let Some(block) = self.blocks.get_mut(*place) {
                block.asked -= 1;
            }
        }
    }

    /// Tells the questions of which every block has landed that nobody needs their answer any more.
    fn end_needs(&mut self) {
        let blocks = &self.blocks;
        let is_missing = |place: &usize| {
            let block = blocks.get(*place);
            block.is_some_and(|block| block.landing.is_some())
        };
        for open in self.open.values_mut() {
            if !open.places.iter().any(is_missing) {
                drop(open.need.take());
            }
        }
    }

    /// Has the next holders asked for those of these blocks that nobody is asked for now.
    fn go_on(&mut self, places: &[usize]) {
        let is_idle = |place: &usize| {
            let block = self.blocks.get(*place);
            block.is_some_and(|block| block.landing.is_some() && block.asked == 0)
        };
        let next = places.iter().copied().filter(is_idle).collect();
        self.launch(next);
    }

    fn answered(&mut self, node: NodeId, places: &[usize], answer: Result<Answer, PeerError>) {
        self.unask(places);
        let Ok(Answer { taken, lives }) = answer else {
            return;
        };
        let has_any = taken.iter().any(|taken| matches!(taken, Taken::Block(_)));
        for (place, taken) in places.iter().zip(taken) {
            let Some(block) = self.blocks.get_mut(*place) else {
                continue;
            };
            match taken {
                Taken::Block(found) => {
                    if let Some(landing) = block.landing.take() {
                        telemetry::count(telemetry::FETCHED, 1);
                        landing.tell(FetchOutcome::Block(found));
                    }
                }
                Taken::Absent => block.correct(&self.fetcher.reports, node, &lives),
                Taken::Wrong => {
                    tracing::warn!(%node, key = ?block.address.key, "a block arrived damaged");
                    telemetry::count(telemetry::CORRUPT, 1);
                    block.correct(&self.fetcher.reports, node, &lives);
                }
                // The same node once more, as long as each frame brings something.
                Taken::Later if has_any => {
                    block.candidates.push_front(node);
                    block.tries = block.tries.saturating_sub(1);
                }
                Taken::Later | Taken::Unsure => {}
            }
        }
    }
}

impl PendingBlock {
    /// Whom to ask next, without those that were declared down since the first was.
    fn next_holder(&mut self, layout: &dyn BlockLayout) -> Option<NodeId> {
        while self.tries < TRIES_MAX {
            let node = self.candidates.pop_front()?;
            self.tries += 1;
            if self.tries == 1 || layout.standing(node) != Standing::Down {
                return Some(node);
            }
        }
        None
    }

    /// Tells the directory that a node does not have what it is listed with.
    fn correct(&self, reports: &BlockReports, node: NodeId, lives: &[ShardMark]) {
        for (_, boot) in self.boots.iter().filter(|(holder, _)| *holder == node) {
            let mark = lives.iter().find(|mark| mark.boot == *boot);
            // A life that the node does not know any more is over, and reports nothing more.
            let sequence = mark.map_or(u64::MAX, |mark| mark.sequence);
            reports.correct(*boot, sequence, Place::of(&self.address));
        }
    }
}
