//! The node's entry log at run time. Shards append to its image and its queue under a short lock. The queue is written to the
//! file when a reply waits for that, and synced when one waits for the disk or half a second has passed.
//!
//! The image is always current. So a full queue and an I/O error have one remedy: the file is rewritten from it. Compaction
//! writes a copy of the image too, but beside the writer.

mod marker;
mod namespaces;
mod tasks;
#[cfg(test)]
mod tests;
mod waiters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;
use ultrakv_actors::{BootId, Deadline, DomainTag, Journal};
use ultrakv_base::to_usize;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::{EntryLogState, View};
use ultrakv_cluster_protocol::replica::{LogImage, LogRecord, Record};
use ultrakv_wire::NodeId;

pub(crate) use self::marker::Marker;
use self::namespaces::{Filter, Namespace, Namespaces};
pub(super) use self::waiters::WaiterKind;
use self::waiters::Waiters;
use super::EntryHost;

const READY: &str = "ultrakv_entry_log_ready";
const KIBIBYTES: &str = "ultrakv_entry_log_kibibytes";
const ERRORS: &str = "ultrakv_entry_log_errors_total";

/// The records that wait for the writer may take this many bytes, or half of the file if that is more. Beyond that the queue is dropped,
/// and the file is rewritten.
const QUEUE_BYTES: usize = 64 << 20;
/// More than the encoding adds to a record, so that its buffer never grows.
const ENCODING_BYTES: usize = 128;

/// The entry log of a node.
pub(crate) struct EntryLog {
    id: BootId,
    state: Mutex<State>,
    /// The entry log's file. Its lock is held during writes, and never by a shard.
    journal: Mutex<Journal>,
    /// Held during a flush.
    flushing: Mutex<()>,
    /// Held during a compaction.
    compacting: Mutex<()>,
    /// The position up to which the records are in the file, and that up to which they are on disk.
    written: AtomicU64,
    synced: AtomicU64,
    waiters: Waiters,
    is_failing: AtomicBool,
    /// Whether the disk hangs, or is too slow for writes to wait for it.
    is_lagging: AtomicBool,
    /// How long it took to write the file at the start.
    pub(crate) first_flush: Duration,
    /// Whether some slot could not be restored, because its entries exceed `cache.entry_bytes_max`.
    pub(crate) is_over_budget: AtomicBool,
    sync_requested: Notify,
}

#[derive(Default)]
struct State {
    image: LogImage,
    namespaces: Namespaces,
    /// The records that wait to be appended; `None` if the file must be rewritten instead.
    queue: Option<Vec<LogRecord>>,
    queued_bytes: usize,
    /// The length of the file after its last write.
    file_bytes: usize,
    /// Whether the file has grown enough to be compacted.
    is_oversized: bool,
    /// Whether a compaction was requested that has not begun, or has failed.
    is_compaction_requested: bool,
    /// Whether the next flush must sync the file, even without records.
    is_probe_requested: bool,
    /// The entry log's position: the number of records appended so far.
    position: u64,
    /// The entry log's position of the last reservation of an epoch.
    reserved_at: u64,
    has_held_entries: bool,
    /// When the file is compacted next, whatever its size.
    compact_at: Option<Deadline>,
    /// The marker file, which is still to be written once the log has held an entry; `None` after that.
    marker: Option<Marker>,
}

impl State {
    /// Queues a record if it changes the log's in-memory state, and returns whether it did.
    fn push(&mut self, record: LogRecord) -> bool {
        let namespaces = &mut self.namespaces;
        if !self.image.apply_with(&record, |key| namespaces.insert(key)) {
            return false;
        }
        let bytes = bytes_of(&record);
        self.has_held_entries |= matches!(record, LogRecord::Write { .. });
        self.position += 1;
        self.queued_bytes = self.queued_bytes.saturating_add(bytes);
        if self.queued_bytes > QUEUE_BYTES.max(self.file_bytes / 2) {
            self.queue = None;
        }
        if let Some(queue) = &mut self.queue {
            queue.push(record);
        }
        true
    }
}

impl EntryLog {
    /// Continues the log with this id, of a member or of a standalone node. Without an id it starts empty, under `new_id`. Does blocking
    /// I/O.
    pub(crate) fn new(
        journal: Journal,
        mut image: LogImage,
        marker: Marker,
        id: Option<BootId>,
        member: Option<NodeId>,
        new_id: BootId,
    ) -> Self {
        if id.is_none() {
            image.apply(&LogRecord::Start(new_id, member));
        }
        let has_held_entries = image.entries().next().is_some();
        let namespaces = Filter::of(&image);
        let log = Self {
            id: id.unwrap_or(new_id),
            state: Mutex::new(State {
                has_held_entries,
                marker: Some(marker),
                image,
                ..State::default()
            }),
            journal: Mutex::new(journal),
            flushing: Mutex::default(),
            compacting: Mutex::default(),
            written: AtomicU64::new(0),
            waiters: Waiters::default(),
            synced: AtomicU64::new(0),
            is_lagging: AtomicBool::new(false),
            first_flush: Duration::ZERO,
            is_failing: AtomicBool::new(false),
            is_over_budget: AtomicBool::new(false),
            sync_requested: Notify::new(),
        };
        // The first flush rewrites the file.
        if log.flush() {
            log.state.lock().namespaces.install_snapshot(namespaces);
        }
        log
    }

