//! The log store as openraft uses it: open, verify, append, vote, truncate and purge.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{LogIdOptionExt as _, OptionalSend};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use ultrakv_actors::{Clock, Entropy};

use super::disk::Pair;
use super::layout::{
    KEY_COMMITTED, KEY_DISK, KEY_PROBE, KEY_PURGED, KEY_VERSION, KEY_VOTE, LOGS_FROM, LOGS_TO,
    VERSION, log_index, log_key, read, seal, unseal,
};
use super::tail::Tail;
use super::writer::Writer;
use super::{Disk, DiskError, FlushStats, LogError, SledDisk};
use crate::types::{Entry, LogId, RaftTypes, Vote};

/// The number of Raft log entries read or removed in one step.
const STEP_ITEMS: usize = 1024;
/// Approximate bytes read at once for a lagging member. Reading more than fits in one message would be wasted.
const READ_BYTES_MAX: usize = 2 << 20;
const READ_STEP_ITEMS: usize = 16;
/// Limits on the number and total duration of the flushes that measure the disk at startup.
const PROBES_MAX: u64 = 256;
const PROBE_TIME_MAX: Duration = Duration::from_millis(500);

type Steps = Vec<(Vec<Pair>, Vec<Vec<u8>>)>;

/// Logs, votes, the commit point and the purge point of one member.
pub(crate) struct LogStore {
    disk: Arc<dyn Disk>,
    tail: Arc<Tail>,
    first: Arc<AtomicU64>,
    writer: Writer,
    disk_id: u64,
    purged: Option<LogId>,
    last: Option<LogId>,
    readers: watch::Sender<()>,
}

/// Reads log entries for Raft, concurrently with writes to the store.
#[derive(Clone)]
pub struct LogReader {
    disk: Arc<dyn Disk>,
    tail: Arc<Tail>,
    /// Index of the first unpurged entry. Earlier entries may remain on disk for a while.
    first: Arc<AtomicU64>,
    /// Dropped after the disk; see [`LogStore::readers`].
    _in_use: watch::Receiver<()>,
}

impl LogStore {
    /// Opens or creates the sled store in a directory and verifies every entry. Does blocking I/O.
    ///
    /// # Errors
    /// If the directory cannot be used or an entry is corrupt.
    pub(crate) fn open(path: &Path, entropy: &Entropy, clock: Clock) -> Result<Self, LogError> {
        let disk = SledDisk::open(path)?;
        match disk.blob_count()? {
            0 => Self::open_on(Arc::new(disk), entropy, clock),
            blobs => Err(LogError::Corrupt {
                what: format!("{blobs} items were stored as separate blob files"),
            }),
        }
    }

    /// Opens a store on any disk. Does blocking I/O.
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        entropy: &Entropy,
        clock: Clock,
    ) -> Result<Self, LogError> {
        let disk_id = identify(&*disk, entropy)?;
        read::<Option<Vote>>(&*disk, KEY_VOTE)?.ok_or_else(|| LogError::Corrupt {
            what: "its vote is missing".to_owned(),
        })?;
        read::<Option<LogId>>(&*disk, KEY_COMMITTED)?;
        let purged = read(&*disk, KEY_PURGED)?;
        let last = check_logs(&*disk, purged)?;
        let writer = Writer::start(Arc::clone(&disk), clock)?;
        Ok(Self {
            disk,
            tail: Arc::default(),
            first: Arc::new(AtomicU64::new(purged.next_index())),
            writer,
            disk_id,
            purged,
            last,
            readers: watch::Sender::new(()),
        })
    }

    /// The random id generated when the store was created: the part of [`crate::types::RaftId`] that changes when a disk is lost.
    #[must_use]
    pub(crate) const fn disk_id(&self) -> u64 {
        self.disk_id
    }

    /// The last entry that was purged from the log because a snapshot covers it.
    #[must_use]
    pub(crate) const fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns a channel that is closed while no reader keeps the disk open.
    pub(crate) fn readers(&self) -> watch::Sender<()> {
        self.readers.clone()
    }

    /// Returns the flush latency histogram.
    #[must_use]
    pub(crate) fn flush_stats(&self) -> FlushStats {
        self.writer.stats()
    }

    /// Measures the disk, and warns unless p99.9 of a flush stays under `limit`. The call blocks for up to about half a second.
    pub(crate) fn probe(&self, clock: &Clock, limit: Duration) -> Result<bool, LogError> {
        let probing = clock.stopwatch();
        for round in 0..PROBES_MAX {
            let value = seal(KEY_PROBE, &round)?;
            let flushed = self
                .writer
                .submit(vec![(vec![(KEY_PROBE.to_vec(), value)], vec![])])?;
            flushed.blocking_recv().map_err(|_| LogError::Closed)??;
            if probing.elapsed() > PROBE_TIME_MAX {
                break;
            }
        }
        let worst_us = self.flush_stats().under_us(999);
        let is_fast_enough = u128::from(worst_us) < limit.as_micros();
        if !is_fast_enough {
            tracing::warn!(
                code = "raft_disk_slow",
                flush_p999_us = worst_us,
                limit_ms = u64::try_from(limit.as_millis()).ok(),
                "this disk flushes too slowly for the Raft heartbeat; use a faster one, or on every node set \
                 cluster.heartbeat_ms to {} or more and the election timeouts to 4 and 8 times that",
                (worst_us / 500).next_multiple_of(50)
            );
        }
        Ok(is_fast_enough)
    }

    async fn write_durably(&self, steps: Steps) -> Result<(), LogError> {
        self.writer
            .submit(steps)?
            .await
            .map_err(|_| LogError::Closed)?
    }

    async fn put(&self, key: &[u8], value: &impl serde::Serialize) -> Result<(), LogError> {
        let sealed = seal(key, value)?;
        self.write_durably(vec![(vec![(key.to_vec(), sealed)], vec![])])
            .await
    }
}

