//! Tests of blocks on three real nodes, with channels in place of the network and a list in place of the Raft log.

mod chains;
mod encoded;
mod golden;
mod holds;
mod hostile;
mod moves;
mod prefetch;
mod reads;
mod reports;
mod restarts;
mod writes;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_actors::{
    ActorState, BlockPut, BlockWatcher, CacheHandle, ChildSpec, Deadline, Domain, DomainTag,
    LeasedBlock, Node, NodePlan, PutError, RequestError, Stored,
};
use ultrakv_cache::{
    ArenaId, BlockAddress, BlockHeader, BlockKind, BlockLayout as TensorLayout, Budget,
    DomainSecret, Dtype, KeyInputs, KeySpace, Pin,
};
use ultrakv_cluster_protocol::directory::{
    Applied, Directory, RecordLocation, ReportOutcome, Section, Tier, decode,
};
use ultrakv_cluster_transport::peer::{Caller, MessageStream, PeerError, PeerMessage};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::*;

const LAYOUT: TensorLayout = TensorLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::F32,
    layers: 1,
    kv_heads: 1,
    head_size: 16,
};
const BLOCK_TOKENS: u32 = 4;
const PAYLOAD_BYTES: usize = 512;
const PAGE: u32 = 1_024;
const PLENTY: u64 = 1 << 30;
const TIMEOUT: Duration = Duration::from_secs(120);

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

fn node(index: usize) -> NodeId {
    NodeId::from_u128(0x10 + u128::try_from(index).unwrap())
}

type Corruption = Box<dyn FnMut(&mut PeerMessage) + Send>;

/// The simulated network.
#[derive(Default)]
struct Net {
    services: Mutex<BTreeMap<NodeId, BlockService>>,
    cut: Mutex<BTreeSet<NodeId>>,
    corruption: Mutex<Option<Corruption>>,
    calls: AtomicU64,
    reads: AtomicU64,
    /// The number of refused requests.
    refused: AtomicU64,
    /// Responses on the test network are delayed while this flag is true.
    held: watch::Sender<bool>,
}

impl Net {
    fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        let cut = self.cut.lock();
        cut.contains(&one) || cut.contains(&other)
    }
}

/// One node's connection to the test network.
struct TestCaller {
    me: NodeId,
    net: Arc<Net>,
}

impl Caller for TestCaller {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        Box::pin(async move {
            let unreachable = || PeerError::Unreachable {
                peer,
                reason: "cut".to_owned(),
            };
            let service = self.net.services.lock().get(&peer).cloned();
            let service = service.filter(|_| !self.net.is_cut(self.me, peer));
            let service = service.ok_or_else(unreachable)?;
            self.net.calls.fetch_add(1, Ordering::SeqCst);
            if request.kind == Kind::BlockRead {
                self.net.reads.fetch_add(1, Ordering::SeqCst);
            }
            let _ = deadline; // A real transport would enforce the deadline; the service takes its own from the header.
            let response = service.serve(self.me, request).await;
            let refused = u64::from(response.is_err());
            self.net.refused.fetch_add(refused, Ordering::SeqCst);
            let mut held = self.net.held.subscribe();
            held.wait_for(|held| !held).await.unwrap();
            let mut response = response.map_err(|refused| PeerError::Refused { peer, refused })?;
            if let Some(corruption) = &mut *self.net.corruption.lock() {
                corruption(&mut response);
            }
            if self.net.is_cut(self.me, peer) {
                return Err(unreachable());
            }
            Ok(response)
        })
    }

    fn post(&self, _peer: NodeId, _message: PeerMessage) -> bool {
        false
    }

    fn open(
        &self,
        peer: NodeId,
        _first: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        Box::pin(async move { Err(PeerError::Busy { peer }) })
    }
}

/// The simulated Raft log: applies batches in one order to every node's directory.
#[derive(Debug)]
struct Log {
    directories: Vec<Arc<Directory>>,
    order: Mutex<()>,
    applied: watch::Sender<u64>,
    /// The number of upcoming report batches to acknowledge without applying them.
    batches_to_drop: AtomicU64,
    batches: AtomicU64,
    /// The batches that a leader would have been free to delay.
    unhurried: AtomicU64,
}

