//! `ultrakv-fleet`: replays a trace on many nodes in one process, and prints one JSON object. Caches, disk tiers, placement, reports,
//! the directory and lookups are the product's. Function calls take the place of the network and of Raft.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Parser;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_actors::{
    BlockPut, BlockWatcher, BootId, Deadline, Disk, Domain, DomainTag, Gpus, Node, NodePlan, Stored,
};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{
    ArenaId, BlockAddress, BlockHeader, BlockKey, Budget, Codec, DomainSecret, Namespace, Pin,
};
use ultrakv_cluster::NodeId;
use ultrakv_cluster::block::{
    BlockArenas, BlockLayout, BlockOptions, BlockParts, BlockReports, BlockService, Blocks, Branch,
    Lookup, NodeAvailability, Placement, RecordSink, SinkError,
};
use ultrakv_cluster::directory::{Applied, Directory, decode};
use ultrakv_cluster::peer::{Caller, MessageStream, PeerError, PeerMessage};
use ultrakv_cluster::wire::Kind;

/// A trace's block of 512 tokens stands for this many of an engine's.
const BLOCKS_PER_ID: u32 = 32;
const TAG: DomainTag = DomainTag([1; 16]);
/// With its row of 176 bytes, it takes a page on disk too. Placement assumes that, as it holds for real blocks.
const PAYLOAD: [u8; 848] = [7; 848];
const PAGE_BYTES: u32 = 1_024;
/// A shard takes at most one block for this much of its budget.
const MEMORY_BYTES_PER_BLOCK: u64 = 4_096;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser)]
struct Arguments {
    /// A trace in JSON lines, with `hash_ids`.
    trace: PathBuf,
    #[arg(long, default_value_t = 128)]
    nodes: u16,
    /// The share of the trace's distinct blocks that the nodes hold together, in percent. A quarter of it is memory.
    #[arg(long, default_value_t = 30)]
    percent: u64,
    /// Lists every block, as a baseline for what the sparse directory saves and costs.
    #[arg(long)]
    list_all: bool,
}

/// Gives every block a record: the trait's defaults treat a block inside a chain as any other.
#[derive(Debug)]
struct ListAll(Arc<BlockReports>);

impl BlockWatcher for ListAll {
    fn began(&self, shard: usize, incarnation: BootId) {
        self.0.began(shard, incarnation);
    }

    fn appeared(&self, shard: usize, key: &BlockKey, run: &BlockKey, codec: Codec) {
        self.0.appeared(shard, key, run, codec);
    }

    fn vanished(&self, shard: usize, key: &BlockKey, slot: u16) {
        self.0.vanished(shard, key, slot);
    }

    fn listed(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec) {
        self.0.listed(shard, key, slot, codec);
    }
}

/// What the nodes share.
#[derive(Debug)]
struct Fleet {
    nodes: u16,
    services: OnceLock<Vec<BlockService>>,
    directory: Arc<Directory>,
    applied: watch::Sender<u64>,
    records: AtomicU64,
    /// The nodes that were probed for blocks, and the number of all probes.
    probed: Mutex<BTreeSet<NodeId>>,
    probes: Vec<AtomicU64>,
}

fn node_id(number: u16) -> NodeId {
    NodeId::from_u128(u128::from(number) + 1)
}

fn index(node: NodeId) -> usize {
    usize::try_from(node.to_u128() - 1).unwrap_or(0)
}

impl BlockLayout for Fleet {
    fn targets(&self, slot: u16) -> Vec<NodeId> {
        let target = |offset| node_id((slot + offset) % self.nodes);
        (0..self.nodes.min(3)).map(target).collect()
    }

    fn standing(&self, _node: NodeId) -> NodeAvailability {
        NodeAvailability::Up
    }

    fn changes(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}

impl RecordSink for Fleet {
    fn propose(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        let applied = decode(&batch).map(|sections| self.directory.apply(&sections));
        let records = applied.as_ref().map_or(0, |it| it.added + it.removed);
        self.records.fetch_add(records, Ordering::Relaxed);
        self.applied.send_modify(|batches| *batches += 1);
        let applied = applied.map_err(|error| SinkError {
            reason: error.to_string(),
        });
        Box::pin(std::future::ready(applied))
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }
}

/// One node's view of the fleet.
#[derive(Debug)]
struct Link {
    me: NodeId,
    arena: ArenaId,
    fleet: Arc<Fleet>,
}

impl BlockArenas for Link {
    fn arena(&self, _tag: DomainTag) -> Option<ArenaId> {
        Some(self.arena)
    }

