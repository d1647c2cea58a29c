//! The file of the entry log: opaque records that are appended in synced groups, and replaced as a whole to compact them.
//!
//! ```text
//! header 24 · synced length u64 · checksum u64 · records of (length u32 · bytes · checksum u64, seeded with the offset)
//! ```
//! The synced length is written after each sync. It tells a torn tail, which was never acknowledged, from damage.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use crate::format::{File, HEADER_BYTES, Header, VERSION, index, seal, unseal, wide};
use crate::storage::Storage;

const MARK_BYTES: usize = 16;
/// The length before a record and the checksum after it.
const FRAME_BYTES: usize = 12;
/// The file is compacted when it exceeds twice its compacted length by this much.
const SLACK_BYTES: u64 = 8 << 20;
/// Bytes that are gathered for one write.
const WRITE_BYTES: usize = 1 << 20;
const DRAFT: &str = "entries.new";
const DAMAGED: &str = "entries.damaged";

/// The file of the entry log. Methods that return an I/O result block.
#[derive(Debug)]
pub struct Journal {
    storage: Arc<dyn Storage>,
    /// `None` until the first rewrite, and after an error: nothing is appended to a file whose tail is in doubt.
    length: Option<u64>,
    length_max: u64,
}

fn mark(length: u64) -> Vec<u8> {
    seal(length.to_le_bytes().to_vec(), 0)
}

/// The record at an offset, if it is intact.
fn record_at(bytes: &[u8], offset: usize) -> Option<&[u8]> {
    let rest = bytes.get(offset..)?;
    let length = index(u32::from_le_bytes(*rest.first_chunk()?));
    let frame = rest.get(..length.checked_add(FRAME_BYTES)?)?;
    unseal(frame, wide(offset))?.get(size_of::<u32>()..)
}

/// Passes on the leading intact records, and returns whether they include all that were synced.
fn replay(bytes: &[u8], mut accept: impl FnMut(&[u8]) -> bool) -> Option<bool> {
    let (header, rest) = bytes.split_first_chunk()?;
    if File::Entries.check(header) != Header::Valid {
        return None;
    }
    let synced = unseal(rest.get(..MARK_BYTES)?, 0).and_then(<[u8]>::first_chunk);
    let synced = synced.map_or(0, |length| u64::from_le_bytes(*length));
    let mut offset = HEADER_BYTES + MARK_BYTES;
    while let Some(record) = record_at(bytes, offset).filter(|record| accept(record)) {
        offset += FRAME_BYTES + record.len();
    }
    Some(wide(offset) >= synced)
}

impl Journal {
    pub(crate) const fn new(storage: Arc<dyn Storage>) -> Self {
        Self {
            storage,
            length: None,
            length_max: 0,
        }
    }

    /// Passes each record to `accept`, which returns whether it is valid. Returns `false` if a synced record is missing,
    /// unreadable or damaged: those that were passed are then outdated, and the file is set aside.
    ///
    /// # Errors
    /// If the folder cannot be listed.
    pub fn load(&self, accept: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
        let name = File::Entries.name();
        let mut files = self.storage.list()?.into_iter();
        let Some((_, length)) = files.find(|(file, _)| *file == name) else {
            return Ok(true);
        };
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        let read = self.storage.read(&name, 0, &mut bytes);
        let read =
            read.inspect_err(|error| tracing::error!(%error, "failed to read the entry log"));
        let is_intact = read.is_ok() && replay(&bytes, accept) == Some(true);
        if !is_intact && let Err(error) = self.storage.rename(&name, DAMAGED) {
            tracing::warn!(%error, "failed to set the damaged entry log aside");
        }
        Ok(is_intact)
    }

    /// The length of the file; 0 while it cannot be appended to.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.length.unwrap_or(0)
    }

    /// Whether the next write must be [`Journal::rewrite`]: at first, after an error, and when compaction is due.
    #[must_use]
    pub fn needs_rewrite(&self) -> bool {
        self.length.is_none_or(|length| length > self.length_max)
    }

    /// Appends records and syncs them.
    ///
    /// # Errors
    /// If some may not be on disk. The file is then never appended to again.
    pub fn append(&mut self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        let name = File::Entries.name();
        let offset = self.length.take().ok_or(io::ErrorKind::InvalidInput)?;
        let length = self.write(&name, offset, records)?;
        self.storage.sync(&name)?;
        let pieces: [&[u8]; 1] = [&mark(length)];
        self.storage.write(&name, wide(HEADER_BYTES), &pieces)?;
        self.length = Some(length);
        Ok(())
    }

    /// Replaces the file atomically with one of these records.
    ///
    /// # Errors
    /// If the old file may still be in place.
    pub fn rewrite(&mut self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        self.length = None;
        let length = self.replace(records).inspect_err(|_| {
            // This only frees space; the next attempt removes it too.
            let _ = self.storage.remove(DRAFT);
        })?;
        self.length = Some(length);
        self.length_max = length.saturating_mul(2).saturating_add(SLACK_BYTES);
        Ok(())
    }

    fn replace(&self, records: impl Iterator<Item = Vec<u8>>) -> io::Result<u64> {
        self.storage.remove(DRAFT)?;
        let length = self.write(DRAFT, wide(HEADER_BYTES + MARK_BYTES), records)?;
        let (header, synced) = (File::Entries.header(VERSION), mark(length));
        self.storage.write(DRAFT, 0, &[&header, &synced])?;
        self.storage.sync(DRAFT)?;
        self.storage.rename(DRAFT, &File::Entries.name())?;
        Ok(length)
    }

    /// Writes records from an offset, and returns where they end.
    fn write(
        &self,
        name: &str,
        mut offset: u64,
        records: impl Iterator<Item = Vec<u8>>,
    ) -> io::Result<u64> {
        let (mut records, mut buffer) = (records.peekable(), Vec::<u8>::new());
        while let Some(record) = records.next() {
            let length = u32::try_from(record.len()).map_err(io::Error::other)?;
            let frame = [length.to_le_bytes().as_slice(), record.as_slice()].concat();
            let seed = offset + wide(buffer.len());
            buffer.extend(seal(frame, seed));
            if buffer.len() >= WRITE_BYTES || records.peek().is_none() {
                self.storage.write(name, offset, &[&buffer])?;
                offset += wide(buffer.len());
                buffer.clear();
            }
        }
        Ok(offset)
    }
}