/// One node's sink for batches to the test log.
#[derive(Debug)]
struct LogSink {
    log: Arc<Log>,
    /// The test log commits nothing while this flag is true.
    held: watch::Sender<bool>,
}

impl Log {
    fn apply(&self, sections: &[Section]) -> Applied {
        let _order = self.order.lock();
        let mut all = self
            .directories
            .iter()
            .map(|directory| directory.apply(sections));
        let first = all.next().unwrap();
        all.for_each(|applied| assert_eq!(applied, first, "replicas differ"));
        self.applied.send_modify(|count| *count += 1);
        first
    }
}

impl RecordSink for LogSink {
    fn propose(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        let log = Arc::clone(&self.log);
        let mut held = self.held.subscribe();
        Box::pin(async move {
            held.wait_for(|held| !held).await.unwrap();
            let sections = decode(&batch).unwrap();
            log.batches.fetch_add(1, Ordering::SeqCst);
            let is_report = sections
                .iter()
                .all(|section| matches!(section, Section::Report { .. }));
            let take = |left: u64| left.checked_sub(1);
            let is_dropped = is_report
                && log
                    .batches_to_drop
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, take)
                    .is_ok();
            if !is_dropped {
                return Ok(log.apply(&sections));
            }
            log.applied.send_modify(|count| *count += 1);
            let outcomes = sections.iter().filter_map(|section| match section {
                Section::Report { boot, .. } => Some((*boot, ReportOutcome::Applied)),
                _ => None,
            });
            Ok(Applied {
                outcomes: outcomes.collect(),
                ..Applied::default()
            })
        })
    }

    fn propose_batched(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        self.log.unhurried.fetch_add(1, Ordering::SeqCst);
        self.propose(batch)
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.log.applied.subscribe()
    }
}

/// The test layout: a slot's targets are `nodes`, rotated by the slot number.
#[derive(Debug)]
struct Map {
    nodes: Mutex<Vec<NodeId>>,
    availabilities: Mutex<BTreeMap<NodeId, NodeAvailability>>,
    changed: watch::Sender<u64>,
}

impl Map {
    fn set(&self, index: usize, availability: NodeAvailability) {
        self.availabilities.lock().insert(node(index), availability);
        self.changed.send_modify(|count| *count += 1);
    }

    fn retarget(&self, nodes: &[usize]) {
        *self.nodes.lock() = nodes.iter().map(|index| node(*index)).collect();
        self.changed.send_modify(|count| *count += 1);
    }
}

impl BlockLayout for Map {
    fn targets(&self, slot: u16) -> Vec<NodeId> {
        let mut nodes = self.nodes.lock().clone();
        let rotation = usize::from(slot) % nodes.len();
        nodes.rotate_left(rotation);
        nodes
    }

    fn standing(&self, node: NodeId) -> NodeAvailability {
        let known = self.availabilities.lock().get(&node).copied();
        known.unwrap_or(NodeAvailability::Down)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

#[derive(Debug, Default)]
struct Tags(Mutex<BTreeMap<DomainTag, ArenaId>>);

impl BlockArenas for Tags {
    fn arena(&self, tag: DomainTag) -> Option<ArenaId> {
        self.0.lock().get(&tag).copied()
    }

    fn tag(&self, arena: ArenaId) -> Option<DomainTag> {
        let tags = self.0.lock();
        tags.iter()
            .find(|(_, at)| **at == arena)
            .map(|(tag, _)| *tag)
    }
}

/// One node of the fixture.
struct Member {
    node: Node,
    cache: CacheHandle,
    parts: BlockParts,
    router: Blocks,
    mover: BlockMover,
    tags: Arc<Tags>,
    log_sink: Arc<LogSink>,
    directory: Arc<Directory>,
}

struct Fixture {
    net: Arc<Net>,
    log: Arc<Log>,
    map: Arc<Map>,
    members: Vec<Member>,
}

/// These tests write blocks as they are stored, without codecs.
impl Blocks {
    pub(crate) async fn store(
        &self,
        domain: &Domain,
        put: BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        let writer = self.write(domain, Placement::Slot(&put, ack), deadline);
        let outcomes = writer.await?.put_encoded(&[put], deadline).await?;
        Ok(outcomes[0])
    }

    async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        self.store(domain, put, Ack::One, deadline).await
    }

    pub(crate) async fn match_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        let found = self.locate(domain, Lookup::prefix(chain), deadline).await?;
        Ok(found.holders.len())
    }

