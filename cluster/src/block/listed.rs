//! Which of this node's blocks the directory lists.
//!
//! A chain stays whole on one node, so a lookup needs only one record near the chain's end, and then asks the holder. These blocks
//! have a record:
//!
//! - roots, and blocks that were stored by name, whose readers give no chain;
//! - the first block of a branch, which its writer marks;
//! - checkpoints, chosen by their keys, which bound the distance to a record;
//! - copies of listed blocks, on other nodes or in other tiers.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::directory::DirectoryKey;

/// The mean distance between checkpoints, in blocks.
const CHECKPOINT_BLOCKS: u128 = 512;
/// Stands in the place of a shard for a block that is about to be stored.
const MARKED: usize = usize::MAX;

/// The listed blocks of one node.
#[derive(Debug, Default)]
pub(super) struct ListedBlocks {
    /// Each listed block with each shard that holds it.
    blocks: Mutex<BTreeSet<(DirectoryKey, usize)>>,
}

impl ListedBlocks {
    /// Whether a shard holds the block and has listed it.
    pub(super) fn contains(&self, key: &BlockKey) -> bool {
        let key = DirectoryKey::of(key);
        let blocks = self.blocks.lock();
        blocks.range((key, 0)..(key, MARKED)).next().is_some()
    }

    /// Whether a block that needs no record of its own gets one anyway.
    pub(super) fn is_wanted(&self, key: &BlockKey) -> bool {
        let key = DirectoryKey::of(key);
        let is_checkpoint = key.to_u128().is_multiple_of(CHECKPOINT_BLOCKS);
        let blocks = self.blocks.lock();
        is_checkpoint || blocks.range((key, 0)..=(key, MARKED)).next().is_some()
    }

    pub(super) fn insert(&self, shard: usize, key: DirectoryKey) {
        self.blocks.lock().insert((key, shard));
    }

    /// Returns whether the shard had listed the block.
    pub(super) fn remove(&self, shard: usize, key: DirectoryKey) -> bool {
        self.blocks.lock().remove(&(key, shard))
    }

    pub(super) fn clear(&self, shard: usize) {
        self.blocks.lock().retain(|(_, holder)| *holder != shard);
    }

    /// Has a block listed if it is stored before the mark is dropped.
    pub(super) fn mark(&self, key: &BlockKey) -> Mark<'_> {
        let key = DirectoryKey::of(key);
        self.insert(MARKED, key);
        Mark { listed: self, key }
    }
}

/// See [`ListedBlocks::mark`].
pub(super) struct Mark<'a> {
    listed: &'a ListedBlocks,
    key: DirectoryKey,
}

impl Drop for Mark<'_> {
    fn drop(&mut self) {
        self.listed.remove(MARKED, self.key);
    }
}
