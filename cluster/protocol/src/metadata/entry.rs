//! The encoding of one Raft log entry, which holds several commands.
//!
//! It bounds the entry's size, puts control commands before directory records, and rejects entries that need a newer build.
//!
//! ```text
//! "UM" · version u16 · count u16 · count × (length u32 · MessagePack)      all little-endian
//! ```

#![warn(clippy::indexing_slicing)]

use super::COMMANDS_VERSION;
use super::command::Command;
use crate::directory;

const MAGIC: [u8; 2] = *b"UM";
const HEAD_BYTES: usize = 6;
/// Maximum commands per Raft log entry.
const COMMANDS_MAX: usize = 1_024;

/// Maximum size of a Raft log entry: a full directory batch plus space for its envelope.
pub const ENTRY_BYTES_MAX: usize = directory::BATCH_BYTES_MAX + 1_024;

/// Why bytes are not a Raft log entry. A node that finds one in its log must stop: skipping it would make it differ.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryDecodeError {
    /// A newer build wrote the log entry.
    #[error(
        "the log entry needs commands of version {found}; this binary understands up to {known}"
    )]
    Newer {
        /// The command version that the log entry needs.
        found: u16,
        /// The newest command version that this binary supports.
        known: u16,
    },
    /// The bytes of the Raft log entry are corrupt.
    #[error("the log entry cannot be read: {what}")]
    Damaged {
        /// A description of the Raft log entry's defect.
        what: &'static str,
    },
}

impl EntryDecodeError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Newer { .. } => "entry_newer",
            Self::Damaged { .. } => "entry_damaged",
        }
    }
}

/// The commands of one Raft log entry, in the order in which they are applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry(pub Vec<Command>);

impl Entry {
    /// Decodes a Raft log entry from untrusted bytes.
    ///
    /// # Errors
    /// [`EntryDecodeError`] if the entry is corrupt or needs a newer build.
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryDecodeError> {
        let damaged = |what| EntryDecodeError::Damaged { what };
        if bytes.len() > ENTRY_BYTES_MAX {
            return Err(damaged("too long"));
        }
        let (magic, rest) = bytes.split_first_chunk().ok_or(damaged("too short"))?;
        let (version, rest) = rest.split_first_chunk().ok_or(damaged("too short"))?;
        if *magic != MAGIC {
            return Err(damaged("wrong magic number"));
        }
        let found = u16::from_le_bytes(*version);
        if found > COMMANDS_VERSION {
            return Err(EntryDecodeError::Newer {
                found,
                known: COMMANDS_VERSION,
            });
        }
        let (count, mut rest) = rest.split_first_chunk().ok_or(damaged("too short"))?;
        let count = u16::from_le_bytes(*count);
        if usize::from(count) > COMMANDS_MAX {
            return Err(damaged("too many commands"));
        }
        let mut commands = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            let (length, after) = rest.split_first_chunk().ok_or(damaged("cut off"))?;
            let length =
                usize::try_from(u32::from_le_bytes(*length)).map_err(|_| damaged("cut off"))?;
            let (command, after) = after.split_at_checked(length).ok_or(damaged("cut off"))?;
            let command = command_of(command).ok_or(damaged("not a command"))?;
            if command.readable_since() > found {
                return Err(damaged("a command is newer than the entry's version"));
            }
            commands.push(command);
            rest = after;
        }
        if !rest.is_empty() {
            return Err(damaged("trailing bytes"));
        }
        Ok(Self(commands))
    }
}

fn command_of(bytes: &[u8]) -> Option<Command> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    let command: Command = serde::Deserialize::deserialize(&mut reader).ok()?;
    // Require the canonical encoding, with no trailing bytes.
    let reencoded = rmp_serde::to_vec(&command).ok()?;
    (reencoded == bytes).then_some(command)
}

/// Gathers commands until a Raft log entry is full.
#[derive(Debug, Default)]
pub struct EntryBuilder {
    control: Vec<(usize, Vec<u8>)>,
    records: Vec<(usize, Vec<u8>)>,
    bytes: usize,
    since: u16,
}

impl EntryBuilder {
    /// Creates an empty builder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether no command has been added.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.control.is_empty() && self.records.is_empty()
    }

    /// Adds a command if it fits, and otherwise returns `false` so that it goes in the next Raft log entry. A command that an empty builder
    /// rejects fits in no entry.
    pub fn push(&mut self, command: &Command) -> bool {
        let index = self.control.len() + self.records.len();
        let Ok(bytes) = rmp_serde::to_vec(command) else {
            return false;
        };
        let after = self.bytes + 4 + bytes.len();
        if HEAD_BYTES + after > ENTRY_BYTES_MAX || index >= COMMANDS_MAX {
            return false;
        }
        self.bytes = after;
        self.since = self.since.max(command.readable_since());
        let list = if command.is_control() {
            &mut self.control
        } else {
            &mut self.records
        };
        list.push((index, bytes));
        true
    }

    /// Returns the Raft log entry's bytes and, for each command in entry order, the index at which it was pushed. Control commands come
    /// first.
    #[must_use]
    pub fn finish(self) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.bytes);
        let count = self.control.len() + self.records.len();
        bytes.extend(MAGIC);
        bytes.extend(self.since.to_le_bytes());
        bytes.extend(u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes());
        let mut order = Vec::with_capacity(count);
        for (index, command) in self.control.into_iter().chain(self.records) {
            bytes.extend(
                u32::try_from(command.len())
                    .unwrap_or(u32::MAX)
                    .to_le_bytes(),
            );
            bytes.extend(command);
            order.push(index);
        }
        (bytes, order)
    }
}
