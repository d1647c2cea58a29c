//! The in-memory index: a 64-byte entry for each row on disk, and hash tables from keys to positions.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use hashbrown::HashTable;
use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};
use ultrakv_cache::{BlockKey, Codec};
use ultrakv_wire::DomainTag;

use crate::format::{Position, ROW_BYTES, Record};

/// The start of a domain's tag, by which the index tells domains apart.
pub(crate) type DomainPrefix = [u8; 8];

/// The metadata of a block that is held in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The block's key.
    pub key: BlockKey,
    /// When the block expires; `u64::MAX` for never.
    pub expires_unix_ms: u64,
    pub(crate) domain: DomainPrefix,
    checksum: [u8; 4],
    /// The offset of the block's payload in its segment's blocks file.
    pub(crate) offset: u32,
    /// The length of the block's payload, in bytes.
    pub length: u32,
    pub(crate) slot: u16,
    pub(crate) codec: Codec,
    /// How many more reclamations of its segment the block survives.
    pub(crate) credits: u8,
}

const _: () = assert!(size_of::<Option<Summary>>() == 64);

impl Summary {
    pub(crate) fn new(record: &Record, offset: u32, credits: u8) -> Self {
        Self {
            key: record.key,
            expires_unix_ms: record.expires_unix_ms,
            domain: prefix(&record.domain.0),
            checksum: prefix(&record.header.checksum.to_le_bytes()),
            offset,
            length: u32::try_from(record.header.payload_bytes).debug_unwrap_or(u32::MAX),
            slot: record.slot,
            codec: record.header.codec,
            credits,
        }
    }

    /// Whether the block belongs to this domain, judged by the stored prefix of its tag.
    pub fn is_in(&self, domain: &DomainTag) -> bool {
        domain.0.starts_with(&self.domain)
    }

    /// Whether the block has left the queue, so that reading it takes the disk.
    pub const fn is_written(&self) -> bool {
        self.offset > 0
    }

    /// The bytes of the block's payload and row.
    pub(crate) fn stored_bytes(&self) -> u64 {
        u64::from(self.length) + to_u64(ROW_BYTES)
    }

    /// Whether the block was stored with the flag [`Record::UNLISTED`].
    pub const fn is_unlisted(&self) -> bool {
        self.slot & Record::UNLISTED != 0
    }

    /// Whether the block's header has this checksum, judged by the stored low bytes.
    pub fn has_checksum(&self, checksum: u64) -> bool {
        checksum.to_le_bytes().starts_with(&self.checksum)
    }
}

pub(crate) fn prefix<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().debug_unwrap_or([0; N])
}

/// The stored bytes of each domain's blocks.
#[derive(Debug, Default)]
pub(crate) struct DomainBytes(BTreeMap<DomainPrefix, u64>);

impl DomainBytes {
    pub(crate) fn of(&self, domain: &DomainPrefix) -> u64 {
        self.0.get(domain).copied().unwrap_or(0)
    }

    fn add(&mut self, block: &Summary) {
        *self.0.entry(block.domain).or_default() += block.stored_bytes();
    }

    fn remove(&mut self, block: &Summary) {
        match self.of(&block.domain).saturating_sub(block.stored_bytes()) {
            0 => self.0.remove(&block.domain),
            left => self.0.insert(block.domain, left),
        };
    }
}

#[derive(Debug, Default)]
pub(crate) struct Segment {
    /// The combined length of the segment's blocks file and index file.
    pub(crate) bytes: u64,
    /// The summary of each block in the segment; `None` for rows that are erased, damaged, expired or replaced.
    pub(crate) rows: Vec<Option<Summary>>,
    pub(crate) live_rows: u32,
    pub(crate) live_bytes: DomainBytes,
    /// The number of rows without a block when the segment was last scrubbed in this run.
    pub(crate) scrubbed_rows: Option<usize>,
    /// A lower bound on the expiry times of the segment's blocks.
    pub(crate) expires_unix_ms: u64,
    /// The number of the segment's first row, in a numbering of rows across all segments that is used for paging.
    first_ordinal: u64,
}

