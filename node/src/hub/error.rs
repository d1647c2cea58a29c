//! Model download errors, each with a code and a hint. They never contain a token or a URL that grants access.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use ultrakv_model::LoadError;

use crate::exit::{Failure, Status};
use crate::format;

/// Why a model was not fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum HubError {
    /// The hub's address is not a valid URL.
    #[error("HF_ENDPOINT is not an http:// or https:// URL")]
    Endpoint,
    /// The HTTPS client cannot be created.
    #[error("cannot create an HTTPS client")]
    Client(#[source] reqwest::Error),
    /// The hub is unreachable or temporarily unavailable.
    #[error("cannot reach {hub}: {why}")]
    Unreachable { hub: String, why: String },
    /// The model is not fully cached, and `HF_HUB_OFFLINE` forbids downloading it.
    #[error("{model} is not fully cached in {}, and HF_HUB_OFFLINE prevents downloading it", cache.display())]
    Offline { model: String, cache: PathBuf },
    /// The model does not exist or is private: the hub does not distinguish the two.
    #[error("{model} is not a local directory, and {hub} has no model with that name")]
    UnknownModel { model: String, hub: String },
    /// The model has no such branch, tag or commit on the hub.
    #[error("{model} has no such revision")]
    UnknownRevision { model: String },
    /// Access to the model is restricted.
    #[error("{hub} denied access to {model}: {why}")]
    Refused {
        hub: String,
        model: String,
        why: String,
    },
    /// The model lacks a file that the engine needs.
    #[error("{model} has no {file}")]
    MissingFile {
        model: String,
        file: String,
        /// Whether the hub named the commit that lacks the file. A bare 404 may be a mirror's transient fault.
        is_certain: bool,
    },
    /// The hub's response is invalid.
    #[error("{hub} sent an invalid response for {file}: {why}")]
    InvalidResponse {
        hub: String,
        file: String,
        why: String,
    },
    /// The downloaded bytes do not match the hub's metadata.
    #[error("the download of {file} is corrupt")]
    Damaged { file: String },
    /// Too little disk space, detected before the download.
    #[error("{} are needed in {}, and {} are free", format::bytes(*needed), folder.display(), format::bytes(*free))]
    NoSpace {
        folder: PathBuf,
        needed: u64,
        free: u64,
    },
    /// The local model cache cannot be used.
    #[error("cannot use {}", path.display())]
    Cache { path: PathBuf, source: io::Error },
    /// The engine does not support this model.
    #[error(transparent)]
    Model(#[from] LoadError),
}

impl HubError {
    /// Wraps an I/O error for a path in the cache.
    pub(super) fn cache(path: &Path, source: io::Error) -> Self {
        Self::Cache {
            path: path.to_owned(),
            source,
        }
    }

    /// The stable error code.
    fn code(&self) -> &'static str {
        match self {
            Self::Endpoint => "hub_endpoint",
            Self::Client(_) => "hub_client",
            Self::Unreachable { .. } => "hub_unreachable",
            Self::Offline { .. } => "hub_offline",
            Self::UnknownModel { .. } => "hub_unknown_model",
            Self::UnknownRevision { .. } => "hub_unknown_revision",
            Self::Refused { .. } => "hub_refused",
            Self::MissingFile { .. } => "hub_missing_file",
            Self::InvalidResponse { .. } => "hub_answer",
            Self::Damaged { .. } => "hub_damaged",
            Self::Cache { source, .. } if source.kind() != ErrorKind::StorageFull => "hub_cache",
            Self::NoSpace { .. } | Self::Cache { .. } => "hub_no_space",
            Self::Model(error) => error.code(),
        }
    }
}

impl From<HubError> for Failure {
    fn from(error: HubError) -> Self {
        let status = match &error {
            HubError::Endpoint => Status::Usage,
            HubError::Unreachable { .. } => Status::Unreachable,
            HubError::Refused { .. } => Status::Unauthorized,
            _ => Status::Failed,
        };
        Self {
            status,
            ..Self::caused("fetching the model", &error).code(error.code())
        }
    }
}
