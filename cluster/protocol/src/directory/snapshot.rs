//! Serializes a directory into snapshot chunks, and rebuilds one from them. Chunks are untrusted input.
//!
//! ```text
//! chunk:  "UKVS", version LE16, kind, 0, number LE32, body length LE32, checksum LE64 (XXH3 of the rest), body
//! head:   limit 8, sweep (0, or 1 slot 2 key 16), numbers 2, each: number 2 state 1 node 16 shard 2 boot 16,
//!         incarnations 2, each: boot 16 number 2 before (0, or 1 number 2) sequence 8
//! rows:   groups: slot 2, rows 4, each: key 16, holders 1, each holder: number 2 form 1
//! end:    rows in all 8
//! ```
//!
//! Integers are little-endian, keys and ids big-endian.

#![warn(clippy::indexing_slicing)]

use std::sync::Arc;

use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::{BootId, NodeId};
use xxhash_rust::xxh3::Xxh3;

use super::Directory;
use super::apply::{Sweep, Writer};
use super::incarnation::{
    Current, DirectoryIncarnation, INCARNATIONS_MAX, IncarnationNumber, Incarnations, Numbered,
    State,
};
use super::key::{DirectoryKey, Form, RecordLocation};
use super::partition::{HOLDERS_MAX, Holder, Partition};
use super::table::Entry;

/// The most bytes of one chunk of a snapshot.
pub(crate) const SNAPSHOT_CHUNK_BYTES_MAX: usize = 512 * 1024;

const MAGIC: [u8; 4] = *b"UKVS";
const VERSION: u16 = 1;
const HEAD_BYTES: usize = 24;
/// Body size at which a chunk is closed. The margin leaves space for one more row and its group header.
const BODY_BYTES_FULL: usize = SNAPSHOT_CHUNK_BYTES_MAX - 1_024;

const KIND_HEAD: u8 = 1;
const KIND_ROWS: u8 = 2;
const KIND_END: u8 = 3;

/// Why a directory cannot be rebuilt from the chunks. The receiver requests the snapshot again, from another node if the error repeats.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The chunk's length is out of range or differs from its header.
    #[error("invalid directory snapshot chunk length: {bytes} bytes")]
    Length {
        /// The length of the input that was given as a snapshot chunk, in bytes.
        bytes: usize,
    },
    /// The header is not that of a chunk of this version.
    #[error("the bytes {found:02x?} are not the header of a version {VERSION} chunk")]
    Head {
        /// The first eight bytes of the invalid snapshot chunk.
        found: [u8; 8],
    },
    /// The snapshot chunk's checksum does not match.
    #[error("directory snapshot chunk checksum mismatch")]
    Checksum,
    /// A chunk is missing, or comes twice.
    #[error("received directory snapshot chunk {found}, expected chunk {expected}")]
    Order {
        /// The expected chunk number.
        expected: u32,
        /// The received chunk number.
        found: u32,
    },
    /// The snapshot was made under a different memory limit, so its replica refuses different additions than this one.
    #[error("the snapshot was made under a limit of {theirs} bytes, this node has {ours}")]
    Limit {
        /// The directory memory limit recorded in the snapshot, in bytes.
        theirs: u64,
        /// This node's directory memory limit, in bytes.
        ours: u64,
    },
    /// The snapshot has more items than its limit allows.
    #[error("the directory snapshot exceeds its limit of {bytes_max} bytes")]
    TooLarge {
        /// The directory's memory limit that the snapshot exceeds, in bytes.
        bytes_max: u64,
    },
    /// The snapshot's content is invalid, such as an unknown incarnation number, rows out of order or a slot out of range.
    #[error("the directory snapshot is invalid: {what}")]
    Content {
        /// A description of the snapshot's defect.
        what: &'static str,
    },
    /// The last chunk is missing.
    #[error("the directory snapshot is incomplete: it ended after {chunks} chunks")]
    Incomplete {
        /// The number of chunks received.
        chunks: u32,
    },
}

impl SnapshotError {
    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Length { .. } => "directory_snapshot_length",
            Self::Head { .. } => "directory_snapshot_head",
            Self::Checksum => "directory_snapshot_checksum",
            Self::Order { .. } => "directory_snapshot_order",
            Self::Limit { .. } => "directory_snapshot_limit",
            Self::TooLarge { .. } => "directory_snapshot_too_large",
            Self::Content { .. } => "directory_snapshot_content",
            Self::Incomplete { .. } => "directory_snapshot_incomplete",
        }
    }
}

/// A writer that numbers a snapshot's chunks and counts what is in them.
#[derive(Debug, Default)]
pub(super) struct ChunkWriter {
    number: u32,
    rows: u64,
}

impl ChunkWriter {
    pub(super) const fn is_full(body: &[u8]) -> bool {
        body.len() >= BODY_BYTES_FULL
    }

