//! File access, behind a trait so that tests can inject faults.
//!
//! Large transfers of payloads bypass the page cache where the file system allows it; all other I/O is buffered.
//! Only files with unsynced writes stay open, so the number of segments is not limited by the number of open files.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{DirBuilder, File};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{
    Advice, AtFlags, Dir, FallocateFlags, OFlags, fadvise, fallocate, renameat, statat, unlinkat,
};
use rustix::io::Errno;
use ultrakv_base::{to_u64, to_usize};

use crate::direct;
use crate::directory::{CREATE, Directory};

/// A buffered write of this size goes to the disk at once.
const WRITE_BACK_BYTES_MIN: u64 = 128 << 10;
const UNSYNCED_FILES_MAX: usize = 128;

/// A flat folder of files. All methods block.
#[expect(clippy::missing_errors_doc, reason = "each returns the system's error")]
pub trait Storage: Debug + Send + Sync {
    /// The name and length of every file.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;

    /// As [`Storage::list`], and calls `progress` meanwhile.
    fn list_with_progress(&self, _progress: &dyn Fn()) -> io::Result<Vec<(String, u64)>> {
        self.list()
    }

    /// The length of a file; `None` if it does not exist.
    fn length(&self, name: &str) -> io::Result<Option<u64>> {
        let found = self.list()?.into_iter().find(|(file, _)| file == name);
        Ok(found.map(|(_, length)| length))
    }

    /// The bytes that can still be written.
    fn free_bytes(&self) -> io::Result<u64>;

