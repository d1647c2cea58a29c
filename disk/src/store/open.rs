//! Opening a folder: the version check, loading the index, and the state file.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use ultrakv_base::to_u64;

use super::{State, Store, Trust, Writer};
use crate::format::{
    File, HEADER_BYTES, Header, Position, ROW_BYTES, Record, VERSION, repair, seal, unseal,
};
use crate::index::Summary;
use crate::journal::Journal;
use crate::storage::{Absent, Storage, is_full, is_refusal};

/// The longest index or state file that is read; none that this build writes comes close.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// The number of index rows that are read at a time while loading.
const LOAD_ROWS: usize = 4_096;

/// Why the disk tier's folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A newer build wrote to the disk tier's folder. Nothing was changed.
    #[error("{file} has format version {found}; this binary reads up to version {VERSION}")]
    Newer {
        /// The name of the file that a newer build wrote.
        file: String,
        /// The newer format version that was found in the file.
        found: u32,
    },
    /// Two block folders are the same.
    #[error("{} and {} are the same folder", first.display(), second.display())]
    SameFolder {
        /// The first of the two paths.
        first: PathBuf,
        /// The second of the two paths.
        second: PathBuf,
    },
    /// The folder or one of its files cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The lengths of a segment's files, as they were found. A missing file has length 0.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Found {
    blocks_bytes: u64,
    index_bytes: u64,
}

impl Store {
    /// Checks the version of every file. `budget` receives the available bytes, including those that the store's files already occupy, and
    /// returns the budget. Does blocking I/O.
    pub fn open(
        storage: Arc<dyn Storage>,
        budget: impl FnOnce(u64) -> u64,
    ) -> Result<Self, OpenError> {
        let store = Self::unopened();
        let used_bytes = store.scan(storage, &|| ())?;
        let free_bytes = store.io().free_bytes()?;
        store.set_budget(budget(free_bytes.saturating_add(used_bytes)), 0);
        Ok(store)
    }

    /// A store without a folder or a budget.
    pub(crate) fn unopened() -> Self {
        Self {
            storage: Mutex::new(Arc::new(Absent)),
            calls: Mutex::default(),
            is_active: AtomicBool::new(false),
            state: Mutex::default(),
            writer: Mutex::default(),
        }
    }

    /// Lets go of a folder that could not be opened, and reports this reason.
    pub(crate) fn set_absent(&self, reason: String) {
        *self.storage.lock() = Arc::new(Absent);
        let mut state = self.state.lock();
        state.report.last_error = Some(reason);
        state.update_visibility();
    }

    /// Finds the segments of a folder, and returns their bytes. Calls `progress` for each file.
    pub(crate) fn scan(
        &self,
        storage: Arc<dyn Storage>,
        progress: &dyn Fn(),
    ) -> Result<u64, OpenError> {
        let mut found = BTreeMap::<u32, Found>::new();
        for (name, length) in storage.list_with_progress(progress)? {
            progress();
            let Some(file) = File::parse(&name) else {
                continue;
            };
            let mut header = [0; HEADER_BYTES];
            if storage.read(&name, 0, &mut header).is_ok()
                && let Header::Newer(found) = file.check(&header)
            {
                return Err(OpenError::Newer { file: name, found });
            }
            match file {
                File::Blocks(number) => found.entry(number).or_default().blocks_bytes = length,
                File::Index(number) => found.entry(number).or_default().index_bytes = length,
                File::State
                | File::Entries
                | File::Erasures
                | File::Id
                | File::Folders
                | File::Retained
                | File::Mounts
                | File::Cursor
                | File::Wear
                | File::MemoryIndex => {}
            }
        }
        let lengths = found
            .values()
            .flat_map(|it| [it.blocks_bytes, it.index_bytes]);
        let used_bytes = lengths.fold(0, u64::saturating_add);
        self.state.lock().report.segments_found = to_u64(found.len());
        *self.writer.lock() = Writer::new(found);
        *self.storage.lock() = storage;
        Ok(used_bytes)
    }

    /// Sets the largest paging cursor.
    pub(crate) fn set_cursor_max(&self, cursor_max: u32) {
        self.state.lock().index.cursor_max = cursor_max;
    }

    /// Whether [`Store::load`] has finished. It stops early if the disk refuses an operation, and can then be called again.
    pub fn is_loaded(&self) -> bool {
        self.state.lock().is_loaded
    }

