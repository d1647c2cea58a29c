//! The file in the data folder that shows whether an entry log is missing.

use std::path::PathBuf;
use std::{fs, io};

use ultrakv_actors::{BootId, hex_id};

/// A file in `node.data` with the id of the node's entry log, once that has held an entry. It shows that a log is missing.
/// A damaged one counts as absent, so that it cannot keep a node from its log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marker(pub(crate) Option<PathBuf>);

impl Marker {
    pub(crate) fn read(&self) -> Option<BootId> {
        let text = fs::read_to_string(self.0.as_ref()?).ok()?;
        let id = BootId::from_u128(hex_id::parse(text.split(' ').nth(1)?)?);
        (text == Self::text(id)).then_some(id)
    }

    /// Returns the marker file's contents: the format's version, and the entry log's id twice.
    fn text(id: BootId) -> String {
        format!("1 {id} {id}\n")
    }

    pub(crate) fn write(&self, id: BootId) -> io::Result<()> {
        if self.read() == Some(id) {
            return Ok(());
        }
        let Some(path) = self.0.as_ref() else {
            return Ok(());
        };
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, Self::text(id))?;
        let mut file_and_folder = path.ancestors().take(2);
        file_and_folder.try_for_each(|path| fs::File::open(path)?.sync_all())
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        let Some(path) = self.0.as_ref().filter(|path| path.exists()) else {
            return Ok(());
        };
        fs::remove_file(path)?;
        let folder = path.parent();
        folder.map_or(Ok(()), |folder| fs::File::open(folder)?.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_of_version_1_is_read_unless_it_is_damaged() {
        let golden = "1 000000000000000000000000000000ab 000000000000000000000000000000ab\n";
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("entry-log");
        let (marker, id) = (Marker(Some(path.clone())), BootId::from_u128(0xab));
        marker.write(id).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), golden);
        assert_eq!(marker.read(), Some(id));
        fs::write(&path, golden.replacen("ab", "ac", 1)).unwrap();
        assert_eq!(marker.read(), None);
    }
}