/// Reads the store's version and id, or writes both into an empty store.
fn identify(disk: &dyn Disk, entropy: &Entropy) -> Result<u64, LogError> {
    match read(disk, KEY_VERSION)? {
        Some(VERSION) => read(disk, KEY_DISK)?.ok_or_else(|| LogError::Corrupt {
            what: "its id is missing".to_owned(),
        }),
        Some(found) => Err(LogError::Version {
            found,
            wanted: VERSION,
        }),
        None => {
            if !disk.range(b"l", b"n", 1)?.is_empty() {
                return Err(LogError::Corrupt {
                    what: "its version is missing".to_owned(),
                });
            }
            let random_bytes = entropy.draw().map_err(|error| DiskError {
                doing: "generate the store's id",
                source: io::Error::other(error),
            })?;
            let disk_id = u64::from_le_bytes(random_bytes);
            let put = vec![
                (KEY_VERSION.to_vec(), seal(KEY_VERSION, &VERSION)?),
                (KEY_DISK.to_vec(), seal(KEY_DISK, &disk_id)?),
                // Written at creation, so that a lost vote can be distinguished from one that was never cast.
                (KEY_VOTE.to_vec(), seal(KEY_VOTE, &None::<Vote>)?),
            ];
            disk.write(put, vec![])?;
            disk.flush()?;
            Ok(disk_id)
        }
    }
}

/// Verifies every log entry, removes purged entries that are still on disk, and returns the last log id.
fn check_logs(disk: &dyn Disk, purged: Option<LogId>) -> Result<Option<LogId>, LogError> {
    let mut last = purged;
    let mut from = LOGS_FROM.to_vec();
    let mut leftovers = Vec::new();
    loop {
        let items = disk.range(&from, LOGS_TO, STEP_ITEMS)?;
        let Some((end, _)) = items.last() else { break };
        from.clone_from(end);
        from.push(0);
        for (key, sealed) in items {
            let index = log_index(&key)?;
            if purged.is_some_and(|purged| index <= purged.index) {
                leftovers.push(key);
                continue;
            }
            let entry: Entry = unseal(&key, &sealed)?;
            let follows = last.is_none_or(|last| last.index.checked_add(1) == Some(index));
            if entry.log_id.index != index || !follows {
                return Err(LogError::Corrupt {
                    what: format!("item {index} does not follow {last:?}"),
                });
            }
            last = Some(entry.log_id);
        }
    }
    for chunk in leftovers.chunks(STEP_ITEMS) {
        disk.write(vec![], chunk.to_vec())?;
    }
    Ok(last)
}

/// Returns the keys of an inclusive range of log indexes, in order. The log has no holes, so no disk read is needed.
fn log_keys(from: u64, last: u64) -> Vec<Vec<u8>> {
    (from..=last).map(log_key).collect()
}

/// Runs disk work that may block on the blocking thread pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LogError> + Send + 'static,
) -> io::Result<T> {
    Ok(spawn_blocking(work).await??)
}

