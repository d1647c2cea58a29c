//! Writes: appending queued blocks, removing segments, and erasing rows.
//!
//! The invariant: a valid row on disk is in the index, waits in `erasures`, or can never be requested again because it expired or
//! its domain ended.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::BlockKey;
use ultrakv_wire::DomainTag;

use super::open::Found;
use super::share::Turnover;
use super::{Block, Faults, State, Status, Store};
use crate::direct;
use crate::format::{File, HEADER_BYTES, Position, ROW_BYTES, VERSION};
use crate::index::{DomainPrefix, Summary};

/// A segment's size is the budget divided by this, up to `SEGMENT_BYTES`. Reclaiming a segment stalls the queue, so segments are small.
const SEGMENTS_MIN: u64 = 64;
/// Segments grow beyond `SEGMENT_BYTES` so that a folder has no more than this many, since a start opens each file.
const SEGMENTS_MAX: u64 = 1 << 15;
const SEGMENT_BYTES_MIN: u64 = 16 << 10;
const SEGMENT_BYTES: u64 = 64 << 20;
/// With the largest payload after it, an offset still has 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// A segment of small blocks is closed at this many rows, which bounds its index file.
const SEGMENT_ROWS_MAX: u32 = 1 << 18;
/// Size limit of a batch of blocks written to disk, which is also limited to a quarter of a segment. A batch has at least one block.
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// With more unsynced segments than this, the writer syncs the oldest itself, which throttles it to the speed of the disk.
const UNSYNCED_SEGMENTS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Writer {
    pub(super) unloaded: BTreeMap<u32, Found>,
    /// The budget, unless the disk is full.
    pub(super) budget_bytes: u64,
    /// The budget that the store has filled at some time, as far as it may keep that.
    held_bytes: u64,
    pub(super) segment_bytes: u64,
    pub(super) last_number: u32,
    /// The next row of the open segment, and the length of its blocks file. A restart never appends to an old segment.
    open: Option<(Position, u64)>,
    pub(super) unsynced: BTreeSet<u32>,
    /// Segments that are out of use, but whose files could not be removed.
    pub(super) unremoved: BTreeSet<u32>,
    pub(super) faults: Faults,
    /// Whether another folder can take new blocks without evicting any.
    pub(super) has_room_elsewhere: bool,
    pub(super) turnovers: BTreeMap<DomainPrefix, Turnover>,
}

impl Writer {
    pub(super) fn new(unloaded: BTreeMap<u32, Found>) -> Self {
        Self {
            last_number: unloaded.last_key_value().map_or(0, |(number, _)| *number),
            unloaded,
            ..Self::default()
        }
    }

    /// The part of the budget that stays free for the blocks that the next reclamation keeps.
    pub(super) const fn spare_bytes(&self) -> u64 {
        self.segment_bytes * 3 / 2
    }

    pub(super) const fn close_segment(&mut self) {
        self.open = None;
    }

    pub(super) fn is_open(&self, segment: u32) -> bool {
        self.open.is_some_and(|(next, _)| next.segment == segment)
    }
}

pub(super) fn segment_bytes(budget_bytes: u64) -> u64 {
    let largest = (budget_bytes / SEGMENTS_MAX).clamp(SEGMENT_BYTES, SEGMENT_BYTES_MAX);
    (budget_bytes / SEGMENTS_MIN).clamp(SEGMENT_BYTES_MIN, largest)
}

impl Store {
    /// Sets the budget to `share_bytes`. A store that has filled a larger one keeps that, up to `ceiling_bytes`. Waits for the writer.
    pub(crate) fn set_budget(&self, share_bytes: u64, ceiling_bytes: u64) {
        let writer = &mut *self.writer.lock();
        let used_bytes = self.state.lock().index.bytes;
        writer.segment_bytes = segment_bytes(share_bytes.max(used_bytes.min(ceiling_bytes)));
        let needed_bytes = used_bytes + writer.spare_bytes();
        writer.held_bytes = writer.held_bytes.max(needed_bytes).min(ceiling_bytes);
        writer.budget_bytes = share_bytes.max(writer.held_bytes);
        self.update_limit(writer);
    }

