//! Errors of the codec lab.

use std::path::PathBuf;

use thiserror::Error;
use ultrakv_model::LoadError;

use super::blocks::BlocksError;
use super::dump::DumpError;
use super::picture::PictureError;
use super::reading::ReadError;
use super::text::TextError;

/// Why the codec lab failed.
#[derive(Debug, Error)]
pub enum CodecsError {
    /// The sample's dimensions are invalid.
    #[error(
        "heads, tokens, queries and block tokens must be nonzero and within limits, and dimensions a multiple of 4"
    )]
    Shape,
    /// The sample exceeds the limits of a block layout.
    #[error(transparent)]
    Blocks(#[from] BlocksError),
    /// A dump folder could not be read.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The text could not be read.
    #[error(transparent)]
    Text(#[from] TextError),
    /// The model could not be loaded.
    #[error(transparent)]
    Model(#[from] LoadError),
    /// The model failed to process the text.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The chart could not be drawn.
    #[error(transparent)]
    Picture(#[from] PictureError),
    /// The report could not be serialized.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The chart could not be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The path of the chart that could not be written.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
}

impl CodecsError {
    /// Returns a stable, machine-readable code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Shape | Self::Blocks(_) => "codecs_shape",
            Self::Dump(error) => error.code(),
            Self::Text(error) => error.code(),
            Self::Model(error) => error.code(),
            Self::Read(error) => error.code(),
            Self::Picture(_) => "codecs_picture",
            Self::Json(_) => "codecs_json",
            Self::Write { .. } => "codecs_write",
        }
    }
}
