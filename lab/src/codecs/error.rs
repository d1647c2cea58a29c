//! Errors of the codec lab.

use std::path::PathBuf;

use thiserror::Error;
use ultrakv_model::LoadError;

use super::blocks::BlocksError;
use super::dump::DumpError;
use super::picture::PictureError;
use super::reading::ReadError;
use super::text::TextError;

/// Why nothing was measured.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CodecsError {
    /// Counts that make no sample.
    #[error(
        "heads, tokens, queries and block tokens must be nonzero and within limits, and dimensions a multiple of 4"
    )]
    Shape,
    /// More than a block's layout holds.
    #[error(transparent)]
    Blocks(#[from] BlocksError),
    /// No sample in a folder.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// No text to read.
    #[error(transparent)]
    Text(#[from] TextError),
    /// No model in a folder.
    #[error(transparent)]
    Model(#[from] LoadError),
    /// The model did not read the text.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// No picture.
    #[error(transparent)]
    Picture(#[from] PictureError),
    /// No JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The picture cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
}

impl CodecsError {
    /// A stable code for logs and answers.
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

    /// What to do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Shape | Self::Blocks(_) => {
                "use at most 65 535 heads and dimensions, and keep heads x tokens x dimensions at or below one billion"
            }
            Self::Dump(error) => error.hint(),
            Self::Text(error) => error.hint(),
            Self::Model(error) => error.hint(),
            Self::Read(error) => error.hint(),
            Self::Picture(_) | Self::Json(_) => {
                "run without the chart or the JSON output, and report this bug"
            }
            Self::Write { .. } => "specify a file in an existing, writable directory",
        }
    }
}
