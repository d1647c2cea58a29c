//! The settings of the model that compares the meaning of texts.

use std::path::PathBuf;

/// The source of sentence embeddings. At most one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EmbeddingSettings {
    /// The folder or hub name of a model that the node runs itself.
    pub folder: Option<PathBuf>,
    /// The name of a model on the model servers.
    pub name: Option<String>,
}
