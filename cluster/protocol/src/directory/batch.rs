//! Directory updates, and their encoding as a batch in one Raft log entry.
//!
//! ```text
//! batch:   "UKVD", version LE16, 2 zero, checksum LE64 (XXH3 of the records), then records of 48 bytes
//! record:  op, form, slot LE16, number LE16, 2 zero, name 16, name 16, sequence LE64
//! ```
//!
//! Ids are big-endian, as they are printed. Fields that an op does not use are zero, so each update has exactly one encoding. A
//! report is a record that gives the number of change records that follow it.

#![warn(clippy::indexing_slicing)]

use ultrakv_base::DebugUnwrap as _;
use ultrakv_wire::{BootId, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use super::incarnation::DirectoryIncarnation;
use super::key::{DirectoryKey, Form, RecordLocation};

/// The most bytes of one batch of directory updates, which is one Raft entry of 64 KiB together with its envelope.
pub const BATCH_BYTES_MAX: usize = 63 * 1024;
/// The most records in one batch of directory updates.
pub const BATCH_RECORDS_MAX: usize = (BATCH_BYTES_MAX - HEAD_BYTES) / RECORD_BYTES;

/// The size of one record in a directory batch, in bytes.
pub(crate) const RECORD_BYTES: usize = 48;
const HEAD_BYTES: usize = 16;
const MAGIC: [u8; 4] = *b"UKVD";
const VERSION: u16 = 1;

/// One change to the blocks that a shard holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The shard has the block, or has it in another form now.
    Add {
        /// The directory location (slot and key) of the added block.
        place: RecordLocation,
        /// The tier and codec in which the shard holds the block.
        form: Form,
    },
    /// The shard no longer has the block.
    Remove {
        /// The directory location (slot and key) of the removed block.
        place: RecordLocation,
    },
}

impl Change {
    /// Creates the change that adds a block in this form.
    pub const fn added(location: RecordLocation, form: Form) -> Self {
        Self::Add {
            place: location,
            form,
        }
    }

    /// Creates the change that removes a block.
    pub const fn removed(location: RecordLocation) -> Self {
        Self::Remove { place: location }
    }

    /// The location of the block that changed.
    #[must_use]
    pub const fn location(&self) -> RecordLocation {
        match self {
            Self::Add {
                place: location, ..
            }
            | Self::Remove { place: location } => *location,
        }
    }
}

/// One update to the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Section {
    /// A shard started a new incarnation, which invalidates its previous one. Sent before the shard's first report.
    Open(DirectoryIncarnation),
    /// Invalidates all incarnations of a node that left or lost its data.
    Close(NodeId),
    /// A report of a shard's block changes.
    Report {
        /// The incarnation of the shard that reports the changes.
        boot: BootId,
        /// The incarnation's report number: consecutive, starting at 1.
        sequence: u64,
        /// The changes in the order in which they happened. At most [`BATCH_RECORDS_MAX`], counting the report's own record.
        changes: Vec<Change>,
    },
    /// A shard begins to list everything that it holds, since reports were lost.
    InventoryBegin {
        /// The incarnation of the shard that begins the inventory.
        boot: BootId,
        /// The section's number in the incarnation's sequence of reports. Unlike a report's, it may follow a gap.
        sequence: u64,
    },
    /// Ends an inventory, and invalidates the shard's records that were not listed again.
    InventoryEnd {
        /// The incarnation of the shard that ends the inventory.
        boot: BootId,
        /// The section's number in the incarnation's sequence of reports.
        sequence: u64,
    },
    /// A reader did not find a block at the holder that the directory listed.
    Correction {
        /// The incarnation that responded that it lacks the block.
        boot: BootId,
        /// The sequence number of the holder's last report when it responded that it lacks the block.
        sequence: u64,
        /// The directory location (slot and key) of the block that was not found.
        place: RecordLocation,
    },
}

impl Section {
    /// The number of 48-byte records in the section's encoding.
    #[must_use]
    pub const fn records(&self) -> usize {
        match self {
            Self::Report { changes, .. } => 1 + changes.len(),
            _ => 1,
        }
    }
}

/// Why bytes are not a directory batch. A node that finds one in its log must stop: another build wrote it, or the log is damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch's length is not a header plus whole records, or exceeds the limit.
    #[error(
        "invalid directory batch length of {bytes} bytes: expected 16 plus a multiple of 48, at most {BATCH_BYTES_MAX}"
    )]
    Length {
        /// The length of the input that was given as a directory batch, in bytes.
        bytes: usize,
    },
    /// The header is not that of a batch of this version.
    #[error("the bytes {found:02x?} are not the header of a version {VERSION} batch")]
    Head {
        /// The first eight bytes of the invalid batch.
        found: [u8; 8],
    },
    /// The directory batch's checksum does not match.
    #[error("directory batch checksum mismatch")]
    Checksum,
    /// A record is invalid or not canonically encoded.
    #[error("record {record} of a batch (op {op}) is invalid")]
    Record {
        /// The invalid record's index in the batch.
        record: usize,
        /// The invalid record's first byte, which names its operation.
        op: u8,
    },
    /// A report announces more changes than follow, or other records follow it.
    #[error("record {record} of a batch is not the change that the preceding report announced")]
    Changes {
        /// The record's index in the batch.
        record: usize,
    },
    /// The batch has a change that no report announced.
    #[error("record {record} of a batch is a change that belongs to no report")]
    Stray {
        /// The record's index in the batch.
        record: usize,
    },
}

