//! Reads keys, values and queries from files, so that real tensors can be measured.
//!
//! # Shape
//! The files are raw, so they need no parser. A directory holds `keys.bin` and `values.bin` (`[head][token][dim]`) and
//! `queries.bin` (`[head][query][dim]`), all little-endian `f32` with RoPE applied, and `shape.json`:
//! `{"heads": 8, "tokens": 2048, "dims": 128, "queries": 256}`.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use thiserror::Error;

use super::profile::{Sample, SampleShape};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawShape {
    heads: usize,
    tokens: usize,
    dims: usize,
    queries: usize,
}

/// Reads a sample from a folder.
///
/// # Errors
/// [`DumpError`] naming the file that cannot be read or does not have the length that `shape.json` specifies.
pub fn read(folder: &Path) -> Result<Sample, DumpError> {
    let path = folder.join("shape.json");
    let text = fs::read_to_string(&path).map_err(|source| DumpError::Read {
        path: path.clone(),
        source,
    })?;
    let raw: RawShape = serde_json::from_str(&text).map_err(|source| DumpError::Shape {
        path: path.clone(),
        source,
    })?;
    let RawShape {
        heads,
        tokens,
        dims,
        queries,
    } = raw;
    let shape = SampleShape {
        heads,
        tokens,
        dims,
        queries,
    };
    let (key_count, query_count) = shape.numbers().ok_or(DumpError::Size { path })?;
    Ok(Sample {
        shape,
        keys: numbers(&folder.join("keys.bin"), key_count)?,
        values: numbers(&folder.join("values.bin"), key_count)?,
        queries: numbers(&folder.join("queries.bin"), query_count)?,
    })
}

fn numbers(path: &Path, count: usize) -> Result<Vec<f32>, DumpError> {
    let bytes = fs::read(path).map_err(|source| DumpError::Read {
        path: path.to_owned(),
        source,
    })?;
    if bytes.len() != count * 4 {
        return Err(DumpError::Length {
            path: path.to_owned(),
            bytes: bytes.len(),
            wanted: count * 4,
        });
    }
    let (numbers, _) = bytes.as_chunks::<4>();
    Ok(numbers
        .iter()
        .map(|number| f32::from_le_bytes(*number))
        .collect())
}

/// Why a folder could not be read as a sample.
#[derive(Debug, Error)]
pub enum DumpError {
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The path of the sample's file that cannot be read.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// `shape.json` is invalid.
    #[error("{} does not specify heads, tokens, dims and queries", path.display())]
    Shape {
        /// The path of the invalid `shape.json`.
        path: PathBuf,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// The shape has no values, or too many.
    #[error("{} specifies zero values, or more than {} per file", path.display(), SampleShape::NUMBERS_MAX)]
    Size {
        /// The path of the `shape.json` whose shape has no values, or too many.
        path: PathBuf,
    },
    /// A file's length does not match the shape.
    #[error("{} has {bytes} bytes, but its shape requires {wanted}", path.display())]
    Length {
        /// The path of the file whose length does not match the sample's shape.
        path: PathBuf,
        /// The actual length of the sample's file, in bytes.
        bytes: usize,
        /// The file length that the sample's shape requires, in bytes.
        wanted: usize,
    },
}

impl DumpError {
    /// Returns a stable, machine-readable code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Read { .. } => "dump_read",
            Self::Shape { .. } => "dump_shape",
            Self::Size { .. } => "dump_size",
            Self::Length { .. } => "dump_length",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dump_round_trips_and_errors_name_the_file() {
        let folder = std::env::temp_dir().join(format!("ultrakv-dump-{}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder");
        let write = |name: &str, bytes: &[u8]| fs::write(folder.join(name), bytes).expect("a file");
        assert_eq!(
            read(&folder).err().map(|error| error.code()),
            Some("dump_read")
        );
        write(
            "shape.json",
            br#"{"heads": 1, "tokens": 2, "dims": 2, "queries": 1, "more": 1}"#,
        );
        assert_eq!(
            read(&folder).err().map(|error| error.code()),
            Some("dump_shape")
        );
        write(
            "shape.json",
            br#"{"heads": 1, "tokens": 0, "dims": 2, "queries": 1}"#,
        );
        assert_eq!(
            read(&folder).err().map(|error| error.code()),
            Some("dump_size")
        );
        write(
            "shape.json",
            br#"{"heads": 1, "tokens": 2, "dims": 2, "queries": 1}"#,
        );
        let numbers: Vec<u8> = [1.0_f32, 2.0, 3.0, 4.0]
            .iter()
            .flat_map(|number| number.to_le_bytes())
            .collect();
        write("keys.bin", &numbers);
        write("values.bin", &numbers);
        write("queries.bin", &numbers);
        assert_eq!(
            read(&folder).err().map(|error| error.code()),
            Some("dump_length")
        );
        write("queries.bin", &numbers[..8]);
        let sample = read(&folder).expect("whole");
        assert_eq!(
            (sample.keys, sample.queries),
            (vec![1.0, 2.0, 3.0, 4.0], vec![1.0, 2.0])
        );
        fs::remove_dir_all(&folder).expect("the folder goes");
    }
}
