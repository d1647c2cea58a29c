//! Tracks each prefetched block until its outcome is known, and the evictions that prefetching caused.
//!
//! # Attribution
//! An evicted block would have stayed if no unused prefetched block had taken its space. Each source is therefore charged with
//! evicted bytes up to the amount that it holds unused. If a block charged to a source is requested again and misses, it counts
//! as pollution.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::event::{BlockLocation, FetchOutcome};
use super::source::{BySource, Source};
use super::stats::PrefetchStats;
use crate::event::ArenaId;
use crate::key::BlockKey;
use crate::time::Now;

/// Maximum prefetched blocks tracked, in flight or stored but unused. About 8 MiB.
pub(super) const TRACKED_MAX: usize = 65_536;

/// Maximum evicted blocks remembered as displaced by prefetching.
const DISPLACED_MAX: usize = 16_384;

/// The state of a prefetched block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The prefetched block is in flight. `is_late` is set once a request has needed it.
    InFlight { is_late: bool },
    /// The prefetched block is stored but not used yet. It counts as wasted at `expires`.
    Unused { expires: Now },
}

#[derive(Clone, Copy, Debug)]
struct Tracked {
    arena: ArenaId,
    source: Source,
    bytes: u64,
    state: State,
}

/// The byte counts of one prefetch source: in flight, stored but unused, and charged for evictions.
#[derive(Clone, Copy, Debug, Default)]
struct Bytes {
    in_flight: u64,
    unused: u64,
    /// Evicted bytes charged to this prefetch source; at most its unused bytes.
    charged: u64,
}

/// Whether a prefetched block was used, as feedback for the throttle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) source: Source,
    pub(super) is_used: bool,
}

/// Tracks prefetched blocks until they are used or wasted, and keeps the statistics.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    tracked: BTreeMap<BlockKey, Tracked>,
    by_expiry: BTreeSet<(Now, BlockKey)>,
    bytes: BySource<Bytes>,
    displaced: BTreeMap<BlockKey, Source>,
    displaced_order: VecDeque<BlockKey>,
    pub(super) stats: PrefetchStats,
}

impl Ledger {
    /// Whether a prefetched block is in flight, or stored but unused.
    pub(super) fn is_tracked(&self, key: &BlockKey) -> bool {
        self.tracked.contains_key(key)
    }

    /// Whether no block is tracked or remembered as displaced.
    pub(super) fn is_empty(&self) -> bool {
        self.tracked.is_empty() && self.displaced.is_empty()
    }

    /// Whether another prefetched block can be tracked.
    pub(super) fn has_capacity(&self) -> bool {
        self.tracked.len() < TRACKED_MAX
    }

    /// Bytes of a prefetch source that can still turn out to be wasted.
    pub(super) const fn at_risk_bytes(&self, source: Source) -> u64 {
        let bytes = self.bytes.of(source);
        bytes.in_flight + bytes.unused
    }

    /// The bytes that all prefetch sources together have in flight.
    pub(super) fn in_flight_bytes(&self) -> u64 {
        let of = |source| self.bytes.of(source).in_flight;
        Source::ALL.into_iter().map(of).sum()
    }

    /// Starts tracking a block whose fetch is issued.
    pub(super) fn start_fetch(
        &mut self,
        arena: ArenaId,
        key: BlockKey,
        source: Source,
        bytes: u64,
    ) {
        let state = State::InFlight { is_late: false };
        let tracked = Tracked {
            arena,
            source,
            bytes,
            state,
        };
        self.tracked.insert(key, tracked);
        self.bytes.of_mut(source).in_flight += bytes;
        self.stats.by_source.of_mut(source).asked_blocks += 1;
    }