    /// The size of the device.
    fn total_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer`, or fails.
    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Reads a block's payload into a new buffer.
    fn read_payload(&self, name: &str, offset: u64, length: u32) -> io::Result<Bytes> {
        read_buffered(self, name, offset, length)
    }

    /// Reads a block's payload into the parts, in order.
    fn read_payload_into(
        &self,
        name: &str,
        offset: u64,
        parts: &mut [&mut [u8]],
    ) -> io::Result<()> {
        read_buffered_into(self, name, offset, parts)
    }

    /// Writes the pieces back to back, and creates the file if necessary.
    fn write(&self, name: &str, offset: u64, pieces: &[&[u8]]) -> io::Result<()>;

    /// Replaces a range of a file with zeros.
    fn zero(&self, name: &str, range: Range<u64>) -> io::Result<()> {
        write_zeros(self, name, range)
    }

    /// Makes a file and its contents survive a power cut.
    fn sync(&self, name: &str) -> io::Result<()>;

    /// Durably removes a file, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Durably renames `from` to `to`, replacing any file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
}

/// Whether an error means that there is no space.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether an operation was refused for a reason that may pass, and that says nothing about the file's contents.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::ROFS
                | Errno::ACCESS
                | Errno::PERM
                | Errno::MFILE
                | Errno::NFILE
                | Errno::NODEV
                | Errno::NOMEM
                | Errno::TIMEDOUT
        )
    )
}

/// Stands for a folder that is not open.
#[derive(Debug)]
pub(crate) struct Absent;

fn not_open<T>() -> io::Result<T> {
    Err(io::Error::other("the folder is not open"))
}

impl Storage for Absent {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        not_open()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        not_open()
    }

    fn total_bytes(&self) -> io::Result<u64> {
        not_open()
    }

    fn read(&self, _: &str, _: u64, _: &mut [u8]) -> io::Result<()> {
        not_open()
    }

    fn write(&self, _: &str, _: u64, _: &[&[u8]]) -> io::Result<()> {
        not_open()
    }

    fn sync(&self, _: &str) -> io::Result<()> {
        not_open()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        not_open()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        not_open()
    }
}

/// A folder of the file system that one process uses at a time. New files and folders are accessible only to their owner.
#[derive(Debug)]
pub struct Folder {
    directory: Directory,
    /// Cleared when the file system refuses direct I/O.
    is_direct: AtomicBool,
    /// The descriptor of each file's first unsynced write. NFS may report a failed write at a close, and then to no later descriptor.
    unsynced: Mutex<BTreeMap<String, File>>,
}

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
        Ok(Self {
            directory: Directory::lock(path)?,
            is_direct: AtomicBool::new(true),
            unsynced: Mutex::default(),
        })
    }

    /// Transfers payloads with direct I/O; `None` if they must be buffered instead.
    fn directly<T>(
        &self,
        name: &str,
        access: OFlags,
        bytes: u64,
        transfer: impl FnOnce(&File) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        if bytes < direct::BYTES_MIN
            || !has_payloads(name)
            || !self.is_direct.load(Ordering::Relaxed)
        {
            return None;
        }
        let file = self.directory.open(name, access | OFlags::DIRECT);
        let outcome = file.and_then(|file| self.directory.on_file(&file, transfer));
        let errno = outcome.as_ref().err().and_then(Errno::from_io_error);
        if let Some(error @ (Errno::INVAL | Errno::OPNOTSUPP | Errno::FAULT)) = errno {
            tracing::info!(folder = %self.directory.path.display(), %error, "direct I/O is refused; blocks go through the page cache");
            self.is_direct.store(false, Ordering::Relaxed);
            return None;
        }
        Some(outcome)
    }
}

pub(crate) fn has_payloads(name: &str) -> bool {
    name.ends_with(".blocks")
}

fn read_buffered(
    storage: &(impl Storage + ?Sized),
    name: &str,
    offset: u64,
    length: u32,
) -> io::Result<Bytes> {
    let mut payload = vec![0; to_usize(length)];
    storage.read(name, offset, &mut payload)?;
    Ok(payload.into())
}

fn read_buffered_into(
    storage: &(impl Storage + ?Sized),
    name: &str,
    mut offset: u64,
    parts: &mut [&mut [u8]],
) -> io::Result<()> {
    for part in parts {
        storage.read(name, offset, part)?;
        offset += to_u64(part.len());
    }
    Ok(())
}

fn write_zeros(storage: &(impl Storage + ?Sized), name: &str, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    range.clone().step_by(zeros.len()).try_for_each(|offset| {
        let left = to_usize(range.end - offset);
        storage.write(name, offset, &[zeros.get(..left).unwrap_or(&zeros)])
    })
}

impl Storage for Folder {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.list_with_progress(&|| ())
    }

    fn list_with_progress(&self, progress: &dyn Fn()) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in self.directory.with(|it| Ok(Dir::read_from(it)?))? {
            progress();
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "." && name != ".." {
                files.extend(self.length(&name)?.map(|length| (name, length)));
            }
        }
        Ok(files)
    }

    fn length(&self, name: &str) -> io::Result<Option<u64>> {
        self.directory
            .with(|it| match statat(it, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(found) => Ok(Some(found.st_size.unsigned_abs())),
                Err(Errno::NOENT) => Ok(None),
                Err(error) => Err(error.into()),
            })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let usage = self.directory.with(|it| Ok(rustix::fs::fstatvfs(it)?))?;
        Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let usage = self.directory.with(|it| Ok(rustix::fs::fstatvfs(it)?))?;
        Ok(usage.f_blocks.saturating_mul(usage.f_frsize))
    }

    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let file = self.directory.open(name, OFlags::RDONLY)?;
        self.directory
            .on_file(&file, |it| it.read_exact_at(buffer, offset))
    }

    fn read_payload(&self, name: &str, offset: u64, length: u32) -> io::Result<Bytes> {
        let read = |file: &File| direct::read(file, offset, to_usize(length));
        self.directly(name, OFlags::RDONLY, length.into(), read)
            .unwrap_or_else(|| read_buffered(self, name, offset, length))
    }

    fn read_payload_into(
        &self,
        name: &str,
        offset: u64,
        parts: &mut [&mut [u8]],
    ) -> io::Result<()> {
        let length = to_u64(parts.iter().map(|part| part.len()).sum());
        let read = |file: &File| direct::read_into(file, offset, parts);
        self.directly(name, OFlags::RDONLY, length, read)
            .unwrap_or_else(|| read_buffered_into(self, name, offset, parts))
    }

    fn write(&self, name: &str, offset: u64, pieces: &[&[u8]]) -> io::Result<()> {
        let file = self.directory.open(name, CREATE)?;
        let length = to_u64(pieces.iter().map(|piece| piece.len()).sum());
        let write = |unbuffered: &File| direct::write(&file, unbuffered, offset, pieces);
        if let Some(outcome) = self.directly(name, OFlags::WRONLY, length, write) {
            outcome?;
        } else {
            self.directory
                .on_file(&file, |it| direct::write_all(it, offset, pieces))?;
            if length >= WRITE_BACK_BYTES_MIN {
                // On dirty pages this starts the write-back, so the disk works while the next pieces are copied. It is only a hint.
                let _ = fadvise(&file, offset, NonZeroU64::new(length), Advice::DontNeed);
            }
        }
        let mut unsynced = self.unsynced.lock();
        if unsynced.len() < UNSYNCED_FILES_MAX && !unsynced.contains_key(name) {
            unsynced.insert(name.to_owned(), file);
        }
        Ok(())
    }

    fn zero(&self, name: &str, range: Range<u64>) -> io::Result<()> {
        let file = self.directory.open(name, OFlags::WRONLY)?;
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // Not every file system has holes.
        fallocate(&file, hole, range.start, range.end - range.start)
            .or_else(|_| write_zeros(self, name, range))
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let written = self.unsynced.lock().remove(name);
        let file = written.map_or_else(|| self.directory.open(name, OFlags::RDONLY), Ok)?;
        self.directory.on_file(&file, File::sync_data)?;
        if has_payloads(name) {
            // Evicted blocks are cold, and reusing their pages is faster than making the kernel find others. It is only a hint.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
        }
        self.directory.with(File::sync_all)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.unsynced.lock().remove(name);
        self.directory
            .with(|it| match unlinkat(it, name, AtFlags::empty()) {
                Err(error) if error != Errno::NOENT => Err(error.into()),
                _ => it.sync_all(),
            })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.unsynced
            .lock()
            .retain(|name, _| name != from && name != to);
        self.directory.with(|it| Ok(renameat(it, from, it, to)?))?;
        self.directory.with(File::sync_all)
    }
}
