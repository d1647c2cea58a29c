//! The settings of the disk tier.

use std::path::PathBuf;
use std::time::Duration;

use super::Settings;
use super::extension::Extension;

/// The disk tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistenceSettings {
    /// Whether the disk tier is enabled.
    pub enabled: bool,
    /// The configured folder of the entry log and the disk tier, if any; see [`Settings::main_folder`].
    pub path: Option<PathBuf>,
    /// The folders for blocks; if there are none, blocks are in the disk tier's folder.
    pub block_paths: Vec<PathBuf>,
    /// Whether each chain is spread over all block folders, instead of staying in one.
    pub stripe: bool,
    /// Whether a drain also hands over the blocks that are only on disk.
    pub drain: bool,
    /// The disk tier's configured size limit, if any.
    pub bytes_max: Option<u64>,
    /// The released place of [`Settings::forget_members_after`].
    pub forget_members_after: Duration,
    /// The released place of [`Settings::remote_read_ahead`].
    pub remote_read_ahead: bool,
    pub(super) extension: Extension,
}

impl Default for PersistenceSettings {
    fn default() -> Self {
        Self {
            enabled: false,
            path: None,
            block_paths: Vec::new(),
            stripe: false,
            drain: true,
            bytes_max: None,
            forget_members_after: Duration::from_hours(24),
            remote_read_ahead: false,
            extension: Extension::default(),
        }
    }
}

impl Settings {
    /// The folder of the entry log, and of a disk tier. A standalone node has none if it is ephemeral.
    #[must_use]
    pub fn main_folder(&self) -> Option<PathBuf> {
        let in_data = self.node.data.as_ref().map(|data| data.join("cache"));
        self.persistence.path.clone().or(in_data)
    }

    /// The folder of the disk tier, if that is enabled.
    #[must_use]
    pub fn persistence_path(&self) -> Option<PathBuf> {
        self.main_folder().filter(|_| self.persistence.enabled)
    }
}
