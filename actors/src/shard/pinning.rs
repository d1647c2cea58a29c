//! The block shard's side of pinned memory: it has its pool pinned ahead of use, and keeps blocks in a form that GPUs can read.

use std::sync::Arc;

use ultrakv_cache::Event;

use super::ahead::Ahead;
use super::state::ShardState;
use crate::coder::LOSSLESS_CONTRACT;
use crate::memory_folder::Phase;

/// Pinning is a first touch, which may place pages beside the pinning GPU. So a part waits this long for a GPU on its own NUMA node.
const NEAR_GPU_WAIT_MS: u64 = 5 * 60_000;

impl ShardState {
    /// Makes the pool keep to whole chunks once a device has pinned one.
    pub(super) fn follow_pins(&mut self) {
        if self.pinned_since.is_none() && self.pool.as_ref().is_some_and(|pool| pool.is_pinned()) {
            self.begin_pinning();
        }
    }

    fn begin_pinning(&mut self) {
        self.release_ahead();
        self.ahead = Ahead::default();
        self.pinned_since = Some(self.link.port.clock.now());
        self.shard.set_memory_pinned(true);
    }

    /// If a GPU is open, has all memory that blocks may use pinned in the background.
    pub(super) fn pin_for_gpus(&mut self) {
        let gpus = Arc::clone(&self.link.gpus);
        if !self.holds_blocks() || gpus.open().next().is_none() {
            return;
        }
        // A GPU cannot decode a lossless codec, and the node would do so into memory that is not pinned.
        self.shard.suspend_contract(LOSSLESS_CONTRACT);
        let is_released = self
            .link
            .folder
            .as_ref()
            .is_some_and(|folder| folder.phase() == Phase::Released);
        if is_released {
            return;
        }
        let Some(any) = gpus.pinning(None) else {
            return;
        };
        if !self.attach_folder() {
            return;
        }
        let Ok(pool) = self.open_pool() else {
            // The next write reports that.
            return;
        };
        if self.pinned_since.is_none() {
            self.begin_pinning();
            // Sets the limit.
            self.feed(Event::Tick);
        }
        let bytes = self.shard.pinned_part_bytes().unwrap_or(u64::MAX);
        let now = self.link.port.clock.now();
        let has_waited = self
            .pinned_since
            .is_some_and(|since| now.since_ms(since) >= NEAR_GPU_WAIT_MS);
        pool.pin_ahead(bytes, |memory, part| {
            let may_be_distant = has_waited || !memory.is_placed_by_touch();
            gpus.pinning(Some(part)).or(may_be_distant.then_some(any))
        });
    }

    /// To be called before memory is released, which a pin would bring back.
    pub(super) fn stop_pinning_beyond_limit(&self) {
        if let Some(pool) = &self.pool
            && let Some(bytes) = self.shard.pinned_part_bytes()
            && self.link.gpus.pinning(None).is_some()
        {
            pool.pin_ahead(bytes, |_, _| None);
        }
    }
}