    pub(super) fn head(&mut self, body: &[u8]) -> Vec<u8> {
        self.chunk(KIND_HEAD, body)
    }

    pub(super) fn rows(&mut self, body: &[u8], rows: u32) -> Vec<u8> {
        self.rows += u64::from(rows);
        self.chunk(KIND_ROWS, body)
    }

    pub(super) fn end(&mut self) -> Vec<u8> {
        let rows = self.rows.to_le_bytes();
        self.chunk(KIND_END, &rows)
    }

    fn chunk(&mut self, kind: u8, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + body.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[kind, 0]);
        bytes.extend_from_slice(&self.number.to_le_bytes());
        let length = u32::try_from(body.len()).debug_unwrap_or(u32::MAX);
        bytes.extend_from_slice(&length.to_le_bytes());
        let checksum = checksum(&bytes, body);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(body);
        self.number += 1;
        bytes
    }
}

fn checksum(head: &[u8], body: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(head);
    hash.update(body);
    hash.digest()
}

/// Encodes everything except the rows: the limit, the sweep cursor and the incarnations.
pub(super) fn encode_head(writer: &Writer, incarnations: &Incarnations) -> Vec<u8> {
    let mut bytes = writer.bytes_max.to_le_bytes().to_vec();
    bytes.push(u8::from(writer.sweep.is_some()));
    if let Some(sweep) = writer.sweep {
        bytes.extend_from_slice(&sweep.slot.to_le_bytes());
        bytes.extend_from_slice(&sweep.key.to_u128().to_be_bytes());
    }
    let length = |count: usize| u16::try_from(count).debug_unwrap_or(u16::MAX).to_le_bytes();
    bytes.extend_from_slice(&length(incarnations.iter().count()));
    for (number, numbered) in incarnations.iter() {
        bytes.extend_from_slice(&number.to_le_bytes());
        bytes.push(match numbered.state {
            State::Live => 0,
            State::Invalid => 1,
            State::Sweeping => 2,
        });
        bytes.extend_from_slice(&numbered.incarnation.node.to_u128().to_be_bytes());
        bytes.extend_from_slice(&numbered.incarnation.shard.to_le_bytes());
        bytes.extend_from_slice(&numbered.incarnation.boot.to_u128().to_be_bytes());
    }
    bytes.extend_from_slice(&length(incarnations.currents().count()));
    for (boot, current) in incarnations.currents() {
        bytes.extend_from_slice(&boot.to_u128().to_be_bytes());
        bytes.extend_from_slice(&current.number.to_le_bytes());
        bytes.push(u8::from(current.before.is_some()));
        bytes.extend(
            current
                .before
                .iter()
                .flat_map(|before| before.to_le_bytes()),
        );
        bytes.extend_from_slice(&writer.sequence(current.number).to_le_bytes());
    }
    bytes
}

/// Appends a partition's rows from key `from` as one group. Returns the number of rows and, if the body is full, the key to
/// continue at.
pub(super) fn encode_rows(
    slot: u16,
    partition: &Partition,
    from: DirectoryKey,
    body: &mut Vec<u8>,
) -> (u32, Option<DirectoryKey>) {
    let begin = body.len();
    body.extend_from_slice(&slot.to_le_bytes());
    body.extend_from_slice(&[0; 4]);
    let mut rows = 0_u32;
    let mut next = None;
    for row in partition.rows_from(from) {
        // Always write the first row. The group header alone may have filled the body, and removing it again would make no progress.
        if rows > 0 && ChunkWriter::is_full(body) {
            next = Some(row.key());
            break;
        }
        rows += 1;
        body.extend_from_slice(&row.key().to_u128().to_be_bytes());
        let at = body.len();
        body.push(0);
        let mut count = 0;
        for holder in partition.holders(row) {
            count += 1;
            body.extend_from_slice(&holder.incarnation.to_le_bytes());
            body.push(holder.form.to_byte());
        }
        body.iter_mut()
            .skip(at)
            .take(1)
            .for_each(|byte| *byte = count);
    }
    if rows == 0 {
        body.truncate(begin);
    } else {
        let count = body.iter_mut().skip(begin + 2);
        count
            .zip(rows.to_le_bytes())
            .for_each(|(to, from)| *to = from);
    }
    (rows, next)
}

type RowRead = (DirectoryKey, Vec<Holder>);

