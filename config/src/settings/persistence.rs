//! The settings of the disk tier.

use std::path::PathBuf;
use std::time::Duration;

use super::{EmbeddingSettings, Settings};

/// The disk tier.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PersistenceSettings {
    /// Whether the disk tier is enabled.
    pub enabled: bool,
    /// The disk tier's configured folder, if any; see [`Settings::persistence_path`].
    pub path: Option<PathBuf>,
    /// The folders for blocks; if there are none, blocks are in the disk tier's folder.
    pub block_paths: Vec<PathBuf>,
    /// Whether each chain is spread over all block folders, instead of staying in one.
    pub stripe: bool,
    /// Whether a drain also hands over the blocks that are only on disk.
    pub drain: bool,
    /// The disk tier's configured size limit, if any.
    pub bytes_max: Option<u64>,
    /// `cluster.forget_after`. It is here because programs build [`super::ClusterSettings`] field by field, so that cannot gain one.
    pub forget_members_after: Duration,
    /// Here for the same reason, instead of in [`super::ModelSettings`]; see [`Settings::embedding`].
    pub(crate) embedding: EmbeddingSettings,
    /// Likewise; see [`Settings::hardware`].
    pub(crate) hardware: super::HardwareSettings,
    /// Likewise; see [`Settings::insight`].
    pub(crate) insight: super::InsightSettings,
    /// Likewise; see [`Settings::prompts`].
    pub(crate) prompts: super::PromptSettings,
    /// `cache.remote_read_ahead`, likewise.
    pub remote_read_ahead: bool,
    /// `cache.clear_keeps_work`, likewise.
    pub clear_keeps_work: bool,
    /// `cache.memory_path`, likewise.
    pub memory_path: Option<PathBuf>,
    /// `cluster.blocks_only`, likewise.
    pub blocks_only: bool,
    /// `cluster.shrink_on_stop`, likewise.
    pub shrink_on_stop: bool,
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
            embedding: EmbeddingSettings::default(),
            hardware: super::HardwareSettings::default(),
            insight: super::InsightSettings::default(),
            prompts: super::PromptSettings::default(),
            remote_read_ahead: false,
            clear_keeps_work: false,
            memory_path: None,
            blocks_only: false,
            shrink_on_stop: false,
        }
    }
}

impl Settings {
    /// The folder of the disk tier, if that is enabled.
    #[must_use]
    pub fn persistence_path(&self) -> Option<PathBuf> {
        let in_data = self.node.data.as_ref().map(|data| data.join("cache"));
        let path = self.persistence.path.clone().or(in_data);
        self.persistence
            .enabled
            .then(|| path.unwrap_or_else(|| "cache_data".into()))
    }
}
