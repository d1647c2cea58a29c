//! A node's backup operations. One runs at a time, which bounds their memory, and its progress can be read.

use std::path::PathBuf;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use tokio::fs::File;
use tokio::io::AsyncSeekExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::Settings;
use ultrakv_gateway_kv::KvState;
use utoipa::ToSchema;

use super::store::{copy, file_chunks};
use super::{
    Archive, BackupError, Chunks, Location, Restored, Retention, Summary, Verifier, verify,
};

/// The progress of the running backup or restore.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[schema(as = BackupProgress)]
pub(crate) struct Progress {
    /// The phase of the backup operation: `idle`, `preparing`, `exporting`, `verifying` or `restoring`.
    phase: &'static str,
    /// Bytes of the archive that this phase has handled.
    done_bytes: u64,
    /// Bytes of the archive: an estimate while exporting, and 0 if unknown.
    total_bytes: u64,
}

impl Progress {
    const fn new(phase: &'static str, total_bytes: u64) -> Self {
        Self {
            phase,
            done_bytes: 0,
            total_bytes,
        }
    }
}

/// The backups of a node; cheap to clone.
#[derive(Clone)]
pub(crate) struct Backups {
    pub(super) cluster: ClusterHandle,
    kv: KvState,
    pub(super) settings: Arc<Settings>,
    /// Why the last scheduled backup failed, while this node runs the schedule.
    pub(crate) schedule_error: watch::Sender<Option<BackupError>>,
    permit: Arc<Semaphore>,
    progress: watch::Sender<Progress>,
}

/// A guard that holds the single operation permit until it is dropped.
struct Running {
    progress: watch::Sender<Progress>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.progress.send_replace(Progress::new("idle", 0));
    }
}

impl Running {
    /// Begins a phase whose progress is that of the stream. The operation lasts at least as long as the stream.
    fn meter(self: &Arc<Self>, phase: &'static str, total_bytes: u64, chunks: Chunks) -> Chunks {
        self.progress
            .send_replace(Progress::new(phase, total_bytes));
        let running = Arc::clone(self);
        let metered = chunks.map_ok(move |chunk| {
            let bytes = to_u64(chunk.len());
            running
                .progress
                .send_modify(|progress| progress.done_bytes += bytes);
            chunk
        });
        metered.boxed()
    }
}

impl Backups {
    pub(crate) fn new(cluster: ClusterHandle, kv: KvState, settings: Arc<Settings>) -> Self {
        Self {
            cluster,
            kv,
            settings,
            schedule_error: watch::Sender::new(None),
            permit: Arc::new(Semaphore::new(1)),
            progress: watch::Sender::new(Progress::new("idle", 0)),
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    fn begin(&self) -> Result<Arc<Running>, BackupError> {
        let permit = Arc::clone(&self.permit).try_acquire_owned();
        let permit = permit.map_err(|_| BackupError::Running)?;
        self.progress.send_replace(Progress::new("preparing", 0));
        Ok(Arc::new(Running {
            progress: self.progress.clone(),
            _permit: permit,
        }))
    }

    fn target(&self) -> Result<Location, BackupError> {
        let target = self.settings.backup.target.as_deref();
        Location::parse(
            target.ok_or_else(|| BackupError::Location("backup.target is not set".to_owned()))?,
        )
    }

    /// The archive of the cluster, or of one service.
    pub(crate) async fn export(
        &self,
        service: Option<&str>,
        with_blocks: bool,
    ) -> Result<Chunks, BackupError> {
        let running = self.begin()?;
        let kv = Arc::new(self.kv.clone());
        let (bytes, chunks) = if with_blocks {
            self.cluster
                .archives()
                .export(self.spool_folder(), service, Some(kv))
                .await?
        } else {
            (
                0,
                self.cluster
                    .archives()
                    .export_without_blocks(service, Some(kv))
                    .await?,
            )
        };
        Ok(running.meter("exporting", bytes, chunks))
    }

    /// Writes an archive to the target, and returns its name.
    pub(crate) async fn create(
        &self,
        service: Option<&str>,
        with_blocks: bool,
    ) -> Result<(String, Summary), BackupError> {
        let name = Archive::name_for(self.cluster.clock().unix(), service);
        let location = self.target()?.join(&name);
        let chunks = self.export(service, with_blocks).await?;
        let summary = location.write(chunks).await?;
        tracing::info!(%name, bytes = summary.bytes, "a backup was created");
        Ok((name, summary))
    }

    /// The archives in the target.
    pub(crate) async fn list(&self) -> Result<Vec<Archive>, BackupError> {
        let target = self.target()?;
        match target.list().await {
            // The first backup creates the folder.
            Err(BackupError::NotFound) => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Deletes the archives in the target that the settings do not retain.
    pub(crate) async fn prune(&self) -> Result<Vec<Archive>, BackupError> {
        let settings = &self.settings.backup;
        let retention = Retention {
            age: settings.retention,
            newest: to_usize(settings.keep),
        };
        let target = self.target()?;
        match target.prune(retention, self.cluster.clock().unix()).await {
            Err(BackupError::NotFound) => Ok(Vec::new()),
            pruned => pruned,
        }
    }

    /// Opens an archive in the target.
    pub(crate) async fn open(&self, name: &str) -> Result<(u64, Chunks), BackupError> {
        let target = self.target()?;
        let archive = Archive::parse(name, 0).ok_or(BackupError::NotFound)?;
        let location = target.join(&archive.name);
        location.read().await
    }

    pub(crate) async fn verify(&self, bytes: u64, chunks: Chunks) -> Result<Summary, BackupError> {
        let chunks = self.begin()?.meter("verifying", bytes, chunks);
        verify(chunks).await
    }

    /// Copies an archive to an unnamed file while verifying it, and restores from that copy, which cannot change after the check.
    pub(crate) async fn restore(
        &self,
        bytes: u64,
        chunks: Chunks,
        service: Option<String>,
    ) -> Result<Restored, BackupError> {
        let running = self.begin()?;
        let mut spool = File::from_std(tempfile::tempfile_in(self.spool_folder())?);
        let mut chunks = running.meter("verifying", bytes, chunks);
        let verifier = Verifier::at(self.cluster.clock().unix().0);
        let summary = copy(&mut chunks, &mut spool, verifier).await?;
        self.cluster
            .archives()
            .check_fit(&summary, service.as_deref())
            .await?;
        spool.rewind().await?;
        let chunks = running.meter("restoring", summary.bytes, file_chunks(spool));
        let cluster = self.cluster.clone();
        let folder = self.spool_folder();
        // In a task of its own, so that a caller that disconnects does not leave it half done.
        let restore = tokio::spawn(async move {
            let restored = cluster
                .archives()
                .restore(&folder, chunks, service.as_deref(), summary.blocks > 0)
                .await;
            match &restored {
                Ok(report) => tracing::info!(?report, "a backup was restored"),
                Err(error) => tracing::warn!(code = "restore_failed", %error, "a restore failed"),
            }
            restored
        });
        restore
            .await
            .map_err(|error| BackupError::Incomplete(error.to_string()))?
    }

    fn spool_folder(&self) -> PathBuf {
        let settings = &self.settings;
        let folder = settings
            .backup
            .spool
            .as_ref()
            .or(settings.node.data.as_ref());
        folder.cloned().unwrap_or_else(std::env::temp_dir)
    }
}