    async fn read_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<LeasedBlock>, RequestError> {
        let blocks = self
            .read(ReadRequest::prefix(domain, chain, deadline))
            .all();
        Ok(blocks
            .await?
            .into_iter()
            .map(|it| it.unwrap().into())
            .collect())
    }

    async fn read_encoded(
        &self,
        domain: &Domain,
        blocks: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let mut read = ReadRequest::named(domain, blocks, deadline);
        read.destination = Destination::Cluster;
        let blocks = self.read(read).all().await?;
        Ok(blocks.into_iter().map(|it| it.map(Into::into)).collect())
    }
}

impl Fixture {
    async fn start(options: BlockOptions) -> Self {
        Self::with_bytes(options, 4 << 20).await
    }

    async fn with_bytes(options: BlockOptions, bytes_max: u64) -> Self {
        let net = Arc::new(Net::default());
        let count = 3;
        let log = Arc::new(Log {
            directories: (0..count).map(|_| Directory::new(PLENTY)).collect(),
            order: Mutex::default(),
            applied: watch::Sender::new(0),
            batches_to_drop: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            unhurried: AtomicU64::new(0),
        });
        let map = Arc::new(Map {
            nodes: Mutex::new((0..count).map(node).collect()),
            availabilities: Mutex::new(
                (0..count)
                    .map(|index| (node(index), NodeAvailability::Up))
                    .collect(),
            ),
            changed: watch::Sender::new(0),
        });
        let mut members = Vec::new();
        for index in 0..count {
            members.push(Member::start(index, options, bytes_max, &net, &log, &map).await);
        }
        Self {
            net,
            log,
            map,
            members,
        }
    }

    /// Returns the domain with this secret, as node `at` maps it.
    fn domain(&self, at: usize, secret: u8) -> Domain {
        self.members[at].domain(secret)
    }

    fn deadline(&self, at: usize) -> Deadline {
        self.members[at].parts.clock.deadline(TIMEOUT)
    }

    async fn get(&self, at: usize, addresses: &[BlockAddress]) -> Vec<Option<LeasedBlock>> {
        let domain = self.domain(at, 1);
        let router = &self.members[at].router;
        let blocks = router
            .read_encoded(&domain, addresses, self.deadline(at))
            .await;
        blocks.unwrap()
    }

    /// Asserts that a node reads all these blocks with the correct bytes.
    async fn reads_all(&self, at: usize, addresses: &[BlockAddress]) {
        let blocks = self.get(at, addresses).await;
        for (address, block) in addresses.iter().zip(blocks) {
            assert_intact(address, &block.expect("it is cached"));
        }
    }

    async fn put(&self, at: usize, put: BlockPut) -> Stored {
        let domain = self.domain(at, 1);
        let router = &self.members[at].router;
        router.put(&domain, put, self.deadline(at)).await.unwrap()
    }

    async fn put_chain(&self, at: usize, chain: &[BlockAddress]) {
        let mut parent = None;
        for address in chain {
            let stored = self.put(at, block(address, parent)).await;
            assert_matches!(stored, Stored::Copies(_));
            parent = Some(address.key);
        }
    }

    /// Returns how many of these blocks a node's own cache holds.
    async fn held(&self, at: usize, addresses: &[BlockAddress]) -> usize {
        let domain = self.domain(at, 1);
        let cache = &self.members[at].cache;
        let blocks = cache.get(&domain, addresses, self.deadline(at)).await;
        blocks.unwrap().iter().flatten().count()
    }

    fn holders(&self, address: &BlockAddress) -> BTreeSet<NodeId> {
        let holders = self.members[A]
            .directory
            .holders(RecordLocation::of(address));
        holders.into_iter().map(|holder| holder.node()).collect()
    }

    /// Waits until `condition` returns true, checking it after each directory change.
    async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let mut applied = self.log.applied.subscribe();
        let wait = async {
            loop {
                applied.borrow_and_update();
                if condition() {
                    return;
                }
                applied.changed().await.unwrap();
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, wait).await;
        assert!(waited.is_ok(), "never {what}");
    }

