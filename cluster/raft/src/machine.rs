//! The adapter between openraft and the state machine: applies committed entries, builds snapshots, and restores the latest one.
//!
//! The state is kept in memory only. At startup, the snapshot is loaded and the log after it is replayed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::{Mutex, RwLock};
use tokio::task::spawn_blocking;

use super::snapshot::SnapshotFile;
use super::types::{
    Entry, LogId, Outcome, RaftTypes, SnapshotMeta, StorageError, StoredMembership,
};

/// The chunks of a machine's state as it was at one instant, each at most [`super::snapshot::CHUNK_BYTES_MAX`].
pub type Frozen = Box<dyn Iterator<Item = Bytes> + Send>;

/// The replicated state machine. Equal inputs must produce equal states on every node.
pub trait Machine: Send + Sync + 'static {
    /// Applies a committed batch and returns its outcome. Invalid commands are outcomes, not errors.
    ///
    /// # Errors
    /// If the batch cannot be decoded, for example because a newer build wrote it. Raft then stops, because a member that skips a
    /// batch diverges from the others.
    fn apply(&mut self, index: u64, batch: &Bytes) -> io::Result<Bytes>;

    /// Called when everything up to log index `index` has been applied, from batches or a snapshot.
    fn applied(&mut self, index: u64) {
        let _ = index;
    }

    /// The state as of now, to be read while later batches are applied; must return at once.
    ///
    /// # Errors
    /// When the state cannot be frozen; consensus stops.
    fn freeze(&self) -> io::Result<Frozen>;

    /// Replaces the state by that of a snapshot.
    ///
    /// # Errors
    /// When a chunk cannot be read or understood; the state is then unusable and consensus stops.
    fn install(&mut self, chunks: &mut dyn Iterator<Item = io::Result<Bytes>>) -> io::Result<()>;
}

struct Applied<M> {
    machine: M,
    last: Option<LogId>,
    membership: StoredMembership,
}

/// Adapts a [`Machine`] to openraft, and tracks its applied position and snapshot directory.
pub(crate) struct MachineAdapter<M> {
    applied: Arc<RwLock<Applied<M>>>,
    /// The snapshot directory. `None` if snapshots only allow log compaction and are never loaded.
    folder: Option<PathBuf>,
    next_file_number: Arc<AtomicU64>,
    publishing: Arc<Mutex<()>>,
}

/// Writes a frozen state to a file.
pub struct SnapshotWriter {
    /// The frozen state to write. It is behind a lock only because openraft shares snapshot builders between threads.
    frozen: Mutex<Option<io::Result<Frozen>>>,
    meta: SnapshotMeta,
    temp_path: PathBuf,
    folder: Option<PathBuf>,
    publishing: Arc<Mutex<()>>,
}

impl<M: Machine> MachineAdapter<M> {
    /// Loads the directory's snapshot, if any, into a fresh machine. `purged` is the log's purge point. Does blocking I/O.
    ///
    /// # Errors
    /// If the directory cannot be used or the snapshot is corrupt. The node must then wipe the store and rejoin as a new learner.
    pub(crate) fn open(folder: &Path, purged: Option<LogId>, machine: M) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        recover(folder, purged)?;
        let mut applied = Applied::new(machine);
        match SnapshotFile::current(folder).read() {
            Ok((meta, mut chunks)) => {
                applied.machine.install(&mut chunks)?;
                applied.advance_to(meta);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(Self::with(applied, Some(folder.to_owned())))
    }

    /// Wraps a fresh machine whose snapshots are never written, for a member without persistent storage or peers.
    #[must_use]
    pub(crate) fn forgetful(machine: M) -> Self {
        Self::with(Applied::new(machine), None)
    }

    fn with(applied: Applied<M>, folder: Option<PathBuf>) -> Self {
        Self {
            applied: Arc::new(RwLock::new(applied)),
            folder,
            next_file_number: Arc::new(AtomicU64::new(0)),
            publishing: Arc::default(),
        }
    }

    fn temp_path(&self) -> (u64, PathBuf) {
        let number = self.next_file_number.fetch_add(1, Ordering::Relaxed);
        let folder = self.folder.clone().unwrap_or_default();
        (number, folder.join(format!("{number}.aside")))
    }
}

impl<M: Machine> Applied<M> {
    fn new(machine: M) -> Self {
        Self {
            machine,
            last: None,
            membership: StoredMembership::default(),
        }
    }

    fn advance_to(&mut self, meta: SnapshotMeta) {
        self.last = meta.last_log_id;
        self.membership = meta.last_membership;
        self.machine.applied(self.last.map_or(0, |last| last.index));
    }

    #[expect(
        clippy::result_large_err,
        reason = "the library's error; boxing it would only move it"
    )]
    fn apply(&mut self, entry: Entry) -> Result<Outcome, StorageError> {
        debug_assert!(
            self.last.is_none_or(|last| last.index < entry.log_id.index),
            "no entry is applied twice"
        );
        let outcome = match entry.payload {
            EntryPayload::Blank => Outcome::default(),
            EntryPayload::Normal(batch) => {
                let applied = self.machine.apply(entry.log_id.index, batch.bytes());
                Outcome(applied.map_err(|error| StorageIOError::apply(entry.log_id, &error))?)
            }
            EntryPayload::Membership(members) => {
                self.membership = StoredMembership::new(Some(entry.log_id), members);
                Outcome::default()
            }
        };
        self.last = Some(entry.log_id);
        Ok(outcome)
    }
}

