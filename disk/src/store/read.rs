//! Reads. Any number of threads read at once, beside the writer, and hold no lock during I/O.

use std::sync::Arc;

use ultrakv_cache::BlockKey;

use super::Store;
use crate::format::{File, Position, ROW_BYTES, Record, index};
use crate::index::Summary;

impl Store {
    /// A block with its verified payload. A damaged one is counted and removed. Does blocking I/O.
    pub fn read(&self, key: &BlockKey, now_unix_ms: u64) -> Option<(Record, Vec<u8>)> {
        // A second attempt finds a block that was moved out of a reclaimed segment meanwhile.
        let block = (0..2).find_map(|_| {
            let state = self.state.lock();
            state.find(key, now_unix_ms)?;
            let (queued, indexed) = (state.queued.get(key).map(Arc::clone), state.index.find(key));
            drop(state);
            match queued {
                // A copy, so that a slow reader does not keep the memory that is being freed.
                Some(block) => Some((block.record, block.payload.concat())),
                None => indexed.and_then(|(position, summary)| self.read_at(position, &summary)),
            }
        })?;
        let report = &mut self.state.lock().report;
        report.hits += 1;
        report.read_bytes += block.0.header.payload_bytes;
        Some(block)
    }

    pub(super) fn read_at(
        &self,
        position: Position,
        summary: &Summary,
    ) -> Option<(Record, Vec<u8>)> {
        let block = self.read_row(position).and_then(|record| {
            let (name, mut payload) = (
                File::Blocks(position.segment).name(),
                vec![0; index(summary.length)],
            );
            self.storage
                .read(&name, summary.offset.into(), &mut payload)
                .ok()?;
            let is_intact = record.header.verify(&summary.key, &payload);
            is_intact.then_some((record, payload))
        });
        if block.is_none() {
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
        block
    }

    /// A block's record, without reading its payload. Does blocking I/O.
    pub fn describe(&self, key: &BlockKey) -> Option<Record> {
        let state = self.state.lock();
        let queued = state.queued.get(key).map(|block| block.record);
        let indexed = state.index.find(key);
        drop(state);
        queued.or_else(|| self.read_row(indexed?.0))
    }

    fn read_row(&self, position: Position) -> Option<Record> {
        let (name, mut row) = (File::Index(position.segment).name(), [0; ROW_BYTES]);
        self.storage.read(&name, position.offset(), &mut row).ok()?;
        Some(Record::decode(&row, position)?.0)
    }

    /// Has the operating system read these blocks into its cache, in order and up to `bytes_max`. Does brief blocking I/O.
    pub fn read_ahead(&self, keys: &[BlockKey], mut bytes_max: u64) {
        for key in keys {
            let found = self.state.lock().index.find(key);
            let Some((position, summary)) = found else {
                continue;
            };
            let Some(left) = bytes_max.checked_sub(summary.length.into()) else {
                return;
            };
            bytes_max = left;
            let name = File::Blocks(position.segment).name();
            // The read that follows reports any error.
            let _ = self
                .storage
                .read_ahead(&name, summary.offset.into(), summary.length);
        }
    }

    /// The records of at most `rows_max` rows, and the next cursor; see [`Store::announce`]. Does blocking I/O.
    pub fn list(&self, cursor: u32, rows_max: u32) -> (Vec<Record>, Option<u32>) {
        let state = self.state.lock();
        let (rows, next) = state.index.page(cursor, rows_max);
        let queued = state.queued.values().filter(|_| next.is_none());
        let mut records: Vec<Record> = queued.map(|block| block.record).collect();
        drop(state);
        records.extend(
            rows.iter()
                .filter_map(|(position, _)| self.read_row(*position)),
        );
        (records, next)
    }
}
