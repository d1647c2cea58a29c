//! Scrubbing: removing the payload bytes that deleted blocks have left in their segments.

use std::io;
use std::ops::Range;

use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::BlockKey;

use super::{Status, Store};
use crate::format::{File, HEADER_BYTES};
use crate::index::{Segment, Summary};
use crate::storage::is_full;

impl Store {
    /// The keys of the blocks that match, hidden ones too.
    pub fn keys_where(&self, is_match: impl Fn(&BlockKey) -> bool) -> Vec<BlockKey> {
        self.keys_of_rows(|key, _| is_match(key))
    }

    /// As [`Store::keys_where`], by each block's summary too.
    pub fn keys_of_rows(&self, is_match: impl Fn(&BlockKey, &Summary) -> bool) -> Vec<BlockKey> {
        let matching = |row: &Summary| is_match(&row.key, row).then_some(row.key);
        // The queue first, because its blocks move to the index.
        let state = self.state.lock();
        let queued = state.queued.values();
        let queued = queued.map(|block| Summary::new(&block.record, 0, 0));
        let mut keys = Vec::from_iter(queued.filter_map(|row| matching(&row)));
        drop(state);
        let mut from = 0;
        loop {
            let state = self.state.lock();
            let Some((number, segment)) = state.index.segments.range(from..).next() else {
                return keys;
            };
            let rows = segment.rows.iter().flatten();
            keys.extend(rows.filter_map(matching));
            from = number.saturating_add(1);
        }
    }

    /// Erases all forgotten blocks on disk, and returns whether none of them can return after a restart. Does blocking I/O.
    pub fn erase_forgotten(&self) -> bool {
        // A write that is under way may be of a forgotten block.
        drop(self.writer.lock());
        let keys = Vec::from_iter(self.state.lock().erasures.values().copied());
        self.erase(&keys)
    }

    /// Zeroes every payload that is not a readable block's, and returns whether none is left. Writes go on between the segments. Does
    /// blocking I/O.
    pub fn scrub(&self) -> bool {
        // A write that is under way may put a deleted block into a new segment.
        drop(self.writer.lock());
        for number in self.segments() {
            let writer = &mut *self.writer.lock();
            if !self.erase_rows_of(writer, number) {
                return false;
            }
            let Err(error) = self.scrub_segment(number) else {
                continue;
            };
            if is_full(&error) {
                self.count_fault(writer, &error);
                return false;
            }
            if !self.recover(writer, number, &error) {
                return false;
            }
        }
        !self.has_unremoved_segments()
    }

    /// Does the scrub of a missed erasure, if the disk can be written. Does blocking I/O.
    pub(crate) fn resume_scrub(&self) {
        let mut state = self.state.lock();
        if !state.needs_scrub || state.report.status == Status::Failed {
            return;
        }
        state.needs_scrub = false;
        drop(state);
        if !self.scrub() {
            self.state.lock().needs_scrub = true;
        }
    }

    fn scrub_segment(&self, number: u32) -> io::Result<()> {
        let state = self.state.lock();
        let Some(segment) = state.index.segments.get(&number) else {
            return Ok(());
        };
        let dead_rows = Some(segment.rows.len() - to_usize(segment.live_rows));
        if segment.scrubbed_rows == dead_rows {
            return Ok(());
        }
        let (mut gaps, end) = segment.gaps();
        drop(state);
        let name = &File::Blocks(number).name();
        // A crash or a failed write can leave payloads behind the last row.
        gaps.push(end..self.io().length(name)?.unwrap_or(0));
        gaps.retain(|gap| !gap.is_empty());
        for gap in &gaps {
            self.io().zero(name, gap.clone())?;
        }
        if !gaps.is_empty() {
            self.io().sync(name)?;
        }
        if let Some(segment) = self.state.lock().index.segments.get_mut(&number) {
            segment.scrubbed_rows = dead_rows;
        }
        Ok(())
    }
}

impl Segment {
    /// The ranges between blocks that may hold payloads without a block, and where the last block ends.
    fn gaps(&self) -> (Vec<Range<u64>>, u64) {
        let mut gaps = Vec::new();
        let mut end = to_u64(HEADER_BYTES);
        let mut is_gap = false;
        for row in &self.rows {
            if let Some(row) = row {
                gaps.extend(is_gap.then_some(end..row.offset.into()));
                end = u64::from(row.offset) + u64::from(row.length);
            }
            is_gap = row.is_none();
        }
        (gaps, end)
    }
}