    async fn until_listed(&self, addresses: &[BlockAddress], copies: usize) {
        let listed = |address: &BlockAddress| self.holders(address).len() >= copies;
        self.until("listed", || addresses.iter().all(listed)).await;
    }

    /// Waits until the directory lists exactly the blocks that the caches hold and that need a record.
    async fn until_consistent(&self) {
        let deadline = self.members[A].parts.clock.deadline(TIMEOUT);
        let mut applied = self.log.applied.subscribe();
        while !self.is_consistent().await {
            assert!(
                !deadline.passed(self.members[A].parts.clock.now()),
                "never right"
            );
            // Inventory pages trigger no notification, so also poll on a timer.
            let _ = tokio::time::timeout(Duration::from_millis(20), applied.changed()).await;
        }
    }

    async fn is_consistent(&self) -> bool {
        let mut held = BTreeSet::new();
        for member in &self.members {
            for shard in 0..member.cache.shards() {
                let mut from = Some(0);
                while let Some(at) = from {
                    let deadline = member.parts.clock.deadline(TIMEOUT);
                    let page = member.cache.list_blocks(shard, at, 100, deadline).await;
                    let Ok(page) = page else { return false };
                    let location = |key, slot| RecordLocation {
                        slot,
                        key: ultrakv_cluster_protocol::directory::DirectoryKey::of(&key),
                    };
                    let needs_record = |block: &&ultrakv_cache::Listed| {
                        member.parts.reports.listed.contains(&block.key)
                    };
                    let locations = page.blocks.iter().filter(needs_record).map(|listed| {
                        (
                            location(listed.key, listed.slot),
                            member.parts.me,
                            page.boot,
                        )
                    });
                    held.extend(locations);
                    from = page.next;
                }
            }
        }
        let mut listed = BTreeSet::new();
        let directory = &self.members[A].directory;
        for slot in 0..ultrakv_cache::SLOT_COUNT {
            let first = RecordLocation {
                slot,
                key: ultrakv_cluster_protocol::directory::DirectoryKey::default(),
            };
            let (listings, _) = directory.list(first, usize::MAX);
            for listing in listings {
                let location = RecordLocation {
                    slot,
                    key: listing.key,
                };
                let holders = listing.holders.iter();
                listed.extend(
                    holders.map(|holder| (location, holder.node(), holder.incarnation.boot)),
                );
            }
        }
        held == listed
    }

    /// Kills a shard and waits for it to restart.
    async fn kill_shard(&self, at: usize, shard: usize) {
        let path = format!("node/cache/shard-{shard}");
        self.kill(at, &path).await;
    }

    async fn kill(&self, at: usize, path: &str) {
        let node = &self.members[at].node;
        let restarts = |tree: &[ultrakv_actors::ActorInfo]| {
            let actor = tree.iter().find(|actor| actor.path == path).unwrap();
            (actor.restarts, actor.status == ActorState::Running)
        };
        let before = restarts(&node.tree()).0;
        assert!(node.kill(path));
        let back = node.wait_for_tree(|tree| restarts(tree).0 > before && restarts(tree).1);
        tokio::time::timeout(TIMEOUT, back).await.unwrap();
    }
}

impl Member {
    async fn start(
        index: usize,
        options: BlockOptions,
        bytes_max: u64,
        net: &Arc<Net>,
        log: &Arc<Log>,
        map: &Arc<Map>,
    ) -> Self {
        let shards = 2;
        let reports = BlockReports::new(shards, Tier::Host, options.report_waiting_max);
        let reports = Arc::new(reports);
        let mut plan = NodePlan::host(
            Budget::of_bytes(bytes_max),
            PAGE,
            u32::try_from(shards).unwrap(),
        );
        plan.restarts.restarts_max = 10_000;
        plan.restarts.backoff_ms_max = 2;
        plan.watcher = Some(Arc::<BlockReports>::clone(&reports));
        let this = Node::start(plan).await.unwrap();
        let cache = this.cache();
        let tags = Arc::new(Tags::default());
        for secret in 1..=2 {
            let arena = cache.open_arena();
            tags.0.lock().insert(DomainTag([secret; 16]), arena);
        }
        let log_sink = Arc::new(LogSink {
            log: Arc::clone(log),
            held: watch::Sender::new(false),
        });
        let directory = Arc::clone(&log.directories[index]);
        let source = Arc::clone(&directory);
        let parts = BlockParts {
            me: node(index),
            cache: cache.clone(),
            clock: this.clock().clone(),
            reports,
            directory: Arc::new(move || Arc::clone(&source)),
            sink: Arc::<LogSink>::clone(&log_sink),
            layout: Arc::<Map>::clone(map),
            arenas: Arc::<Tags>::clone(&tags),
            callers: Arc::new(TestCaller {
                me: node(index),
                net: Arc::clone(net),
            }),
            copies: Arc::default(),
            throttle: Arc::default(),
            options,
        };
        let mover = parts.mover();
        let children = [parts.reporting(), mover.child()];
        let branch = ChildSpec::supervisor("cluster", "ClusterSupervisor", children);
        this.attach(branch).await.unwrap();
        net.services.lock().insert(node(index), parts.service());
        Self {
            router: parts.router(),
            node: this,
            cache,
            mover,
            tags,
            log_sink,
            directory,
            parts,
        }
    }