    fn tag(&self, _arena: ArenaId) -> Option<DomainTag> {
        Some(TAG)
    }
}

impl Caller for Link {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        Box::pin(async move {
            let fleet = &self.fleet;
            if let (Kind::BlockAsk, Some(probes)) = (request.kind, fleet.probes.get(index(peer))) {
                fleet.probed.lock().insert(peer);
                probes.fetch_add(1, Ordering::Relaxed);
            }
            let service = fleet.services.get().and_then(|all| all.get(index(peer)));
            let service = service.ok_or(PeerError::Busy { peer })?;
            let response = service.serve(self.me, request).await;
            response.map_err(|refused| PeerError::Refused { peer, refused })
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
        Box::pin(std::future::ready(Err(PeerError::Busy { peer })))
    }
}

struct Member {
    _node: Node,
    parts: BlockParts,
    router: Blocks,
    domain: Domain,
}

impl Member {
    async fn start(
        me: NodeId,
        blocks: u64,
        lists_all: bool,
        folder: &Path,
        fleet: &Arc<Fleet>,
    ) -> Result<Self> {
        let memory_bytes = blocks / 4 * MEMORY_BYTES_PER_BLOCK;
        let mut plan = NodePlan::host(Budget::of_bytes(memory_bytes), PAGE_BYTES, 1);
        let reports = ultrakv_cluster::block_reports(1, 0);
        plan.watcher = if lists_all {
            Some(Arc::new(ListAll(Arc::clone(&reports))))
        } else {
            Some(Arc::<BlockReports>::clone(&reports))
        };
        let (folder, disk_bytes) = (
            folder.join(me.to_string()),
            blocks / 4 * 3 * u64::from(PAGE_BYTES),
        );
        let disk = Disk::open(
            &folder,
            &ultrakv_config::PersistenceSettings {
                bytes_max: Some(disk_bytes),
                ..Default::default()
            },
            memory_bytes,
            plan.clock.clone(),
        )?;
        let node = Node::start_in(plan, Some(disk.clone()), Gpus::default(), None).await?;
        let arena = node.cache().open_arena();
        disk.set_domains([(arena, TAG)].into());
        ensure!(
            disk.load(Some(Vec::new())).await,
            "a disk tier did not load"
        );
        let (directory, fleet) = (Arc::clone(&fleet.directory), Arc::clone(fleet));
        let link = Arc::new(Link { me, arena, fleet });
        let parts = BlockParts {
            me,
            cache: node.cache(),
            clock: node.clock().clone(),
            reports,
            directory: Arc::new(move || Arc::clone(&directory)),
            sink: Arc::<Fleet>::clone(&link.fleet),
            layout: Arc::<Fleet>::clone(&link.fleet),
            arenas: Arc::<Link>::clone(&link),
            callers: link,
            copies: Arc::default(),
            throttle: Arc::default(),
            options: BlockOptions::default(),
        };
        node.attach(parts.reporting()).await?;
        Ok(Self {
            _node: node,
            router: parts.router(),
            domain: Domain::new(
                DomainSecret::from_bytes([1; 32]).effective(0, b""),
                arena,
                TAG,
            ),
            parts,
        })
    }

    fn deadline(&self) -> Deadline {
        self.parts.clock.deadline(TIMEOUT)
    }

    /// Loads blocks as a client that connects to their holder does, and returns how many came before the first miss.
    async fn load(&self, blocks: &[BlockAddress]) -> Result<usize> {
        let (cache, mut loaded) = (&self.parts.cache, 0);
        cache.touch(&self.domain, blocks, self.deadline()).await?;
        for window in blocks.chunks(64) {
            let leases = cache.lend(&self.domain, window, false, self.deadline());
            let count = leases.await?.iter().take_while(|it| it.is_some()).count();
            loaded += count;
            if count < window.len() {
                break;
            }
        }
        Ok(loaded)
    }

