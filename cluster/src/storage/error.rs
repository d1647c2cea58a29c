//! Why a node's stored entries cannot be used, and how to resolve it.

use std::io;

/// Why a start is refused, or a command on a node's folders failed.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The entry log is damaged, and no running node has its entries.
    #[error("the entry log is damaged")]
    Damaged,
    /// The data folder names an entry log that the main folder does not have.
    #[error(
        "node.data records that this node has entries, but their log is not in persistence.path"
    )]
    Missing,
    /// An ephemeral member has entries on disk.
    #[error("this member has entries on disk, but is ephemeral")]
    Disabled,
    /// The entry log belongs to another node, which the text describes.
    #[error("the entries in persistence.path belong to {0}")]
    OtherNode(String),
    /// A member has entries, but not the metadata that they belong to.
    #[error("persistence.path has this member's entries, but node.data holds no cluster")]
    NoMetadata,
    /// A standalone node lacks the secrets that name its entries.
    #[error(
        "the file `state` in persistence.path is missing or damaged, and the entries cannot be named without it"
    )]
    NoSecrets,
    /// The entry log has entries of a domain that no service is configured to use.
    #[error("{domain} has stored entries ({entries}), but the settings change its share_group")]
    Unused {
        /// The service or share group whose logged entries no configured service uses.
        domain: String,
        /// The number of logged entries in the unused domain.
        entries: usize,
    },
}

impl StorageError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Io(_) => "storage_unavailable",
            Self::Damaged => "entry_log_damaged",
            Self::Missing => "entry_log_missing",
            Self::Disabled => "entry_log_disabled",
            Self::OtherNode(_) => "entry_log_other_node",
            Self::NoMetadata => "entry_log_no_metadata",
            Self::NoSecrets => "entry_log_no_secrets",
            Self::Unused { .. } => "entry_log_unused",
        }
    }
}
