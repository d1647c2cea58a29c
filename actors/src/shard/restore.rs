//! The block shard's side of a memory folder.

use std::sync::Arc;

use ultrakv_cache::{Demotion, SavedBlock};

use super::state::ShardState;
use crate::MemoryFolder;

impl ShardState {
    /// Makes the folder's memory this incarnation's pool, if there is a folder. Returns `false` while an earlier one's users hold pages.
    pub(super) fn attach_folder(&mut self) -> bool {
        let Some(folder) = self.link.folder.as_ref().filter(|_| self.pool.is_none()) else {
            return true;
        };
        if self.link.port.residue_bytes() > 0 {
            return false;
        }
        self.shard.assume_written(&folder.written_pages());
        self.pool = Some(Arc::new(folder.region()));
        true
    }

    /// Whether pages that the cache takes for free may be written.
    pub(super) fn may_write(&mut self) -> bool {
        self.link
            .folder
            .as_ref()
            .is_none_or(MemoryFolder::is_in_use)
            && self.attach_folder()
    }

    /// Takes over blocks of the last run, and returns the number of all blocks.
    pub(super) fn restore(&mut self, mut blocks: Vec<SavedBlock>) -> u64 {
        if !self.attach_folder() {
            return 0;
        }
        self.refresh_quotas();
        blocks.retain(|block| self.link.arenas.is_open(block.listed.arena));
        if self.link.disk.is_some() {
            // The disk is not loaded yet, but the shard must remember the parents that only it has.
            self.shard.set_demotion(Demotion::Background);
        }
        let now = self.link.port.clock.now();
        self.run(|shard, effects| shard.restore(&blocks, now, effects));
        if let Some(watcher) = &self.link.watcher {
            let listed = blocks
                .iter()
                .filter(|block| block.is_in_directory)
                .map(|block| &block.listed);
            for block in listed.filter(|block| self.shard.contains(&block.key, now)) {
                watcher.restored(self.link.port.index, &block.key, block.slot, block.codec);
            }
        }
        self.shard.stats().blocks_visible
    }
}
