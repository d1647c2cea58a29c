//! The file of the entry log, or of erasures: opaque records that are appended, synced in groups, and replaced as a whole to
//! compact them.
//!
//! ```text
//! header 24 · synced length u64 · checksum u64 · records of (length u32 · bytes · checksum u64, seeded with the offset)
//! ```
//! The synced length is written after each sync. It tells a torn tail, which was never acknowledged as synced, from damage.

mod compaction;
mod replay;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;

pub use compaction::Compaction;
use parking_lot::Mutex;
pub use replay::Damage;
use replay::{PLAIN_RECORD_BYTES_MAX, locator, replay};
use ultrakv_base::to_u64;

use crate::format::{File, HEADER_BYTES, VERSION, seal, seal_from};
use crate::storage::{Folder, Storage};

const MARK_BYTES: usize = 16;
/// The entry log's file is compacted when it exceeds twice its compacted length by this much.
const SLACK_BYTES: u64 = 8 << 20;
/// The bytes of records that are gathered for one write to the entry log.
const WRITE_BYTES: usize = 1 << 20;
/// A long write is synced in steps of this size, so that the syncs of other files do not wait behind all of it.
const UNSYNCED_BYTES_MAX: u64 = 16 << 20;
const DRAFT_SUFFIX: &str = "new";

/// A file of records. Methods that return an I/O result block.
#[derive(Debug)]
pub struct Journal {
    storage: Arc<dyn Storage>,
    file: File,
    /// The length of the entry log's file; `None` until the first rewrite, and after an error: nothing is appended to a file whose tail is
    /// in doubt.
    length: Option<u64>,
    length_max: u64,
    /// The number of times that the file was replaced.
    generation: u64,
}

fn mark(length: u64) -> Vec<u8> {
    seal(length.to_le_bytes().to_vec(), 0)
}

impl Journal {
    pub(crate) const fn new(storage: Arc<dyn Storage>, file: File) -> Self {
        Self {
            storage,
            file,
            length: None,
            length_max: 0,
            generation: 0,
        }
    }

    /// Locks a folder for a command that works on its entry log; `None` if it has none.
    ///
    /// # Errors
    /// If the folder cannot be written, or a node uses it.
    pub fn open(folder: &Path) -> io::Result<Option<Self>> {
        if !folder.join(File::Entries.name()).try_exists()? {
            return Ok(None);
        }
        let storage = Arc::new(Folder::open(folder)?);
        Ok(Some(Self::new(storage, File::Entries)))
    }

    /// Appends four bytes to a long record, with which a flipped bit in it is repaired. They are read back as part of the record.
    #[must_use]
    pub fn with_locator(mut record: Vec<u8>) -> Vec<u8> {
        if record.len() > PLAIN_RECORD_BYTES_MAX {
            record.extend(locator(&record).to_le_bytes());
        }
        record
    }

    /// Passes every record that is intact or can be repaired to `accept`, which returns whether it is valid. Changes nothing.
    ///
    /// # Errors
    /// If the file cannot be read, or has a newer format.
    pub fn read(&self, accept: impl FnMut(&[u8]) -> bool) -> io::Result<Damage> {
        let bytes = self.contents()?;
        bytes.map_or(Ok(Damage::default()), |bytes| {
            replay(self.file, &bytes, accept)
        })
    }

    /// As [`Journal::read`], but returns whether the file is intact, and sets it aside if not.
    ///
    /// # Errors
    /// If the file cannot be read or renamed.
    pub fn load(&self, accept: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
        let is_intact = self.read(accept)?.is_none();
        if !is_intact {
            self.set_aside("damaged")?;
        }
        Ok(is_intact)
    }

    /// Renames the file to an unused name with this suffix, and returns that.
    ///
    /// # Errors
    /// If it cannot be renamed.
    pub fn set_aside(&self, suffix: &str) -> io::Result<String> {
        let name = self.unused_name(suffix)?;
        self.storage.rename(&self.file.name(), &name)?;
        Ok(name)
    }

    /// As [`Journal::set_aside`], but with a copy of the file.
    ///
    /// # Errors
    /// If it cannot be copied.
    pub fn copy_aside(&self, suffix: &str) -> io::Result<String> {
        let name = self.unused_name(suffix)?;
        let bytes = self.contents()?;
        self.storage.write(&name, 0, bytes.as_deref().as_slice())?;
        self.storage.sync(&name)?;
        Ok(name)
    }

