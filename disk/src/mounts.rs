//! The mount points of the block folders, which tell a disk that is not mounted from a new, empty one.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf, absolute};
use std::{fs, io};

use crate::Member;
use crate::format::File;

/// A set of mount points. Methods that take a folder do blocking I/O, except for [`Mounts::above`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mounts(BTreeSet<PathBuf>);

fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| Some(fs::metadata(path).ok()?.dev());
    let devices = device(path).zip(path.parent().and_then(device));
    devices.is_some_and(|(own, parent)| own != parent)
}

impl Mounts {
    /// Those that were saved in the main folder.
    pub fn read(main: &Member) -> Self {
        let saved = main
            .store
            .saved(File::Mounts)
            .ok()
            .flatten()
            .unwrap_or_default();
        let paths = saved
            .split(|byte| *byte == 0)
            .filter(|path| !path.is_empty());
        Self(paths.map(|path| OsStr::from_bytes(path).into()).collect())
    }

    /// Saves them in the main folder. A failure is only reported.
    pub fn save(&self, main: &Member) {
        let paths: Vec<&[u8]> = self
            .0
            .iter()
            .map(|path| path.as_os_str().as_bytes())
            .collect();
        if let Err(error) = main.store.save(File::Mounts, &paths.join(&0)) {
            main.store
                .record_error("failed to save the list of mount points", &error);
        }
    }

    /// The mount point that a folder is on now, unless that is the root.
    pub fn of(folder: &Path) -> Self {
        let folder = absolute(folder).unwrap_or_default();
        let nearest = folder.ancestors().find(|path| is_mount_point(path));
        Self(nearest.into_iter().map(Path::to_owned).collect())
    }

    /// Those of these mount points that a folder's path leads through.
    #[must_use]
    pub fn above(&self, folder: &Path) -> Self {
        let folder = absolute(folder).unwrap_or_default();
        Self(
            self.0
                .iter()
                .filter(|path| folder.starts_with(path))
                .cloned()
                .collect(),
        )
    }

    /// Adds other mount points.
    pub fn merge(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Checks that a block folder would not be made on the volume beneath its disk.
    ///
    /// # Errors
    /// If the folder is new, and one of the mount points above it has nothing mounted.
    pub fn check(&self, folder: &Path) -> io::Result<()> {
        let unmounted = self
            .above(folder)
            .0
            .into_iter()
            .find(|path| !is_mount_point(path));
        match unmounted.filter(|_| !folder.join(File::Id.name()).exists()) {
            Some(path) => Err(io::Error::other(format!(
                "{} is not mounted",
                path.display()
            ))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::simulation::Simulated;

    #[test]
    fn a_new_folder_is_refused_only_where_a_disk_was_mounted_and_is_not() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("nvme0/blocks");
        let mut mounts = Mounts::of(Path::new("/proc/blocks"));
        assert_eq!(mounts, Mounts(["/proc".into()].into()));
        mounts.merge(Mounts([root.path().join("nvme0")].into()));
        assert!(mounts.check(Path::new("/proc/blocks")).is_ok());
        assert!(mounts.check(&root.path().join("nvme01/blocks")).is_ok());
        fs::create_dir_all(&folder).unwrap();
        let refusal = mounts.check(&folder).unwrap_err().to_string();
        assert!(refusal.ends_with("nvme0 is not mounted"), "{refusal}");
        fs::write(folder.join("folder-id"), "copied here with the blocks").unwrap();
        assert!(mounts.check(&folder).is_ok());
    }

    #[test]
    fn version_1_is_read_and_written_as_its_golden_file() {
        let disk = Arc::new(Simulated::default());
        let main = Member::open(String::new(), 0, Arc::<Simulated>::clone(&disk), || ()).unwrap();
        let mounts = Mounts(["/mnt/nvme0".into(), "/mnt/nvme1".into()].into());
        mounts.save(&main);
        disk.damage("mounts", |bytes| {
            assert_eq!(bytes, include_bytes!("../golden/mounts-v1/mounts"))
        });
        assert_eq!(Mounts::read(&main), mounts);
    }
}
