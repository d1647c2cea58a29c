//! The health of one of several folders: noticing a disk that hangs, hiding its blocks, and taking it back into use.
//!
//! Hiding deletes nothing, however long it lasts, and the observer is not notified of it.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;

use super::{State, Status, Store};
use crate::format::File;
use crate::missed::{Deletion, Missed};
use crate::storage::Storage;

/// A disk is stalled when one call has been running for this long.
const STALL_MS: u64 = 5_000;

/// Whether a folder's files could bring back a block whose deletion is not recorded as [`Missed`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trust {
    /// They could not.
    #[default]
    Current,
    /// They could, until the pending erasures are done. The index is right.
    Behind,
    /// They could, and so could the index. The folder must be emptied.
    Stale,
}

/// The running calls of the storage, numbered in the order of their start.
#[derive(Debug, Default)]
pub(super) struct Calls {
    started: u64,
    running: BTreeSet<u64>,
    /// The oldest call at the last check, and when a check first saw it.
    oldest: Option<(u64, u64)>,
}

impl Calls {
    fn is_stalled(&mut self, now_ms: u64) -> bool {
        let first = self.running.first().copied();
        let seen = self.oldest.filter(|(call, _)| Some(*call) == first);
        self.oldest = seen.or(first.map(|call| (call, now_ms)));
        seen.is_some_and(|(_, since_ms)| now_ms.saturating_sub(since_ms) >= STALL_MS)
    }
}

/// Access to the storage, which counts as a running call until it is dropped. Take one for each operation.
pub(crate) struct Call<'a> {
    store: &'a Store,
    storage: Arc<dyn Storage>,
    number: u64,
}

impl Deref for Call<'_> {
    type Target = dyn Storage;

    fn deref(&self) -> &Self::Target {
        &*self.storage
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.store.calls.lock().running.remove(&self.number);
    }
}

impl Store {
    pub(crate) fn io(&self) -> Call<'_> {
        let calls = &mut *self.calls.lock();
        calls.started += 1;
        calls.running.insert(calls.started);
        Call {
            store: self,
            storage: Arc::clone(&self.storage.lock()),
            number: calls.started,
        }
    }

    /// Hides the blocks of a disk that has failed or stalled, and returns whether it is stalled. That lasts until [`Store::restore`].
    pub(crate) fn watch(&self, folder: &str, now_ms: u64) -> bool {
        let is_stuck = self.calls.lock().is_stalled(now_ms);
        let mut state = self.state.lock();
        if is_stuck && !state.is_stalled {
            tracing::error!(
                code = "disk_unresponsive",
                folder,
                "the disk does not respond; its blocks are misses until it does"
            );
            state.is_stalled = true;
            state.report.last_error = Some("the disk does not respond".to_owned());
        }
        state.update_visibility();
        state.is_stalled
    }

    /// Takes the blocks of a stale folder out of the index, without waiting for its disk.
    pub(crate) fn drop_stale_blocks(&self) {
        for segment in self.segments() {
            let mut state = self.state.lock();
            if state.trust != Trust::Stale || state.index.blocks == 0 {
                return;
            }
            state.sweep(segment, |_| true);
        }
    }

    pub(crate) fn trust(&self) -> Trust {
        self.state.lock().trust
    }

    pub(crate) fn distrust(&self, trust: Trust) {
        let mut state = self.state.lock();
        state.trust = state.trust.max(trust);
        state.update_visibility();
    }

    /// The deletions that the files may lack; `None` if they are not all recorded.
    pub(crate) fn missed(&self) -> Option<Arc<Missed>> {
        let state = self.state.lock();
        (state.trust == Trust::Current).then(|| Arc::clone(&state.missed))
    }

    /// Sets what the folder missed before it was opened.
    pub(crate) fn set_missed(&self, missed: Arc<Missed>) {
        let mut state = self.state.lock();
        state.needs_scrub = missed.needs_scrub();
        state.missed = missed;
    }

    /// Records a deletion that the files lack, and returns whether it fits.
    pub(crate) fn add_missed(&self, deletion: &Deletion) -> bool {
        let mut state = self.state.lock();
        state.needs_scrub |= deletion.needs_scrub();
        Arc::make_mut(&mut state.missed).add(deletion)
    }

    /// Whether a segment that is out of use could not be removed. Waits for the writer.
    pub(crate) fn has_unremoved_segments(&self) -> bool {
        !self.writer.lock().unremoved.is_empty()
    }

    /// Empties a stale folder and gives it this id. Does blocking I/O.
    pub(crate) fn renew(&self, id: &[u8], now_unix_ms: u64) {
        if self.trust() != Trust::Stale {
            return;
        }
        self.load(now_unix_ms);
        if !self.is_loaded() || !self.clear() {
            return;
        }
        let saved = self.save(File::Id, id);
        let mut state = self.state.lock();
        match saved {
            Ok(()) => state.trust = Trust::Current,
            Err(error) => state.report.last_error = Some(error.to_string()),
        }
        state.update_visibility();
    }

    /// Takes a disk that responds again back into use, and trusts a folder that has caught up. Waits for the writer.
    pub(crate) fn restore(&self, now_ms: u64) {
        // A write that is under way may be of a deleted block, whose erasure is not pending yet.
        let _writer = self.writer.lock();
        let is_stuck = self.calls.lock().is_stalled(now_ms);
        let mut state = self.state.lock();
        state.is_stalled &= is_stuck;
        state.trust_if_caught_up();
        state.update_visibility();
    }

    /// Trusts a folder that has caught up. Waits for the writer.
    pub(crate) fn trust_if_caught_up(&self) {
        let _writer = self.writer.lock();
        self.state.lock().trust_if_caught_up();
    }
}

impl State {
    fn trust_if_caught_up(&mut self) {
        if !self.is_loaded || !self.erasures.is_empty() || self.trust == Trust::Stale {
            return;
        }
        self.missed = Arc::new(Missed::after_erasing(self.needs_scrub));
        if !self.needs_scrub {
            self.trust = Trust::Current;
        }
    }

    pub(super) fn update_visibility(&mut self) {
        let is_failed = self.report.status == Status::Failed && self.is_broken;
        let is_unknown = !self.is_loaded || self.trust == Trust::Stale;
        self.is_hidden = is_failed || self.is_stalled || is_unknown;
        if self.is_hidden {
            self.drop_queue();
        }
    }
}
