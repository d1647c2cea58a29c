//! Why a node's cluster components did not start.

use std::path::PathBuf;

use ultrakv_actors::{EntropyError, StartError};
use ultrakv_cluster_raft::ConsensusError;
use ultrakv_cluster_transport::TransportError;
use ultrakv_cluster_transport::tls::CertsError;

use crate::membership::ClusterTooOld;
use crate::storage::StorageError;

/// The cluster did not start.
#[derive(Debug, thiserror::Error)]
pub enum ClusterStartError {
    /// No randomness for ids and secrets.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// An actor did not start.
    #[error(transparent)]
    Actor(#[from] StartError),
    /// The node's certificates cannot be used.
    #[error(transparent)]
    Certs(#[from] CertsError),
    /// A transport did not start.
    #[error(transparent)]
    Lane(#[from] TransportError),
    /// Consensus did not start.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// The threads of consensus did not start.
    #[error("the consensus threads could not be started")]
    Threads(#[source] std::io::Error),
    /// A cluster component panicked during startup.
    #[error("a cluster component panicked during startup")]
    Panicked,
    /// The data folder cannot be written, or another node uses it.
    #[error("the data folder {} cannot be used", .path.display())]
    Data {
        /// The data folder that cannot be used.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Another cluster was started on this node already.
    #[error("the node's shards have another cluster's entries")]
    Occupied,
    /// The cluster runs on a release that is too old.
    #[error(transparent)]
    TooOld(#[from] ClusterTooOld),
}

impl ClusterStartError {
    /// Why the node's stored entries cannot be used, if that is why the start was refused.
    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        match self {
            Self::Data { source, .. } => source.get_ref()?.downcast_ref(),
            _ => None,
        }
    }

    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Entropy(_) => "no_entropy",
            Self::Actor(_) => "actor_start",
            Self::Certs(error) => error.code(),
            Self::Lane(error) => error.code(),
            Self::Consensus(error) => error.code(),
            Self::Threads(_) => "cluster_threads",
            Self::Data { .. } => "data_folder",
            Self::Panicked => "cluster_panicked",
            Self::Occupied => "cluster_occupied",
            Self::TooOld(error) => error.code(),
        }
    }
}
