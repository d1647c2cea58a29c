//! Reads the records of an entry log, past any damage.

#![warn(clippy::indexing_slicing)]

use std::io;
use std::ops::Range;

use ultrakv_base::{to_u64, to_usize};

use super::MARK_BYTES;
use crate::format::{File, HEADER_BYTES, Header, repair, repair_within, unseal};

/// Framing bytes per record: the length before it and the checksum after it.
pub(super) const FRAME_BYTES: usize = 12;
pub(super) const LENGTH_BYTES: usize = size_of::<u32>();
/// A record longer than this gets a locator: four extra bytes that identify the chunk in which a bit has flipped.
pub(super) const PLAIN_RECORD_BYTES_MAX: usize = 8 << 10;
const LOCATOR_BYTES: usize = size_of::<u32>();
const CHUNK_BYTES: usize = 64;
/// Repairs and the search for the next record ignore longer records. Most such lengths are misread data, and each costs a checksum.
const SEARCH_RECORD_BYTES_MAX: u32 = 8 << 20;

/// Damage found in the synced part of an entry log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// Number of damaged spots whose original contents were recovered exactly.
    pub repaired: u64,
    /// The byte ranges of the entry log's file that could not be read.
    pub lost: Vec<Range<u64>>,
    /// The number of records that were read before the last lost range.
    pub records_before_loss: usize,
}

impl Damage {
    /// Whether the entry log's file is intact.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        self.repaired == 0 && self.lost.is_empty()
    }
}

fn length_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn frame_at(bytes: &[u8], offset: usize, length: u32) -> Option<&[u8]> {
    let rest = bytes.get(offset..)?;
    rest.get(..to_usize(length).checked_add(FRAME_BYTES)?)
}

/// The record at an offset, if it is intact.
fn record_at(bytes: &[u8], offset: usize) -> Option<&[u8]> {
    let frame = frame_at(bytes, offset, length_at(bytes, offset)?)?;
    unseal(frame, to_u64(offset))?.get(LENGTH_BYTES..)
}

/// A record's locator: the XOR of the numbers, from 1, of its chunks with odd parity. A flipped bit changes it by its chunk's number.
pub(super) fn locator(record: &[u8]) -> u32 {
    let parity = |chunk: &[u8]| chunk.iter().fold(0, |all, byte| all ^ byte).count_ones() % 2;
    let chunks = record.chunks(CHUNK_BYTES).zip(1_u32..);
    chunks.fold(0, |all, (chunk, number)| all ^ (number * parity(chunk)))
}

/// As [`repair`], for a frame whose record ends with a locator. Tries the chunk that the locator names, then the frame's trailer.
fn repair_located(frame: &[u8], seed: u64) -> Option<Vec<u8>> {
    let length = frame.len().checked_sub(FRAME_BYTES + LOCATOR_BYTES)?;
    let end = LENGTH_BYTES + length;
    let number = locator(frame.get(LENGTH_BYTES..end)?) ^ length_at(frame, end)?;
    let start = to_usize(number.saturating_sub(1)).saturating_mul(CHUNK_BYTES);
    let start = LENGTH_BYTES + start.min(length);
    repair_within(frame, start..end.min(start + CHUNK_BYTES), seed)
        .or_else(|| repair_within(frame, end..frame.len(), seed))
}

/// The record at an offset, if one bit of it has flipped.
fn repaired_at(bytes: &[u8], offset: usize) -> Option<Vec<u8>> {
    let length = length_at(bytes, offset)?;
    let seed = to_u64(offset);
    let with_length = |length: u32| {
        let mut frame = frame_at(bytes, offset, length)?.to_vec();
        *frame.first_chunk_mut()? = length.to_le_bytes();
        unseal(&frame, seed).map(<[u8]>::to_vec)
    };
    let body = (0..u32::BITS).find_map(|bit| with_length(length ^ (1 << bit)));
    let body = body.or_else(|| {
        let frame = frame_at(bytes, offset, length)?;
        let located = (length <= SEARCH_RECORD_BYTES_MAX).then(|| repair_located(frame, seed));
        located.flatten().or_else(|| repair(frame, seed))
    })?;
    body.get(LENGTH_BYTES..).map(<[u8]>::to_vec)
}

/// The offset of the first intact record after a damaged one.
fn next_record(bytes: &[u8], damaged: usize) -> Option<usize> {
    (damaged + 1..bytes.len()).find(|offset| {
        length_at(bytes, *offset).is_some_and(|length| length <= SEARCH_RECORD_BYTES_MAX)
            && record_at(bytes, *offset).is_some()
    })
}

/// Passes each record to `accept`. Beyond the synced length, replay ends at the first torn record.
pub(super) fn replay(
    file: File,
    bytes: &[u8],
    mut accept: impl FnMut(&[u8]) -> bool,
) -> io::Result<Damage> {
    let mut damage = Damage::default();
    let header = bytes.first_chunk().map(|it| file.check(it));
    if let Some(Header::Newer(version)) = header {
        let reason = format!("it has the newer format version {version}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut offset = HEADER_BYTES + MARK_BYTES;
    let mark = bytes.get(HEADER_BYTES..offset);
    let is_header_valid = header == Some(Header::Valid) && mark.is_some();
    damage.repaired += u64::from(!is_header_valid);
    let synced = mark.and_then(|it| unseal(it, 0).map(<[u8]>::to_vec).or_else(|| repair(it, 0)));
    let synced = synced.and_then(|it| it.first_chunk().copied().map(u64::from_le_bytes));
    let is_tail = |offset| match synced {
        Some(synced) => to_u64(offset) >= synced,
        None => is_header_valid && next_record(bytes, offset).is_none(),
    };
    let end = synced.unwrap_or(to_u64(bytes.len().max(offset)));
    let mut records = 0;
    loop {
        if let Some(record) = record_at(bytes, offset).filter(|record| accept(record)) {
            records += 1;
            offset = offset + FRAME_BYTES + record.len();
        } else if is_tail(offset) {
            return Ok(damage);
        } else if let Some(record) = repaired_at(bytes, offset).filter(|record| accept(record)) {
            damage.repaired += 1;
            records += 1;
            offset = offset + FRAME_BYTES + record.len();
        } else {
            damage.records_before_loss = records;
            let next = next_record(bytes, offset);
            damage.lost.push(to_u64(offset)..next.map_or(end, to_u64));
            let Some(next) = next else {
                return Ok(damage);
            };
            offset = next;
        }
    }
}
