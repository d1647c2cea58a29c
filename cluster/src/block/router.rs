//! The interface to the cluster's blocks, and the state that its five operations share.
//!
//! Each looks in the local cache, then in the directory, then at the holders that the directory names. None returns unverified
//! bytes, or waits beyond the caller's deadline.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use ultrakv_actors::buffer_limit::pool_bytes;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{CacheHandle, ChildSpec};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::directory::{BlockHolder, RecordLocation};
use ultrakv_cluster_transport::peer::Callers;
use ultrakv_wire::NodeId;

use super::deleted::CopyGate;
use super::environment::{BlockArenas, BlockLayout, DirectorySource, RecordSink};
use super::feed::BlockReports;
use super::fetch::{CODECS, Fetcher, FetcherParts, TRIES_MAX, WantedBlock};
use super::holders::Search;
use super::local::LocalWriter;
use super::mover::{BlockMover, MoverParts};
use super::options::BlockOptions;
use super::peer_limits::PeerLimits;
use super::prefetch::RouterSink;
use super::recent::{RecentWrites, SeenOnce};
use super::reporting::DirectoryReporting;
use super::send::Sender;
use super::serve::BlockService;
use super::slow::SlowPeers;
use super::traffic::TrafficCounters;
use crate::throttle::Throttle;

/// The limit on concurrent tasks that store local copies of blocks fetched a second time.
const COPIERS_MAX: usize = 4;
/// The limit on concurrent tasks that report a transfer's use to other nodes.
const USE_REPORTS_MAX: usize = 256;
/// The limit on copies that continue after their write was acknowledged.
const LATER_COPIES_BYTES_MAX: usize = 256 << 20;

/// The dependencies of the distributed block cache.
#[derive(Clone)]
pub struct BlockParts {
    /// This node's id.
    pub me: NodeId,
    /// The node's cache.
    pub cache: CacheHandle,
    /// The node's clock.
    pub clock: Clock,
    /// The pending block changes of the node's shards. This must be the watcher in the node's plan.
    pub reports: Arc<BlockReports>,
    /// The node's directory.
    pub directory: DirectorySource,
    /// The sink that commits batches of directory records.
    pub sink: Arc<dyn RecordSink>,
    /// The source of the slots' target nodes and of the nodes' availability.
    pub layout: Arc<dyn BlockLayout>,
    /// The mapping between domains and arenas.
    pub arenas: Arc<dyn BlockArenas>,
    /// Keeps copies from bringing deleted blocks back.
    pub copies: Arc<CopyGate>,
    /// The transport that sends requests to other nodes.
    pub callers: Callers,
    /// The rate limit that jobs set on transfers.
    pub throttle: Arc<Throttle>,
    /// The settings of the distributed block cache.
    pub options: BlockOptions,
}

impl BlockParts {
    /// Creates the service that handles other nodes' requests.
    #[must_use]
    pub fn service(&self) -> BlockService {
        BlockService::new(self)
    }

    /// Creates the router that this node's client APIs use.
    #[must_use]
    pub fn router(&self) -> Blocks {
        // Leave a quarter of the peer's limit unused: half of it for requests whose response is no longer needed, and the rest for
        // probes, the mover and recently cancelled requests.
        let peer_max = self.options.peer_requests_max;
        let peer_limits = Arc::new(PeerLimits::new(peer_max * 3 / 4, peer_max / 8));
        let fetcher = FetcherParts {
            me: self.me,
            callers: Arc::clone(&self.callers),
            clock: self.clock.clone(),
            layout: Arc::clone(&self.layout),
            reports: Arc::clone(&self.reports),
            options: self.options,
            peer_limits: Arc::clone(&peer_limits),
        };
        let inner = Arc::new(Inner {
            parts: self.clone(),
            fetcher: Arc::new(Fetcher::new(fetcher)),
            local: LocalWriter::new(self),
            sender: Sender::new(self, peer_limits),
            later_copies: Arc::new(Semaphore::new(pool_bytes(LATER_COPIES_BYTES_MAX) >> 10)),
            slow: Mutex::default(),
            seen: Mutex::default(),
            searches: Mutex::default(),
            use_reports: Arc::new(Semaphore::new(USE_REPORTS_MAX)),
            copiers: Arc::new(Semaphore::new(COPIERS_MAX)),
            traffic: TrafficCounters::default(),
        });
        Blocks { inner }
    }

    /// Connects the node's prefetch actor to other nodes through `router`. Call it once per node.
    pub(crate) fn prefetch_through(&self, router: &Blocks) {
        let sink = RouterSink(Arc::downgrade(&router.inner));
        self.cache.prefetch().connect(Arc::new(sink));
    }

