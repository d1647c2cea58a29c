//! A disk that can be filled: a size-limited tmpfs mounted on a node's data directory.
//!
//! This module mounts, fills, frees and unmounts it, and removes mounts that a killed run left behind.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use super::shell::run;

/// The prefix of our mounts' source names in `/proc/mounts`; the creator's pid follows.
const SOURCE: &str = "ukv-disk-";
/// The name of the file that fills the disk.
const BALLAST: &str = "ballast";
/// Size of the writes that fill the disk. The remainder is written byte by byte.
const PIECE_BYTES: usize = 64 * 1024;

/// A mounted small disk; unmounted when dropped.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    folder: PathBuf,
    bytes_max: u64,
}

impl SmallDisk {
    /// Mounts a disk of `bytes_max` on an empty folder.
    ///
    /// # Errors
    /// When the folder cannot be made or the mount is refused (it needs root).
    pub(crate) fn mount(folder: PathBuf, bytes_max: u64) -> Result<Self> {
        reap();
        fs::create_dir_all(&folder).context("the folder to mount on")?;
        let source = format!("{SOURCE}{}", std::process::id());
        let options = format!("size={bytes_max},mode=0700");
        let at = folder.to_string_lossy().into_owned();
        run("mount", &["-t", "tmpfs", "-o", &options, &source, &at])?;
        Ok(Self { folder, bytes_max })
    }

    /// The disk's mount point.
    #[must_use]
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Writes until the file system reports that it is full, and returns the number of bytes written.
    ///
    /// # Errors
    /// If writing fails for any other reason, or the disk does not become full.
    pub(crate) fn fill(&self) -> Result<u64> {
        let mut file = File::create(self.folder.join(BALLAST)).context("the ballast")?;
        let piece = vec![0x5a; PIECE_BYTES];
        let mut written = 0;
        while written <= self.bytes_max {
            match file.write(&piece) {
                Ok(bytes) => written += u64::try_from(bytes)?,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(written),
                Err(error) => return Err(error).context("filling the disk"),
            }
        }
        bail!("{written} bytes fitted on a disk of {}", self.bytes_max)
    }

    /// Frees the disk's space again by removing the file that filled it.
    ///
    /// # Errors
    /// If the ballast file is missing.
    pub(crate) fn heal(&self) -> Result<()> {
        fs::remove_file(self.folder.join(BALLAST)).context("removing the ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount: a process with an open file keeps it, but the mount disappears for all others.
        let _best_effort = run("umount", &["--lazy", &self.folder.to_string_lossy()]);
    }
}

/// Unmounts disks of runs that are dead.
pub fn reap() {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut fields = line.split(' ');
        let (Some(source), Some(at)) = (fields.next(), fields.next()) else {
            continue;
        };
        let creator = source
            .strip_prefix(SOURCE)
            .and_then(|pid| pid.parse::<u32>().ok());
        if creator.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _best_effort = run("umount", &["--lazy", at]);
        }
    }
}
