//! Client hints of future uses: which blocks, when, and the index that a hint is worth.
//!
//! # Source
//! Our own. A hint is a use with probability [`USE_PROBABILITY`] at a known time, so its index is that probability divided by the
//! requests
//! until then: the Gittins ratio for a reward that arrives at a single instant.

use std::collections::{BTreeMap, BTreeSet};

use crate::policy::price::as_f32;
use crate::time::Now;

/// Maximum active client hints of expected uses. Further ones are ignored until some expire or are fulfilled.
pub(super) const HINTS_MAX: usize = 4_096;

/// Hints for uses further in the future than this are ignored.
pub(super) const AHEAD_MS_MAX: u64 = 600_000;

/// A hint expires after it is due, by its lead time divided by this, plus [`GRACE_MS`].
const GRACE_PART: u64 = 4;

/// The fixed part of the time for which an overdue hint stays valid; see [`GRACE_PART`].
const GRACE_MS: u64 = 1_000;

/// Assumed probability that a hinted use happens.
const USE_PROBABILITY: f32 = 0.5;

/// Weight of the newest gap in the moving average of the time between requests.
const GAP_WEIGHT: f32 = 1.0 / 64.0;

/// The cap on the gap between two requests, because a pause does not predict the traffic that follows.
const GAP_MS_MAX: u64 = 10_000;

/// When a use is expected, and when the hint expires.
#[derive(Clone, Copy, Debug)]
struct Hint {
    due: Now,
    expires: Now,
}

/// The active hints, in which clients announce the next use of blocks.
#[derive(Debug, Default)]
pub(super) struct Hints {
    hints: BTreeMap<u32, Hint>,
    by_expiry: BTreeSet<(Now, u32)>,
    /// Moving average of the milliseconds between requests.
    gap_ms: f32,
    latest: Option<Now>,
}

impl Hints {
    /// Number of active hints.
    pub(super) fn len(&self) -> usize {
        self.hints.len()
    }

    /// Records the start of a request.
    pub(super) fn begin(&mut self, now: Now) {
        if let Some(latest) = self.latest.replace(now) {
            let gap_ms = as_f32(now.since_ms(latest).min(GAP_MS_MAX));
            self.gap_ms += (gap_ms - self.gap_ms) * GAP_WEIGHT;
        }
    }

    /// Removes one expired hint and returns its block.
    pub(super) fn pop_expired(&mut self, now: Now) -> Option<u32> {
        let &(expires, id) = self.by_expiry.first()?;
        if now < expires {
            return None;
        }
        self.remove(id);
        Some(id)
    }

    /// Records that a block is expected in about `ms`, replacing any earlier hint. Returns whether the hint was stored.
    pub(super) fn add(&mut self, id: u32, now: Now, ms: u64) -> bool {
        self.remove(id);
        if ms > AHEAD_MS_MAX || self.hints.len() >= HINTS_MAX {
            return false;
        }
        let due = now.add_ms(ms);
        let expires = due.add_ms(ms / GRACE_PART + GRACE_MS);
        self.hints.insert(id, Hint { due, expires });
        self.by_expiry.insert((expires, id));
        true
    }

    /// Removes a block's hint.
    pub(super) fn remove(&mut self, id: u32) {
        if let Some(hint) = self.hints.remove(&id) {
            self.by_expiry.remove(&(hint.expires, id));
        }
    }

    /// Returns the expected uses per request until the block is due or, once it is overdue, until the hint expires; 0 without a hint.
    pub(super) fn index(&self, id: u32, now: Now) -> f32 {
        let Some(hint) = self.hints.get(&id).filter(|hint| now < hint.expires) else {
            return 0.0;
        };
        let until = if now < hint.due {
            hint.due
        } else {
            hint.expires
        };
        // If no time passes between requests, assume a thousand per millisecond.
        let requests = as_f32(until.since_ms(now)) / self.gap_ms.max(1e-3);
        USE_PROBABILITY / requests.max(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a hint table that has seen a thousand requests, ten milliseconds apart, and the time of the last.
    fn after_requests() -> (Hints, Now) {
        let mut hints = Hints::default();
        (0..=1_000).for_each(|request| hints.begin(Now(request * 10)));
        (hints, Now(10_000))
    }

    #[test]
    fn hint_index_is_its_probability_per_request_until_due() {
        let (mut hints, now) = after_requests();
        assert!(hints.add(7, now, 2_000));
        // 200 requests ahead, then 100, then 10.
        for (passed, requests) in [(0, 200.0), (1_000, 100.0), (1_900, 10.0)] {
            let index = hints.index(7, now.add_ms(passed));
            assert!(
                (index * requests / USE_PROBABILITY - 1.0).abs() < 1e-3,
                "{passed}"
            );
        }
        assert!(hints.index(8, now) <= 0.0);
    }

    #[test]
    fn a_hint_lapses_a_little_after_it_was_due() {
        let (mut hints, now) = after_requests();
        assert!(hints.add(7, now, 2_000));
        let (last, over) = (now.add_ms(3_499), now.add_ms(3_500));
        assert!(hints.index(7, last) > 0.0 && hints.pop_expired(last).is_none());
        assert!(hints.index(7, over) <= 0.0);
        assert_eq!(
            (hints.pop_expired(over), hints.pop_expired(over)),
            (Some(7), None)
        );
        assert!(hints.hints.is_empty() && hints.by_expiry.is_empty());
    }

    #[test]
    fn hints_are_bounded_and_a_later_one_replaces_the_earlier() {
        let (mut hints, now) = after_requests();
        let max = u32::try_from(HINTS_MAX).unwrap();
        assert!((0..max).all(|id| hints.add(id, now, 2_000)));
        assert!(!hints.add(max, now, 2_000));
        assert!(hints.add(0, now, 50));
        assert!(hints.index(0, now) > hints.index(1, now));
        assert_eq!(
            (hints.hints.len(), hints.by_expiry.len()),
            (HINTS_MAX, HINTS_MAX)
        );
        assert!(
            !hints.add(1, now, AHEAD_MS_MAX + 1),
            "too far off, and what was said before is void"
        );
        assert!(hints.index(1, now) <= 0.0 && hints.add(max, now, 2_000));
    }
}