    /// Creates the block mover, which copies blocks to other nodes for repair, moves and drains.
    #[must_use]
    pub(crate) fn mover(&self) -> BlockMover {
        BlockMover::new(MoverParts {
            me: self.me,
            cache: self.cache.clone(),
            clock: self.clock.clone(),
            directory: Arc::clone(&self.directory),
            reports: Arc::clone(&self.reports),
            layout: Arc::clone(&self.layout),
            arenas: Arc::clone(&self.arenas),
            local: LocalWriter::new(self),
            sender: Sender::new(self, Arc::new(PeerLimits::new(1, 0))),
            throttle: Arc::clone(&self.throttle),
            options: self.options,
        })
    }

    /// Returns the actor that reports the shards' changes to the directory, as a supervisor child.
    #[must_use]
    pub fn reporting(&self) -> ChildSpec {
        let reporting = DirectoryReporting {
            reports: Arc::clone(&self.reports),
            sink: Arc::clone(&self.sink),
            cache: self.cache.clone(),
            clock: self.clock.clone(),
            node: self.me,
            options: self.options,
        };
        reporting.child()
    }
}

impl fmt::Debug for BlockParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockParts")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

/// The blocks of the whole cluster: [`Self::locate`], [`Self::read`], [`Self::write`], [`Self::hint`] and [`Self::remove`]. Clones share
/// the same state.
#[derive(Clone)]
pub struct Blocks {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) parts: BlockParts,
    pub(super) local: LocalWriter,
    pub(super) sender: Sender,
    /// Permits, in KiB, for copies that continue after their write was acknowledged.
    pub(super) later_copies: Arc<Semaphore>,
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) slow: Mutex<SlowPeers>,
    pub(super) seen: Mutex<SeenOnce>,
    /// Recent searches of the directory, by the last block of their chain.
    pub(super) searches: Mutex<RecentWrites<Search>>,
    pub(super) use_reports: Arc<Semaphore>,
    pub(super) copiers: Arc<Semaphore>,
    pub(super) traffic: TrafficCounters,
}

impl Blocks {
    /// The block reads and writes of this node's clients.
    #[must_use]
    pub fn traffic(&self) -> &TrafficCounters {
        &self.inner.traffic
    }
}

/// How the blocks of a request are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// The blocks are unrelated to each other.
    Loose,
    /// The blocks are a whole chain, from its root.
    Chain,
    /// The blocks are of one chain, and skip some of it.
    Gapped,
}

impl Inner {
    /// Whether this is a standalone node.
    pub(super) fn is_alone(&self) -> bool {
        self.parts.layout.is_standalone()
    }

    pub(super) fn is_writable(&self, node: NodeId) -> bool {
        self.parts.layout.is_up(node)
    }

    /// The nodes that should get a new block of a slot: its first targets that can be written to.
    pub(super) fn targets(&self, slot: u16) -> Vec<NodeId> {
        let mut targets = self.parts.layout.targets(slot);
        targets.retain(|node| self.is_writable(*node));
        targets.truncate(self.parts.options.copies.max(1));
        targets
    }

    pub(super) fn is_available(&self, node: NodeId) -> bool {
        node == self.parts.me || self.parts.layout.responds(node)
    }

    pub(super) fn is_slow(&self, node: NodeId) -> bool {
        self.slow.lock().contains(node, self.parts.clock.now())
    }

    /// Returns the other nodes that hold a block, according to the directory.
    pub(super) fn other_holders(&self, address: &BlockAddress) -> Vec<BlockHolder> {
        let directory = (self.parts.directory)();
        let mut holders = directory.holders(RecordLocation::of(address));
        holders.retain(|holder| {
            holder.node() != self.parts.me && CODECS.contains(&holder.form.codec())
        });
        holders
    }

    /// The nodes that may hold blocks that a request names without their whole chain: the holders of one that is listed, or else
    /// any, as far as a fetch tries them. Named blocks need none, since each is listed.
    pub(super) fn likely_holders(&self, addresses: &[BlockAddress]) -> Vec<NodeId> {
        if self.is_alone() || !has_runs(addresses) {
            return Vec::new();
        }
        let mut nodes = self.sampled_holders(addresses);
        nodes.extend((self.parts.directory)().nodes());
        nodes
    }

    /// Describes a block to fetch. `likely` are tried after its listed holders, and after the node on which it was seen last.
    pub(super) fn want(
        &self,
        address: &BlockAddress,
        likely: impl IntoIterator<Item = NodeId>,
    ) -> WantedBlock {
        let seen_on = self.sender.recent_writes(&address.key);
        let likely = seen_on.into_iter().chain(likely);
        let likely = likely.filter(|node| *node != self.parts.me && self.is_available(*node));
        WantedBlock {
            address: *address,
            holders: self.other_holders(address),
            likely: likely.take(TRIES_MAX).collect(),
            is_counted: false,
        }
    }
}

/// Whether these blocks are of a chain with runs, and so not named ones.
pub(super) fn has_runs(addresses: &[BlockAddress]) -> bool {
    addresses.iter().any(|address| address.run != address.key)
}

impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocks")
            .field("me", &self.inner.parts.me)
            .finish_non_exhaustive()
    }
}
