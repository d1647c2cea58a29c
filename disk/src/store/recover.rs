//! Recovery from failed writes.
//!
//! An index whose write or sync failed has unknown contents, so its segment is *retired*: removed permanently. A write that was
//! refused, or that only had payloads, costs no stored block.
//!
//! A full disk takes no blocks while another one has room. Otherwise new blocks replace old ones. If the disk then fills again, another
//! program takes what the store frees, so writes pause too.

use std::io;

use super::write::segment_bytes;
use super::{Status, Store, Writer};
use crate::directory::is_detached;
use crate::format::Position;
use crate::storage::{is_full, is_refusal};

/// The store fails after this many errors without a successful sync between them.
const ERRORS_MAX: u32 = 3;
/// A disk with room for this many segments is not full. Reclamation alone frees fewer.
const ROOM_SEGMENTS: u64 = 4;
const PROBE: &str = "probe";
const PROBE_BYTES: usize = 1 << 20;
const PROBE_EVERY_MS: u64 = 10_000;
/// After this many probes of a disk that stays full, the store tries again to replace old blocks.
const FULL_PROBES_MAX: u32 = 60;

/// What the writer knows of its disk's faults.
#[derive(Debug, Default)]
pub(super) struct Faults {
    pub(super) errors: u32,
    /// The bytes that the store had when its disk filled up; `None` while there is room.
    full_at_bytes: Option<u64>,
    failed_probes: u32,
    probe_at_unix_ms: u64,
}

impl Store {
    /// Whether the store takes new blocks without evicting any, on a disk with this free space.
    pub(crate) fn has_room(&self, free_bytes: u64) -> bool {
        if !self.is_writable() {
            return false;
        }
        let state = self.state.lock();
        let limit_bytes = state.report.limit_bytes;
        limit_bytes
            .saturating_sub(state.index.bytes)
            .min(free_bytes)
            >= ROOM_SEGMENTS * segment_bytes(limit_bytes)
    }

    /// Tells the store whether another folder has room. Waits for the writer.
    pub(crate) fn set_room_elsewhere(&self, has_room: bool) {
        let mut writer = self.writer.lock();
        if writer.has_room_elsewhere && !has_room && writer.faults.full_at_bytes.is_some() {
            // If it was waiting for the others to fill up, its next probe ends that.
            writer.faults.failed_probes = FULL_PROBES_MAX;
        }
        writer.has_room_elsewhere = has_room;
    }

    pub(super) fn update_limit(&self, writer: &Writer) {
        let space_bytes = writer.faults.full_at_bytes.unwrap_or(u64::MAX);
        self.state.lock().report.limit_bytes = writer.budget_bytes.min(space_bytes);
    }

    /// Handles an error in a segment's files, and returns whether they are gone.
    pub(super) fn recover(&self, writer: &mut Writer, segment: u32, error: &io::Error) -> bool {
        if is_refusal(error) {
            self.count_fault(writer, error);
            return false;
        }
        let lost = self.retire(writer, segment);
        self.state.lock().report.dropped += lost;
        self.count_fault(writer, error);
        !writer.unremoved.contains(&segment)
    }

    /// Handles a failed write of the payloads from row `first` on. No row names them, so the segment keeps its earlier blocks.
    pub(super) fn recover_from_payloads(
        &self,
        writer: &mut Writer,
        first: Position,
        error: &io::Error,
    ) {
        if first.row == 0 {
            self.retire(writer, first.segment);
        }
        self.count_fault(writer, error);
    }

    /// Counts a failed write. A full disk lowers the budget; repeated errors fail the store.
    pub(super) fn count_fault(&self, writer: &mut Writer, error: &io::Error) {
        self.record_error("a write to disk failed", error);
        if is_detached(error) {
            // Its last writes may be lost, so the open segment is not continued.
            writer.close_segment();
            self.set_detached(error);
            return;
        }
        writer.faults.errors += 1;
        let is_full_again = is_full(error) && writer.faults.full_at_bytes.is_some();
        if is_full(error) && !is_full_again {
            writer.faults.full_at_bytes = Some(self.state.lock().index.bytes);
            self.update_limit(writer);
        }
        let state = &mut *self.state.lock();
        state.is_broken = !is_full(error) && !is_refusal(error);
        let is_unusable = is_full_again
            || is_full(error) && writer.has_room_elsewhere
            || writer.faults.errors >= ERRORS_MAX
            || state.report.limit_bytes < ROOM_SEGMENTS * writer.segment_bytes;
        if is_unusable && state.report.status == Status::Ready {
            tracing::error!(code = "disk_unwritable", %error, "the disk cannot be written; it takes no new blocks");
            state.report.status = Status::Failed;
            state.drop_queue();
        }
    }

    /// Hides the blocks of a disk that is gone, until a probe succeeds.
    pub(super) fn set_detached(&self, error: &io::Error) {
        let mut state = self.state.lock();
        if state.report.status == Status::Ready {
            tracing::error!(code = "disk_gone", %error, "the disk is gone; its blocks are misses until it is mounted again");
            state.report.status = Status::Failed;
        }
        state.report.last_error = Some(error.to_string());
        state.is_broken = true;
        state.update_visibility();
    }

    pub(crate) fn record_error(&self, message: &str, error: &io::Error) {
        tracing::warn!(code = "disk_error", %error, "{message}");
        let report = &mut self.state.lock().report;
        report.write_errors += 1;
        report.last_error = Some(error.to_string());
    }

    /// Restores the budget of a disk that has room again, and probes one that has failed.
    pub(super) fn check_recovery(&self, writer: &mut Writer, now_unix_ms: u64) {
        if writer.faults.full_at_bytes.is_some() {
            let free_bytes = self.io().free_bytes().unwrap_or(0);
            if free_bytes >= ROOM_SEGMENTS * writer.segment_bytes {
                writer.faults.full_at_bytes = None;
            }
        }
        let is_failed = self.state.lock().report.status == Status::Failed;
        if is_failed && writer.faults.probe_at_unix_ms <= now_unix_ms {
            self.probe(&mut writer.faults);
            writer.faults.probe_at_unix_ms = now_unix_ms + PROBE_EVERY_MS;
        }
        // The budget follows the free space, so the store would evict before any write failed.
        if writer.has_room_elsewhere && self.is_writable() && self.is_disk_full(writer) {
            self.count_fault(writer, &io::ErrorKind::StorageFull.into());
        }
        self.update_limit(writer);
    }

    fn is_disk_full(&self, writer: &Writer) -> bool {
        // A folder without a budget holds no blocks.
        writer.budget_bytes > 0
            && self
                .io()
                .free_bytes()
                .is_ok_and(|free_bytes| free_bytes < writer.segment_bytes)
    }

    fn probe(&self, faults: &mut Faults) {
        let is_broken = self.state.lock().is_broken;
        let may_resume = match faults.full_at_bytes {
            Some(_) if is_broken => self.write_probe().err().is_none_or(|error| is_full(&error)),
            Some(_) => faults.failed_probes >= FULL_PROBES_MAX,
            None => self.write_probe().is_ok(),
        };
        if !may_resume {
            faults.failed_probes = faults.failed_probes.saturating_add(1);
            return;
        }
        tracing::info!("the disk takes new blocks again");
        *faults = Faults::default();
        let mut state = self.state.lock();
        state.report.status = Status::Ready;
        state.update_visibility();
    }

    fn write_probe(&self) -> io::Result<()> {
        let written = self.io().write(PROBE, 0, &[&vec![0; PROBE_BYTES]]);
        let synced = written.and_then(|()| self.io().sync(PROBE));
        self.io().remove(PROBE).and(synced)
    }
}
