//! Scrubbing: removing the payload bytes that deleted blocks have left in their segments.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use ultrakv_cache::BlockKey;

use super::Store;
use crate::format::{File, HEADER_BYTES, wide};
use crate::index::Segment;

impl Store {
    /// The keys of the blocks that match, hidden ones too.
    pub fn keys_where(&self, is_match: impl Fn(&BlockKey) -> bool) -> Vec<BlockKey> {
        // The queue first, because its blocks move to the index.
        let mut keys = Vec::from_iter(self.state.lock().queued.keys().copied());
        keys.retain(&is_match);
        let mut from = 0;
        loop {
            let state = self.state.lock();
            let Some((number, segment)) = state.index.segments.range(from..).next() else {
                return keys;
            };
            let rows = segment.rows.iter().flatten();
            keys.extend(rows.map(|row| row.key).filter(&is_match));
            from = number.saturating_add(1);
        }
    }

    /// Zeroes every payload that is not a readable block's, and returns whether none is left. Does blocking I/O.
    pub fn scrub(&self) -> bool {
        let writer = &mut *self.writer.lock();
        self.erase_rows(writer);
        let scrubbed = self.io().list().and_then(|files| {
            let lengths = BTreeMap::from_iter(files);
            self.segments().into_iter().try_for_each(|number| {
                let name = File::Blocks(number).name();
                self.scrub_segment(number, &name, lengths.get(&name).copied().unwrap_or(0))
            })
        });
        if let Err(error) = &scrubbed {
            self.record_error("failed to scrub a segment", error);
        }
        scrubbed.is_ok() && writer.unremoved.is_empty()
    }

    fn scrub_segment(&self, number: u32, name: &str, length: u64) -> io::Result<()> {
        let state = self.state.lock();
        let Some(segment) = state.index.segments.get(&number) else {
            return Ok(());
        };
        let dead_rows = Some(segment.rows.iter().filter(|row| row.is_none()).count());
        if segment.scrubbed_rows == dead_rows {
            return Ok(());
        }
        let gaps = segment.gaps(length);
        drop(state);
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
    /// The ranges of a blocks file of this length that may hold payloads without a block. A crash can leave some behind the last row.
    fn gaps(&self, length: u64) -> Vec<Range<u64>> {
        let (mut gaps, mut end, mut is_gap) = (Vec::new(), wide(HEADER_BYTES), false);
        for row in &self.rows {
            if let Some(row) = row {
                gaps.extend(is_gap.then_some(end..row.offset.into()));
                end = u64::from(row.offset) + u64::from(row.length);
            }
            is_gap = row.is_none();
        }
        gaps.push(end..length);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}
