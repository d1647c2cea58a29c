//! An array of fixed-size items that moves from memory to a temporary file as it grows. All methods may block.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use ultrakv_base::to_u64;

const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The free space is checked whenever the file has grown by this much.
const CHECK_BYTES: u64 = 64 << 10;
/// The disk space that a backup or a restore must leave free, or a 20th of a small disk: the Raft log may be on the same disk.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Checks that a backup or a restore may write more to a file.
///
/// # Errors
/// If its disk is almost full.
pub fn check_space(file: &impl AsFd) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    // Some network file systems report no size, which makes this 0.
    let free_blocks_min = (FREE_BYTES_MIN / space.f_frsize.max(1)).min(space.f_blocks / 20);
    if space.f_bavail < free_blocks_min {
        return Err(io::Error::other("the disk is almost full"));
    }
    Ok(())
}

/// Items of `N` bytes. The first ones are in memory, and the others in the file.
pub(super) struct Spool<const N: usize> {
    /// Taken when the file is needed.
    folder: Option<PathBuf>,
    first: Vec<[u8; N]>,
    file: Option<File>,
    length: usize,
}

impl<const N: usize> Spool<N> {
    pub(super) const fn new(folder: PathBuf) -> Self {
        Self {
            folder: Some(folder),
            first: Vec::new(),
            file: None,
            length: 0,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.length
    }

    pub(super) fn push(&mut self, item: [u8; N]) -> io::Result<()> {
        let is_large = (self.length + 1) * N > MEMORY_BYTES_MAX;
        if let Some(folder) = self.folder.take_if(|_| is_large) {
            match tempfile::tempfile_in(folder) {
                Ok(file) => self.file = Some(file),
                // A node on a read-only file system can make backups too.
                Err(error) => {
                    tracing::warn!(
                        code = "backup_spool_unwritable", %error,
                        "backup.spool cannot be written, so the list of blocks stays in memory"
                    )
                }
            }
        }
        if self.file.is_some() {
            let (file, offset) = self.locate(self.length)?;
            if offset % CHECK_BYTES < to_u64(N) {
                check_space(file)?;
            }
            file.write_all_at(&item, offset)?;
        } else {
            self.first.push(item);
        }
        self.length += 1;
        Ok(())
    }

    pub(super) fn get(&self, index: usize) -> io::Result<[u8; N]> {
        if let Some(item) = self.first.get(index) {
            return Ok(*item);
        }
        let (file, offset) = self.locate(index)?;
        let mut item = [0; N];
        file.read_exact_at(&mut item, offset)?;
        Ok(item)
    }

    pub(super) fn set(&mut self, index: usize, item: [u8; N]) -> io::Result<()> {
        if let Some(place) = self.first.get_mut(index) {
            *place = item;
            return Ok(());
        }
        let (file, offset) = self.locate(index)?;
        file.write_all_at(&item, offset)
    }

    fn locate(&self, index: usize) -> io::Result<(&File, u64)> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((file, to_u64((index - self.first.len()) * N)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_leave_memory_if_the_folder_can_be_written() {
        let root = tempfile::tempdir().unwrap();
        for (folder, in_memory) in [("", 4_096), ("absent", 5_120)] {
            let mut spool = Spool::new(root.path().join(folder));
            for byte in (0..5).flat_map(|byte| [byte; 1_024]) {
                spool.push([byte; 4_096]).unwrap();
            }
            spool.set(4_097, [9; 4_096]).unwrap();
            assert_eq!(spool.first.len(), in_memory);
            assert_eq!(
                [4_095, 4_096, 4_097].map(|index| spool.get(index).unwrap()[0]),
                [3, 4, 9]
            );
        }
    }
}
