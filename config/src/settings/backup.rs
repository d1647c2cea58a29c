//! The settings of backups.

use std::path::PathBuf;
use std::time::Duration;

/// Scheduled backups, and where the node keeps archives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSettings {
    /// Whether backups are made on a schedule.
    pub enabled: bool,
    /// A folder, or `s3://BUCKET/PREFIX`.
    pub target: Option<String>,
    /// Whether scheduled backups hold the blocks.
    pub blocks: bool,
    /// The time between scheduled backups.
    pub interval: Duration,
    /// The age at which an archive is pruned.
    pub retention: Duration,
    /// How many of the newest archives are never pruned.
    pub keep: u32,
    /// The folder for the temporary files of backups and restores, if one was named.
    pub spool: Option<PathBuf>,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            enabled: false,
            target: None,
            blocks: true,
            interval: Duration::from_hours(6),
            retention: Duration::from_hours(30 * 24),
            keep: 3,
            spool: None,
        }
    }
}