    fn name_with(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.file.name())
    }

    fn unused_name(&self, suffix: &str) -> io::Result<String> {
        let files = self.storage.list()?;
        let mut name = self.name_with(suffix);
        let mut number = 1;
        while files.iter().any(|(file, _)| *file == name) {
            number += 1;
            name = self.name_with(&format!("{suffix}.{number}"));
        }
        Ok(name)
    }

    fn contents(&self) -> io::Result<Option<Vec<u8>>> {
        let name = self.file.name();
        let Some(length) = self.storage.length(&name)? else {
            return Ok(None);
        };
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.storage.read(&name, 0, &mut bytes)?;
        Ok(Some(bytes))
    }

    /// The length of the entry log's file; 0 while it cannot be appended to.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.length.unwrap_or(0)
    }

    /// Whether records can be appended. At first and after an error, that takes a [`Journal::rewrite`].
    #[must_use]
    pub const fn can_append(&self) -> bool {
        self.length.is_some()
    }

    /// Whether the file cannot be appended to, or is due for compaction.
    #[must_use]
    pub fn needs_rewrite(&self) -> bool {
        self.length.is_none_or(|length| length > self.length_max)
    }

    /// Appends records. They outlast the process, and after a [`Journal::sync`] also a power cut.
    ///
    /// # Errors
    /// If some may not be in the file. It is then never appended to again.
    pub fn append(&mut self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        let offset = self.length.take().ok_or(io::ErrorKind::InvalidInput)?;
        let length = write(&*self.storage, &self.file.name(), offset, records)?;
        self.length = Some(length);
        Ok(())
    }

    /// Syncs the records that were appended so far. Others can be appended meanwhile. Only one sync may run at a time.
    ///
    /// # Errors
    /// If some may not be on disk. The file is then never appended to again.
    pub fn sync(journal: &Mutex<Self>) -> io::Result<()> {
        let before = journal.lock();
        let name = before.file.name();
        let length = before.length.ok_or(io::ErrorKind::InvalidInput)?;
        let generation = before.generation;
        let storage = Arc::clone(&before.storage);
        drop(before);
        let mut outcome = storage.sync(&name);
        let mut after = journal.lock();
        // A file that has taken its place was synced with all these records.
        if outcome.is_ok() && after.generation == generation {
            outcome = storage.write(&name, to_u64(HEADER_BYTES), &[&mark(length)]);
        }
        outcome.inspect_err(|_| after.length = None)
    }

    /// Replaces the file atomically with a new one that holds these records.
    ///
    /// # Errors
    /// If the old file may still be in place.
    pub fn rewrite(&mut self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        self.length = None;
        self.replace(records).inspect_err(|_| {
            // This only frees space; the next attempt removes it too.
            let _ = self.storage.remove(&self.name_with(DRAFT_SUFFIX));
        })
    }

    fn replace(&mut self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        self.storage
            .remove(&self.name_with(compaction::DRAFT_SUFFIX))?;
        let draft = self.name_with(DRAFT_SUFFIX);
        let length = write_draft(&*self.storage, &draft, records)?;
        self.install(&draft, length)
    }

    /// Completes a draft whose records end at `length`, and puts it in the place of the file.
    fn install(&mut self, draft: &str, length: u64) -> io::Result<()> {
        self.storage
            .write(draft, 0, &[&self.file.header(VERSION), &mark(length)])?;
        self.storage.sync(draft)?;
        self.length = None;
        self.generation += 1;
        self.storage.rename(draft, &self.file.name())?;
        self.length = Some(length);
        self.length_max = length.saturating_mul(2).saturating_add(SLACK_BYTES);
        Ok(())
    }
}

/// Writes a new file up to the end of these records, and returns that length. Its header is left empty.
fn write_draft(
    storage: &dyn Storage,
    name: &str,
    records: impl Iterator<Item = Vec<u8>>,
) -> io::Result<u64> {
    storage.remove(name)?;
    // Written alone, so that Linux caches it as one page. As part of a large folio, each update of the mark would dirty a megabyte.
    let head = [0; HEADER_BYTES + MARK_BYTES];
    storage.write(name, 0, &[&head])?;
    write(storage, name, to_u64(head.len()), records)
}

/// Writes records from an offset, and returns where they end.
fn write(
    storage: &dyn Storage,
    name: &str,
    mut offset: u64,
    records: impl Iterator<Item = Vec<u8>>,
) -> io::Result<u64> {
    let mut records = records.peekable();
    let mut buffer = Vec::<u8>::new();
    let mut synced = offset;
    while let Some(record) = records.next() {
        let length = u32::try_from(record.len()).map_err(io::Error::other)?;
        let start = buffer.len();
        buffer.extend_from_slice(&length.to_le_bytes());
        buffer.extend_from_slice(&record);
        seal_from(&mut buffer, start, offset + to_u64(start));
        if buffer.len() >= WRITE_BYTES || records.peek().is_none() {
            storage.write(name, offset, &[&buffer])?;
            offset += to_u64(buffer.len());
            buffer.clear();
        }
        if offset - synced >= UNSYNCED_BYTES_MAX {
            storage.sync(name)?;
            synced = offset;
        }
    }
    Ok(offset)
}
