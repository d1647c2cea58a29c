//! The interfaces that the block code needs from the rest of the cluster: slot placement, the arenas of domains, and committing
//! directory records.

use std::fmt;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;
use ultrakv_actors::{BootId, Capacity, Deadline, DomainTag};
use ultrakv_cache::{ArenaId, BlockAddress};
use ultrakv_cluster_protocol::directory::{Applied, Directory};
use ultrakv_cluster_protocol::metadata::StoreKind;
use ultrakv_wire::NodeId;

/// A node's availability for block requests, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeAvailability {
    /// The node is responding.
    Up,
    /// The node is about to leave: it is used for reads, but not for writes.
    Draining,
    /// The node has started but is not ready: it is used for reads, but not for writes.
    Starting,
    /// The node currently seems unreachable. Lookups do not count its blocks, and reads try it last, if another node has them too.
    Doubted,
    /// The node is declared down, or is not a member. Its blocks count as lost until it reports them again.
    Down,
}

/// The other members that may have blocks.
#[derive(Clone, Debug, Default)]
pub struct OtherStores {
    /// The running members with a disk tier or a memory folder.
    pub with_files: Vec<NodeId>,
    /// The other running members.
    pub without_files: Vec<NodeId>,
    /// The members that are not running.
    pub stopped: Vec<NodeId>,
    /// Whether one of those has a disk tier or a memory folder.
    pub stopped_have_files: bool,
}

/// The target nodes of slots, and the availability of nodes.
pub trait BlockLayout: fmt::Debug + Send + Sync + 'static {
    /// Returns a slot's target nodes, the intended owner first. Temporarily unavailable nodes keep their position.
    fn targets(&self, slot: u16) -> Vec<NodeId>;

    /// Returns the availability of a node, which may be this one.
    fn standing(&self, node: NodeId) -> NodeAvailability;

    /// The incarnations of a node's shards. They change when it may have lost its blocks.
    fn shard_boots(&self, _node: NodeId) -> Vec<BootId> {
        Vec::new()
    }

    /// The zone of a node, if it has one.
    fn zone(&self, _node: NodeId) -> Option<String> {
        None
    }

    /// Whether this node can never have peers.
    fn is_standalone(&self) -> bool {
        false
    }

    /// Whether the cluster knows that this node's main folder fails or lags.
    fn is_sick(&self) -> bool {
        false
    }

    /// The position up to which all running members have applied the log of deletions.
    fn deletions_settled(&self) -> u64 {
        0
    }

    /// Whether this node has yet to apply deletions that it missed while it was down. It gives no block to another node meanwhile.
    fn is_catching_up(&self) -> bool {
        false
    }

    /// The other members that a deletion must reach.
    fn other_stores(&self) -> OtherStores {
        OtherStores::default()
    }

    /// Whether the cluster has a leader, which could log a deletion.
    fn has_leader(&self) -> bool {
        false
    }

    /// Whether all members count their disks in their turnover. One that did so alone would get most of the new blocks.
    fn counts_disks(&self) -> bool {
        true
    }

    /// Has the cluster log a deletion that stores of these members have yet to get, and returns whether it did.
    fn log_deletion<'a>(
        &'a self,
        _domain: DomainTag,
        _addresses: &'a [BlockAddress],
        _missed_by: &'a [NodeId],
        _store: StoreKind,
        _deadline: Deadline,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }

    /// Returns a receiver that is notified whenever targets or node availability change.
    fn changes(&self) -> watch::Receiver<u64>;
}

impl dyn BlockLayout {
    /// The part of this node's capacity that its turnover counts.
    pub(super) fn counted(&self, mut capacity: Capacity) -> Capacity {
        if !self.counts_disks() {
            capacity.disk_bytes = 0;
        }
        capacity
    }

    fn is_at_least(&self, node: NodeId, worst: NodeAvailability) -> bool {
        self.standing(node) <= worst
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.is_at_least(node, NodeAvailability::Up)
    }

    /// Whether the node has finished starting, and responds.
    pub(super) fn serves(&self, node: NodeId) -> bool {
        self.is_at_least(node, NodeAvailability::Draining)
    }

    /// Whether a request to the node can be expected to get a response.
    pub(super) fn responds(&self, node: NodeId) -> bool {
        self.is_at_least(node, NodeAvailability::Starting)
    }

    pub(super) fn is_down(&self, node: NodeId) -> bool {
        !self.is_at_least(node, NodeAvailability::Doubted)
    }
}

/// Maps domains to this node's arenas and back.
pub trait BlockArenas: fmt::Debug + Send + Sync + 'static {
    /// Returns the arena of a domain's generation; `None` if this node does not have that generation yet, or any more.
    fn arena(&self, tag: DomainTag) -> Option<ArenaId>;

    /// Returns the domain generation that an arena holds; `None` if it was purged.
    fn tag(&self, arena: ArenaId) -> Option<DomainTag>;
}

/// A batch of directory records was not committed, or its outcome is unknown. Resending it is safe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a directory batch is not known to be committed: {reason}")]
pub struct SinkError {
    /// Why the batch of directory records was not confirmed as committed.
    pub reason: String,
}

/// Commits batches of directory records.
pub trait RecordSink: fmt::Debug + Send + Sync + 'static {
    /// Commits a batch, and returns the result of applying it.
    fn propose(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>>;

    /// As [`Self::propose`], for a batch that may wait for those of other nodes.
    fn propose_batched(&self, batch: Vec<u8>) -> BoxFuture<'static, Result<Applied, SinkError>> {
        self.propose(batch)
    }

    /// Returns a receiver that is notified after batches are applied to this node's directory.
    fn applied(&self) -> watch::Receiver<u64>;
}

/// Returns this node's current directory, which is replaced when a snapshot is installed.
pub type DirectorySource = Arc<dyn Fn() -> Arc<Directory> + Send + Sync>;