    /// The entry log in the same folder. Only one may be in use.
    pub fn journal(&self) -> Journal {
        Journal::new(Arc::clone(&self.storage.lock()), File::Entries)
    }

    /// The list of erased users in the same folder. Only one may be in use.
    pub fn erasures(&self) -> Journal {
        Journal::new(Arc::clone(&self.storage.lock()), File::Erasures)
    }

    /// Reads the index of every segment that is not loaded yet; payloads are checked when they are read. Does blocking I/O.
    pub fn load(&self, now_unix_ms: u64) {
        let mut writer = self.writer.lock();
        while let Some((number, found)) = writer.unloaded.pop_first() {
            let is_loaded = self.load_segment(number, found, now_unix_ms);
            let mut state = self.state.lock();
            if let Err(error) = &is_loaded
                && (is_refusal(error) || is_full(error))
            {
                state.sweep(number, |_| true);
                state.index.remove_segment(number);
                state.report.last_error = Some(error.to_string());
                state.update_visibility();
                writer.unloaded.insert(number, found);
                return;
            }
            state.report.segments_loaded += 1;
            // Credits are not stored, but a segment that has outlasted a later one was most likely in use.
            let last = writer.unloaded.keys().next_back().unwrap_or(&number);
            if u64::from(last - number) > to_u64(writer.unloaded.len())
                && let Some(segment) = state.index.segments.get_mut(&number)
            {
                let rows = segment.rows.iter_mut().flatten();
                rows.for_each(|row| row.credits = 1);
            }
            drop(state);
            if let Err(error) = is_loaded {
                tracing::warn!(code = "disk_file_damaged", segment = number, %error, "discarding a segment with a damaged index");
                self.state.lock().report.damaged += 1;
                self.retire(&mut writer, number);
            }
        }
        let mut state = self.state.lock();
        state.is_loaded = true;
        state.update_visibility();
    }

    fn load_segment(&self, segment: u32, found: Found, now_unix_ms: u64) -> io::Result<()> {
        // A stale folder is about to be emptied.
        if self.trust() == Trust::Stale {
            self.state.lock().index.add_segment(segment, 0);
            return Ok(());
        }
        let file = File::Index(segment);
        let mut next = Position { segment, row: 0 };
        let length = self.body_length(file, found.index_bytes)?;
        let mut state = self.state.lock();
        state.index.add_segment(segment, length / ROW_BYTES);
        state
            .index
            .grow(segment, found.blocks_bytes + found.index_bytes);
        state.report.damaged += u64::from(length % ROW_BYTES != 0);
        drop(state);
        let mut rows = Vec::new();
        let mut has_gaps = false;
        for first in (0..length / ROW_BYTES).step_by(LOAD_ROWS) {
            rows.resize(LOAD_ROWS.min(length / ROW_BYTES - first), [0; ROW_BYTES]);
            self.io()
                .read(&file.name(), next.offset(), rows.as_flattened_mut())?;
            let mut state = self.state.lock();
            for row in &rows {
                has_gaps |= !state.load_row(row, next, found.blocks_bytes, now_unix_ms);
                next.row += 1;
            }
        }
        // The last run may have ended between erasing a row and syncing it; a power cut would then restore the row.
        if has_gaps {
            self.io().sync(&file.name())?;
        }
        Ok(())
    }