/// Reads fields from untrusted bytes; `None` past their end.
struct Reader<'a> {
    bytes: &'a [u8],
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.bytes.split_first_chunk()?;
        self.bytes = rest;
        Some(*field)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take().map(|[byte]| byte)
    }

    fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn id(&mut self) -> Option<u128> {
        self.take().map(u128::from_be_bytes)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn location(&mut self) -> Option<RecordLocation> {
        let slot = self.u16()?;
        Some(RecordLocation {
            slot,
            key: DirectoryKey::from_u128(self.id()?),
        })
    }

    fn row(&mut self) -> Option<RowRead> {
        let key = DirectoryKey::from_u128(self.id()?);
        let count = usize::from(self.u8()?);
        if count == 0 || count > HOLDERS_MAX {
            return None;
        }
        let mut holders = Vec::with_capacity(count);
        for _ in 0..count {
            let incarnation = self.u16()?;
            holders.push(Holder {
                incarnation,
                form: Form::from_byte(self.u8()?)?,
            });
        }
        Some((key, holders))
    }
}

/// Rebuilds a directory from untrusted snapshot chunks.
#[derive(Debug)]
pub struct Rebuild {
    /// Whether the limit can have been lowered after the records were added.
    pub(crate) may_exceed_limit: bool,
    writer: Writer,
    incarnations: Incarnations,
    partitions: Vec<Partition>,
    /// Rows of the current slot, which the next chunk may continue.
    rows: Vec<RowRead>,
    slot: u16,
    chunks: u32,
    rows_count: u64,
    is_complete: bool,
}

impl Rebuild {
    /// Starts an empty rebuild. `bytes_max` is this node's limit, which must equal the snapshot's.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        Self {
            may_exceed_limit: false,
            writer: Writer::new(bytes_max),
            incarnations: Incarnations::new(),
            partitions: Vec::new(),
            rows: Vec::new(),
            slot: 0,
            chunks: 0,
            rows_count: 0,
            is_complete: false,
        }
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// [`SnapshotError`] if the chunk is invalid. The rebuild must then be dropped.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        let (kind, number, body) = parse_chunk(chunk)?;
        if number != self.chunks || self.is_complete {
            return Err(SnapshotError::Order {
                expected: self.chunks,
                found: number,
            });
        }
        let mut reader = Reader { bytes: body };
        match (kind, number) {
            (KIND_HEAD, 0) => self.head(&mut reader)?,
            (KIND_ROWS, 1..) => self.groups(&mut reader)?,
            (KIND_END, 1..) => {
                if reader.u64() != Some(self.rows_count) {
                    return Err(content("the row count in the last chunk does not match"));
                }
                self.is_complete = true;
            }
            _ => {
                return Err(content("an unknown or misplaced kind of chunk"));
            }
        }
        if !reader.bytes.is_empty() {
            return Err(content("bytes after the end of a chunk"));
        }
        self.chunks += 1;
        Ok(())
    }

    /// Returns the rebuilt directory, once the last chunk is in.
    ///
    /// # Errors
    /// [`SnapshotError::Incomplete`] if the last chunk is missing.
    pub fn finish(mut self) -> Result<Arc<Directory>, SnapshotError> {
        if !self.is_complete {
            return Err(SnapshotError::Incomplete {
                chunks: self.chunks,
            });
        }
        self.close_slots(SLOT_COUNT);
        let mut partitions = self.partitions.into_iter();
        let partition = |_| partitions.next().unwrap_or_else(Partition::new);
        Ok(Arc::new(Directory::from_parts(
            self.incarnations,
            self.writer,
            partition,
        )))
    }

    fn head(&mut self, reader: &mut Reader<'_>) -> Result<(), SnapshotError> {
        let short = || content("a truncated header");
        let theirs = reader.u64().ok_or_else(short)?;
        let ours = self.writer.bytes_max;
        if theirs != ours {
            return Err(SnapshotError::Limit { theirs, ours });
        }
        if reader.flag().ok_or_else(short)? {
            let location = reader.location().filter(|location| location.is_valid());
            let location = location.ok_or_else(|| content("an invalid sweep position"))?;
            self.writer.sweep = Some(Sweep {
                slot: location.slot,
                key: location.key,
            });
        }
        for _ in 0..reader.u16().ok_or_else(short)? {
            let (number, numbered) =
                read_numbered(reader).ok_or_else(|| content("an invalid incarnation number"))?;
            if self.incarnations.numbered(number).is_some() {
                return Err(content("a duplicate incarnation number"));
            }
            self.incarnations.put(number, numbered);
        }
        for _ in 0..reader.u16().ok_or_else(short)? {
            let (boot, current, sequence) = read_current(reader).ok_or_else(short)?;
            if !self.incarnations.restore(boot, current) {
                return Err(content("an incarnation that does not match its number"));
            }
            self.writer.set_sequence(current.number, sequence);
        }
        if !self.incarnations.is_consistent(self.writer.sweep.is_some()) {
            return Err(content("an incarnation number that would never be freed"));
        }
        Ok(())
    }

    fn groups(&mut self, reader: &mut Reader<'_>) -> Result<(), SnapshotError> {
        while !reader.bytes.is_empty() {
            let head = reader.u16().zip(reader.u32());
            let (slot, count) = head.ok_or_else(|| content("a truncated row group"))?;
            if slot < self.slot || slot >= SLOT_COUNT || count == 0 {
                return Err(content("a slot out of order, or empty"));
            }
            self.close_slots(slot);
            for _ in 0..count {
                let row = reader.row().ok_or_else(|| content("an invalid row"))?;
                self.row(row)?;
            }
        }
        Ok(())
    }

    fn row(&mut self, row: RowRead) -> Result<(), SnapshotError> {
        let (key, holders) = &row;
        if self.rows.last().is_some_and(|(last, _)| last >= key) {
            return Err(content("rows out of order"));
        }
        for (at, holder) in holders.iter().enumerate() {
            let is_known = self.incarnations.numbered(holder.incarnation).is_some();
            let twice = holders
                .iter()
                .take(at)
                .any(|other| other.incarnation == holder.incarnation);
            if !is_known || twice {
                return Err(content("an unknown or duplicate holder"));
            }
            if self.is_swept(*key) && self.incarnations.is_sweeping(holder.incarnation) {
                return Err(content("a holder that the sweep has already removed"));
            }
            self.writer.add_held(holder.incarnation);
        }
        let overflow = holders.len().saturating_sub(Partition::HOLDERS_IN_ROW);
        let tally = &mut self.writer.tally;
        tally.records += 1;
        tally.overflow += i64::try_from(overflow).debug_unwrap_or(0);
        if self.writer.charged_bytes() > self.writer.bytes_max && !self.may_exceed_limit {
            return Err(SnapshotError::TooLarge {
                bytes_max: self.writer.bytes_max,
            });
        }
        self.rows_count += 1;
        self.rows.push(row);
        Ok(())
    }

    /// Whether the snapshot's sweep cursor has already passed this key in the slot that is being rebuilt.
    fn is_swept(&self, key: DirectoryKey) -> bool {
        let sweep = self.writer.sweep;
        sweep.is_some_and(|sweep| (self.slot, key) < (sweep.slot, sweep.key))
    }

    /// Builds the partitions before `slot`, whose rows have all been received.
    fn close_slots(&mut self, slot: u16) {
        while self.slot < slot {
            self.partitions.push(Partition::from_sorted(&self.rows));
            self.rows.clear();
            self.slot += 1;
        }
    }
}

