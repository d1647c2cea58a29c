//! The errors of backups, wherever they are made, stored or restored.

use std::io;

use crate::domains::UnknownService;

/// Why a backup operation failed. Only [`BackupError::Incomplete`] leaves a cluster changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The bytes are not an intact archive.
    #[error("the archive is damaged: {0}")]
    Damaged(&'static str),
    /// A newer build wrote the archive.
    #[error("the archive has format version {0}, which is newer than this binary reads")]
    Newer(u32),
    /// The archive's bytes stopped arriving.
    #[error("the transfer of the archive was interrupted: {0}")]
    Interrupted(String),
    /// The backup operation names a service that does not exist.
    #[error(transparent)]
    Unknown(#[from] UnknownService),
    /// The cluster cannot take the archive's metadata.
    #[error("the archive does not fit this cluster: {0}")]
    Mismatch(String),
    /// A member cannot take part in the backup or restore.
    #[error("the whole cluster is needed, but {0}")]
    Unavailable(String),
    /// A restore failed after it had begun to change the cluster.
    #[error("the restore is incomplete: {0}")]
    Incomplete(String),
    /// The archive's storage location is missing or invalid.
    #[error("the backup location cannot be used: {0}")]
    Location(String),
    /// The requested backup archive does not exist.
    #[error("there is no such archive or folder")]
    NotFound,
    /// A file or the object store failed.
    #[error("the backup storage failed: {0}")]
    Storage(String),
    /// Another backup operation is running on this node, which runs one at a time.
    #[error("another backup operation is running on this node")]
    Running,
}

impl BackupError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Damaged(_) => "backup_damaged",
            Self::Newer(_) => "backup_newer",
            Self::Interrupted(_) => "backup_interrupted",
            Self::Unknown(error) => error.code(),
            Self::Mismatch(_) => "backup_mismatch",
            Self::Unavailable(_) => "backup_unavailable",
            Self::Incomplete(_) => "restore_incomplete",
            Self::Location(_) => "backup_location",
            Self::NotFound => "backup_not_found",
            Self::Storage(_) => "backup_storage",
            Self::Running => "backup_running",
        }
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        Self::Storage(error.to_string())
    }
}