    /// Writes one batch of queued blocks, and returns whether there was one. Does blocking I/O.
    pub fn write_queued(&self, now_unix_ms: u64) -> bool {
        let writer = &mut *self.writer.lock();
        let (batch, bytes) = self
            .state
            .lock()
            .next_batch(BATCH_BYTES_MAX.min(writer.segment_bytes / 4));
        if batch.is_empty() {
            return false;
        }
        // Erase replaced rows first, or a restart could find one after its successor was reclaimed.
        self.erase_rows(writer);
        self.fit_shares(writer, &batch, now_unix_ms);
        self.reclaim(writer, bytes, now_unix_ms);
        let is_written = self.append(writer, &batch, |state, block| {
            let queued = state.queued.get(&block.record.key);
            let is_current = queued.is_some_and(|queued| Arc::ptr_eq(queued, block));
            is_current
                .then(|| state.queued.remove(&block.record.key))
                .map(|_| 0)
        });
        if !is_written {
            let keys = batch.iter().map(|block| block.record.key);
            self.state.lock().order.extend(keys);
        }
        while writer.unsynced.len() > UNSYNCED_SEGMENTS_MAX {
            self.sync_oldest(writer);
        }
        true
    }

    fn begin_segment(&self, writer: &mut Writer) -> Position {
        writer.last_number = writer.last_number.wrapping_add(1);
        self.state.lock().index.add_segment(writer.last_number, 0);
        Position {
            segment: writer.last_number,
            row: 0,
        }
    }

    /// Appends blocks to the open segment. `claim` then returns each block's reclamation credits, or `None` if it was forgotten
    /// meanwhile.
    pub(super) fn append(
        &self,
        writer: &mut Writer,
        blocks: &[Arc<Block>],
        claim: impl Fn(&mut State, &Arc<Block>) -> Option<u8>,
    ) -> bool {
        let (first, start) = writer
            .open
            .take()
            .unwrap_or_else(|| (self.begin_segment(writer), 0));
        let blocks_file = File::Blocks(first.segment);
        let index_file = File::Index(first.segment);
        let header = |file: File| {
            if start == 0 {
                file.header(VERSION)
            } else {
                Vec::new()
            }
        };
        let mut prefix = header(blocks_file);
        let mut rows = header(index_file);
        if let Some(block) = blocks.first() {
            let offset = start + to_u64(prefix.len());
            prefix.extend(direct::padding(offset, block.record.header.payload_bytes));
        }
        let rows_start = first.offset() - to_u64(rows.len());
        let mut next = first;
        let mut end = start + to_u64(prefix.len());
        let mut pieces = vec![&*prefix];
        let mut appended = Vec::with_capacity(blocks.len());
        for block in blocks {
            // A segment is closed long before its offsets overflow.
            let offset = u32::try_from(end).debug_unwrap_or(u32::MAX);
            pieces.extend(block.payload.iter().map(|piece| &**piece));
            rows.extend(block.record.encode(next, offset));
            appended.push((block, next, offset));
            end += block.record.header.payload_bytes;
            next.row += 1;
        }
        // A failed write leaves payloads without a row.
        self.state.lock().index.mark_unscrubbed(first.segment);
        let written = self.io().write(&blocks_file.name(), start, &pieces);
        if let Err(error) = written {
            self.recover_from_payloads(writer, first, &error);
            return false;
        }
        let written = self.io().write(&index_file.name(), rows_start, &[&rows]);
        if let Err(error) = written {
            // Some of the rows may be on disk, and the segment may be impossible to remove.
            let rows = appended
                .iter()
                .map(|(block, at, _)| (*at, block.record.key));
            self.state.lock().erasures.extend(rows);
            self.recover(writer, first.segment, &error);
            return false;
        }
        let has_room = end + next.offset() < writer.segment_bytes && next.row < SEGMENT_ROWS_MAX;
        writer.open = has_room.then_some((next, end));
        writer.unsynced.insert(first.segment);
        let state = &mut *self.state.lock();
        let bytes = end - start + to_u64(rows.len());
        state.index.grow(first.segment, bytes);
        state.report.written_bytes += bytes;
        for (block, position, offset) in appended {
            let summary =
                claim(state, block).map(|credits| Summary::new(&block.record, offset, credits));
            if summary.is_none() {
                state.erasures.insert(position, block.record.key);
            }
            state.index.push(position, summary);
        }
        true
    }

