//! Reads. Any number of threads read at once, beside the writer, and hold no lock during I/O.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use ultrakv_base::to_usize;
use ultrakv_cache::{BlockKey, Checksum};

use super::{Block, Status, Store};
use crate::directory::is_detached;
use crate::format::{File, Position, ROW_BYTES, Record};
use crate::index::Summary;
use crate::storage::is_refusal;

const SAMPLED_ROWS_MAX: u32 = 1_024;

/// Where a block's payload is.
enum Place {
    Queue(Arc<Block>),
    Segment(Position, Summary),
}

/// Copies the pieces into parts of the same total length.
fn copy(pieces: &[Bytes], parts: &mut [&mut [u8]]) {
    let mut targets = parts.iter_mut();
    let mut target: &mut [u8] = &mut [];
    for piece in pieces {
        let mut rest = piece.as_ref();
        while !rest.is_empty() {
            if target.is_empty() {
                let Some(next) = targets.next() else {
                    return;
                };
                target = next;
            }
            let length = rest.len().min(target.len());
            let filled = target.split_off_mut(..length).unwrap_or_default();
            filled.copy_from_slice(rest.split_off(..length).unwrap_or_default());
        }
    }
}

fn verify(record: &Record, parts: &[&mut [u8]]) -> io::Result<Checksum> {
    let mut checksum = record.header.begin_checksum(&record.key);
    for part in parts {
        checksum.update(part);
    }
    let is_intact = checksum.finish() == record.header.checksum;
    is_intact
        .then_some(checksum)
        .ok_or(io::ErrorKind::InvalidData.into())
}

impl Store {
    /// A block with its verified payload. A damaged one is counted and removed. Does blocking I/O.
    pub fn read(&self, key: &BlockKey, now_unix_ms: u64) -> Option<(Record, Vec<u8>)> {
        let (record, payload) = self.fetch(key, now_unix_ms)?;
        self.count_hit(&record);
        Some((record, payload.into()))
    }

    /// As [`Store::read`], but without a copy of the payload, and not counted as a hit. Does blocking I/O.
    pub fn fetch(&self, key: &BlockKey, now_unix_ms: u64) -> Option<(Record, Bytes)> {
        self.read_with(key, now_unix_ms, |place| match place {
            // A copy, so that a slow reader does not keep the memory that is being freed.
            Place::Queue(block) => Some((block.record, block.payload.concat().into())),
            Place::Segment(position, summary) => self.read_at(position, &summary),
        })
    }

    /// Reads the payload of a described block into parts of its length, and returns the checksum that verified it. Fails if the key
    /// has other bytes by now. A damaged block is counted and removed. Does blocking I/O.
    pub fn fetch_into(
        &self,
        record: &Record,
        parts: &mut [&mut [u8]],
        now_unix_ms: u64,
    ) -> Option<Checksum> {
        self.read_with(&record.key, now_unix_ms, |place| match place {
            Place::Queue(block) if block.record.header == record.header => {
                copy(&block.payload, parts);
                verify(record, parts).ok()
            }
            Place::Segment(position, summary) if summary.has_checksum(record.header.checksum) => {
                let name = File::Blocks(position.segment).name();
                let read = self
                    .io()
                    .read_payload_into(&name, summary.offset.into(), parts);
                let verified = read.and_then(|()| verify(record, parts));
                self.unless_failed(position, verified)
            }
            Place::Queue(_) | Place::Segment(..) => None,
        })
    }

    fn read_with<T>(
        &self,
        key: &BlockKey,
        now_unix_ms: u64,
        mut read: impl FnMut(Place) -> Option<T>,
    ) -> Option<T> {
        // A second attempt finds a block that was moved out of a reclaimed segment meanwhile.
        (0..2).find_map(|_| {
            let state = self.state.lock();
            state.find(key, now_unix_ms)?;
            let queued = state.queued.get(key).map(Arc::clone);
            let indexed = state.index.find(key);
            drop(state);
            let written = indexed.map(|(position, summary)| Place::Segment(position, summary));
            read(queued.map(Place::Queue).or(written)?)
        })
    }