impl BatchError {
    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Length { .. } => "directory_batch_length",
            Self::Head { .. } => "directory_batch_head",
            Self::Checksum => "directory_batch_checksum",
            Self::Record { .. } => "directory_batch_record",
            Self::Changes { .. } => "directory_batch_changes",
            Self::Stray { .. } => "directory_batch_stray",
        }
    }
}

/// Encodes sections into one batch for a Raft entry.
#[derive(Clone, Debug, Default)]
pub struct BatchBuilder {
    records: Vec<u8>,
}

impl BatchBuilder {
    /// An empty batch.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            records: Vec::new(),
        }
    }

    /// The number of records that still fit in the batch.
    #[must_use]
    pub const fn remaining(&self) -> usize {
        BATCH_RECORDS_MAX.saturating_sub(self.records.len() / RECORD_BYTES)
    }

    /// Whether no section has been added.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Appends a section. Returns `false` and changes nothing if it does not fit.
    pub fn push(&mut self, section: &Section) -> bool {
        let fits = section.records() <= self.remaining();
        if fits {
            let (first, changes) = Record::of(section);
            self.records.extend_from_slice(&first.encode());
            for change in changes {
                self.records
                    .extend_from_slice(&Record::of_change(change).encode());
            }
        }
        fits
    }

    /// Returns the encoded batch, to be proposed as a Raft entry.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.records.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&xxh3_64(&self.records).to_le_bytes());
        bytes.extend_from_slice(&self.records);
        bytes
    }
}

/// Decodes a batch of directory updates.
///
/// # Errors
/// [`BatchError`] for every byte string that [`BatchBuilder::finish`] did not write.
pub fn decode(bytes: &[u8]) -> Result<Vec<Section>, BatchError> {
    let length = BatchError::Length { bytes: bytes.len() };
    if bytes.len() > BATCH_BYTES_MAX {
        return Err(length);
    }
    let (head, rest) = bytes
        .split_first_chunk::<HEAD_BYTES>()
        .ok_or(length.clone())?;
    let [m0, m1, m2, m3, v0, v1, z0, z1, checksum @ ..] = *head;
    let found = [m0, m1, m2, m3, v0, v1, z0, z1];
    if [m0, m1, m2, m3] != MAGIC || u16::from_le_bytes([v0, v1]) != VERSION || [z0, z1] != [0; 2] {
        return Err(BatchError::Head { found });
    }
    let (records, []) = rest.as_chunks::<RECORD_BYTES>() else {
        return Err(length);
    };
    if xxh3_64(rest) != u64::from_le_bytes(checksum) {
        return Err(BatchError::Checksum);
    }
    let mut sections = Vec::new();
    let mut records = records.iter().enumerate();
    while let Some((at, bytes)) = records.next() {
        let (record, op) = Record::decode(at, bytes)?;
        let section = match op {
            Op::Change => return Err(BatchError::Stray { record: at }),
            Op::Report => {
                let mut changes = Vec::with_capacity(usize::from(record.number).min(records.len()));
                for offset in 0..usize::from(record.number) {
                    let missing = BatchError::Changes {
                        record: at + 1 + offset,
                    };
                    let (at, bytes) = records.next().ok_or(missing.clone())?;
                    let (change, _) = Record::decode(at, bytes)?;
                    changes.push(change.change().ok_or(missing)?);
                }
                let boot = BootId::from_u128(record.first);
                let sequence = record.sequence;
                Section::Report {
                    boot,
                    sequence,
                    changes,
                }
            }
            Op::Single => record.section().ok_or(BatchError::Record {
                record: at,
                op: record.op,
            })?,
        };
        sections.push(section);
    }
    Ok(sections)
}

const OP_OPEN: u8 = 1;
const OP_CLOSE: u8 = 2;
const OP_REPORT: u8 = 3;
const OP_INVENTORY_BEGIN: u8 = 4;
const OP_INVENTORY_END: u8 = 5;
const OP_CORRECTION: u8 = 6;
const OP_ADD: u8 = 7;
const OP_REMOVE: u8 = 9;

/// A record's role within a batch.
enum Op {
    Single,
    Report,
    Change,
}

/// The raw fields of a record. Their meaning depends on the op.
#[derive(Clone, Copy, Default)]
struct Record {
    op: u8,
    form: u8,
    slot: u16,
    number: u16,
    first: u128,
    second: u128,
    sequence: u64,
}