    /// Removes a segment permanently, and returns how many blocks it had.
    pub(super) fn retire(&self, writer: &mut Writer, segment: u32) -> u64 {
        writer.open.take_if(|(next, _)| next.segment == segment);
        writer.unsynced.remove(&segment);
        let mut state = self.state.lock();
        let blocks = state.index.blocks_of(segment);
        blocks
            .iter()
            .for_each(|(position, _)| state.discard(*position));
        state.index.remove_segment(segment);
        drop(state);
        let files = [File::Index(segment), File::Blocks(segment)];
        match files
            .iter()
            .try_for_each(|file| self.io().remove(&file.name()))
        {
            Ok(()) => {
                writer.unremoved.remove(&segment);
                self.state
                    .lock()
                    .erasures
                    .retain(|at, _| at.segment != segment);
            }
            Err(error) if writer.unremoved.insert(segment) => {
                self.record_error("failed to remove a segment", &error);
            }
            Err(_) => {}
        }
        to_u64(blocks.len())
    }

    pub(super) fn sync_oldest(&self, writer: &mut Writer) {
        if let Some(segment) = writer.unsynced.pop_first() {
            self.record_sync(writer, segment, self.sync(segment));
        }
    }

    /// Syncs the oldest full segment that is not synced, if there is one, without holding up the writer. Does blocking I/O.
    pub fn sync_full_segment(&self) {
        let writer = self.writer.lock();
        let oldest = writer.unsynced.first().copied();
        let Some(segment) = oldest.filter(|segment| !writer.is_open(*segment)) else {
            return;
        };
        drop(writer);
        let outcome = self.sync(segment);
        let writer = &mut *self.writer.lock();
        writer.unsynced.remove(&segment);
        // It may have been reclaimed meanwhile.
        if self.state.lock().index.segments.contains_key(&segment) {
            self.record_sync(writer, segment, outcome);
        }
    }

    fn sync(&self, segment: u32) -> io::Result<()> {
        let files = [File::Blocks(segment), File::Index(segment)];
        files
            .iter()
            .try_for_each(|file| self.io().sync(&file.name()))
    }

    fn record_sync(&self, writer: &mut Writer, segment: u32, outcome: io::Result<()>) {
        match outcome {
            Ok(()) => writer.faults.errors = 0,
            Err(error) => _ = self.recover(writer, segment, &error),
        }
    }

    /// Overwrites the rows in `erasures`, with one sync for each segment.
    fn erase_rows(&self, writer: &mut Writer) {
        let segments: BTreeSet<u32> = self
            .state
            .lock()
            .erasures
            .keys()
            .map(|row| row.segment)
            .collect();
        for segment in segments {
            if !self.erase_rows_of(writer, segment) {
                // The other rows wait for a disk that can be changed.
                return;
            }
        }
    }

    /// Overwrites one segment's rows in `erasures`, and returns whether the disk could be changed.
    pub(super) fn erase_rows_of(&self, writer: &mut Writer, segment: u32) -> bool {
        let range = Position { segment, row: 0 }..=Position {
            segment,
            row: u32::MAX,
        };
        let rows: Vec<Position> = self
            .state
            .lock()
            .erasures
            .range(range)
            .map(|(row, _)| *row)
            .collect();
        if rows.is_empty() || writer.unremoved.contains(&segment) {
            return true;
        }
        let name = File::Index(segment).name();
        let erase = |row: &Position| self.io().write(&name, row.offset(), &[&[0; ROW_BYTES]]);
        let erased = rows.iter().try_for_each(erase);
        if let Err(error) = erased.and_then(|()| self.io().sync(&name)) {
            return self.recover(writer, segment, &error);
        }
        let erasures = &mut self.state.lock().erasures;
        rows.iter().for_each(|row| _ = erasures.remove(row));
        true
    }

    /// Erases forgotten blocks on disk, and returns whether none of these can return after a restart. Does blocking I/O.
    pub fn erase(&self, keys: &[BlockKey]) -> bool {
        self.erase_rows(&mut self.writer.lock());
        let keys: BTreeSet<&BlockKey> = keys.iter().collect();
        !self
            .state
            .lock()
            .erasures
            .values()
            .any(|key| keys.contains(key))
    }

