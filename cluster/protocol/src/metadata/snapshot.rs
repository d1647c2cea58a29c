//! Encodes the whole metadata state as snapshot chunks, and rebuilds it from untrusted bytes.
//!
//! ```text
//! "UMS" · kind u8 · version u16 · number u32 · XXH3-64 of what precedes and follows u64 · body
//! ```
//!
//! Chunks of kind 0 are consecutive pieces of the MessagePack of everything except slots and directory. The log of deletions is a
//! second value there, once it has begun. Kind 3 holds the slots and kind 1 the directory; both are absent before the cluster is founded.
//! One chunk of kind 2 ends the snapshot.

#![warn(clippy::indexing_slicing)]

use std::sync::Arc;

use ultrakv_base::DebugUnwrap as _;

use super::slots::{SLOTS_PIECES, Slots, SlotsRebuild, piece};
use super::state::{Core, State};
use super::view::View;
use super::{BRANCHES_SINCE, COMMANDS_VERSION, LOG_SINCE};
use crate::directory;

const MAGIC: [u8; 3] = *b"UMS";
const HEAD_BYTES: usize = 18;
const KIND_CORE: u8 = 0;
const KIND_DIRECTORY: u8 = 1;
const KIND_END: u8 = 2;
const KIND_SLOTS: u8 = 3;
/// Size limit for a snapshot's metadata other than the slots and the directory. 1 024 members, as many services, 16 384 tokens, 65 536
/// pins and a full log of deletions are well below it.
const CORE_BYTES_MAX: usize = 256 << 20;

/// Maximum size of a snapshot chunk, in bytes.
pub const CHUNK_BYTES_MAX: usize = directory::SNAPSHOT_CHUNK_BYTES_MAX + HEAD_BYTES;

/// Why chunks are not a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// A newer build wrote the snapshot.
    #[error(
        "the snapshot needs commands of version {found}; this binary understands up to {known}"
    )]
    Newer {
        /// The command version that the snapshot needs.
        found: u16,
        /// The newest command version that this binary supports.
        known: u16,
    },
    /// The snapshot's bytes are corrupt.
    #[error("the snapshot cannot be read: {what}")]
    Damaged {
        /// A description of the snapshot's defect.
        what: &'static str,
    },
    /// The snapshot's directory part is invalid.
    #[error(transparent)]
    Directory(#[from] directory::SnapshotError),
}

impl SnapshotError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Newer { .. } => "snapshot_newer",
            Self::Damaged { .. } => "snapshot_damaged",
            Self::Directory(error) => error.code(),
        }
    }
}

/// A snapshot in progress, encoded chunk by chunk while the state keeps changing. Dropping it stops the directory's copying.
#[derive(Debug)]
pub struct Freeze {
    version: u16,
    number: u32,
    core: Vec<u8>,
    cut: usize,
    slots: Option<Arc<Slots>>,
    piece: u16,
    directory: Option<directory::Freeze>,
    is_done: bool,
}

impl State {
    /// Freezes the metadata as the last Raft log entry left it.
    ///
    /// # Errors
    /// While another freeze of the directory is not dropped.
    pub fn freeze(&self) -> Result<Freeze, directory::FreezeBusy> {
        let directory = self.view.directory.as_ref();
        Ok(Freeze {
            version: self.view.core.version,
            number: 0,
            // Encoding plain values in memory cannot fail, and an empty result is refused when it is read.
            core: encode_core(&self.view.core).debug_unwrap_or_default(),
            cut: 0,
            slots: directory.map(|_| Arc::clone(&self.view.core.slots)),
            piece: 0,
            directory: directory.map(directory::Directory::freeze).transpose()?,
            is_done: false,
        })
    }
}

fn encode_core(core: &Core) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    let mut bytes = rmp_serde::to_vec(core)?;
    if let Some(log) = &core.log {
        rmp_serde::encode::write(&mut bytes, log)?;
    }
    Ok(bytes)
}

fn decode_core(mut bytes: &[u8]) -> Result<Core, rmp_serde::decode::Error> {
    let mut core: Core = rmp_serde::from_read(&mut bytes)?;
    if (LOG_SINCE..=COMMANDS_VERSION).contains(&core.version) {
        core.log = Some(rmp_serde::from_slice(bytes)?);
    }
    Ok(core)
}

impl Freeze {
    /// The snapshot's next chunk, at most [`CHUNK_BYTES_MAX`] long; `None` after the last.
    pub fn next_chunk(&mut self) -> Option<Vec<u8>> {
        let rest = self.core.get(self.cut..).debug_unwrap_or_default();
        if !rest.is_empty() {
            let length = rest.len().min(directory::SNAPSHOT_CHUNK_BYTES_MAX);
            let body = rest.get(..length).debug_unwrap_or_default();
            let chunk = seal(KIND_CORE, self.version, self.number, body);
            self.cut += length;
            self.number += 1;
            return Some(chunk);
        }
        if self.piece < SLOTS_PIECES
            && let Some(slots) = self.slots.as_ref()
        {
            let body = piece(slots, self.piece);
            let chunk = seal(KIND_SLOTS, self.version, self.number, &body);
            self.piece += 1;
            self.number += 1;
            return Some(chunk);
        }
        let records = self
            .directory
            .as_mut()
            .and_then(directory::Freeze::next_chunk);
        if records.is_none() && self.is_done {
            return None;
        }
        self.is_done = records.is_none();
        let kind = if self.is_done {
            KIND_END
        } else {
            KIND_DIRECTORY
        };
        let chunk = seal(
            kind,
            self.version,
            self.number,
            &records.unwrap_or_default(),
        );
        self.number += 1;
        Some(chunk)
    }
}

