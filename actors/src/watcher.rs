//! The observer that is notified when blocks are added or removed, so that other nodes can learn of it.

use std::fmt;

use ultrakv_cache::{BlockKey, Codec};

use crate::BootId;

/// An observer of every block that a shard holds. It is called in order, during the shard's step, so it must return immediately.
///
/// Notifications are valid only for one incarnation of a shard; the next one starts empty.
pub trait BlockWatcher: fmt::Debug + Send + Sync {
    /// A new, empty incarnation of a shard has started.
    fn began(&self, shard: usize, incarnation: BootId);

    /// A block with this codec has become readable in the current incarnation.
    fn appeared(&self, shard: usize, key: &BlockKey, run: &BlockKey, codec: Codec);

    /// Takes the place of [`Self::appeared`] for a block that readers can find without a record of its own: one inside a chain, or
    /// a GPU's copy.
    fn continued(&self, shard: usize, key: &BlockKey, run: &BlockKey, codec: Codec) {
        self.appeared(shard, key, run, codec);
    }

    /// Whether this watcher keeps a record of a block. The disk tier stores the answer, and reports only such blocks.
    fn is_listed(&self, _key: &BlockKey) -> bool {
        true
    }

    /// A block that was listed before the node restarted is readable again.
    fn restored(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec) {
        self.listed(shard, key, slot, codec);
    }

    /// A block that had appeared is no longer readable. `slot` is the slot of its run's first block.
    fn vanished(&self, shard: usize, key: &BlockKey, slot: u16);

    /// A block is present in the current incarnation with this codec. Called for [`crate::CacheHandle::tell_blocks`], and when a
    /// block is re-encoded.
    fn listed(&self, shard: usize, key: &BlockKey, slot: u16, codec: Codec);
}
