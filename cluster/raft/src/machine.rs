//! The adapter between openraft and the state machine: applies committed entries, builds snapshots, and restores the latest one.
//!
//! The state is kept in memory only. At startup, the snapshot is loaded and the log after it is replayed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use tokio::task::spawn_blocking;

use super::snapshot::{Header, SnapshotFile};
use super::types::{Entry, LogId, Outcome, RaftTypes, Snapshot, SnapshotMeta, StoredMembership};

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
    temp_files: Arc<TempFiles>,
    publishing: Arc<Mutex<()>>,
}

/// Names the files of snapshots that are being written or received.
pub(crate) struct TempFiles {
    folder: PathBuf,
    next_number: AtomicU64,
}

impl TempFiles {
    pub(crate) fn next(&self) -> SnapshotFile {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        SnapshotFile::at(self.folder.join(format!("{number}.aside")))
    }
}

/// Writes a frozen state to a file.
pub struct SnapshotWriter {
    /// The frozen state to write. It is behind a lock only because openraft shares snapshot builders between threads.
    frozen: Mutex<Option<io::Result<Frozen>>>,
    meta: SnapshotMeta,
    temp_file: SnapshotFile,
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
            Ok((header, mut chunks)) => {
                applied.machine.install(&mut chunks)?;
                applied.advance_to(header.into_meta());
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
            temp_files: Arc::new(TempFiles {
                folder: folder.clone().unwrap_or_default(),
                next_number: AtomicU64::new(0),
            }),
            folder,
            publishing: Arc::default(),
        }
    }

    pub(crate) fn temp_files(&self) -> Arc<TempFiles> {
        Arc::clone(&self.temp_files)
    }

    /// Applies committed entries, makes them visible to readers, and returns their outcomes.
    pub(crate) fn apply_all(
        &self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> io::Result<Vec<Outcome>> {
        let mut applied = self.applied.write();
        let mut outcomes = Vec::new();
        for entry in entries {
            outcomes.push(applied.apply(entry)?);
        }
        let last = applied.last.map_or(0, |last| last.index);
        applied.machine.applied(last);
        Ok(outcomes)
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

    fn apply(&mut self, entry: Entry) -> io::Result<Outcome> {
        debug_assert!(
            self.last.is_none_or(|last| last.index < entry.log_id.index),
            "no entry is applied twice"
        );
        let outcome = match entry.payload {
            EntryPayload::Blank => Outcome::default(),
            EntryPayload::Normal(batch) => {
                Outcome(self.machine.apply(entry.log_id.index, batch.bytes())?)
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

/// Lowest `nice` value of a snapshot thread, which uses a core for about a second and has no waiter. It is not deprioritized
/// further because it briefly locks parts of the directory that applying entries needs.
const SNAPSHOT_NICE: i32 = 0;

/// Runs long blocking work at no more than normal priority, although Raft's own threads have a raised priority.
async fn blocking_at_normal_priority<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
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
    spawn_blocking(run).await?
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotWriter {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let frozen = self.frozen.lock().take();
        let frozen = frozen.ok_or_else(|| io::Error::other("the snapshot was already built"))??;
        let meta = self.meta.clone();
        let temp_file = self.temp_file.clone();
        let Some(folder) = self.folder.clone() else {
            return Ok(Snapshot {
                meta,
                snapshot: temp_file,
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
            let snapshot = temp_file.publish(&folder)?;
            Ok(Snapshot { meta, snapshot })
        })
        .await
    }
}

/// Cleans up the temporary snapshots that a crash left: partly written, partly received, or received but not installed. Release
/// 0.3.0 purged the log during an install, so such a file may be the only copy of the purged entries.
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
        let ends_at_purge = |header: Header| header.into_meta().last_log_id == purged;
        if covered < purged && file.verify().is_ok_and(ends_at_purge) {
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
fn current(folder: &Path) -> io::Result<Option<Snapshot>> {
    let file = SnapshotFile::current(folder);
    match file.read() {
        Ok((header, _)) => Ok(Some(Snapshot {
            meta: header.into_meta(),
            snapshot: file,
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl<M: Machine> RaftStateMachine<RaftTypes> for MachineAdapter<M> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<RaftTypes>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        // A proposer reads the view as soon as it has its outcome, so that is sent last.
        let outcomes = self.apply_all(entries)?;
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let applied = self.applied.read();
        SnapshotWriter {
            frozen: Mutex::new(Some(applied.machine.freeze())),
            meta: SnapshotMeta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
            },
            temp_file: self.temp_files.next(),
            folder: self.folder.clone(),
            publishing: Arc::clone(&self.publishing),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        let meta = meta.clone();
        let folder = self.folder.clone().ok_or_else(|| {
            io::Error::other("a member without persistent storage was sent a snapshot")
        })?;
        let applied = Arc::clone(&self.applied);
        let publishing = Arc::clone(&self.publishing);
        spawn_blocking(move || {
            let (_, mut chunks) = snapshot.read()?;
            let _guard = publishing.lock();
            let mut applied = applied.write();
            applied.machine.install(&mut chunks)?;
            applied.advance_to(meta);
            if snapshot != SnapshotFile::current(&folder) {
                snapshot.publish(&folder)?;
            }
            Ok(())
        })
        .await?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(folder) = self.folder.clone() else {
            return Ok(None);
        };
        spawn_blocking(move || current(&folder)).await?
    }
}
