//! A node's folders while it is not serving: the checks of a start, and the commands that resolve a refused one.
//!
//! A start never gives up entries. If they cannot be used, or are not where they were, it fails and changes nothing.

mod check;
mod commands;
mod error;

use std::io;
use std::path::PathBuf;

pub(crate) use check::load;
pub use commands::{Discarded, NewCluster, Salvaged, discard, force_new_cluster, salvage};
pub use error::StorageError;
use ultrakv_actors::{Damage, Journal, MainFolder};
use ultrakv_cluster_protocol::replica::{Change, LogImage, LogRecord, Record};
use ultrakv_config::Settings;

use crate::entry::Marker;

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
