//! Domains that may fill only a share of the folder. One that has filled it evicts its own oldest blocks, and so spares the others'.
//!
//! It evicts only as many bytes as it writes, so what it has above a share that was lowered stays until the whole log turns over.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use ultrakv_base::to_u64;

use super::{Block, State, Store, Writer};
use crate::index::{DomainPrefix, Index, Summary, prefix};
use crate::scale;

/// The most segments that are visited for one batch.
const VISITS_MAX: usize = 16;

/// A fraction of the tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The numerator.
    pub part: u64,
    /// The denominator.
    pub whole: u64,
}

impl Share {
    /// This fraction of `bytes`.
    pub fn of(self, bytes: u64) -> u64 {
        scale(bytes, self.part, self.whole)
    }
}

/// How far a domain has come in replacing its own blocks.
#[derive(Debug, Default)]
pub(super) struct Turnover {
    /// The bytes that it has evicted, and not yet written again.
    freed_bytes: u64,
    /// The segments that it has yet to visit in this round, oldest first.
    round: VecDeque<u32>,
}

impl State {
    pub(super) fn has_filled_share(&self, domain: &DomainPrefix) -> bool {
        let share = self.shares.get(domain);
        share.is_some_and(|it| self.index.live_bytes.of(domain) >= it.of(self.report.limit_bytes))
    }
}

impl Index {
    /// The segments that have blocks of a domain, oldest first.
    fn segments_of(&self, domain: &DomainPrefix) -> VecDeque<u32> {
        let has_blocks = |number: &u32| {
            let segment = self.segments.get(number);
            segment.is_some_and(|it| it.live_bytes.of(domain) > 0)
        };
        self.order.iter().copied().filter(has_blocks).collect()
    }
}

impl Store {
    /// Makes room for those of a batch's blocks whose domains have filled their shares.
    pub(super) fn fit_shares(&self, writer: &mut Writer, batch: &[Arc<Block>], now_unix_ms: u64) {
        let state = self.state.lock();
        writer
            .turnovers
            .retain(|domain, _| state.shares.contains_key(domain));
        let mut wanted = BTreeMap::<DomainPrefix, u64>::new();
        for block in batch {
            let domain = prefix(&block.record.domain.0);
            if state.has_filled_share(&domain) {
                *wanted.entry(domain).or_default() += block.record.stored_bytes();
            }
        }
        drop(state);
        for (domain, bytes) in wanted {
            self.make_room(writer, domain, bytes, now_unix_ms);
        }
    }

    /// Evicts so many bytes of a domain, as far as its next segments have unused blocks.
    fn make_room(&self, writer: &mut Writer, domain: DomainPrefix, bytes: u64, now_unix_ms: u64) {
        let mut turnover = writer.turnovers.remove(&domain).unwrap_or_default();
        if turnover.round.is_empty() && turnover.freed_bytes < bytes {
            turnover.round = self.state.lock().index.segments_of(&domain);
        }
        for _ in 0..VISITS_MAX {
            if turnover.freed_bytes < bytes
                && let Some(segment) = turnover.round.pop_front()
            {
                turnover.freed_bytes += self.evict_own(writer, segment, domain, now_unix_ms);
            }
        }
        turnover.freed_bytes = turnover.freed_bytes.saturating_sub(bytes);
        writer.turnovers.insert(domain, turnover);
    }

    /// Evicts a domain's unused blocks from a segment, and returns their bytes. Its used ones lose a credit.
    ///
    /// If that empties a quarter of the segment, the rest is copied out. Smaller gaps stay until the segment is the oldest.
    fn evict_own(
        &self,
        writer: &mut Writer,
        segment: u32,
        domain: DomainPrefix,
        now_unix_ms: u64,
    ) -> u64 {
        let state = self.state.lock();
        let segment_bytes = state.index.segments.get(&segment).map_or(0, |it| it.bytes);
        let mut blocks = state.index.blocks_of(segment);
        let observer = state.observer.clone();
        drop(state);
        let is_unused = |row: &Summary| {
            let is_retained = || observer.as_ref().is_some_and(|it| it.is_retained(&row.key));
            row.domain == domain && row.credits == 0 && !is_retained()
        };
        let unused = Vec::from_iter(blocks.extract_if(.., |(_, row)| is_unused(row)));
        let unused_bytes = unused.iter().map(|(_, row)| row.stored_bytes()).sum();
        blocks.retain(|(_, row)| now_unix_ms < row.expires_unix_ms);
        let spared_bytes: u64 = blocks.iter().map(|(_, row)| row.stored_bytes()).sum();
        if unused_bytes > 0 && spared_bytes <= segment_bytes / 4 * 3 {
            // Among the domain's new blocks, the copies would be copied again in each round.
            let are_set_apart = spared_bytes >= writer.segment_bytes / 4;
            if are_set_apart {
                writer.close_segment();
            }
            let is_gone = self.evacuate(writer, segment, &blocks, &[], 0);
            if are_set_apart {
                writer.close_segment();
            }
            return if is_gone { unused_bytes } else { 0 };
        }
        let state = &mut *self.state.lock();
        state.report.evicted += to_u64(unused.len());
        for (position, _) in unused {
            state.discard(position);
        }
        for (position, _) in blocks.iter().filter(|(_, row)| row.domain == domain) {
            if let Some(row) = state.index.get_mut(*position) {
                row.credits = row.credits.saturating_sub(1);
            }
        }
        unused_bytes
    }
}