impl RaftLogReader<RaftTypes> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        let from = from.max(self.first.load(Ordering::SeqCst));
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(found) = self.tail.read(from, to, usize::MAX) {
            return Ok(found);
        }
        let disk = Arc::clone(&self.disk);
        let read = move || {
            let items = disk.range(&log_key(from), &log_key(to), usize::MAX)?;
            items
                .iter()
                .map(|(key, sealed)| unseal(key, sealed))
                .collect()
        };
        blocking(read).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let start = start.max(self.first.load(Ordering::SeqCst));
        if let Some(found) = self.tail.read(start, end, READ_BYTES_MAX) {
            return Ok(found);
        }
        let disk = Arc::clone(&self.disk);
        let read = move || {
            let mut entries = Vec::new();
            let mut bytes = 0;
            let mut from = log_key(start);
            let to = log_key(end);
            while bytes < READ_BYTES_MAX {
                let items = disk.range(&from, &to, READ_STEP_ITEMS)?;
                let Some((last, _)) = items.last() else { break };
                from.clone_from(last);
                from.push(0);
                for (key, sealed) in &items {
                    bytes += sealed.len();
                    entries.push(unseal(key, sealed)?);
                }
            }
            Ok(entries)
        };
        blocking(read).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let disk = Arc::clone(&self.disk);
        let found = blocking(move || read(&*disk, KEY_VOTE)).await?;
        Ok(found.flatten())
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<RaftTypes>> {
        Ok(LogState {
            last_purged_log_id: self.purged,
            last_log_id: self.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader {
            disk: Arc::clone(&self.disk),
            tail: Arc::clone(&self.tail),
            first: Arc::clone(&self.first),
            _in_use: self.readers.subscribe(),
        }
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        Ok(self.put(KEY_VOTE, &Some(vote)).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Only a startup hint, so it gets no flush of its own. If it is lost, the leader sends it again.
        let sealed = seal(KEY_COMMITTED, &committed)?;
        let put = vec![(KEY_COMMITTED.to_vec(), sealed)];
        Ok(self.writer.hint((put, vec![]))?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // Drain the writer first, or a hint that is still queued would be missed.
        self.write_durably(vec![]).await?;
        let disk = Arc::clone(&self.disk);
        let found = blocking(move || read(&*disk, KEY_COMMITTED)).await?;
        Ok(found.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        let mut steps = Vec::new();
        for entry in &entries {
            let key = log_key(entry.log_id.index);
            let sealed = seal(&key, entry)?;
            // One step per entry, so that a crash leaves a valid prefix of the log.
            steps.push((vec![(key, sealed)], vec![]));
        }
        self.write_durably(steps).await?;
        self.last = entries.last().map(|entry| entry.log_id).or(self.last);
        self.tail.push(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        self.tail.clear();
        let keys = log_keys(kept.next_index(), self.last.map_or(0, |last| last.index));
        // From the end, so that no crash leaves a hole.
        let steps = keys
            .rchunks(STEP_ITEMS)
            .map(|chunk| (vec![], chunk.to_vec()))
            .collect();
        self.write_durably(steps).await?;
        let disk = Arc::clone(&self.disk);
        let last = blocking(move || {
            let last = disk.last(LOGS_FROM, LOGS_TO)?;
            last.map(|(key, sealed)| unseal::<Entry>(&key, &sealed))
                .transpose()
        });
        let last = last.await?;
        // Purged entries may still be on disk.
        self.last = last.map(|entry| entry.log_id).max(self.purged);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        debug_assert!(self.purged <= Some(log_id), "the purge point only advances");
        let from = self.purged.next_index();
        let last = self.last.map_or(0, |last| last.index);
        let sealed = seal(KEY_PURGED, &log_id)?;
        // Persist the purge point first. Entries that a crash leaves below it are removed at the next start.
        let step = (vec![(KEY_PURGED.to_vec(), sealed)], vec![]);
        self.write_durably(vec![step]).await?;
        self.first
            .store(log_id.index.saturating_add(1), Ordering::SeqCst);
        self.tail.purge(log_id);
        // A snapshot may cover entries beyond the end of this log.
        let leftovers = log_keys(from, log_id.index.min(last));
        self.writer.remove_later(leftovers)?;
        self.purged = Some(log_id);
        self.last = self.last.max(Some(log_id));
        Ok(())
    }
}
