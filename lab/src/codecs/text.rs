//! The text that a model reads: from a file, or the built-in one.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use thiserror::Error;
use ultrakv_base::to_u64;

/// The built-in text, written for this project: a story in English and Spanish, and a program. Its second half reuses names,
/// sentences and functions of the first, so that predicting it depends on the earlier context.
const TEXT: &str = include_str!("text.txt");
/// Largest text file, far beyond any model's context.
const BYTES_MAX: u64 = 16 << 20;

/// Returns the text of a file, or the built-in one.
///
/// # Errors
/// [`TextError`] if the file cannot be read, is too large, or is not UTF-8.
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
    if to_u64(length) > BYTES_MAX {
        return Err(TextError::Large {
            path: path.to_owned(),
        });
    }
    let text = String::from_utf8(bytes).map_err(|_| TextError::Encoding {
        path: path.to_owned(),
    })?;
    Ok(Cow::Owned(text))
}

/// Why a text file could not be used.
#[derive(Debug, Error)]
pub enum TextError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The path of the text file that cannot be read.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file exceeds the size limit.
    #[error("{} has more than {BYTES_MAX} bytes", path.display())]
    Large {
        /// The path of the text file that exceeds the size limit.
        path: PathBuf,
    },
    /// The file is not UTF-8.
    #[error("{} is not UTF-8 text", path.display())]
    Encoding {
        /// The path of the text file that is not UTF-8.
        path: PathBuf,
    },
}

impl TextError {
    /// Returns a stable, machine-readable code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Read { .. } => "text_unreadable",
            Self::Large { .. } => "text_too_large",
            Self::Encoding { .. } => "text_not_utf8",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_text_exists_and_a_file_must_be_text() {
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