    /// Records the outcome of a block's fetch.
    pub(super) fn finish_fetch(
        &mut self,
        key: BlockKey,
        outcome: FetchOutcome,
        expires: Now,
    ) -> Option<Verdict> {
        let tracked = self.tracked.get(&key).copied()?;
        let State::InFlight { is_late } = tracked.state else {
            return None;
        };
        let source = tracked.source;
        self.bytes.of_mut(source).in_flight -= tracked.bytes;
        let tally = self.stats.by_source.of_mut(source);
        let is_unused = matches!(outcome, FetchOutcome::Stored { .. }) && !is_late;
        match outcome {
            FetchOutcome::Failed => tally.failed_blocks += 1,
            // If it is late, the request shared this fetch and may have stored the block first.
            FetchOutcome::Known if !is_late => {
                tally.known_blocks += 1;
                tally.wasted_bytes += tracked.bytes;
            }
            FetchOutcome::Stored { .. } | FetchOutcome::Known => {
                let bytes = outcome.stored_bytes().unwrap_or(tracked.bytes);
                tally.stored_blocks += 1;
                tally.stored_bytes += bytes;
                tally.late_blocks += u64::from(is_late);
            }
        }
        if is_unused {
            // In flight, the estimated size counted. From now on, the actual size is at risk.
            let unused = Tracked {
                bytes: outcome.stored_bytes().unwrap_or(tracked.bytes),
                state: State::Unused { expires },
                ..tracked
            };
            self.tracked.insert(key, unused);
            self.by_expiry.insert((expires, key));
            self.bytes.of_mut(source).unused += unused.bytes;
            return None;
        }
        self.tracked.remove(&key);
        let has_verdict = outcome != FetchOutcome::Failed;
        has_verdict.then_some(Verdict {
            source,
            is_used: is_late,
        })
    }

    /// Records that a request needs a block, and where it was found.
    pub(super) fn demand(&mut self, key: &BlockKey, found: BlockLocation) -> Option<Verdict> {
        if found != BlockLocation::Here
            && let Some(source) = self.displaced.remove(key)
        {
            self.stats.by_source.of_mut(source).polluted_blocks += 1;
        }
        let is_remote = matches!(found, BlockLocation::There { .. });
        let Some(tracked) = self.tracked.get_mut(key) else {
            self.stats.missed_blocks += u64::from(is_remote);
            return None;
        };
        let source = tracked.source;
        match &mut tracked.state {
            State::InFlight { is_late } => {
                *is_late = true;
                None
            }
            State::Unused { .. } if found == BlockLocation::Here => {
                self.untrack(key);
                self.stats.by_source.of_mut(source).timely_blocks += 1;
                Some(Verdict {
                    source,
                    is_used: true,
                })
            }
            // It was evicted, but that event has not arrived yet.
            State::Unused { .. } => {
                self.stats.missed_blocks += u64::from(is_remote);
                self.count_evicted(key)
            }
        }
    }

    /// Records the eviction of a block, which may have been prefetched or displaced by a prefetch.
    pub(super) fn evict(&mut self, key: BlockKey, bytes: u64) -> Option<Verdict> {
        if let Some(tracked) = self.tracked.get(&key) {
            let is_unused = matches!(tracked.state, State::Unused { .. });
            return is_unused.then(|| self.count_evicted(&key)).flatten();
        }
        let uncharged = |source: &Source| {
            let of = self.bytes.of(*source);
            of.unused - of.charged
        };
        let source = Source::ALL.into_iter().max_by_key(uncharged)?;
        if uncharged(&source) == 0 {
            return None;
        }
        let of = self.bytes.of_mut(source);
        of.charged = (of.charged + bytes).min(of.unused);
        if self.displaced.insert(key, source).is_none() {
            self.displaced_order.push_back(key);
        }
        // Keys that were requested again stay in the queue, and count towards its limit.
        while self.displaced_order.len() > DISPLACED_MAX {
            if let Some(oldest) = self.displaced_order.pop_front() {
                self.displaced.remove(&oldest);
            }
        }
        None
    }

