//! Errors of the Raft log store.

use std::io;

use super::DiskError;

/// Why the Raft log store could not be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk or sled failed.
    #[error("the Raft log store cannot be used")]
    Disk(#[from] DiskError),
    /// A stored item is corrupt.
    #[error("the Raft log store is damaged: {what}")]
    Corrupt {
        /// The damaged item, and how it is damaged.
        what: String,
    },
    /// The Raft log store has a different layout version.
    #[error("the Raft log store has layout {found}, but this build reads {wanted}")]
    Version {
        /// The layout version found in the Raft log store.
        found: u64,
        /// The layout version of the Raft log store that this build reads.
        wanted: u64,
    },
    /// The writer thread has ended, after an error or a stop.
    #[error("the Raft log store is closed")]
    Closed,
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        Self::other(error)
    }
}

impl LogError {
    /// The stable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Disk(_) => "raft_log_disk",
            Self::Corrupt { .. } => "raft_log_corrupt",
            Self::Version { .. } => "raft_log_version",
            Self::Closed => "raft_log_closed",
        }
    }
}
