//! The node's entry log at run time. Shards append to its image and its queue under a short lock, and one writer syncs them in
//! groups.
//!
//! The image is always current. So a full queue, an I/O error and compaction have one remedy: the file is rewritten from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use ultrakv_actors::Deadline;
use ultrakv_actors::{BootId, DomainTag, Journal};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::{EntryLogState, View};
use ultrakv_cluster_protocol::replica::{LogImage, LogRecord, Record};
use ultrakv_wire::NodeId;

use super::EntryHost;
use super::extension::ExtensionMsg;
use crate::membership::worker::Failed;
use crate::storage::Marker;

const READY: &str = "ultrakv_entry_log_ready";
const KIBIBYTES: &str = "ultrakv_entry_log_kibibytes";
const ERRORS: &str = "ultrakv_entry_log_errors_total";

/// The most bytes of entry log records that may wait for the writer. Beyond that the queue is dropped, and the file is rewritten.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The interval between searches for the entry log's slot copies and entries that are no longer needed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between attempts to write to a failing disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A log is compacted again this long after an erasure or a start, when a node that has returned has caught up with the deletions.
const COMPACT_AGAIN: Duration = Duration::from_mins(5);
/// The timeout for the last sync of a clean stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The entry log of a node.
pub(crate) struct EntryLog {
    id: BootId,
    state: Mutex<State>,
    /// The entry log's file. Its lock is held during I/O, and never by a shard.
    journal: Mutex<Journal>,
    synced: AtomicU64,
    is_failing: AtomicBool,
    /// Whether some slot could not be restored, because its entries exceed `cache.entry_bytes_max`.
    pub(crate) is_over_budget: AtomicBool,
    appended: Notify,
}

#[derive(Default)]
struct State {
    image: LogImage,
    /// The records that wait to be appended; `None` if the file must be rewritten instead.
    queue: Option<Vec<LogRecord>>,
    queued_bytes: usize,
    /// The entry log's position: the number of records appended so far.
    position: u64,
    /// The entry log's position of the last reservation of an epoch.
    reserved_at: u64,
    has_held_entries: bool,
    /// When the file is rewritten next, whatever its size.
    compact_at: Option<Deadline>,
    /// The marker file, which is still to be written once the log has held an entry; `None` after that.
    marker: Option<Marker>,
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
        describe_gauge!(READY, "1 if the entry log can be written");
        describe_gauge!(KIBIBYTES, "Size of the entry log");
        describe_counter!(ERRORS, "Failed writes of the entry log, and damaged files");
        if id.is_none() {
            image.apply(&LogRecord::Start(new_id, member));
        }
        let has_held_entries = image.entries().next().is_some();
        let log = Self {
            id: id.unwrap_or(new_id),
            state: Mutex::new(State {
                has_held_entries,
                marker: Some(marker),
                image,
                ..State::default()
            }),
            journal: Mutex::new(journal),
            synced: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
            is_over_budget: AtomicBool::new(false),
            appended: Notify::new(),
        };
        log.flush();
        log
    }

    pub(crate) fn count_damage(is_damaged: bool) {
        counter!(ERRORS).increment(u64::from(is_damaged));
    }

    pub(crate) fn encode(record: LogRecord) -> Vec<u8> {
        // It cannot fail; an empty record would be read as damage. Every version's decoder ignores bytes after the value.
        Journal::with_locator(rmp_serde::to_vec(&record).unwrap_or_default())
    }

    /// Returns the log's state, for the cluster metadata.
    pub(crate) fn status(&self) -> EntryLogState {
        EntryLogState {
            id: self.id,
            is_failing: self.is_failing.load(Ordering::SeqCst),
        }
    }

    /// The highest epoch that this node may have used.
    pub(crate) fn reserved(&self) -> Epoch {
        self.state.lock().image.reserved()
    }

    /// Reserves the epochs up to this one, and returns whether they may be used now. A standalone node continues above them in
    /// its next run, so that it reuses no version.
    pub(super) fn reserve(&self, epoch: Epoch) -> bool {
        let mut state = self.state.lock();
        if self.push(&mut state, LogRecord::Reserve(epoch)) {
            state.reserved_at = state.position;
        }
        state.reserved_at <= self.synced() || self.status().is_failing
    }

    pub(super) fn append(&self, record: LogRecord) -> u64 {
        let mut state = self.state.lock();
        self.push(&mut state, record);
        state.position
    }

    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::SeqCst)
    }

    pub(super) fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>> {
        self.state.lock().image.copy(slot, founded)
    }

    /// Queues a record if it changes the log's in-memory state, and returns whether it did.
    fn push(&self, state: &mut State, record: LogRecord) -> bool {
        if !state.image.apply(&record) {
            return false;
        }
        let bytes = match &record {
            LogRecord::Write { record, .. } => record.bytes(),
            _ => size_of::<LogRecord>(),
        };
        state.has_held_entries |= matches!(record, LogRecord::Write { .. });
        state.position += 1;
        state.queued_bytes = state.queued_bytes.saturating_add(bytes);
        if state.queued_bytes > QUEUE_BYTES_MAX {
            state.queue = None;
        }
        if let Some(queue) = &mut state.queue {
            queue.push(record);
        }
        self.appended.notify_one();
        true
    }

    /// Syncs all entry log records so far, and returns whether it succeeded. Does blocking I/O.
    fn flush(&self) -> bool {
        let mut journal = self.journal.lock();
        let was_failing = self.status().is_failing;
        // The first error only retires the file.
        let is_synced = self.write(&mut journal) || (!was_failing && self.write(&mut journal));
        self.is_failing.store(!is_synced, Ordering::SeqCst);
        let kibibytes = u32::try_from(journal.bytes() >> 10).unwrap_or(u32::MAX);
        gauge!(KIBIBYTES).set(f64::from(kibibytes));
        gauge!(READY).set(f64::from(u8::from(is_synced)));
        is_synced
    }

    fn write(&self, journal: &mut Journal) -> bool {
        let mut state = self.state.lock();
        let queue = state.queue.replace(Vec::new());
        let queue = queue.filter(|_| !journal.needs_rewrite());
        let image = queue.is_none().then(|| state.image.clone());
        let position = state.position;
        let marker = state.marker.clone().filter(|_| state.has_held_entries);
        state.queued_bytes = 0;
        drop(state);
        let written = match (image, queue.unwrap_or_default()) {
            (Some(image), _) => journal.rewrite(image.records().map(Self::encode)),
            (None, queue) if queue.is_empty() => Ok(()),
            (None, queue) => journal.append(queue.into_iter().map(Self::encode)),
        };
        if let Some(marker) = marker.filter(|_| written.is_ok()) {
            self.state.lock().marker = None;
            if let Err(error) = marker.write(self.id) {
                tracing::warn!(%error, "cannot write to node.data; a start without the entry log will not be noticed");
            }
        }
        match &written {
            Ok(()) => self.synced.store(position, Ordering::SeqCst),
            Err(error) => {
                counter!(ERRORS).increment(1);
                tracing::error!(%error, "failed to write the entry log");
            }
        }
        written.is_ok()
    }

    /// Discards the copies that no slot can need any more, and the entries of these purged domains.
    fn clean_up(&self, view: &View, me: NodeId, purged: &[DomainTag]) {
        for slot in 0..SLOT_COUNT {
            let mut state = self.state.lock();
            let completed = state.image.completed(slot);
            if completed.is_some_and(|epoch| !view.needs_copy(slot, me, epoch)) {
                self.push(&mut state, LogRecord::Discard(slot));
            }
            for tag in purged {
                let deletions = state.image.purge(slot, *tag);
                for deletion in deletions {
                    self.push(&mut state, deletion);
                }
            }
        }
    }
}