    /// Counts a fetched block that was used.
    pub fn count_hit(&self, record: &Record) {
        let report = &mut self.state.lock().report;
        report.hits += 1;
        report.read_bytes += record.header.payload_bytes;
    }

    pub(super) fn read_at(&self, position: Position, summary: &Summary) -> Option<(Record, Bytes)> {
        let block = self.read_row(position).and_then(|record| {
            let name = File::Blocks(position.segment).name();
            let offset = summary.offset.into();
            let payload = self.io().read_payload(&name, offset, summary.length)?;
            let is_intact = record.header.verify(&summary.key, &payload);
            is_intact
                .then_some((record, payload))
                .ok_or(io::ErrorKind::InvalidData.into())
        });
        self.unless_failed(position, block)
    }

    /// Returns what was read. If the read failed by the block's fault, it removes the block.
    fn unless_failed<T>(&self, position: Position, block: io::Result<T>) -> Option<T> {
        if let Err(error) = &block
            && is_detached(error)
        {
            self.set_detached(error);
        }
        if block.as_ref().is_err_and(|error| !is_refusal(error)) {
            let mut state = self.state.lock();
            if state.index.get(position).is_some() {
                tracing::debug!(
                    segment = position.segment,
                    row = position.row,
                    "a block on disk is damaged"
                );
                state.report.damaged += 1;
                state.discard(position);
            }
        }
        block.ok()
    }

    /// A block's record, without reading its payload. A block whose record is damaged is removed. Does blocking I/O.
    pub fn describe(&self, key: &BlockKey) -> Option<Record> {
        let state = self.state.lock();
        let queued = state.queued.get(key).map(|block| block.record);
        let indexed = state.index.find(key);
        drop(state);
        queued.or_else(|| {
            let (position, _) = indexed?;
            self.unless_failed(position, self.read_row(position))
        })
    }

    /// The largest blocks among the first rows, with which the disk can be timed. None while the folder is not ready.
    pub fn largest_blocks(&self, count: usize) -> Vec<Summary> {
        let state = self.state.lock();
        if state.status() != Status::Ready {
            return Vec::new();
        }
        let (rows, _) = state.index.page(0, SAMPLED_ROWS_MAX);
        drop(state);
        let mut blocks = Vec::from_iter(rows.into_iter().map(|(_, summary)| summary));
        blocks.sort_unstable_by_key(|summary| Reverse(summary.length));
        blocks.truncate(count);
        blocks
    }

    fn read_row(&self, position: Position) -> io::Result<Record> {
        let name = File::Index(position.segment).name();
        let mut row = [0; ROW_BYTES];
        self.io().read(&name, position.offset(), &mut row)?;
        let (record, _) = Record::decode(&row, position).ok_or(io::ErrorKind::InvalidData)?;
        Ok(record)
    }

    /// The records of at most `rows_max` rows, and the next cursor; see [`Store::announce`]. Does blocking I/O.
    pub fn list(&self, cursor: u32, rows_max: u32) -> (Vec<Record>, Option<u32>) {
        let state = self.state.lock();
        if state.is_hidden {
            return (Vec::new(), None);
        }
        let (rows, next) = state.index.page(cursor, rows_max);
        let queued = state.queued.values().filter(|_| next.is_none());
        let mut records: Vec<Record> = queued.map(|block| block.record).collect();
        drop(state);
        records.extend(self.read_rows(&rows).unwrap_or_else(|| {
            // An unreadable row must not hide its neighbours.
            rows.iter()
                .filter_map(|(position, _)| self.read_row(*position).ok())
                .collect()
        }));
        (records, next)
    }

    /// Reads ascending rows of one segment in one call.
    fn read_rows(&self, rows: &[(Position, Summary)]) -> Option<Vec<Record>> {
        let (first, _) = rows.first()?;
        let (last, _) = rows.last()?;
        let mut span = vec![[0; ROW_BYTES]; to_usize(last.row - first.row) + 1];
        let name = File::Index(first.segment).name();
        self.io()
            .read(&name, first.offset(), span.as_flattened_mut())
            .ok()?;
        let decoded = rows
            .iter()
            .filter_map(|(at, _)| Record::decode(span.get(to_usize(at.row - first.row))?, *at));
        Some(decoded.map(|(record, _)| record).collect())
    }
}
