//! The text that a model reads: from a file, or the built-in one.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A story in English and Spanish and a program, of our own. Its second half takes up names, sentences and functions of the first, so
/// that a model that reads it leans on what it read before.
const TEXT: &str = include_str!("text.txt");
/// Most bytes of a file: no context holds a hundredth of that.
const BYTES_MAX: u64 = 16 << 20;

/// The text of a file, or ours.
///
/// # Errors
/// [`TextError`] when the file cannot be read, is too large, or is no text.
pub(super) fn read(path: Option<&Path>) -> Result<Cow<'static, str>, TextError> {
    let Some(path) = path else {
        return Ok(Cow::Borrowed(TEXT));
    };
    let mut bytes = Vec::new();
    let file = File::open(path);
    let length = file.and_then(|file| {
        crate::decoded::decoded(file)
            .take(BYTES_MAX + 1)
            .read_to_end(&mut bytes)
    });
    let length = length.map_err(|source| TextError::Read {
        path: path.to_owned(),
        source,
    })?;
    if u64::try_from(length).unwrap_or(u64::MAX) > BYTES_MAX {
        return Err(TextError::Large {
            path: path.to_owned(),
        });
    }
    let text = String::from_utf8(bytes).map_err(|_| TextError::Encoding {
        path: path.to_owned(),
    })?;
    Ok(Cow::Owned(text))
}

/// Why a file is no text to read.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TextError {
    /// It cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// It is larger than any context.
    #[error("{} has more than {BYTES_MAX} bytes", path.display())]
    Large {
        /// The file.
        path: PathBuf,
    },
    /// It is not UTF-8.
    #[error("{} is not UTF-8 text", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
    },
}

impl TextError {
    /// A stable code for logs and answers.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Read { .. } => "text_unreadable",
            Self::Large { .. } => "text_too_large",
            Self::Encoding { .. } => "text_not_utf8",
        }
    }

    /// What to do about it.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Read { .. } => "specify a readable text file",
            Self::Large { .. } => {
                "use an excerpt: only as much is read as fits in the model's context"
            }
            Self::Encoding { .. } => "use plain text encoded as UTF-8",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ours_is_there_and_a_file_must_be_text() {
        assert!(read(None).expect("ours").len() > 4_000);
        let code = |path: &Path| read(Some(path)).err().map(|error| error.code());
        let path = std::env::temp_dir().join(format!("ultrakv-text-{}", std::process::id()));
        assert_eq!(code(&path), Some("text_unreadable"));
        std::fs::write(&path, [b'a', 0xff]).expect("a file");
        assert_eq!(code(&path), Some("text_not_utf8"));
        std::fs::write(&path, "año").expect("a file");
        assert_eq!(read(Some(&path)).expect("text"), "año");
        let file = File::create(&path).expect("a file");
        file.set_len(BYTES_MAX + 1).expect("a longer one");
        assert_eq!(code(&path), Some("text_too_large"));
        std::fs::remove_file(&path).expect("the file goes");
    }
}