#[derive(Debug)]
pub(crate) struct Index {
    pub(crate) segments: BTreeMap<u32, Segment>,
    /// The segments in the order of their ordinals, in which they are reclaimed. Only the last can be open.
    pub(crate) order: VecDeque<u32>,
    /// One table for each value of a key byte, so that growing a table never holds the lock for long.
    tables: Vec<HashTable<Position>>,
    next_ordinal: u64,
    /// The largest paging cursor. It exceeds the number of rows at any one time.
    pub(crate) cursor_max: u32,
    pub(crate) blocks: u64,
    /// The total length of all segments, in bytes.
    pub(crate) bytes: u64,
    pub(crate) live_bytes: DomainBytes,
}

impl Default for Index {
    fn default() -> Self {
        Self {
            segments: BTreeMap::new(),
            order: VecDeque::new(),
            tables: vec![HashTable::new(); 256],
            next_ordinal: 1,
            cursor_max: u32::MAX,
            blocks: 0,
            bytes: 0,
            live_bytes: DomainBytes::default(),
        }
    }
}

/// A key's table and hash. Keys are keyed digests, so their bytes are uniform and clients cannot choose them.
pub(crate) fn locate(key: &BlockKey) -> (usize, u64) {
    let [.., table] = *key.as_bytes();
    let hash = u64::from_le_bytes(prefix(&key.as_bytes()[8..]));
    (usize::from(table), hash)
}

fn row(segments: &BTreeMap<u32, Segment>, position: Position) -> Option<&Summary> {
    let rows = &segments.get(&position.segment)?.rows;
    rows.get(to_usize(position.row))?.as_ref()
}

impl Index {
    pub(crate) fn find(&self, key: &BlockKey) -> Option<(Position, Summary)> {
        let (table, hash) = locate(key);
        let is_match = |at: &Position| row(&self.segments, *at).is_some_and(|row| row.key == *key);
        let position = *self.tables.get(table)?.find(hash, is_match)?;
        Some((position, *self.get(position)?))
    }

    pub(crate) fn get(&self, position: Position) -> Option<&Summary> {
        row(&self.segments, position)
    }

    pub(crate) fn get_mut(&mut self, position: Position) -> Option<&mut Summary> {
        let rows = &mut self.segments.get_mut(&position.segment)?.rows;
        rows.get_mut(to_usize(position.row))?.as_mut()
    }

    /// Adds a segment after all others.
    pub(crate) fn add_segment(&mut self, number: u32, rows: usize) {
        if let Some(mut newest) = self.segments.last_entry() {
            newest.get_mut().rows.shrink_to_fit();
        }
        let segment = Segment {
            rows: Vec::with_capacity(rows),
            expires_unix_ms: u64::MAX,
            first_ordinal: self.next_ordinal,
            ..Segment::default()
        };
        debug_assert!(
            !self.segments.contains_key(&number),
            "segments have unique numbers"
        );
        self.segments.insert(number, segment);
        self.order.push_back(number);
    }

    /// Moves the first segment behind all but the last if at least half of it has credits, and takes one from each block. Returns whether
    /// it did.
    pub(crate) fn defer_first(&mut self) -> bool {
        let (Some(&first), Some(&last)) = (self.order.front(), self.order.back()) else {
            return false;
        };
        let ordinal = self.segments.get(&last).map_or(0, |it| it.first_ordinal);
        if first == last {
            return false;
        }
        let Some(segment) = self.segments.get_mut(&first) else {
            return false;
        };
        let used = segment.rows.iter().flatten().filter(|row| row.credits > 0);
        let used = used.map(Summary::stored_bytes);
        if used.sum::<u64>() < segment.bytes / 2 {
            return false;
        }
        for row in segment.rows.iter_mut().flatten() {
            row.credits = row.credits.saturating_sub(1);
        }
        // Rows only move ahead of a cursor, so paging misses none.
        let rows = to_u64(segment.rows.len());
        segment.first_ordinal = ordinal;
        if let Some(last) = self.segments.get_mut(&last) {
            last.first_ordinal += rows;
        }
        self.next_ordinal += rows;
        self.order.pop_front();
        self.order.insert(self.order.len() - 1, first);
        true
    }