fn snapshot_error(error: &io::Error) -> StorageError {
    StorageIOError::write_snapshot(None, error).into()
}

#[expect(
    clippy::result_large_err,
    reason = "openraft's traits return this error"
)]
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StorageError> {
    let done = spawn_blocking(work).await.map_err(io::Error::other);
    done.and_then(|result| result)
        .map_err(|error| snapshot_error(&error))
}

/// Lowest `nice` value of a snapshot thread, which uses a core for about a second and has no waiter. It is not deprioritized
/// further because it briefly locks parts of the directory that applying entries needs.
const SNAPSHOT_NICE: i32 = 0;

/// Runs long blocking work at no more than normal priority, although Raft's own threads have a raised priority.
#[expect(
    clippy::result_large_err,
    reason = "openraft's traits return this error"
)]
async fn blocking_at_normal_priority<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StorageError> {
    let run = move || {
        let raised_nice = rustix::process::getpriority_process(None).ok();
        let raised_nice = raised_nice.filter(|nice| *nice < SNAPSHOT_NICE);
        let set_nice = |nice| {
            if let Err(error) = rustix::process::setpriority_process(None, nice) {
                tracing::debug!(%error, nice, "failed to change a thread's priority");
            }
        };
        if raised_nice.is_some() {
            set_nice(SNAPSHOT_NICE);
        }
        let done = work();
        raised_nice.into_iter().for_each(set_nice);
        done
    };
    blocking(run).await
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotWriter {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, StorageError> {
        let frozen = self.frozen.lock().take();
        let frozen = frozen
            .ok_or_else(|| snapshot_error(&io::Error::other("the snapshot was already built")))?;
        let frozen = frozen.map_err(|error| snapshot_error(&error))?;
        let meta = self.meta.clone();
        let temp_file = SnapshotFile::at(self.temp_path.clone());
        let Some(folder) = self.folder.clone() else {
            return Ok(Snapshot {
                meta,
                snapshot: Box::new(temp_file),
            });
        };
        let publishing = Arc::clone(&self.publishing);
        blocking_at_normal_priority(move || {
            temp_file.write(&meta, frozen)?;
            let _guard = publishing.lock();
            // The leader may have sent a newer snapshot meanwhile, and the log before it may already be purged.
            if let Some(later) = current(&folder)?
                && later.meta.last_log_id > meta.last_log_id
            {
                fs::remove_file(temp_file.path())?;
                return Ok(later);
            }
            let file = temp_file.publish(&folder)?;
            Ok(Snapshot {
                meta,
                snapshot: Box::new(file),
            })
        })
        .await
    }
}

/// Cleans up the temporary snapshots that a crash left: partly written, partly received, or received but not installed. The log is
/// purged during an install, so such a file may be the only copy of the purged entries.
fn recover(folder: &Path, purged: Option<LogId>) -> io::Result<()> {
    let mut covered = current(folder)?.and_then(|snapshot| snapshot.meta.last_log_id);
    for entry in fs::read_dir(folder)? {
        let file = SnapshotFile::at(entry?.path());
        if file
            .path()
            .extension()
            .is_none_or(|extension| extension != "aside")
        {
            continue;
        }
        if covered < purged && file.verify().is_ok_and(|meta| meta.last_log_id == purged) {
            file.publish(folder)?;
            covered = purged;
        } else {
            fs::remove_file(file.path())?;
        }
    }
    if covered < purged {
        let message = "the log was compacted, but the snapshot that covers it is missing";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// Returns the snapshot that would be loaded at startup.
fn current(folder: &Path) -> io::Result<Option<Snapshot<RaftTypes>>> {
    let file = SnapshotFile::current(folder);
    match file.read() {
        Ok((meta, _)) => Ok(Some(Snapshot {
            meta,
            snapshot: Box::new(file),
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl<M: Machine> RaftStateMachine<RaftTypes> for MachineAdapter<M> {
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = self.applied.write();
        let mut outcomes = Vec::new();
        for entry in entries {
            outcomes.push(applied.apply(entry)?);
        }
        let last = applied.last.map_or(0, |last| last.index);
        applied.machine.applied(last);
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let (number, temp_path) = self.temp_path();
        let applied = self.applied.read();
        let last = applied
            .last
            .map_or_else(String::new, |last| last.to_string());
        SnapshotWriter {
            frozen: Mutex::new(Some(applied.machine.freeze())),
            meta: SnapshotMeta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
                snapshot_id: format!("{last}-{number}"),
            },
            temp_path,
            folder: self.folder.clone(),
            publishing: Arc::clone(&self.publishing),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::new(SnapshotFile::at(self.temp_path().1)))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        let meta = meta.clone();
        let folder = self.folder.clone().ok_or_else(|| {
            snapshot_error(&io::Error::other(
                "a member without persistent storage was sent a snapshot",
            ))
        })?;
        let applied = Arc::clone(&self.applied);
        let publishing = Arc::clone(&self.publishing);
        blocking(move || {
            let (_, mut chunks) = snapshot.read()?;
            let _guard = publishing.lock();
            let mut applied = applied.write();
            applied.machine.install(&mut chunks)?;
            applied.advance_to(meta);
            if *snapshot != SnapshotFile::current(&folder) {
                snapshot.publish(&folder)?;
            }
            Ok(())
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RaftTypes>>, StorageError> {
        let Some(folder) = self.folder.clone() else {
            return Ok(None);
        };
        blocking(move || current(&folder)).await
    }
}
