//! The open, locked directory of a folder, which follows its file system when that is lost and mounted again.
//!
//! Files are named relative to it, so that the folder beneath a disk that was unmounted is not taken for that disk.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;

pub(crate) const CREATE: OFlags = OFlags::WRONLY.union(OFlags::CREATE);
const LOCK: &str = "lock";

/// Whether an error means that the whole file system is gone, as when its device was detached.
pub(crate) fn is_detached(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::NODEV)
}

fn is_device_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

fn open_in(directory: &File, name: &str, flags: OFlags) -> io::Result<File> {
    let mode = Mode::RUSR | Mode::WUSR;
    Ok(openat(directory, name, flags | OFlags::CLOEXEC, mode)?.into())
}

/// A directory's inode and time of creation. Unlike its device's number, they outlast a new mount.
fn identity(directory: &File) -> Option<(u64, SystemTime)> {
    let metadata = directory.metadata().ok()?;
    Some((metadata.ino(), metadata.created().ok()?))
}

#[derive(Debug)]
struct Locked {
    directory: File,
    _lock: File,
}

impl Locked {
    fn new(directory: File) -> io::Result<Self> {
        let lock = open_in(&directory, LOCK, CREATE)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another node uses the folder"),
            TryLockError::Error(error) => error,
        })?;
        Ok(Self {
            directory,
            _lock: lock,
        })
    }
}

#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    identity: Option<(u64, SystemTime)>,
    current: Mutex<Arc<Locked>>,
}

impl Directory {
    pub(crate) fn lock(path: &Path) -> io::Result<Self> {
        let directory = File::open(path)?;
        Ok(Self {
            path: path.to_owned(),
            identity: identity(&directory),
            current: Mutex::new(Arc::new(Locked::new(directory)?)),
        })
    }

    pub(crate) fn open(&self, name: &str, flags: OFlags) -> io::Result<File> {
        self.with(|directory| open_in(directory, name, flags))
    }

    /// As [`Self::with`], for an open file. That may belong to an earlier mount.
    pub(crate) fn on_file<T>(
        &self,
        file: &File,
        operation: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        let device = |file: &File| file.metadata().ok().map(|it| it.dev());
        self.with(|directory| match operation(file) {
            Err(error) if is_device_error(&error) && device(file) != device(directory) => {
                Err(Errno::NODEV.into())
            }
            outcome => outcome,
        })
    }

    /// Runs an operation. If it finds the file system gone, its error [`is_detached`], and later ones use a new mount of it.
    pub(crate) fn with<T>(&self, operation: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        let locked = Arc::clone(&self.current.lock());
        let outcome = operation(&locked.directory);
        let is_gone = outcome.as_ref().is_err_and(is_device_error)
            && open_in(&locked.directory, LOCK, OFlags::RDONLY)
                .is_err_and(|error| is_device_error(&error));
        if !is_gone {
            return outcome;
        }
        if let Some(mounted) = self.find_again() {
            tracing::info!(folder = %self.path.display(), "the folder's disk is mounted again");
            *self.current.lock() = Arc::new(mounted);
        }
        Err(Errno::NODEV.into())
    }

    fn find_again(&self) -> Option<Locked> {
        let directory = File::open(&self.path).ok()?;
        if identity(&directory)? != self.identity? {
            return None;
        }
        Locked::new(directory).ok()
    }
}
