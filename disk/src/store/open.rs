//! Opening a folder: the version check, loading the index, and the state file.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::{Report, State, Store, Writer};
use crate::format::{
    File, HEADER_BYTES, Header, Position, ROW_BYTES, Record, VERSION, seal, unseal, wide,
};
use crate::index::Summary;
use crate::journal::Journal;
use crate::storage::Storage;

/// The longest index or state file that is read; none that this build writes comes close.
const FILE_BYTES_MAX: u64 = 256 << 20;
const STATE_DRAFT: &str = "state.new";

/// The folder cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A newer build wrote to it. Nothing was changed.
    #[error("{file} has format version {found}; this binary reads up to version {VERSION}")]
    Newer {
        /// The name of the file.
        file: String,
        /// Its version.
        found: u32,
    },
    /// It cannot be read.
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
    /// Checks the version of every file. `budget` gets the bytes that the segments could take, with those they have, and returns
    /// how many they may. Blocks.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        storage: Arc<dyn Storage>,
        budget: impl FnOnce(u64) -> u64,
    ) -> Result<Self, OpenError> {
        let mut found = BTreeMap::<u32, Found>::new();
        let mut available_bytes = storage.free_bytes()?;
        for (name, length) in storage.list()? {
            let Some(file) = File::parse(&name) else {
                continue;
            };
            let mut header = [0; HEADER_BYTES];
            if storage.read(&name, 0, &mut header).is_ok()
                && let Header::Newer(found) = file.check(&header)
            {
                return Err(OpenError::Newer { file: name, found });
            }
            available_bytes = available_bytes.saturating_add(length);
            match file {
                File::Blocks(number) => found.entry(number).or_default().blocks_bytes = length,
                File::Index(number) => found.entry(number).or_default().index_bytes = length,
                File::State | File::Entries => {}
            }
        }
        let bytes_max = budget(available_bytes);
        let report = Report {
            segments_found: wide(found.len()),
            limit_bytes: bytes_max,
            ..Report::default()
        };
        Ok(Self {
            storage,
            bytes_max,
            is_active: AtomicBool::new(false),
            state: Mutex::new(State {
                report,
                ..State::default()
            }),
            writer: Mutex::new(Writer::new(found, bytes_max)),
        })
    }

    /// The entry log in the same folder. Only one may be in use.
    pub fn journal(&self) -> Journal {
        Journal::new(Arc::clone(&self.storage))
    }

    /// Reads the index of every segment that is not loaded yet; payloads are checked when they are read. Blocks.
    pub fn load(&self, now_unix_ms: u64) {
        let mut writer = self.writer.lock();
        while let Some((number, found)) = writer.unloaded.pop_first() {
            let rows = self.read_file(File::Index(number), found.index_bytes);
            if rows.is_none() {
                tracing::warn!(
                    segment = number,
                    "discarding a segment with a damaged index"
                );
            }
            let mut state = self.state.lock();
            let (whole, torn) = rows.as_deref().unwrap_or_default().as_chunks();
            state.load_segment(number, found, whole, now_unix_ms);
            state.report.damaged += u64::from(rows.is_none() || !torn.is_empty());
            state.report.segments_loaded += 1;
            let segment = state.index.segments.get(&number);
            let has_gaps = segment.is_some_and(|segment| segment.rows.contains(&None));
            drop(state);
            // The last run may have ended between erasing a row and syncing it; a power cut would then restore the row.
            if rows.is_none() || has_gaps && self.storage.sync(&File::Index(number).name()).is_err()
            {
                self.retire(&mut writer, number);
            }
        }
    }

    /// The contents of a file after a valid header.
    fn read_file(&self, file: File, length: u64) -> Option<Vec<u8>> {
        let length = usize::try_from(length)
            .ok()
            .filter(|_| length <= FILE_BYTES_MAX)?;
        let (mut header, mut body) = (
            [0; HEADER_BYTES],
            vec![0; length.checked_sub(HEADER_BYTES)?],
        );
        self.storage.read(&file.name(), 0, &mut header).ok()?;
        self.storage
            .read(&file.name(), wide(HEADER_BYTES), &mut body)
            .ok()?;
        (file.check(&header) == Header::Valid).then_some(body)
    }

    /// What was last passed to [`Store::save_state`], if it is intact. Blocks.
    pub fn saved_state(&self) -> Option<Vec<u8>> {
        let mut files = self.storage.list().ok()?.into_iter();
        let (_, length) = files.find(|(name, _)| *name == File::State.name())?;
        let sealed = self.read_file(File::State, length);
        let state = sealed.and_then(|sealed| Some(unseal(&sealed, 0)?.to_vec()));
        if state.is_none() {
            tracing::warn!("the state file of the disk tier is damaged");
        }
        state
    }

    /// Replaces the state file atomically. If that fails, the old one is removed, so that it is never taken for the current one.
    /// Blocks.
    ///
    /// # Errors
    /// If the old file could not be removed either.
    pub fn save_state(&self, state: &[u8]) -> io::Result<()> {
        let (_writer, storage) = (self.writer.lock(), &self.storage);
        let (header, body) = (File::State.header(VERSION), seal(state.to_vec(), 0));
        let save = || {
            storage.remove(STATE_DRAFT)?;
            storage.write(STATE_DRAFT, 0, &[&header, &body])?;
            storage.sync(STATE_DRAFT)?;
            storage.rename(STATE_DRAFT, &File::State.name())
        };
        save().or_else(|error| {
            self.note_error(
                "failed to save the state file; the next start will be cold",
                &error,
            );
            storage.remove(&File::State.name())
        })
    }
}

impl State {
    fn load_segment(
        &mut self,
        segment: u32,
        found: Found,
        rows: &[[u8; ROW_BYTES]],
        now_unix_ms: u64,
    ) {
        self.index.add_segment(segment, rows.len());
        self.index
            .grow(segment, found.blocks_bytes + found.index_bytes);
        for (row, bytes) in (0..).zip(rows) {
            let position = Position { segment, row };
            let is_whole = |(record, offset): &(Record, u32)| {
                u64::from(*offset) + record.header.payload_bytes <= found.blocks_bytes
            };
            let decoded = Record::decode(bytes, position).filter(is_whole);
            self.report.damaged += u64::from(decoded.is_none() && *bytes != [0; ROW_BYTES]);
            if let Some((record, _)) = &decoded {
                // A crash while a segment is reclaimed leaves two copies.
                self.forget(&record.key, now_unix_ms);
            }
            let current = decoded.filter(|(record, _)| now_unix_ms < record.expires_unix_ms);
            let summary = current.map(|(record, offset)| Summary::new(&record, offset, 0));
            self.index.push(position, summary);
        }
    }
}
