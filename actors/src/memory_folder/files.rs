//! The files of a memory folder.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use ultrakv_disk::Folder;
use ultrakv_disk::memory_index::FILE_NAME as INDEX;

use super::MemoryFolderError;
use crate::device::allocate;

/// The index while the node runs. It only holds space, and its renaming seals the folder.
const OPEN_INDEX: &str = "memory-index.open";
const PART_PREFIX: &str = "memory-";
const PRIVATE_MODE: u32 = 0o600;

/// A locked folder on tmpfs or hugetlbfs.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) path: PathBuf,
    /// The page size of the file system.
    pub(super) page_bytes: u64,
    /// Whether the files count against the process's memory limit. Huge pages have their own.
    pub(super) is_tmpfs: bool,
    _lock: Folder,
}

impl Files {
    pub(super) fn lock(path: &Path) -> Result<Self, MemoryFolderError> {
        let path = std::path::absolute(path)?;
        let existing = path.ancestors().find(|it| it.exists()).unwrap_or(&path);
        let system = rustix::fs::statfs(existing).map_err(io::Error::from)?;
        let kind = i128::from(system.f_type);
        let is_tmpfs = kind == i128::from(libc::TMPFS_MAGIC);
        // Any other file system would write prompts to a disk.
        if !is_tmpfs && kind != i128::from(libc::HUGETLBFS_MAGIC) {
            return Err(MemoryFolderError::NotMemory);
        }
        Ok(Self {
            page_bytes: system.f_bsize.try_into().map_err(io::Error::other)?,
            is_tmpfs,
            _lock: Folder::open(&path)?,
            path,
        })
    }

    /// Opens a file, unless another user could have put it there or could read it.
    fn open(&self, name: &str, creates: bool) -> io::Result<File> {
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(creates)
            .mode(PRIVATE_MODE)
            .custom_flags(libc::O_NOFOLLOW);
        let file = options.open(self.path.join(name))?;
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other(format!(
                "{name} is not a file of this user"
            )));
        }
        // Kubernetes opens a volume's files to the pod's group.
        file.set_permissions(Permissions::from_mode(PRIVATE_MODE))?;
        Ok(file)
    }

    pub(super) fn part(&self, number: usize) -> io::Result<File> {
        self.open(&format!("{PART_PREFIX}{number}"), true)
    }

    pub(super) fn sealed_index(&self) -> io::Result<File> {
        self.open(INDEX, false)
    }

    /// Gives the file for the next index `bytes` of zeros.
    pub(super) fn reserve_index(&self, bytes: u64) -> io::Result<()> {
        let file = self.open_index()?;
        file.set_len(0)?;
        allocate(&file, 0..bytes)
    }

    pub(super) fn open_index(&self) -> io::Result<File> {
        self.open(OPEN_INDEX, true)
    }

    pub(super) fn seal(&self) -> io::Result<()> {
        fs::rename(self.path.join(OPEN_INDEX), self.path.join(INDEX))
    }

    pub(super) fn unseal(&self) -> io::Result<()> {
        fs::rename(self.path.join(INDEX), self.path.join(OPEN_INDEX))
    }

    /// The node's files and their lengths, the index first.
    fn list(&self) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let number = name
                .to_str()
                .and_then(|name| name.strip_prefix(PART_PREFIX));
            if name == INDEX
                || name == OPEN_INDEX
                || number.is_some_and(|it| it.parse::<u8>().is_ok())
            {
                files.push((entry.path(), entry.metadata()?.len()));
            }
        }
        files.sort_by_key(|(path, _)| !path.ends_with(INDEX));
        Ok(files)
    }

    pub(super) fn used_bytes(&self) -> io::Result<u64> {
        Ok(self.list()?.iter().map(|(_, bytes)| bytes).sum())
    }

    /// The bytes that the node's files could have; `None` if the file system states no size.
    pub(super) fn capacity_bytes(&self) -> io::Result<Option<u64>> {
        let system = rustix::fs::statvfs(&self.path)?;
        let capacity = system
            .f_bavail
            .saturating_mul(system.f_bsize)
            .saturating_add(self.used_bytes()?);
        Ok((system.f_blocks > 0).then_some(capacity))
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.remove_except_parts(0)
    }

    /// Removes the node's files, except those of the first `count` parts that this user can use.
    pub(super) fn remove_except_parts(&self, count: usize) -> io::Result<()> {
        let names = (0..count).map(|number| format!("{PART_PREFIX}{number}"));
        let kept = Vec::from_iter(names.filter(|name| self.open(name, false).is_ok()));
        for (path, _) in self.list()? {
            if !kept.iter().any(|name| path.ends_with(name)) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}