impl EntryHost {
    /// Gives the node its entry log, before [`EntryHost::admit`].
    pub(crate) fn set_log(&self, log: EntryLog) {
        self.shared.log.get_or_init(|| Arc::new(log));
    }

    pub(crate) fn log(&self) -> Option<&Arc<EntryLog>> {
        self.shared.log.get()
    }

    /// Rewrites the entry log without the values of deleted entries, and returns whether it succeeded.
    pub(crate) async fn compact_log(&self) -> bool {
        let Some(log) = self.log().map(Arc::clone) else {
            return true;
        };
        let again = self.shared.links.clock.deadline(COMPACT_AGAIN);
        let compact = move || {
            let mut state = log.state.lock();
            (state.queue, state.compact_at) = (None, Some(again));
            drop(state);
            log.flush()
        };
        spawn_blocking(compact).await.unwrap_or(false)
    }

    /// Sets the latest metadata. Call it before applying the slot states that come from it.
    pub(crate) fn set_view(&self, view: &View) {
        self.shared.view.store(Arc::new(view.clone()));
    }

    /// Runs the entry log's writer, which syncs what the shards append, and wakes them afterwards.
    pub(crate) async fn write_log(self, log: Arc<EntryLog>) -> Failed {
        let (shared, clock) = (&self.shared, &self.shared.links.clock);
        let (mut cleanup_at, mut purged) = (
            clock.deadline(CLEANUP_INTERVAL),
            BTreeSet::<DomainTag>::new(),
        );
        log.state.lock().compact_at = Some(clock.deadline(COMPACT_AGAIN));
        loop {
            let _idle = tokio::time::timeout(CLEANUP_INTERVAL, log.appended.notified()).await;
            let mut cleanup = None;
            if cleanup_at.passed(clock.now()) {
                cleanup_at = clock.deadline(CLEANUP_INTERVAL);
                let mut state = log.state.lock();
                if state
                    .compact_at
                    .take_if(|at| at.passed(clock.now()))
                    .is_some()
                {
                    state.queue = None;
                }
                drop(state);
                let live_members = shared.slot_states.live_members();
                let tags: Vec<DomainTag> =
                    live_members.retired.difference(&purged).copied().collect();
                purged.extend(&tags);
                cleanup = Some((shared.view.load_full(), tags));
            }
            let (writer, me) = (Arc::clone(&log), shared.plan.me);
            let flushed = spawn_blocking(move || {
                if let Some((view, tags)) = cleanup {
                    writer.clean_up(&view, me, &tags);
                }
                writer.flush()
            });
            match flushed.await {
                Ok(true) => shared.wake_all(),
                Ok(false) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(error) => return format!("the entry log's writer failed: {error}"),
            }
        }
    }

    /// Stops the replicas, and syncs everything that they hold. The node must not reach its peers any more.
    pub(crate) async fn close_log(&self) {
        let Some(log) = self.log().map(Arc::clone) else {
            return;
        };
        let close = async {
            for port in &self.shared.ports {
                let (reply, closed) = oneshot::channel();
                let message = Box::new(ExtensionMsg::Close(reply));
                let sent = port.order().and_then(|it| port.try_send(it, message));
                if sent.is_ok() {
                    let _stopped = closed.await;
                }
            }
            spawn_blocking(move || log.flush()).await
        };
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
        if !matches!(closed, Ok(Ok(true))) {
            tracing::warn!("the last writes of entries did not reach the disk");
        }
    }
}