    fn domain(&self, secret: u8) -> Domain {
        let tag = DomainTag([secret; 16]);
        let effective = DomainSecret::from_bytes([secret; 32]).effective(0, b"");
        let arena = self.tags.arena(tag).unwrap_or(ArenaId(u32::MAX));
        Domain::new(effective, arena, tag)
    }
}

fn chain_of(secret: u8, seed: u32, blocks: u32) -> Vec<BlockAddress> {
    let inputs = KeyInputs {
        weights: [1; 32],
        adapter: [0; 32],
        rope: [2; 32],
        layout: LAYOUT,
        block_tokens: BLOCK_TOKENS,
    };
    let effective = DomainSecret::from_bytes([secret; 32]).effective(0, b"");
    let tokens = (0..blocks * BLOCK_TOKENS).map(|at| if at == 0 { seed } else { at });
    in_long_runs(KeySpace::new(&effective, &inputs).chain(&tokens.collect::<Vec<_>>()))
}

/// Gives a chain full-length runs, as it would have far from the root, so that a short chain is placed on one node.
fn in_long_runs(mut chain: Vec<BlockAddress>) -> Vec<BlockAddress> {
    for run in chain.chunks_mut(ultrakv_cache::PLACEMENT_RUN_BLOCKS) {
        let head = run[0].key;
        run.iter_mut().for_each(|address| address.run = head);
    }
    chain
}

fn chain(seed: u32, blocks: u32) -> Vec<BlockAddress> {
    chain_of(1, seed, blocks)
}

fn payload(address: &BlockAddress) -> Bytes {
    let bytes = address.key.as_bytes().iter().cycle();
    bytes.copied().take(PAYLOAD_BYTES).collect()
}

fn block(address: &BlockAddress, parent: Option<ultrakv_cache::BlockKey>) -> BlockPut {
    let payload = payload(address);
    BlockPut {
        address: *address,
        parent,
        depth: 0,
        header: BlockHeader::seal(LAYOUT, BLOCK_TOKENS, &address.key, &payload),
        payload,
        pin: Pin::None,
        ttl_ms: None,
    }
}

fn assert_intact(address: &BlockAddress, block: &LeasedBlock) {
    assert_eq!(block.payload, payload(address), "wrong bytes");
    assert!(block.header.verify(&address.key, &block.payload));
}

/// A chain whose first block's slot has this node as its first target.
fn chain_at(fixture: &Fixture, at: usize, from_seed: u32, blocks: u32) -> Vec<BlockAddress> {
    let is_there = |chain: &Vec<BlockAddress>| {
        let mut blocks = chain.iter();
        blocks.all(|address| fixture.map.targets(address.slot())[0] == node(at))
    };
    (from_seed..)
        .map(|seed| chain(seed, blocks))
        .find(is_there)
        .unwrap()
}

/// Named blocks whose slots have this node as their first target. A reader asks only their listed holders, and no other node.
fn named_at(fixture: &Fixture, at: usize, count: usize) -> Vec<BlockAddress> {
    let named = (0..).flat_map(|seed| chain(seed, 1));
    let there = named.filter(|address| fixture.map.targets(address.slot())[0] == node(at));
    there.take(count).collect()
}

fn options() -> BlockOptions {
    BlockOptions {
        move_tick_ms: 5,
        ..BlockOptions::default()
    }
}
