//! The sections that extend [`Settings`].
//!
//! Programs build `Settings` and most of its sections field by field, so those types cannot gain fields. A new setting goes into a
//! section of [`Extension`], and is read through that section's accessor. Only this module knows where the extension is stored.

use std::path::PathBuf;
use std::time::Duration;

use super::{EmbeddingSettings, HardwareSettings, InsightSettings, PromptSettings, Settings};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Extension {
    pub(crate) embedding: EmbeddingSettings,
    pub(crate) hardware: HardwareSettings,
    pub(crate) insight: InsightSettings,
    pub(crate) lifecycle: LifecycleSettings,
    pub(crate) membership: MembershipSettings,
    pub(crate) prompts: PromptSettings,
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

/// The node's role in its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipSettings {
    /// Whether the member holds only blocks, and has no vote and no entries.
    pub blocks_only: bool,
    /// Whether a member that stops passes on the votes and slots that the others would miss.
    pub shrink_on_stop: bool,
}

impl Settings {
    /// What the cache keeps through a restart, and for how long it keeps work.
    #[must_use]
    pub const fn lifecycle(&self) -> &LifecycleSettings {
        &self.extension().lifecycle
    }

    /// The node's role in its cluster.
    #[must_use]
    pub const fn membership(&self) -> &MembershipSettings {
        &self.extension().membership
    }

    /// How long a member may be down before it is removed.
    #[must_use]
    pub const fn forget_members_after(&self) -> Duration {
        self.persistence.forget_members_after
    }

    /// Whether chains are read ahead from other nodes, and not only from disk.
    #[must_use]
    pub const fn remote_read_ahead(&self) -> bool {
        self.persistence.remote_read_ahead
    }

    /// Stored in `persistence`, because that section can have a private field.
    pub(crate) const fn extension(&self) -> &Extension {
        &self.persistence.extension
    }

    pub(crate) const fn extension_mut(&mut self) -> &mut Extension {
        &mut self.persistence.extension
    }
}
