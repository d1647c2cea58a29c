//! Compaction beside the writer, which goes on appending to the old file.
//!
//! A snapshot is written to a draft, followed by what the old file has gained since. The writer waits only for the last of that, and
//! for the rename. Until then the old file alone has every record, so a crash or an error loses none.

use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use ultrakv_base::{to_u64, to_usize};

use super::replay::{FRAME_BYTES, LENGTH_BYTES};
use super::{Journal, WRITE_BYTES, write, write_draft};
use crate::format::{File, unseal};
use crate::storage::Storage;

pub(super) const DRAFT_SUFFIX: &str = "next";
/// The writer is stopped once at most this many bytes are left to copy, or after `ROUNDS_MAX` rounds of copying.
const LAST_BYTES_MAX: u64 = 4 << 20;
const ROUNDS_MAX: usize = 16;

/// A compaction of the records that a journal had when it began. Only one may run at a time.
#[derive(Debug)]
pub struct Compaction {
    storage: Arc<dyn Storage>,
    file: File,
    draft: String,
    generation: u64,
    /// The length of the old file that the draft covers.
    covered: u64,
    /// Where the draft's records end.
    length: u64,
}

impl Journal {
    /// Begins a compaction; `None` if the file cannot be appended to.
    #[must_use]
    pub fn begin_compaction(&self) -> Option<Compaction> {
        Some(Compaction {
            storage: Arc::clone(&self.storage),
            file: self.file,
            draft: self.name_with(DRAFT_SUFFIX),
            generation: self.generation,
            covered: self.length?,
            length: 0,
        })
    }
}

impl Compaction {
    /// Checks that a snapshot of about this size leaves space for the writer. Does blocking I/O.
    ///
    /// # Errors
    /// If it does not.
    pub fn check_space(&self, snapshot_bytes: usize) -> io::Result<()> {
        let fits = to_u64(snapshot_bytes + snapshot_bytes / 8) <= self.storage.free_bytes()?;
        fits.then_some(()).ok_or(io::ErrorKind::StorageFull.into())
    }

    /// Replaces those records with a `snapshot` of them, and keeps all later ones. Does blocking I/O.
    ///
    /// # Errors
    /// If the old file may still be in place, or has failed meanwhile.
    pub fn run(
        mut self,
        snapshot: impl Iterator<Item = Vec<u8>>,
        journal: &Mutex<Journal>,
    ) -> io::Result<()> {
        self.replace(snapshot, journal).inspect_err(|_| {
            // This only frees space; the next attempt removes it too.
            let _ = self.storage.remove(&self.draft);
        })
    }

    fn replace(
        &mut self,
        snapshot: impl Iterator<Item = Vec<u8>>,
        journal: &Mutex<Journal>,
    ) -> io::Result<()> {
        self.length = write_draft(&*self.storage, &self.draft, snapshot)?;
        for _ in 0..ROUNDS_MAX {
            self.storage.sync(&self.draft)?;
            let end = self.end_of(&journal.lock())?;
            if end - self.covered <= LAST_BYTES_MAX {
                break;
            }
            self.copy_up_to(end)?;
        }
        let mut journal = journal.lock();
        self.copy_up_to(self.end_of(&journal)?)?;
        journal.install(&self.draft, self.length)
    }

    /// The length of the old file, if that is still in use.
    fn end_of(&self, journal: &Journal) -> io::Result<u64> {
        let length = journal
            .length
            .filter(|_| journal.generation == self.generation);
        length
            .ok_or_else(|| io::Error::other("the entry log was rewritten meanwhile, or has failed"))
    }

    fn copy_up_to(&mut self, end: u64) -> io::Result<()> {
        let part = FilePart {
            storage: &*self.storage,
            name: self.file.name(),
            range: self.covered..end,
        };
        let mut reader = BufReader::with_capacity(WRITE_BYTES, part);
        let mut outcome = Ok(());
        let records = std::iter::from_fn(|| {
            let read = (self.covered < end).then(|| read_record(&mut reader, self.covered))?;
            let record = read.map_err(|error| outcome = Err(error)).ok()?;
            self.covered += to_u64(record.len() + FRAME_BYTES);
            Some(record)
        });
        self.length = write(&*self.storage, &self.draft, self.length, records)?;
        outcome
    }
}

/// Reads the record that begins at `offset` of its file.
fn read_record(reader: &mut impl Read, offset: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; LENGTH_BYTES];
    reader.read_exact(&mut length)?;
    let rest = u64::from(u32::from_le_bytes(length)) + to_u64(FRAME_BYTES - LENGTH_BYTES);
    let mut frame = length.to_vec();
    reader.take(rest).read_to_end(&mut frame)?;
    let record = unseal(&frame, offset).and_then(|body| body.get(LENGTH_BYTES..));
    Ok(record.ok_or(io::ErrorKind::InvalidData)?.to_vec())
}

/// The unread part of a range of the old file.
struct FilePart<'a> {
    storage: &'a dyn Storage,
    name: String,
    range: Range<u64>,
}

impl Read for FilePart<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = to_usize(self.range.end - self.range.start);
        let length = left.min(buffer.len());
        let buffer = &mut buffer[..length];
        self.storage.read(&self.name, self.range.start, buffer)?;
        self.range.start += to_u64(buffer.len());
        Ok(buffer.len())
    }
}
