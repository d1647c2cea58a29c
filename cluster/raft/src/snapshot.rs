//! Snapshot files: a header, checksummed chunks and an end marker.
//!
//! A snapshot is written to a temporary file, flushed and then renamed, so a partial one is never taken for complete.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_base::to_usize;
use xxhash_rust::xxh3::xxh3_64;

use super::types::{LogId, SnapshotMeta, StoredMembership};

/// Maximum chunk size, which bounds the allocation that a corrupt length can cause.
pub const CHUNK_BYTES_MAX: usize = 4 << 20;

/// Bytes written between two flushes of a snapshot file.
const FLUSH_BYTES: usize = 256 << 10;
/// Pause after each flush. Commits need the same disk and cores, while a snapshot is not urgent.
const FLUSH_PAUSE: Duration = Duration::from_millis(15);

const MAGIC: &[u8; 8] = b"UKVSNAP1";
const CURRENT: &str = "snapshot";

/// A snapshot on disk, whole or being received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    path: PathBuf,
}

/// The first chunk of a snapshot's file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// Set only in the files of release 0.3.0 and earlier. Such a member refuses a file unless it is announced with this id.
    snapshot_id: String,
}

impl From<SnapshotMeta> for Header {
    fn from(meta: SnapshotMeta) -> Self {
        Self {
            last_log_id: meta.last_log_id,
            last_membership: meta.last_membership,
            snapshot_id: String::new(),
        }
    }
}

impl Header {
    /// The part of the log that the snapshot covers.
    pub(crate) fn into_meta(self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_log_id,
            last_membership: self.last_membership,
        }
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the snapshot is damaged: {what}"),
    )
}

fn write_chunk(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let len = u32::try_from(bytes.len())
        .ok()
        .filter(|_| bytes.len() <= CHUNK_BYTES_MAX);
    let len = len.ok_or_else(|| damaged("a chunk is too large"))?;
    out.write_all(&len.to_le_bytes())?;
    out.write_all(&xxh3_64(bytes).to_le_bytes())?;
    out.write_all(bytes)
}

fn read_chunk(from: &mut impl Read) -> io::Result<Bytes> {
    let mut len = [0; 4];
    let mut sum = [0; 8];
    from.read_exact(&mut len)?;
    from.read_exact(&mut sum)?;
    let len = to_usize(u32::from_le_bytes(len));
    if len > CHUNK_BYTES_MAX {
        return Err(damaged("a chunk is too large"));
    }
    let mut bytes = vec![0; len];
    from.read_exact(&mut bytes)?;
    if xxh3_64(&bytes) != u64::from_le_bytes(sum) {
        return Err(damaged("a chunk has a wrong checksum"));
    }
    Ok(bytes.into())
}

/// The chunks of a snapshot's file, in order; an error ends them.
pub struct Chunks {
    file: BufReader<File>,
    is_done: bool,
}

impl Iterator for Chunks {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        let chunk = read_chunk(&mut self.file);
        // An empty chunk is the end mark: a file without it was cut, and reading it is an error.
        self.is_done = !matches!(&chunk, Ok(bytes) if !bytes.is_empty());
        chunk.map_or_else(
            |error| Some(Err(error)),
            |bytes| (!bytes.is_empty()).then_some(Ok(bytes)),
        )
    }
}

impl SnapshotFile {
    /// Names a file that a snapshot is about to be written to.
    #[must_use]
    pub const fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// The path of the snapshot's file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The current snapshot's file of a folder, whether it exists or not.
    #[must_use]
    pub fn current(folder: &Path) -> Self {
        Self::at(folder.join(CURRENT))
    }

    /// Writes the whole file and flushes it. Empty chunks are left out.
    ///
    /// # Errors
    /// When the disk cannot be written, or a chunk is over [`CHUNK_BYTES_MAX`].
    pub fn write(
        &self,
        meta: &SnapshotMeta,
        chunks: impl Iterator<Item = Bytes>,
    ) -> io::Result<()> {
        let mut out = BufWriter::new(File::create(&self.path)?);
        out.write_all(MAGIC)?;
        let header = rmp_serde::to_vec(&Header::from(meta.clone()));
        write_chunk(&mut out, &header.map_err(io::Error::other)?)?;
        let mut unflushed_bytes = 0;
        for chunk in chunks.filter(|chunk| !chunk.is_empty()) {
            write_chunk(&mut out, &chunk)?;
            unflushed_bytes += chunk.len();
            // Flush incrementally: the log is on the same disk, and its flushes queue behind this data.
            if unflushed_bytes >= FLUSH_BYTES {
                out.flush()?;
                out.get_ref().sync_data()?;
                unflushed_bytes = 0;
                std::thread::sleep(FLUSH_PAUSE);
            }
        }
        write_chunk(&mut out, &[])?;
        out.into_inner()
            .map_err(io::IntoInnerError::into_error)?
            .sync_all()
    }

    /// Returns the snapshot's header and an iterator over its chunks.
    ///
    /// # Errors
    /// If the file cannot be read or its header is corrupt.
    pub fn read(&self) -> io::Result<(Header, Chunks)> {
        let mut file = BufReader::new(File::open(&self.path)?);
        let mut magic = [0; 8];
        file.read_exact(&mut magic)?;
        if &magic != MAGIC {
            return Err(damaged("wrong magic number"));
        }
        let header = read_chunk(&mut file)?;
        let header =
            rmp_serde::from_slice(&header).map_err(|_| damaged("its header cannot be decoded"))?;
        Ok((
            header,
            Chunks {
                file,
                is_done: false,
            },
        ))
    }

    /// Reads and checks the whole file, and returns its header.
    ///
    /// # Errors
    /// If the file cannot be read or is corrupt.
    pub fn verify(&self) -> io::Result<Header> {
        let (header, mut chunks) = self.read()?;
        chunks.try_for_each(|chunk| chunk.map(drop))?;
        Ok(header)
    }

    /// Makes the file and its directory entry durable.
    ///
    /// # Errors
    /// If either cannot be flushed.
    pub fn sync(&self) -> io::Result<()> {
        let mut file_and_folder = self.path.ancestors().take(2);
        file_and_folder.try_for_each(|path| File::open(path)?.sync_all())
    }

    /// Makes this file the current snapshot of its folder, in one step that survives a crash.
    ///
    /// # Errors
    /// When the file cannot be renamed or the folder not flushed.
    pub fn publish(self, folder: &Path) -> io::Result<Self> {
        let current = Self::current(folder);
        fs::rename(&self.path, &current.path)?;
        File::open(folder)?.sync_all()?;
        Ok(current)
    }
}