    /// The length of a file after its header, if that is valid.
    fn body_length(&self, file: File, length: u64) -> io::Result<usize> {
        let mut header = [0; HEADER_BYTES];
        self.io().read(&file.name(), 0, &mut header)?;
        let is_valid = file.check(&header) == Header::Valid && length <= FILE_BYTES_MAX;
        let length = usize::try_from(length).ok().filter(|_| is_valid);
        let body = length.and_then(|length| length.checked_sub(HEADER_BYTES));
        body.ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Returns the bytes last passed to [`Store::save_state`], if they are intact or can be repaired. Does blocking I/O.
    pub fn saved_state(&self) -> Option<Vec<u8>> {
        self.saved(File::State).ok()?
    }

    /// Returns the bytes last passed to [`Store::save_retained`], if they are intact. Does blocking I/O.
    pub fn saved_retained(&self) -> Option<Vec<u8>> {
        self.saved(File::Retained).ok()?
    }

    /// Replaces the list of retained blocks atomically, and returns whether that succeeded. Does blocking I/O.
    pub fn save_retained(&self, list: &[u8]) -> bool {
        let saved = self.save(File::Retained, list);
        saved
            .inspect_err(|error| self.record_error("failed to save the retained blocks", error))
            .is_ok()
    }

    /// Returns the bytes last passed to [`Store::save_cursor`], if they are intact. Does blocking I/O.
    pub fn saved_cursor(&self) -> Option<Vec<u8>> {
        self.saved(File::Cursor).ok()?
    }

    /// Replaces the cursor in the log of deletions atomically. If that fails, the old one stays. Does blocking I/O.
    pub fn save_cursor(&self, cursor: &[u8]) {
        if let Err(error) = self.save(File::Cursor, cursor) {
            self.record_error("failed to save the cursor of deletions", &error);
        }
    }

    /// The body last passed to [`Store::save`], if it is intact or can be repaired.
    pub(crate) fn saved(&self, file: File) -> io::Result<Option<Vec<u8>>> {
        let Some(contents) = self.contents(file)? else {
            return Ok(None);
        };
        let sealed = contents.get(HEADER_BYTES..).unwrap_or_default();
        let body = unseal(sealed, 0).map(<[u8]>::to_vec);
        if body.is_none() {
            tracing::warn!(
                code = "disk_file_damaged",
                "the {} file of the disk tier is damaged",
                file.name()
            );
        }
        Ok(body.or_else(|| repair(sealed, 0)))
    }

    /// Replaces a small file atomically.
    pub(crate) fn save(&self, file: File, body: &[u8]) -> io::Result<()> {
        let draft = format!("{}.new", file.name());
        self.io().remove(&draft)?;
        self.io()
            .write(&draft, 0, &[&file.header(VERSION), &seal(body.to_vec(), 0)])?;
        self.io().sync(&draft)?;
        self.io().rename(&draft, &file.name())
    }

    fn contents(&self, file: File) -> io::Result<Option<Vec<u8>>> {
        let length = self.io().length(&file.name())?;
        let Some(length) = length.filter(|length| *length <= FILE_BYTES_MAX) else {
            return Ok(None);
        };
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.io().read(&file.name(), 0, &mut bytes)?;
        Ok(Some(bytes))
    }

    /// Replaces the state file atomically. If that fails, the old one is removed, so that it is never taken for the current one, unless an
    /// entry log needs it. Does blocking I/O.
    ///
    /// # Errors
    /// If the old file is still in place.
    pub fn save_state(&self, state: &[u8]) -> io::Result<()> {
        let _writer = self.writer.lock();
        let header = File::State.header(VERSION);
        let body = seal(state.to_vec(), 0);
        // A start on a full disk must not lose the secrets by saving them again.
        if self.contents(File::State).ok().flatten() == Some([header.as_slice(), &body].concat()) {
            return Ok(());
        }
        self.save(File::State, state).or_else(|error| {
            if self.io().length(&File::Entries.name())?.is_some() {
                self.record_error("failed to save the state file", &error);
                return Err(error);
            }
            self.record_error(
                "failed to save the state file; the next start will be cold",
                &error,
            );
            self.io().remove(&File::State.name())
        })
    }
}

impl State {
    /// Appends a row to the index, and returns whether it holds a block.
    fn load_row(
        &mut self,
        row: &[u8; ROW_BYTES],
        position: Position,
        blocks_bytes: u64,
        now_unix_ms: u64,
    ) -> bool {
        let is_whole = |(record, offset): &(Record, u32)| {
            u64::from(*offset) + record.header.payload_bytes <= blocks_bytes
        };
        let decoded = Record::decode(row, position).filter(is_whole);
        self.report.damaged += u64::from(decoded.is_none() && *row != [0; ROW_BYTES]);
        if let Some((record, _)) = &decoded {
            // A crash while a segment is reclaimed leaves two copies.
            self.forget(&record.key, now_unix_ms);
        }
        let mut current = decoded.filter(|(record, _)| now_unix_ms < record.expires_unix_ms);
        if let Some((deleted, _)) =
            current.take_if(|(record, _)| self.missed.covers(&record.key, &record.domain))
        {
            self.erasures.insert(position, deleted.key);
        }
        self.index.push(
            position,
            current.map(|(record, offset)| Summary::new(&record, offset, 0)),
        );
        // A folder that is loaded late has missed the announcement of the others' blocks.
        if let (Some((record, _)), Some(observer)) = (&current, &self.observer) {
            observer.added(&record.key, record.slot, record.header.codec);
        }
        current.is_some()
    }
}