impl Record {
    fn of(section: &Section) -> (Self, &[Change]) {
        let numbered = |op, boot: &BootId, sequence: &u64| Self {
            op,
            first: boot.to_u128(),
            sequence: *sequence,
            ..Self::default()
        };
        let record = match section {
            Section::Open(incarnation) => Self {
                op: OP_OPEN,
                number: incarnation.shard,
                first: incarnation.node.to_u128(),
                second: incarnation.boot.to_u128(),
                ..Self::default()
            },
            Section::Close(node) => Self {
                op: OP_CLOSE,
                first: node.to_u128(),
                ..Self::default()
            },
            Section::Report {
                boot,
                sequence,
                changes,
            } => {
                let number = u16::try_from(changes.len()).debug_unwrap_or(u16::MAX);
                let record = numbered(OP_REPORT, boot, sequence);
                return (Self { number, ..record }, changes);
            }
            Section::InventoryBegin { boot, sequence } => {
                numbered(OP_INVENTORY_BEGIN, boot, sequence)
            }
            Section::InventoryEnd { boot, sequence } => numbered(OP_INVENTORY_END, boot, sequence),
            Section::Correction {
                boot,
                sequence,
                place: location,
            } => Self {
                op: OP_CORRECTION,
                slot: location.slot,
                first: location.key.to_u128(),
                second: boot.to_u128(),
                sequence: *sequence,
                ..Self::default()
            },
        };
        (record, &[])
    }

    fn of_change(change: &Change) -> Self {
        let location = change.location();
        let named = Self {
            slot: location.slot,
            first: location.key.to_u128(),
            ..Self::default()
        };
        match change {
            Change::Remove { .. } => Self {
                op: OP_REMOVE,
                ..named
            },
            Change::Add { form, .. } => Self {
                op: OP_ADD,
                form: form.to_byte(),
                ..named
            },
        }
    }

    fn section(&self) -> Option<Section> {
        let boot = BootId::from_u128(self.first);
        let sequence = self.sequence;
        Some(match self.op {
            OP_OPEN => Section::Open(DirectoryIncarnation {
                node: NodeId::from_u128(self.first),
                shard: self.number,
                boot: BootId::from_u128(self.second),
            }),
            OP_CLOSE => Section::Close(NodeId::from_u128(self.first)),
            OP_INVENTORY_BEGIN => Section::InventoryBegin { boot, sequence },
            OP_INVENTORY_END => Section::InventoryEnd { boot, sequence },
            OP_CORRECTION => Section::Correction {
                boot: BootId::from_u128(self.second),
                sequence,
                place: self.location()?,
            },
            _ => return None,
        })
    }

    fn change(&self) -> Option<Change> {
        let location = self.location()?;
        let form = Form::from_byte(self.form)?;
        match self.op {
            OP_ADD => Some(Change::added(location, form)),
            OP_REMOVE => Some(Change::removed(location)),
            _ => None,
        }
    }

    fn location(&self) -> Option<RecordLocation> {
        let location = RecordLocation {
            slot: self.slot,
            key: DirectoryKey::from_u128(self.first),
        };
        location.is_valid().then_some(location)
    }

    fn encode(&self) -> [u8; RECORD_BYTES] {
        let mut bytes = [0; RECORD_BYTES];
        let [op, form, s0, s1, n0, n1, _, _, names @ ..] = &mut bytes;
        *op = self.op;
        *form = self.form;
        [*s0, *s1] = self.slot.to_le_bytes();
        [*n0, *n1] = self.number.to_le_bytes();
        let fields = self
            .first
            .to_be_bytes()
            .into_iter()
            .chain(self.second.to_be_bytes());
        for (to, from) in names
            .iter_mut()
            .zip(fields.chain(self.sequence.to_le_bytes()))
        {
            *to = from;
        }
        bytes
    }

    /// Decodes a record, and checks that it is valid and canonically encoded.
    fn decode(at: usize, bytes: &[u8; RECORD_BYTES]) -> Result<(Self, Op), BatchError> {
        let [op, form, s0, s1, n0, n1, _, _, names @ ..] = *bytes;
        let (first, rest) = names.split_first_chunk().unwrap_or((&[0; 16], &[]));
        let (second, rest) = rest.split_first_chunk().unwrap_or((&[0; 16], &[]));
        let sequence = rest.first_chunk().unwrap_or(&[0; 8]);
        let record = Self {
            op,
            form,
            slot: u16::from_le_bytes([s0, s1]),
            number: u16::from_le_bytes([n0, n1]),
            first: u128::from_be_bytes(*first),
            second: u128::from_be_bytes(*second),
            sequence: u64::from_le_bytes(*sequence),
        };
        let canonical = match op {
            OP_REPORT => {
                let number = record.number;
                let first = record.first;
                let sequence = record.sequence;
                Some((
                    Self {
                        op,
                        number,
                        first,
                        sequence,
                        ..Self::default()
                    },
                    Op::Report,
                ))
            }
            OP_ADD | OP_REMOVE => record
                .change()
                .map(|change| (Self::of_change(&change), Op::Change)),
            _ => record
                .section()
                .map(|section| (Self::of(&section).0, Op::Single)),
        };
        let verified = canonical.filter(|(canonical, _)| canonical.encode() == *bytes);
        verified
            .map(|(_, op)| (record, op))
            .ok_or(BatchError::Record { record: at, op })
    }
}

#[cfg(test)]
mod tests;
