//! The GPU tier: one shard for each GPU, beside the host shards.
//!
//! ```text
//!   host shard ─ promotion on reuse ─► GPU shard ── device copy ──► an engine's pages
//!        ▲                                 │
//!        └── demotion, unless the host ◄───┘
//!            or the disk has the block
//! ```
//!
//! A shard's index is behind a lock, so that a host shard can remove a block from every tier in one step. Its actor runs the
//! promotions and demotions; reads do not pass through it.

mod actor;
mod index;
mod open;
mod report;
mod shard;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_cache::{ArenaId, BlockKey};
use ultrakv_gpu::{Gpu, Uuid};

pub(crate) use actor::{GpuActor, Promotion};
pub(crate) use index::GpuBlock;
pub use open::{GpuProblem, Gpus};
pub use report::{GpuReport, GpuShardReport};
pub(crate) use shard::GpuShard;

use crate::shard::Arenas;
use crate::{BlockLease, NodePlan};

/// Limit on the bytes of blocks that were copied from GPUs and that readers still hold. Further reads are misses.
const READ_BYTES_MAX: usize = 1 << 30;
/// Capacity of each of the two generations of the set of recently read blocks.
const RECENT_KEYS_MAX: usize = 1 << 16;

/// A read: the block's key, and the GPU whose engine read it. The GPU is included because ranks that replicate a page each read it once.
type Read = (BlockKey, Option<Uuid>);

/// The GPU shards of a node; there may be none.
#[derive(Debug)]
pub(crate) struct GpuTier {
    pub(crate) shards: Vec<Arc<GpuShard>>,
    /// The NUMA node of each part of an arena. Empty unless the GPUs are on several.
    pub(crate) numa_nodes: Vec<u16>,
    problems: Vec<GpuProblem>,
    read_bytes: Arc<Semaphore>,
    /// The blocks that were read lately, in two generations: the newer set and the older set.
    recent: Mutex<[BTreeSet<Read>; 2]>,
}

/// A payload copied from a GPU, which counts against [`READ_BYTES_MAX`] until its last reader is done.
struct Downloaded {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Downloaded {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl GpuTier {
    /// Creates a shard for each selected GPU. Their numbers in the directory follow those of the host shards and the disk.
    pub(crate) fn new(gpus: Gpus, plan: &NodePlan, arenas: &Arc<Arenas>) -> Self {
        let numa_nodes = gpus.numa_nodes();
        let shards = (plan.devices.len() + 1..)
            .zip(gpus.selected)
            .map(|(part, gpu)| Arc::new(GpuShard::new(gpu, part, plan, Arc::clone(arenas))));
        Self {
            shards: shards.collect(),
            numa_nodes,
            problems: gpus.problems,
            read_bytes: Arc::new(Semaphore::new(crate::buffer_limit::block_pool_bytes(
                READ_BYTES_MAX,
            ))),
            recent: Mutex::default(),
        }
    }

    /// Records a read, and returns whether the block was read before.
    pub(crate) fn is_reused(&self, read: Read) -> bool {
        let [young, old] = &mut *self.recent.lock();
        if young.len() == RECENT_KEYS_MAX {
            *old = std::mem::take(young);
        }
        !young.insert(read) || old.contains(&read)
    }

    pub(crate) fn named(&self, uuid: Uuid) -> Option<&Arc<GpuShard>> {
        let mut shards = self.shards.iter();
        shards.find(|shard| shard.info().uuid == uuid)
    }

    /// The part of an arena that is nearest to a GPU.
    pub(crate) fn nearest_part(&self, uuid: Uuid) -> Option<u8> {
        let node = self.named(uuid)?.gpu.numa_node?;
        u8::try_from(self.numa_nodes.binary_search(&node).ok()?).ok()
    }

    /// The GPUs that are open and not lost, each with its NUMA node.
    pub(crate) fn open(&self) -> impl Iterator<Item = (&Gpu, Option<u16>)> {
        let open = self
            .shards
            .iter()
            .filter_map(|shard| Some((shard.gpu.get()?, shard.gpu.numa_node)));
        open.filter(|(gpu, _)| gpu.loss().is_none())
    }

    /// An open GPU that can pin memory; with `part`, one that is nearest to that part of an arena.
    pub(crate) fn pinning(&self, part: Option<usize>) -> Option<&Gpu> {
        let wanted = part.and_then(|part| self.numa_nodes.get(part).copied());
        let found = self
            .open()
            .find(|(gpu, node)| gpu.is_pinned() && (wanted.is_none() || wanted == *node));
        found.map(|(gpu, _)| gpu)
    }

    pub(crate) fn numbered(&self, part: usize) -> Option<&Arc<GpuShard>> {
        self.shards.iter().find(|shard| shard.part == part)
    }

    /// A copy of the block, on any GPU.
    pub(crate) fn find(&self, key: &BlockKey) -> Option<GpuBlock> {
        // Readers ask for every block, so GPUs that store nothing must not cost a lock each.
        let mut storing = self.shards.iter().filter(|shard| shard.gpu.budget > 0);
        storing.find_map(|shard| shard.find(key))
    }

    /// Removes the block from every GPU, and cancels the promotions in progress.
    pub(crate) fn forget(&self, key: &BlockKey) {
        self.shards.iter().for_each(|shard| shard.forget(key));
    }

    /// Removes the blocks of a closed arena, and returns how many there were.
    pub(crate) fn purge(&self, arena: ArenaId) -> u64 {
        let purge = |shard: &Arc<GpuShard>| shard.remove_where(|block| block.domain.arena == arena);
        self.shards.iter().map(purge).sum()
    }

    /// A verified copy of the block in host memory.
    pub(crate) async fn read(&self, block: &GpuBlock) -> Option<BlockLease> {
        let shard = self.numbered(block.part)?;
        let length = u32::try_from(block.header.payload_bytes).ok()?;
        let permit = Arc::clone(&self.read_bytes).try_acquire_many_owned(length);
        let downloaded = Downloaded {
            _permit: permit.ok()?,
            bytes: shard.download(block).await?,
        };
        shard.count(|counts| counts.hits += 1);
        Some(BlockLease {
            header: block.header,
            extents: vec![Bytes::from_owner(downloaded)],
            ttl_ms: block.ttl_ms(shard.clock.now()),
        })
    }
}
