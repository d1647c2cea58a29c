//! The queue of planned prefetches that wait for budget.

use std::collections::{BTreeSet, VecDeque};

use ultrakv_base::to_u64;

use super::event::{LinkId, Wanted};
use super::source::{BySource, Source};
use crate::event::ArenaId;
use crate::key::BlockKey;
use crate::time::Now;

/// Most blocks of one prefetch source that may be queued for fetching.
const WAITING_MAX: usize = 8_192;

/// A block that is to be fetched.
#[derive(Clone, Copy, Debug)]
pub(super) struct Planned {
    pub(super) arena: ArenaId,
    pub(super) wanted: Wanted,
    pub(super) link: LinkId,
    pub(super) bytes: u64,
    /// The deadline after which the block no longer needs to be fetched.
    pub(super) until: Now,
}

/// The blocks of one prefetch source that wait to be fetched, in order.
#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Planned>,
    /// The number of blocks at the queue's front that belong to a probe, a trial fetch of a throttled prefetch source.
    probe: usize,
}

/// The fetch queues of all prefetch sources.
#[derive(Debug, Default)]
pub(super) struct Queues {
    queues: BySource<Queue>,
}

impl Queues {
    /// Whether no source has a block queued for fetching.
    pub(super) fn is_empty(&self) -> bool {
        Source::ALL
            .into_iter()
            .all(|source| self.queues.of(source).waiting.is_empty())
    }

    /// Appends blocks to a prefetch source's queue and returns how many did not fit.
    pub(super) fn push(&mut self, source: Source, planned: Vec<Planned>) -> u64 {
        let waiting = &mut self.queues.of_mut(source).waiting;
        let free_slots = WAITING_MAX.saturating_sub(waiting.len());
        let refused = planned.len().saturating_sub(free_slots);
        waiting.extend(planned.into_iter().take(free_slots));
        to_u64(refused)
    }

    /// Puts up to `limit` of these blocks at the front of the queue as a probe: the trial fetch that is all a throttled source may send.
    pub(super) fn probe(&mut self, source: Source, planned: &[Planned], limit: usize) {
        let queue = self.queues.of_mut(source);
        for planned in planned.iter().take(limit).rev() {
            queue.waiting.push_front(*planned);
            queue.probe += 1;
        }
    }

    /// Drops expired blocks from the front. Returns the next block with whether it belongs to a probe, and the number dropped.
    pub(super) fn next(&mut self, source: Source, now: Now) -> (Option<(Planned, bool)>, u64) {
        let mut dropped = 0;
        while let Some(first) = self.queues.of(source).waiting.front() {
            if now < first.until {
                return (Some((*first, self.queues.of(source).probe > 0)), dropped);
            }
            dropped += 1;
            self.pop(source);
        }
        (None, dropped)
    }

    /// Removes the next block from a prefetch source's queue.
    pub(super) fn pop(&mut self, source: Source) {
        let queue = self.queues.of_mut(source);
        queue.waiting.pop_front();
        queue.probe = queue.probe.saturating_sub(1);
    }

    /// Removes blocks that a request is now fetching itself.
    pub(super) fn drop_demanded(&mut self, keys: &BTreeSet<BlockKey>) {
        self.retain(|planned| !keys.contains(&planned.wanted.address.key));
    }

    /// Removes a domain's blocks from the fetch queues.
    pub(super) fn purge(&mut self, arena: ArenaId) {
        self.retain(|planned| planned.arena != arena);
    }

    fn retain(&mut self, mut keeps: impl FnMut(&Planned) -> bool) {
        for source in Source::ALL {
            let queue = self.queues.of_mut(source);
            let mut index = 0;
            let mut probe = queue.probe;
            queue.waiting.retain(|planned| {
                let kept = keeps(planned);
                if !kept && index < queue.probe {
                    probe -= 1;
                }
                index += 1;
                kept
            });
            queue.probe = probe;
        }
    }
}
