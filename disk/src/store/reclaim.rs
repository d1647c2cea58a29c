//! Reclamation: freeing a segment, after the blocks that must outlast it have been copied.

use std::sync::Arc;

use ultrakv_base::to_u64;
use ultrakv_cache::BlockKey;

use super::{Block, CREDITS_MAX, Store, Worth, Writer};
use crate::direct;
use crate::format::{HEADER_BYTES, Position};
use crate::index::Summary;

impl Store {
    /// Reclaims the oldest segments until `bytes` fit, with space to spare for the blocks that the next reclamation keeps. A segment
    /// overshoots its size by up to a batch, and a used chain that lost that part would be useless from there on.
    ///
    /// A segment that is mostly used stays where it is for another round, so that fewer used bytes are copied than are freed.
    pub(super) fn reclaim(&self, writer: &mut Writer, bytes: u64, now_unix_ms: u64) {
        let mut newest = writer.last_number;
        // Used blocks are kept for only so many turns, since readers add credits meanwhile.
        let turns_max = usize::from(CREDITS_MAX) * self.state.lock().index.order.len();
        for keeps_used in (0..).map(|turn| turn < turns_max) {
            let mut state = self.state.lock();
            let spare = state.report.limit_bytes.saturating_sub(state.index.bytes);
            let oldest = state.index.order.front().copied();
            if spare >= bytes + writer.spare_bytes() {
                return;
            }
            let Some(oldest) = oldest else {
                return;
            };
            if keeps_used && state.index.defer_first() {
                newest = writer.last_number;
                continue;
            }
            let mut blocks = state.index.blocks_of(oldest);
            // If a whole round that kept nothing else has not freed enough, the retained blocks exceed the budget.
            let observer = state.observer.clone().filter(|_| oldest <= newest);
            drop(state);
            blocks.retain(|(_, row)| now_unix_ms < row.expires_unix_ms);
            let is_retained =
                |key: &BlockKey| observer.as_ref().is_some_and(|it| it.is_retained(key));
            let (retained, mut used): (Vec<_>, Vec<_>) = blocks
                .into_iter()
                .partition(|(_, row)| is_retained(&row.key));
            used.retain(|(_, row)| row.credits > 0 && keeps_used);
            if !self.evacuate(writer, oldest, &retained, &used, spare) {
                return;
            }
            if !used.is_empty() {
                newest = writer.last_number;
            }
        }
    }

    /// Copies a segment's blocks as [`Self::keep`] does, and evicts the rest. Returns whether the segment is gone.
    pub(super) fn evacuate(
        &self,
        writer: &mut Writer,
        segment: u32,
        retained: &[(Position, Summary)],
        used: &[(Position, Summary)],
        spare_bytes: u64,
    ) -> bool {
        if writer.is_open(segment) {
            writer.close_segment();
        }
        self.keep(writer, retained, used, spare_bytes);
        // A retained block that could not be copied, as on a full disk, keeps its segment.
        let is_uncopied =
            |(at, _): &(Position, Summary)| self.state.lock().index.get(*at).is_some();
        if retained.iter().any(is_uncopied) {
            return false;
        }
        // A power cut must leave one copy of a retained block.
        while !retained.is_empty() && !writer.unsynced.is_empty() {
            self.sync_oldest(writer);
        }
        let evicted = self.retire(writer, segment);
        self.state.lock().report.evicted += evicted;
        true
    }

    /// Copies blocks to the open segment: all `retained` ones, and then the `used` ones until the spare bytes or the write budget run out.
    fn keep(
        &self,
        writer: &mut Writer,
        retained: &[(Position, Summary)],
        used: &[(Position, Summary)],
        mut spare_bytes: u64,
    ) {
        let retained = retained.iter().map(|block| (block, Worth::Owed));
        let used = used.iter().map(|block| (block, Worth::Needed));
        for ((position, summary), worth) in retained.chain(used) {
            let padding = direct::padding(1, summary.length.into()).len();
            let bytes = summary.stored_bytes() + to_u64(padding + 2 * HEADER_BYTES);
            if worth != Worth::Owed && bytes > spare_bytes {
                return;
            }
            if !self.state.lock().spend(worth, bytes) {
                return;
            }
            let Some((record, payload)) = self.read_at(*position, summary) else {
                continue;
            };
            spare_bytes = spare_bytes.saturating_sub(bytes);
            let payload = vec![payload];
            let is_written = self.append(
                writer,
                &[Arc::new(Block { record, payload })],
                |state, _| {
                    let moved = state.index.take(*position)?;
                    state.erasures.insert(*position, moved.key);
                    Some(moved.credits.saturating_sub(1))
                },
            );
            if !is_written {
                return;
            }
        }
    }
}
