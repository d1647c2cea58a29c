//! File access, behind a trait so that tests can inject faults.
//!
//! I/O goes through the page cache: it works on every file system, needs no alignment, and lets free memory serve repeated reads.
//! Only files with unsynced writes stay open, so the number of segments is not limited by the number of open files.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

use crate::format::wide;

/// The kernel reads at most its read-ahead window for one call, and this is the default window.
const READ_AHEAD_STEP_BYTES: u32 = 128 << 10;
const UNSYNCED_FILES_MAX: usize = 128;

/// A flat folder of files. All methods block.
#[expect(clippy::missing_errors_doc, reason = "each returns the system's error")]
pub trait Storage: Debug + Send + Sync {
    /// The name and length of every file.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// The bytes that can still be written.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer`, or fails.
    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Hints that a range will be read soon.
    fn read_ahead(&self, name: &str, offset: u64, length: u32) -> io::Result<()>;

    /// Writes the pieces back to back, and creates the file if necessary.
    fn write(&self, name: &str, offset: u64, pieces: &[&[u8]]) -> io::Result<()>;

    /// Makes a file and its contents survive a power cut.
    fn sync(&self, name: &str) -> io::Result<()>;

    /// Durably removes a file, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Durably renames `from` to `to`, replacing any file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
}

/// A folder of the file system that one process uses at a time. New files and folders are accessible only to their owner.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    directory: File,
    /// The descriptor of each file's first unsynced write. NFS may report a failed write at a close, and then to no later descriptor.
    unsynced: Mutex<BTreeMap<String, File>>,
    _lock: File,
}

// Released programs may rely on it, and a panic cannot leave the map of descriptors inconsistent.
impl std::panic::RefUnwindSafe for Folder {}

impl Folder {
    /// Creates the folder if necessary, and locks it.
    ///
    /// # Errors
    /// If it cannot be written, or another process has locked it.
    pub fn open(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        for parent in std::path::absolute(path)?.ancestors().skip(1) {
            // A parent that cannot be opened was not created here.
            let _ = File::open(parent).and_then(|folder| folder.sync_all());
        }
        let lock = create(&path.join("lock"))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another node uses the folder"),
            TryLockError::Error(error) => error,
        })?;
        Ok(Self {
            path: path.to_owned(),
            directory: File::open(path)?,
            unsynced: Mutex::default(),
            _lock: lock,
        })
    }
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false);
    options.mode(0o600).open(path)
}

impl Storage for Folder {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let describe = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            Ok((name, entry.metadata()?.len()))
        };
        fs::read_dir(&self.path)?.map(describe).collect()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let usage = rustix::fs::fstatvfs(&self.directory)?;
        Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
    }

    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        File::open(self.path.join(name))?.read_exact_at(buffer, offset)
    }

    fn read_ahead(&self, name: &str, offset: u64, length: u32) -> io::Result<()> {
        let file = File::open(self.path.join(name))?;
        for step in 0..length.div_ceil(READ_AHEAD_STEP_BYTES) {
            let done = step * READ_AHEAD_STEP_BYTES;
            let bytes = NonZeroU64::new(READ_AHEAD_STEP_BYTES.min(length - done).into());
            fadvise(&file, offset + u64::from(done), bytes, Advice::WillNeed)?;
        }
        Ok(())
    }

    fn write(&self, name: &str, offset: u64, pieces: &[&[u8]]) -> io::Result<()> {
        let mut file = create(&self.path.join(name))?;
        file.seek(SeekFrom::Start(offset))?;
        let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        let (mut left, mut length) = (slices.as_mut_slice(), 0);
        while !left.is_empty() {
            match file.write_vectored(left) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    IoSlice::advance_slices(&mut left, written);
                    length += wide(written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if length >= u64::from(READ_AHEAD_STEP_BYTES) {
            // On dirty pages this starts the write-back, so the disk works while the next pieces are copied. It is only a hint.
            let _ = fadvise(&file, offset, NonZeroU64::new(length), Advice::DontNeed);
        }
        let mut unsynced = self.unsynced.lock();
        if unsynced.len() < UNSYNCED_FILES_MAX && !unsynced.contains_key(name) {
            unsynced.insert(name.to_owned(), file);
        }
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let written = self.unsynced.lock().remove(name);
        let file = written.map_or_else(|| File::open(self.path.join(name)), Ok)?;
        file.sync_data()?;
        if name.ends_with(".blocks") {
            // Evicted blocks are cold, and reusing their pages is faster than making the kernel find others. It is only a hint.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
        }
        self.directory.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.unsynced.lock().remove(name);
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.directory.sync_all(),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.unsynced
            .lock()
            .retain(|name, _| name != from && name != to);
        fs::rename(self.path.join(from), self.path.join(to))?;
        self.directory.sync_all()
    }
}