fn seal(kind: u8, version: u16, number: u32, body: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(HEAD_BYTES + body.len());
    chunk.extend(MAGIC);
    chunk.push(kind);
    chunk.extend(version.to_le_bytes());
    chunk.extend(number.to_le_bytes());
    let sum = checksum(&chunk, body);
    chunk.extend(sum.to_le_bytes());
    chunk.extend(body);
    chunk
}

fn checksum(head: &[u8], body: &[u8]) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    hash.update(head);
    hash.update(body);
    hash.digest()
}

const fn damaged(what: &'static str) -> SnapshotError {
    SnapshotError::Damaged { what }
}

/// Rebuilds the metadata from untrusted snapshot chunks.
#[derive(Debug, Default)]
pub struct Rebuild {
    number: u32,
    core_bytes: Vec<u8>,
    core: Option<Core>,
    slots: Option<SlotsRebuild>,
    directory: Option<directory::Rebuild>,
    is_checked: bool,
    is_complete: bool,
}

impl Rebuild {
    /// Starts an empty rebuild.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// [`SnapshotError`] if the chunk is invalid. The rebuild must then be dropped.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(damaged("a chunk is too long"));
        }
        let (head, rest) = chunk
            .split_at_checked(HEAD_BYTES - 8)
            .ok_or(damaged("a chunk is cut off"))?;
        let (sum, body) = rest
            .split_first_chunk()
            .ok_or(damaged("a chunk is cut off"))?;
        let [a, b, c, kind, v0, v1, n0, n1, n2, n3] = *head else {
            return Err(damaged("a chunk is cut off"));
        };
        if [a, b, c] != MAGIC {
            return Err(damaged("wrong magic number"));
        }
        if u64::from_le_bytes(*sum) != checksum(head, body) {
            return Err(damaged("checksum mismatch"));
        }
        let found = u16::from_le_bytes([v0, v1]);
        if found > COMMANDS_VERSION {
            return Err(SnapshotError::Newer {
                found,
                known: COMMANDS_VERSION,
            });
        }
        if u32::from_le_bytes([n0, n1, n2, n3]) != self.number || self.is_complete {
            return Err(damaged("chunks out of order"));
        }
        self.number += 1;
        match kind {
            KIND_CORE => self.core_chunk(body),
            KIND_SLOTS => {
                self.read_core()?;
                let is_piece = self.slots.as_mut().is_some_and(|slots| slots.push(body));
                is_piece
                    .then_some(())
                    .ok_or(damaged("an invalid slots chunk"))
            }
            KIND_DIRECTORY => {
                self.read_slots()?;
                let directory = self.directory.as_mut().ok_or(damaged(
                    "directory records in a cluster that has not been founded",
                ))?;
                Ok(directory.push(body)?)
            }
            KIND_END if body.is_empty() => {
                self.read_slots()?;
                self.is_complete = true;
                Ok(())
            }
            _ => Err(damaged("a chunk of an unknown kind")),
        }
    }

    fn core_chunk(&mut self, body: &[u8]) -> Result<(), SnapshotError> {
        if self.core.is_some() || self.core_bytes.len() + body.len() > CORE_BYTES_MAX {
            return Err(damaged("a misplaced chunk"));
        }
        self.core_bytes.extend_from_slice(body);
        Ok(())
    }

    /// Decodes everything except slots and directory, once all its chunks have arrived.
    fn read_core(&mut self) -> Result<(), SnapshotError> {
        if self.core.is_some() {
            return Ok(());
        }
        let core =
            decode_core(&self.core_bytes).map_err(|_| damaged("the state cannot be decoded"))?;
        if core.version > COMMANDS_VERSION {
            return Err(SnapshotError::Newer {
                found: core.version,
                known: COMMANDS_VERSION,
            });
        }
        self.slots = core.founded.map(|_| SlotsRebuild::default());
        self.directory = core
            .founded
            .map(|_| directory::Rebuild::new(core.directory_bytes_max()));
        if let Some(directory) = &mut self.directory {
            directory.may_exceed_limit = core.version >= BRANCHES_SINCE;
        }
        self.core = Some(core);
        self.core_bytes = Vec::new();
        Ok(())
    }

    /// Installs the slots once all their chunks have arrived, and validates everything except the directory.
    fn read_slots(&mut self) -> Result<(), SnapshotError> {
        self.read_core()?;
        if self.is_checked {
            return Ok(());
        }
        let slots = self.slots.take().map(SlotsRebuild::finish);
        let core = self.core.as_mut().ok_or(damaged("chunks are missing"))?;
        if let Some(slots) = slots {
            core.slots = Arc::new(slots.ok_or(damaged("slots are missing"))?);
        }
        if !core.is_valid() {
            return Err(damaged("the state is inconsistent"));
        }
        self.is_checked = true;
        Ok(())
    }

    /// Returns the rebuilt metadata, once the last chunk is in.
    ///
    /// # Errors
    /// [`SnapshotError`] if the last chunk is missing.
    pub fn finish(self) -> Result<State, SnapshotError> {
        let core = self
            .core
            .filter(|_| self.is_complete)
            .ok_or(damaged("chunks are missing"))?;
        let directory = self.directory.map(directory::Rebuild::finish).transpose()?;
        Ok(State::resume(View { core, directory }))
    }
}