    /// Stores a chain from depth `first` on, and returns how many blocks were new.
    async fn store(&self, chain: &[BlockAddress], first: usize) -> Result<usize> {
        let parents = std::iter::once(None).chain(chain.iter().map(|it| Some(it.key)));
        let puts = (0..).zip(chain).zip(parents).skip(first);
        let puts = puts.map(|((depth, address), parent)| BlockPut {
            address: *address,
            parent,
            depth,
            header: BlockHeader::seal(
                ultrakv_cache::BlockLayout::OPAQUE,
                16,
                &address.key,
                &PAYLOAD,
            ),
            payload: Bytes::from_static(&PAYLOAD),
            pin: Pin::None,
            ttl_ms: None,
        });
        let (puts, deadline): (Vec<BlockPut>, _) = (puts.collect(), self.deadline());
        let is_new = |stored: &&Stored| matches!(stored, Stored::Copies(_));
        let mut rest = puts.as_slice();
        let mut count = 0;
        while let Some(put) = rest.first() {
            let branch = Branch {
                chain,
                first: chain.len() - rest.len(),
                block_bytes: put.header.payload_bytes,
                affinity: Affinity::Node,
                is_attachment: false,
            };
            let writer = self
                .router
                .write(&self.domain, Placement::Branch(branch), deadline);
            let mut writer = writer.await?;
            let part;
            (part, rest) = rest.split_at(rest.len().min(writer.room()));
            for run in part.chunks(BlockOptions::default().frame_blocks_max) {
                count += writer
                    .put(run, deadline)
                    .await?
                    .iter()
                    .filter(is_new)
                    .count();
            }
            writer.publish(0, deadline).await;
        }
        Ok(count)
    }
}

fn read_trace(path: &Path) -> Result<Vec<Vec<u32>>> {
    let mut requests = Vec::new();
    for line in std::fs::read_to_string(path)?.lines() {
        if let Some(ids) = serde_json::from_str::<serde_json::Value>(line)?.get("hash_ids") {
            requests.push(serde_json::from_value(ids.clone())?);
        }
    }
    Ok(requests)
}

/// Looks each request up at the node of an engine in turn, loads its hit from the holders, and stores the rest on the chosen node.
async fn replay(
    requests: &[Vec<u32>],
    members: &[Member],
    fleet: &Fleet,
) -> Result<serde_json::Value> {
    let namespace = Namespace::new(
        &DomainSecret::from_bytes([1; 32]).effective(0, b""),
        "model",
        &[],
    );
    let member = |node| members.get(index(node)).context("an unknown node");
    let (mut blocks, mut hits, mut stored, mut probed) = (0, 0, 0, 0);
    for (ids, engine) in requests.iter().zip(members.iter().cycle()) {
        let names = ids.iter().map(|id| id.to_le_bytes()).collect::<Vec<_>>();
        let names = names
            .iter()
            .flat_map(|name| (0..BLOCKS_PER_ID).map(|_| name.as_slice()));
        let chain = namespace.chain(names);
        fleet.probed.lock().clear();
        let router = &engine.router;
        let lookup = Lookup::Prefix {
            chain: &chain,
            start: 0,
            place_for: Some(Affinity::Machine),
        };
        let found = router
            .locate(&engine.domain, lookup, engine.deadline())
            .await?;
        probed += fleet.probed.lock().len();
        let mut loaded = 0;
        for holders in Vec::from_iter(found.leading()).chunk_by(PartialEq::eq) {
            let holder = member(*holders.first().context("no holder")?)?;
            let part = chain
                .get(loaded..loaded + holders.len())
                .unwrap_or_default();
            let count = holder.load(part).await?;
            loaded += count;
            if count < part.len() {
                break;
            }
        }
        if let Some(target) = found.target {
            stored += member(target)?.store(&chain, found.holders.len()).await?;
        }
        (blocks, hits) = (blocks + chain.len(), hits + loaded);
    }
    let probes = || fleet.probes.iter().map(|it| it.load(Ordering::Relaxed));
    Ok(serde_json::json!({
        "requests": requests.len(), "blocks": blocks, "hits": hits, "stored": stored, "probed": probed,
        "probes": probes().sum::<u64>(), "probes_of_busiest": probes().max(),
        "records": fleet.records.load(Ordering::Relaxed), "directory": fleet.directory.stats(),
    }))
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let (requests, nodes) = (read_trace(&arguments.trace)?, arguments.nodes);
    let distinct = u64::try_from(requests.iter().flatten().collect::<BTreeSet<_>>().len())?;
    let blocks = distinct * u64::from(BLOCKS_PER_ID) * arguments.percent / 100 / u64::from(nodes);
    let fleet = Arc::new(Fleet {
        nodes,
        services: OnceLock::new(),
        directory: Directory::new(u64::MAX),
        applied: watch::Sender::new(0),
        records: AtomicU64::new(0),
        probed: Mutex::default(),
        probes: (0..nodes).map(|_| AtomicU64::new(0)).collect(),
    });
    let (folder, mut members) = (tempfile::tempdir()?, Vec::new());
    for number in 0..nodes {
        let member = Member::start(
            node_id(number),
            blocks,
            arguments.list_all,
            folder.path(),
            &fleet,
        )
        .await?;
        members.push(member);
    }
    let services = members.iter().map(|member| member.parts.service());
    fleet.services.get_or_init(|| services.collect());
    let mut stats = replay(&requests, &members, &fleet).await?;
    if let Some(stats) = stats.as_object_mut() {
        stats.insert("capacity".to_owned(), (blocks * u64::from(nodes)).into());
    }
    println!("{stats}");
    Ok(())
}