    pub(crate) fn count_damage(is_damaged: bool) {
        counter!(ERRORS).increment(u64::from(is_damaged));
    }

    pub(crate) fn encode(record: LogRecord) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(bytes_of(&record) + ENCODING_BYTES);
        // It cannot fail; a partial record would be read as damage. Every version's decoder ignores bytes after the value.
        let _infallible = rmp_serde::encode::write(&mut bytes, &record);
        Journal::with_locator(bytes)
    }

    /// Returns the log's state, for the cluster metadata.
    pub(crate) fn status(&self) -> EntryLogState {
        EntryLogState {
            id: self.id,
            is_failing: self.is_failing.load(Ordering::SeqCst),
        }
    }

    /// Whether the disk hangs, or is too slow for writes to wait for it.
    pub(crate) fn is_lagging(&self) -> bool {
        self.is_lagging.load(Ordering::SeqCst)
    }

    fn set_lagging(&self, is_lagging: bool) {
        match (
            self.is_lagging.swap(is_lagging, Ordering::SeqCst),
            is_lagging,
        ) {
            (false, true) => tracing::error!(
                code = "entry_log_slow",
                "the disk of the entry log hangs, or is too slow"
            ),
            (true, false) => tracing::info!("the entry log keeps up again"),
            _ => return,
        }
        self.publish_readiness();
    }

    fn publish_readiness(&self) {
        let is_ready = !self.status().is_failing && !self.is_lagging();
        gauge!(READY).set(f64::from(u8::from(is_ready)));
    }

    /// The highest epoch that this node may have used.
    pub(crate) fn reserved(&self) -> Epoch {
        self.state.lock().image.reserved()
    }

    /// Reserves the epochs up to this one, and returns whether they may be used now. A standalone node continues above them in
    /// its next run, so that it reuses no version.
    pub(super) fn reserve(&self, epoch: Epoch) -> bool {
        let mut state = self.state.lock();
        if state.push(LogRecord::Reserve(epoch)) {
            state.reserved_at = state.position;
            self.request_sync();
        }
        state.reserved_at <= self.synced() || self.status().is_failing
    }

    /// Returns the log's position after the record; `None` if that changes nothing.
    pub(super) fn append(&self, record: LogRecord) -> Option<u64> {
        let mut state = self.state.lock();
        state.push(record).then_some(state.position)
    }

    pub(super) fn position(&self) -> u64 {
        self.state.lock().position
    }

    /// Starts a sync now, or after the running one.
    pub(super) fn request_sync(&self) {
        self.sync_requested.notify_one();
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::SeqCst)
    }

    pub(super) fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>> {
        self.state.lock().image.copy(slot, founded)
    }

    /// Syncs all entry log records so far, and returns whether it succeeded. Does blocking I/O.
    fn flush(&self) -> bool {
        let _alone = self.flushing.lock();
        // The first error only retires the file.
        let is_synced =
            self.write_and_sync() || (!self.status().is_failing && self.write_and_sync());
        self.is_failing.store(!is_synced, Ordering::SeqCst);
        let kibibytes = u32::try_from(self.state.lock().file_bytes >> 10).unwrap_or(u32::MAX);
        gauge!(KIBIBYTES).set(f64::from(kibibytes));
        self.publish_readiness();
        is_synced
    }

    fn write_and_sync(&self) -> bool {
        if !self.write(&mut self.journal.lock(), |_| ()) {
            return false;
        }
        let written = self.written.load(Ordering::SeqCst);
        let mut state = self.state.lock();
        // Only a sync shows whether a lagging disk is fast again, and whether the disk is what holds up a compaction.
        let needs_probe = std::mem::take(&mut state.is_probe_requested)
            || self.is_lagging()
            || state.is_compaction_requested
            || self.compacting.is_locked();
        let marker = state.marker.clone().filter(|_| state.has_held_entries);
        drop(state);
        let needs_sync = needs_probe || written > self.synced();
        if needs_sync && let Err(error) = Journal::sync(&self.journal) {
            report_failure(&error);
            return false;
        }
        if let Some(marker) = marker {
            self.state.lock().marker = None;
            if let Err(error) = marker.write(self.id) {
                tracing::warn!(
                    code = "data_folder_unwritable", %error,
                    "cannot write to node.data; a start without the entry log will not be noticed"
                );
            }
        }
        self.synced.store(written, Ordering::SeqCst);
        true
    }

    /// Requests a compaction if the file may have a record in one of these namespaces, and returns whether it did. They are checked
    /// again at `recheck_at`, for records that were on their way to this node.
    fn request_compaction_of(
        &self,
        namespaces: &BTreeSet<Namespace>,
        recheck_at: Deadline,
    ) -> bool {
        let mut is_requested = false;
        for namespace in namespaces {
            let mut state = self.state.lock();
            is_requested |= state.namespaces.may_contain(namespace);
            is_requested |= state.namespaces.schedule_recheck(*namespace, recheck_at);
        }
        let mut state = self.state.lock();
        state.is_compaction_requested |= is_requested;
        // An erasure also waits for the disk tier in this folder, and only the log reports that the folder hangs.
        state.is_probe_requested |= !namespaces.is_empty();
        is_requested
    }

    /// Requests a compaction if one is scheduled for now, or the second check of an erased namespace finds it.
    fn request_scheduled_compaction(&self, is_due: impl Fn(Deadline) -> bool) {
        let mut state = self.state.lock();
        let scheduled = state.compact_at.take_if(|at| is_due(*at));
        let is_found = state.namespaces.recheck(is_due);
        state.is_compaction_requested |= scheduled.is_some() || is_found;
    }

    /// Compacts the file if that is still due after any running compaction. Returns whether it succeeded. Does blocking I/O.
    fn compact_if_due(&self) -> bool {
        let _alone = self.compacting.lock();
        let mut state = self.state.lock();
        let is_requested = std::mem::take(&mut state.is_compaction_requested);
        let is_due = is_requested || state.is_oversized;
        drop(state);
        let is_done = !is_due || self.compact();
        self.state.lock().is_compaction_requested |= is_requested && !is_done;
        is_done
    }

    /// Replaces the file with one that lacks the values which were deleted or overwritten so far.
    fn compact(&self) -> bool {
        let mut journal = self.journal.lock();
        let mut snapshot = LogImage::default();
        self.state.lock().namespaces.begin_snapshot();
        self.write(&mut journal, |image| snapshot.clone_from(image));
        let Some(compaction) = journal.begin_compaction() else {
            return false;
        };
        drop(journal);
        let fits = compaction.check_space(snapshot.entries().map(Record::bytes).sum());
        let records = snapshot.records().map(Self::encode);
        if let Err(error) = fits.and_then(|()| compaction.run(records, &self.journal)) {
            counter!(ERRORS).increment(1);
            tracing::warn!(code = "entry_log_not_compacted", %error, "failed to compact the entry log");
            return false;
        }
        let namespaces = Filter::of(&snapshot);
        let mut state = self.state.lock();
        state.namespaces.install_snapshot(namespaces);
        state.is_oversized = false;
        true
    }

    /// Brings the file up to the image, which it passes to `inspect`. Returns whether it succeeded.
    fn write(&self, journal: &mut Journal, inspect: impl FnOnce(&LogImage)) -> bool {
        let mut state = self.state.lock();
        inspect(&state.image);
        let queue = state.queue.replace(Vec::new());
        let queue = queue.filter(|_| journal.can_append());
        let image = queue.is_none().then(|| state.image.clone());
        let position = state.position;
        state.queued_bytes = 0;
        drop(state);
        let written = match image {
            Some(image) => journal.rewrite(image.records().map(Self::encode)),
            None => journal.append(queue.into_iter().flatten().map(Self::encode)),
        };
        if written.inspect_err(report_failure).is_err() {
            return false;
        }
        self.written.store(position, Ordering::SeqCst);
        let mut state = self.state.lock();
        state.file_bytes = to_usize(journal.bytes());
        state.is_oversized = journal.needs_rewrite();
        true
    }

    /// Discards the copies that no slot can need any more, and the entries of these purged domains.
    fn clean_up(&self, view: &View, me: NodeId, purged: &[DomainTag]) {
        for slot in 0..SLOT_COUNT {
            let mut state = self.state.lock();
            let completed = state.image.completed(slot);
            if completed.is_some_and(|epoch| !view.needs_copy(slot, me, epoch)) {
                state.push(LogRecord::Discard(slot));
            }
            for tag in purged {
                let deletions = state.image.purge(slot, *tag);
                for deletion in deletions {
                    state.push(deletion);
                }
            }
        }
        if !purged.is_empty() {
            self.state.lock().namespaces.insert_all();
        }
    }
}

fn bytes_of(record: &LogRecord) -> usize {
    match record {
        LogRecord::Write { record, .. } => record.bytes(),
        _ => size_of::<LogRecord>(),
    }
}

fn report_failure(error: &std::io::Error) {
    counter!(ERRORS).increment(1);
    tracing::error!(code = "entry_log_failed", %error, "failed to write the entry log");
}

impl EntryHost {
    /// Gives the node its entry log, before [`EntryHost::admit`].
    pub(crate) fn set_log(&self, log: EntryLog) {
        self.shared.log.get_or_init(|| Arc::new(log));
    }

    pub(crate) fn log(&self) -> Option<&Arc<EntryLog>> {
        self.shared.log.get()
    }

    /// Sets the latest metadata. Call it before applying the slot states that come from it.
    pub(crate) fn set_view(&self, view: &View) {
        self.shared.view.store(Arc::new(view.clone()));
    }
}