    /// Removes all blocks, and returns whether none can return after a restart. Does blocking I/O.
    pub fn clear(&self) -> bool {
        let writer = &mut *self.writer.lock();
        let mut state = self.state.lock();
        std::mem::take(&mut state.order)
            .iter()
            .for_each(|key| state.dequeue(key));
        drop(state);
        for segment in self.segments() {
            self.retire(writer, segment);
        }
        writer.unremoved.is_empty()
    }

    /// Removes the blocks of all other domains, and returns how many there were. Their rows need no erasing, because a domain that has
    /// ended never returns. Does blocking I/O.
    pub fn retain_domains(&self, domains: &[DomainTag]) -> u64 {
        let is_open = |prefix: &DomainPrefix| domains.iter().any(|it| it.0.starts_with(prefix));
        self.state.lock().shares.retain(|domain, _| is_open(domain));
        let is_ended = |row: &Summary| !domains.iter().any(|domain| row.is_in(domain));
        let segments = self.segments().into_iter();
        segments
            .map(|segment| self.state.lock().sweep(segment, is_ended))
            .sum()
    }

    /// Removes expired blocks and empty segments, syncs what was written, and probes a failed disk. To be called about once a second. Does
    /// blocking I/O.
    pub fn maintain(&self, now_unix_ms: u64) {
        let writer = &mut *self.writer.lock();
        for number in self.segments().into_iter().chain(writer.unremoved.clone()) {
            let mut state = self.state.lock();
            let segment = state.index.segments.get(&number);
            if segment.is_some_and(|segment| segment.expires_unix_ms <= now_unix_ms) {
                state.sweep(number, |row| row.expires_unix_ms <= now_unix_ms);
            }
            let live_rows = state
                .index
                .segments
                .get(&number)
                .map_or(0, |segment| segment.live_rows);
            drop(state);
            if live_rows == 0 && !writer.is_open(number) {
                self.retire(writer, number);
            }
        }
        self.check_recovery(writer, now_unix_ms);
        self.refill_write_budget(now_unix_ms);
        let status = self.state.lock().report.status;
        if status != Status::Failed {
            self.erase_rows(writer);
        }
        while !writer.unsynced.is_empty() {
            self.sync_oldest(writer);
        }
        if status == Status::Ready {
            // The budget may have been lowered.
            self.reclaim(writer, 0, now_unix_ms);
        }
    }

    pub(super) fn segments(&self) -> Vec<u32> {
        self.state.lock().index.segments.keys().copied().collect()
    }
}

impl State {
    /// The oldest queued blocks, and the most bytes that they take on disk.
    fn next_batch(&mut self, bytes_max: u64) -> (Vec<Arc<Block>>, u64) {
        let mut batch = Vec::new();
        let mut keys = BTreeSet::new();
        let mut bytes = to_u64(2 * HEADER_BYTES);
        while let Some(key) = self.order.pop_front() {
            // A key that was forgotten and offered again is in `order` twice.
            if let Some(block) = self.queued.get(&key)
                && keys.insert(key)
            {
                batch.push(Arc::clone(block));
                bytes += block.record.stored_bytes();
            }
            if bytes >= bytes_max {
                break;
            }
        }
        (batch, bytes)
    }

    /// Removes a segment's dead blocks from the index, and returns how many there were.
    pub(super) fn sweep(&mut self, number: u32, is_dead: impl Fn(&Summary) -> bool) -> u64 {
        let (dead, live): (Vec<_>, Vec<_>) = self
            .index
            .blocks_of(number)
            .into_iter()
            .partition(|(_, row)| is_dead(row));
        dead.iter()
            .for_each(|(position, _)| _ = self.remove(*position));
        if let Some(segment) = self.index.segments.get_mut(&number) {
            let expiries = live.iter().map(|(_, row)| row.expires_unix_ms);
            segment.expires_unix_ms = expiries.min().unwrap_or(u64::MAX);
        }
        to_u64(dead.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_grow_with_the_budget() {
        let budgets = [0, 64 << 20, 1 << 40, 8 << 40, 1 << 50];
        let expected = [16 << 10, 1 << 20, 64 << 20, 256 << 20, 1 << 30];
        assert_eq!(budgets.map(segment_bytes), expected);
    }
}
