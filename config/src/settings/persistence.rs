//! The settings of the disk tier, and of what else outlasts a restart.

use std::path::PathBuf;
use std::time::Duration;

use super::Settings;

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
    /// The configured bytes that may be written to each disk in a day, if any.
    pub write_bytes_per_day: Option<u64>,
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
            write_bytes_per_day: None,
        }
    }
}

/// What the cache keeps through a restart, and for how long it keeps work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleSettings {
    /// Whether the node keeps no entries and no blocks.
    pub ephemeral: bool,
    /// The folder on tmpfs or hugetlbfs in which the blocks outlast the process, if any.
    pub memory_path: Option<PathBuf>,
    /// How long the services keep new work; `None` keeps it until it is deleted.
    pub work_retention: Option<Duration>,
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
    #[cfg(test)]
    pub(crate) fn persistence_path(&self) -> Option<PathBuf> {
        self.main_folder().filter(|_| self.persistence.enabled)
    }
}
