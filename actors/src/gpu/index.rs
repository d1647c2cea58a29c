//! The blocks of one GPU, by key and in order of use. Every change is reported to the watcher.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey, Listed, Pin};
use ultrakv_gpu::{Buffer, PAGE_BYTES};

use crate::clock::Now;
use crate::{BlockWatcher, BootId, Domain};

/// The most blocks on one GPU. Their records are in host memory, outside every budget.
const BLOCKS_MAX: usize = 65_536;

/// A block in a GPU's memory. A clone keeps its pages allocated.
#[derive(Clone, Debug)]
pub(crate) struct GpuBlock {
    /// The number of the GPU shard that holds the block, as in the cluster's directory.
    pub(crate) part: usize,
    pub(crate) address: BlockAddress,
    pub(crate) parent: Option<BlockKey>,
    pub(crate) depth: u16,
    pub(crate) domain: Domain,
    pub(crate) header: BlockHeader,
    pub(crate) expires: Option<Now>,
    pub(crate) buffer: Buffer,
}

impl GpuBlock {
    pub(crate) fn ttl_ms(&self, now: Now) -> Option<u64> {
        self.expires.map(|expires| expires.since_ms(now))
    }

    pub(super) fn is_expired(&self, now: Now) -> bool {
        self.ttl_ms(now) == Some(0)
    }

    pub(crate) fn listed(&self, now: Now) -> Listed {
        Listed {
            key: self.address.key,
            slot: self.address.slot(),
            run: Some(self.address.run),
            parent: self.parent,
            depth: self.depth,
            arena: self.domain.arena,
            pin: Pin::None,
            ttl_ms: self.ttl_ms(now),
            payload_bytes: self.header.payload_bytes,
            codec: self.header.codec,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The GPU's blocks, each with its position in the recency map `order`.
    blocks: BTreeMap<BlockKey, (u64, GpuBlock)>,
    /// The keys of the GPU's blocks by last use; the least recently used block comes first.
    order: BTreeMap<u64, BlockKey>,
    uses: u64,
    /// The bytes of all blocks on the GPU, rounded up to whole pages.
    pub(super) bytes: u64,
    /// A counter that changes with every deletion. A promotion that began under another value may carry a deleted block.
    pub(super) epoch: u64,
    /// The incarnation of the GPU shard's actor; `None` before its first start.
    pub(super) incarnation: Option<BootId>,
    pub(super) watcher: Option<Arc<dyn BlockWatcher>>,
}

impl Index {
    pub(super) fn new(watcher: Option<Arc<dyn BlockWatcher>>) -> Self {
        Self {
            watcher,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(super) fn get(&self, key: &BlockKey) -> Option<&GpuBlock> {
        self.blocks.get(key).map(|(_, block)| block)
    }

    pub(super) fn touch(&mut self, key: &BlockKey) {
        if let Some((used, _)) = self.blocks.get_mut(key) {
            self.order.remove(used);
            self.uses += 1;
            *used = self.uses;
            self.order.insert(self.uses, *key);
        }
    }

    pub(super) fn insert(&mut self, block: GpuBlock) {
        let BlockAddress { key, run } = block.address;
        self.remove(&key);
        if let Some(watcher) = &self.watcher {
            watcher.continued(block.part, &key, &run, block.header.codec);
        }
        self.uses += 1;
        self.bytes += paged(block.header.payload_bytes);
        self.order.insert(self.uses, key);
        self.blocks.insert(key, (self.uses, block));
    }

    pub(super) fn remove(&mut self, key: &BlockKey) {
        let Some((used, block)) = self.blocks.remove(key) else {
            return;
        };
        self.order.remove(&used);
        self.bytes -= paged(block.header.payload_bytes);
        if let Some(watcher) = &self.watcher {
            watcher.vanished(block.part, key, block.address.slot());
        }
    }

    /// Removes the matching blocks, and returns how many there were.
    pub(super) fn remove_where(&mut self, should_remove: impl Fn(&GpuBlock) -> bool) -> u64 {
        let matching = self
            .blocks
            .iter()
            .filter(|(_, (_, block))| should_remove(block));
        let keys: Vec<BlockKey> = matching.map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| self.remove(key));
        to_u64(keys.len())
    }

    /// Returns the least recently used block to evict, or `None` if a new block of `bytes` already fits in `budget`.
    pub(super) fn victim(&self, bytes: u64, budget: u64) -> Option<&GpuBlock> {
        let fits = self.bytes + paged(bytes) <= budget && self.blocks.len() < BLOCKS_MAX;
        let (_, key) = self.order.first_key_value().filter(|_| !fits)?;
        self.get(key)
    }

    /// Lists about `blocks_max` blocks in order of their keys, and the next cursor. A cursor is the first four bytes of a key, so it stays
    /// valid whatever changes.
    pub(super) fn page(&self, from: u32, blocks_max: u32) -> (Vec<GpuBlock>, Option<u32>) {
        let mut first = [0; 32];
        first[..4].copy_from_slice(&from.to_be_bytes());
        let limit = to_usize(blocks_max);
        let mut page = Vec::new();
        let mut last = from;
        for (key, (_, block)) in self.blocks.range(BlockKey::from_bytes(first)..) {
            let [a, b, c, d, ..] = *key.as_bytes();
            let cursor = u32::from_be_bytes([a, b, c, d]);
            if page.len() >= limit && cursor != last {
                return (page, Some(cursor));
            }
            page.push(block.clone());
            last = cursor;
        }
        (page, None)
    }
}

const fn paged(bytes: u64) -> u64 {
    bytes.next_multiple_of(PAGE_BYTES)
}