    /// Counts one unused block whose hold time has expired as wasted, if there is one.
    pub(super) fn expire_one(&mut self, now: Now) -> Option<Verdict> {
        let (_, key) = self
            .by_expiry
            .first()
            .copied()
            .filter(|(at, _)| *at <= now)?;
        let tracked = self.untrack(&key)?;
        let tally = self.stats.by_source.of_mut(tracked.source);
        tally.lapsed_blocks += 1;
        tally.wasted_bytes += tracked.bytes;
        Some(Verdict {
            source: tracked.source,
            is_used: false,
        })
    }

    /// Drops a purged domain's stored blocks. Those in flight will fail to be stored.
    pub(super) fn purge(&mut self, arena: ArenaId) {
        let tracked = self.tracked.iter();
        let purged =
            tracked.filter(|(_, of)| of.arena == arena && matches!(of.state, State::Unused { .. }));
        let purged: Vec<BlockKey> = purged.map(|(key, _)| *key).collect();
        for key in purged {
            if let Some(tracked) = self.untrack(&key) {
                let tally = self.stats.by_source.of_mut(tracked.source);
                tally.purged_blocks += 1;
            }
        }
    }

    fn count_evicted(&mut self, key: &BlockKey) -> Option<Verdict> {
        let tracked = self.untrack(key)?;
        let tally = self.stats.by_source.of_mut(tracked.source);
        tally.evicted_blocks += 1;
        tally.wasted_bytes += tracked.bytes;
        Some(Verdict {
            source: tracked.source,
            is_used: false,
        })
    }

    fn untrack(&mut self, key: &BlockKey) -> Option<Tracked> {
        let tracked = self.tracked.remove(key)?;
        if let State::Unused { expires } = tracked.state {
            self.by_expiry.remove(&(expires, *key));
            let of = self.bytes.of_mut(tracked.source);
            of.unused -= tracked.bytes;
            of.charged = of.charged.min(of.unused);
        }
        Some(tracked)
    }
}

#[cfg(test)]
impl Ledger {
    /// Returns a prefetch source's numbers of in-flight and unused blocks.
    fn open_blocks(&self, source: Source) -> (u64, u64) {
        let mut open = (0, 0);
        for tracked in self.tracked.values().filter(|of| of.source == source) {
            match tracked.state {
                State::InFlight { .. } => open.0 += 1,
                State::Unused { .. } => open.1 += 1,
            }
        }
        open
    }

    /// Asserts the invariants that hold after every event.
    pub(super) fn check(&self) {
        for source in Source::ALL {
            let tally = self.stats.by_source.of(source);
            let (in_flight, unused) = self.open_blocks(source);
            let finished = tally.stored_blocks + tally.known_blocks + tally.failed_blocks;
            assert_eq!(tally.asked_blocks, in_flight + finished, "{source:?}");
            let resolved = tally.used_blocks() + tally.evicted_blocks + tally.lapsed_blocks;
            let stored = unused + resolved + tally.purged_blocks;
            assert_eq!(tally.stored_blocks, stored, "{source:?}");
            let of = |state: fn(&State) -> bool| -> u64 {
                let tracked = self.tracked.values().filter(|of| of.source == source);
                let tracked = tracked.filter(|of| state(&of.state));
                tracked.map(|of| of.bytes).sum()
            };
            let bytes = self.bytes.of(source);
            assert_eq!(
                bytes.in_flight,
                of(|state| matches!(state, State::InFlight { .. }))
            );
            assert_eq!(
                bytes.unused,
                of(|state| matches!(state, State::Unused { .. }))
            );
            assert!(bytes.charged <= bytes.unused);
        }
        let unused = |of: &&Tracked| matches!(of.state, State::Unused { .. });
        assert_eq!(
            self.by_expiry.len(),
            self.tracked.values().filter(unused).count()
        );
        assert!(self.tracked.len() <= TRACKED_MAX && self.displaced_order.len() <= DISPLACED_MAX);
    }
}
