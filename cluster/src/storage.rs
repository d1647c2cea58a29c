//! A node's folders while it is not serving: the checks of a start, and the commands that resolve a refused one.
//!
//! A start never gives up entries. If they cannot be used, or are not where they were, it fails and changes nothing.

mod check;
mod commands;
mod error;

use std::path::PathBuf;
use std::{fs, io};

pub(crate) use check::load;
pub use commands::{Discarded, NewCluster, Salvaged, discard, force_new_cluster, salvage};
pub use error::StorageError;
use ultrakv_actors::{BootId, Damage, Journal, MainFolder, hex_id};
use ultrakv_cluster_protocol::replica::{Change, LogImage, LogRecord, Record};
use ultrakv_config::Settings;

/// The folders in which a node keeps its data.
#[derive(Clone, Debug, Default)]
pub struct Folders {
    pub(crate) data: Option<PathBuf>,
    /// The path of the main folder, also on an ephemeral member.
    pub(crate) persistence: Option<PathBuf>,
    /// The main folder, once it is open.
    pub(crate) main: Option<MainFolder>,
}

impl Folders {
    /// Returns the folders that the settings specify.
    #[must_use]
    pub fn from_settings(settings: &Settings) -> Self {
        let data = settings.node.data.clone();
        Self {
            persistence: data.as_ref().and_then(|_| settings.main_folder()),
            data,
            main: None,
        }
    }

    /// Gives a node without a disk tier the folder for its entries.
    #[must_use]
    pub fn with_main(self, main: MainFolder) -> Self {
        let main = Some(main);
        Self { main, ..self }
    }

    pub(crate) fn marker(&self) -> Marker {
        Marker(self.data.as_ref().map(|data| data.join("entry-log")))
    }

    /// Locks the main folder, if it has an entry log.
    fn journal(&self) -> io::Result<Option<Journal>> {
        self.persistence.as_deref().map_or(Ok(None), Journal::open)
    }
}

/// A file in `node.data` with the id of the node's entry log, once that has held an entry. It shows that a log is missing.
/// A damaged one counts as absent, so that it cannot keep a node from its log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marker(Option<PathBuf>);

impl Marker {
    fn read(&self) -> Option<BootId> {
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

    fn remove(&self) -> io::Result<()> {
        let Some(path) = self.0.as_ref().filter(|path| path.exists()) else {
            return Ok(());
        };
        fs::remove_file(path)?;
        let folder = path.parent();
        folder.map_or(Ok(()), |folder| fs::File::open(folder)?.sync_all())
    }
}

fn read_log(journal: &Journal, mut apply: impl FnMut(LogRecord)) -> io::Result<Damage> {
    journal.read(|bytes| rmp_serde::from_slice(bytes).map(&mut apply).is_ok())
}

fn read_image(journal: &Journal) -> io::Result<(LogImage, Damage)> {
    let mut image = LogImage::default();
    let damage = read_log(journal, |record| {
        image.apply(&record);
    })?;
    Ok((image, damage))
}

fn unexpired(image: &LogImage, now_unix_ms: u64) -> impl Iterator<Item = &Record> {
    image.entries().filter(
        move |put| !matches!(put.change, Change::Put { ttl_ms: Some(at), .. } if at <= now_unix_ms),
    )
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