fn parse_chunk(chunk: &[u8]) -> Result<(u8, u32, &[u8]), SnapshotError> {
    let length = SnapshotError::Length { bytes: chunk.len() };
    if chunk.len() > SNAPSHOT_CHUNK_BYTES_MAX {
        return Err(length);
    }
    let (signed, rest) = chunk
        .split_at_checked(HEAD_BYTES - 8)
        .ok_or(length.clone())?;
    let (sum, body) = rest.split_first_chunk().ok_or(length.clone())?;
    let mut reader = Reader { bytes: signed };
    let found: [u8; 8] = reader.take().ok_or(length.clone())?;
    let [m0, m1, m2, m3, v0, v1, kind, zero] = found;
    if [m0, m1, m2, m3] != MAGIC || u16::from_le_bytes([v0, v1]) != VERSION || zero != 0 {
        return Err(SnapshotError::Head { found });
    }
    let (number, bytes) = reader.u32().zip(reader.u32()).ok_or(length.clone())?;
    if u32::try_from(body.len()) != Ok(bytes) {
        return Err(length);
    }
    if checksum(signed, body) != u64::from_le_bytes(*sum) {
        return Err(SnapshotError::Checksum);
    }
    Ok((kind, number, body))
}

fn read_numbered(reader: &mut Reader<'_>) -> Option<(IncarnationNumber, Numbered)> {
    let number = reader
        .u16()
        .filter(|number| usize::from(*number) < INCARNATIONS_MAX)?;
    let state = match reader.u8()? {
        0 => State::Live,
        1 => State::Invalid,
        2 => State::Sweeping,
        _ => return None,
    };
    let node = NodeId::from_u128(reader.id()?);
    let shard = reader.u16()?;
    let boot = BootId::from_u128(reader.id()?);
    Some((
        number,
        Numbered {
            incarnation: DirectoryIncarnation { node, shard, boot },
            state,
        },
    ))
}

fn read_current(reader: &mut Reader<'_>) -> Option<(BootId, Current, u64)> {
    let boot = BootId::from_u128(reader.id()?);
    let number = reader.u16()?;
    let before = if reader.flag()? {
        Some(reader.u16()?)
    } else {
        None
    };
    Some((boot, Current { number, before }, reader.u64()?))
}

const fn content(what: &'static str) -> SnapshotError {
    SnapshotError::Content { what }
}
