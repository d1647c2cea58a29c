//! The block shard's side of a memory folder.

use std::sync::Arc;

use ultrakv_base::to_u64;
use ultrakv_cache::{BLOCKS_MAX, Budget, Demotion, SavedBlock};

use super::message::ShardMsg;
use super::state::ShardState;
use crate::MemoryFolder;

impl ShardState {
    /// Makes the folder's memory this incarnation's pool, if there is a folder. Returns `false` while an earlier one's users hold pages.
    pub(super) fn attach_folder(&mut self) -> bool {
        if self.pool.is_some() {
            return true;
        }
        let Some(folder) = self.link.folder.as_ref() else {
            return true;
        };
        if self.link.port.residue_bytes() > 0 {
            return false;
        }
        self.shard.assume_written(&folder.written_pages());
        self.shard
            .set_file_bytes(folder.file_bytes(), folder.chunk_bytes());
        self.pool = Some(Arc::new(folder.region()));
        true
    }

    /// Brings the folder's files one step nearer to what the budget leaves to blocks, and asks for another step if that worked.
    pub(super) fn resize_folder(&mut self) {
        let Some(folder) = self.link.folder.clone().filter(MemoryFolder::is_in_use) else {
            return;
        };
        metrics::gauge!("ultrakv_memory_folder_deleted").set(u8::from(folder.is_deleted()));
        if !self.attach_folder() {
            return;
        }
        let wanted = self.shard.wanted_file_bytes();
        let Some(wanted) = wanted.filter(|bytes| *bytes != folder.file_bytes()) else {
            return;
        };
        self.stop_pinning_beyond_limit();
        let resized = folder.resize_towards(wanted);
        self.shard
            .set_file_bytes(folder.file_bytes(), folder.chunk_bytes());
        match &resized {
            Ok(()) => self.link.eviction.check_again(&self.link.port),
            Err(_) if self.is_folder_stuck => {}
            Err(error) => {
                tracing::warn!(code = "memory_folder_unwritable", %error, "the files in cache.memory_path cannot follow the budget");
            }
        }
        self.is_folder_stuck = resized.is_err();
    }

    /// Whether a message must be dropped because the folder is sealed. A deletion that succeeded now would be undone by the next start.
    pub(super) fn refuses(&self, message: &ShardMsg) -> bool {
        let is_harmless = matches!(
            message,
            ShardMsg::WakeExtension
                | ShardMsg::ExtensionTick
                | ShardMsg::Released
                | ShardMsg::Abort { .. }
                | ShardMsg::Stats(_)
        );
        self.is_sealed && !is_harmless
    }

    /// Whether pages that the cache takes for free may be written.
    pub(super) fn may_write(&mut self) -> bool {
        self.link
            .folder
            .as_ref()
            .is_none_or(MemoryFolder::is_in_use)
            && self.attach_folder()
    }

    /// Raises the limits during a restore. Evicting before its end would take a prefix from prompts that are still to come.
    pub(super) fn raise_for_restore(&self, budget: Budget) -> Budget {
        if !self.is_restoring {
            return budget;
        }
        let parts = to_u64(self.link.gpus.numa_nodes.len().max(1));
        let folder_bytes = self.link.port.plan.config.arena_bytes * parts;
        Budget {
            bytes_max: budget.bytes_max.saturating_add(folder_bytes),
            tokens_max: None,
            blocks_max: BLOCKS_MAX,
            ..budget
        }
    }

    /// Evicts the restored blocks that do not fit the budget, and returns the number of the others.
    pub(super) fn end_restore(&mut self) -> u64 {
        self.is_restoring = false;
        self.settle_budget();
        self.shard.stats().blocks_visible
    }

    /// Takes over blocks of the last run.
    pub(super) fn restore(&mut self, mut blocks: Vec<SavedBlock>) {
        if !self.attach_folder() {
            return;
        }
        self.is_restoring = true;
        self.settle_budget();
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
    }
}