    pub(crate) fn mark_unscrubbed(&mut self, number: u32) {
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.scrubbed_rows = None;
        }
    }

    /// Counts bytes that were written to a segment.
    pub(crate) fn grow(&mut self, number: u32, bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.bytes += bytes;
            self.bytes += bytes;
        }
    }

    /// Appends a row to the newest segment. Its key must not be in the index.
    pub(crate) fn push(&mut self, position: Position, summary: Option<Summary>) {
        debug_assert!(
            summary.is_none_or(|it| self.find(&it.key).is_none()),
            "a key has one row"
        );
        let Some(segment) = self.segments.get_mut(&position.segment) else {
            return;
        };
        debug_assert_eq!(
            segment.rows.len(),
            to_usize(position.row),
            "rows have no gaps"
        );
        segment.rows.push(summary);
        self.next_ordinal += 1;
        let Some(summary) = summary else {
            return;
        };
        segment.live_rows += 1;
        segment.live_bytes.add(&summary);
        self.live_bytes.add(&summary);
        segment.expires_unix_ms = segment.expires_unix_ms.min(summary.expires_unix_ms);
        self.blocks += 1;
        let (table, hash) = locate(&summary.key);
        let rehash = |at: &Position| {
            let hash = row(&self.segments, *at).map(|row| locate(&row.key).1);
            hash.debug_unwrap_or(0)
        };
        if let Some(table) = self.tables.get_mut(table) {
            table.insert_unique(hash, position, rehash);
        }
    }

    pub(crate) fn take(&mut self, position: Position) -> Option<Summary> {
        let segment = self.segments.get_mut(&position.segment)?;
        let summary = segment.rows.get_mut(to_usize(position.row))?.take()?;
        segment.live_rows -= 1;
        segment.live_bytes.remove(&summary);
        self.live_bytes.remove(&summary);
        self.blocks -= 1;
        let (table, hash) = locate(&summary.key);
        let found = self.tables.get_mut(table)?;
        found.find_entry(hash, |at| *at == position).ok()?.remove();
        Some(summary)
    }

    /// Removes a segment whose rows were all taken.
    pub(crate) fn remove_segment(&mut self, number: u32) {
        if let Some(at) = self.order.iter().position(|it| *it == number) {
            self.order.remove(at);
        }
        if let Some(removed) = self.segments.remove(&number) {
            debug_assert_eq!(removed.live_rows, 0, "no key refers to a removed segment");
            self.bytes -= removed.bytes;
        }
    }

    /// The blocks of a segment.
    pub(crate) fn blocks_of(&self, segment: u32) -> Vec<(Position, Summary)> {
        self.blocks_in(segment, 0..u32::MAX)
    }

    fn blocks_in(&self, segment: u32, range: Range<u32>) -> Vec<(Position, Summary)> {
        let rows = self.segments.get(&segment).map(|segment| &segment.rows);
        let rows = rows.and_then(|rows| rows.get(to_usize(range.start)..));
        let rows = range.zip(rows.unwrap_or_default());
        rows.filter_map(|(row, summary)| Some((Position { segment, row }, (*summary)?)))
            .collect()
    }

    /// The blocks of at most `rows_max` rows from a cursor on, and the next cursor. The first cursor is 0. The others are 1 plus a
    /// row's ordinal modulo `cursor_max`.
    pub(crate) fn page(
        &self,
        cursor: u32,
        rows_max: u32,
    ) -> (Vec<(Position, Summary)>, Option<u32>) {
        let modulus = u64::from(self.cursor_max);
        let low = |ordinal: u64| u32::try_from(ordinal % modulus).debug_unwrap_or(0);
        let behind = (self.next_ordinal + modulus + 1).saturating_sub(cursor.into()) % modulus;
        let ordinal = match cursor {
            0 => 0,
            _ => self.next_ordinal.saturating_sub(behind),
        };
        let end = |segment: &Segment| segment.first_ordinal + to_u64(segment.rows.len());
        let is_done = |number: &u32| {
            self.segments
                .get(number)
                .is_none_or(|it| end(it) <= ordinal)
        };
        let number = self.order.get(self.order.partition_point(is_done));
        let Some((number, segment)) = number.and_then(|it| self.segments.get_key_value(it)) else {
            return (Vec::new(), None);
        };
        let start = u32::try_from(ordinal.saturating_sub(segment.first_ordinal)).debug_unwrap_or(0);
        let rows = start..start.saturating_add(rows_max.max(1));
        let next = end(segment).min(segment.first_ordinal + u64::from(rows.end));
        (self.blocks_in(*number, rows), Some(low(next) + 1))
    }
}
