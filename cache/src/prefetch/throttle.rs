//! The per-source throttle: limits a source's speculative bytes according to its accuracy.
//!
//! # Break-even
//! A prefetched block that is used saves the time `w` that its request would have waited. Every prefetched block occupies the
//! link for about the same `w`, and delays demand traffic by a share of that. If prefetching has at most half of the bytes in
//! flight, and half of those compete with demand, the share is a quarter. A source therefore pays off while
//! `accuracy × w > w / 4`: the break-even accuracy is one in four.
//!
//! # Algorithm
//! The allowance halves after each window of blocks below break-even, and doubles after each window above it. Below the minimum
//! allowance, the source is closed. A closed source is retried with small probes, chosen at random from what it would have
//! fetched. The delay doubles after each failed probe, and the first probe above break-even reopens the source.

use crate::policy::rng::SplitMix64;
use crate::time::Now;

/// Break-even accuracy, as (used, total). Below it, a prefetch source costs more than it saves.
const BREAK_EVEN: (u32, u32) = (1, 4);

/// Prefetch outcomes per window, after which the source's allowance changes. Enough that an accuracy of one half is rarely mistaken for a
/// quarter (binomial: below 0.3 %).
const WINDOW_BLOCKS: u32 = 32;

/// The blocks in a probe (a trial fetch of a throttled source), and the outcomes per window while the source is throttled.
pub(super) const PROBE_BLOCKS: u32 = 8;

/// The byte allowance of a prefetch source that is not throttled is at least the maximum divided by this.
const MIN_DIVISOR: u64 = 64;

/// The time until a throttled prefetch source gets its first probe, a trial fetch.
const PROBE_AFTER_MS: u64 = 5_000;

/// The longest time until a throttled prefetch source gets a probe, a trial fetch.
const PROBE_AFTER_MS_MAX: u64 = 320_000;

/// Once a probe (trial fetch) is due, each prefetch of a throttled source becomes the probe with a probability of one in this.
const PROBE_ONE_IN: u32 = 4;

/// The throttle's decision on whether a prefetch source may fetch now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// The prefetch source may have up to this many bytes in flight or stored unused.
    Bytes(u64),
    /// The prefetch source is throttled, but may fetch `PROBE_BLOCKS` blocks once to measure its accuracy again.
    Probe,
    /// The prefetch source is throttled, and may fetch nothing.
    Closed,
}

/// Adapts one prefetch source's allowance of speculative bytes to its accuracy.
#[derive(Clone, Debug)]
pub(super) struct Throttle {
    bytes_max: u64,
    /// The prefetch source's current allowance of speculative bytes; 0 while it is throttled.
    bytes: u64,
    outcomes: u32,
    used: u32,
    probe_at: Now,
    probe_after_ms: u64,
    /// Whether a trial fetch was granted since the source was throttled. Outcomes of earlier fetches are ignored.
    is_probed: bool,
}

impl Throttle {
    /// Creates a throttle that allows a quarter of the maximum at first, since the allowance grows quickly.
    pub(super) const fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: bytes_max / 4,
            outcomes: 0,
            used: 0,
            probe_at: Now(0),
            probe_after_ms: PROBE_AFTER_MS,
            is_probed: false,
        }
    }

    /// The prefetched bytes that may be in flight or stored unused; 0 while the source is throttled.
    pub(super) const fn allowance_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns what may be fetched now. Granting a probe uses it up.
    pub(super) fn grant(&mut self, now: Now, rng: &mut SplitMix64) -> Grant {
        if self.bytes > 0 || self.bytes_max == 0 {
            return Grant::Bytes(self.bytes);
        }
        if now < self.probe_at || rng.below(PROBE_ONE_IN) > 0 {
            return Grant::Closed;
        }
        self.probe_at = now.add_ms(self.probe_after_ms);
        self.is_probed = true;
        Grant::Probe
    }

    /// Records whether a prefetched block was used.
    pub(super) fn record(&mut self, is_used: bool, now: Now) {
        if self.bytes == 0 && !self.is_probed {
            return;
        }
        self.outcomes += 1;
        self.used += u32::from(is_used);
        let window = if self.bytes > 0 {
            WINDOW_BLOCKS
        } else {
            PROBE_BLOCKS
        };
        if self.outcomes < window {
            return;
        }
        let is_good = self.used * BREAK_EVEN.1 >= self.outcomes * BREAK_EVEN.0;
        self.outcomes = 0;
        self.used = 0;
        let smallest = (self.bytes_max / MIN_DIVISOR).max(1).min(self.bytes_max);
        match (is_good, self.bytes > 0) {
            (true, _) => {
                self.bytes = (self.bytes.max(smallest / 2) * 2).min(self.bytes_max);
                self.probe_after_ms = PROBE_AFTER_MS;
            }
            (false, true) => {
                self.bytes /= 2;
                if self.bytes < smallest {
                    self.bytes = 0;
                    self.is_probed = false;
                    self.probe_at = now.add_ms(self.probe_after_ms);
                }
            }
            (false, false) => {
                self.probe_after_ms = (self.probe_after_ms * 2).min(PROBE_AFTER_MS_MAX);
                self.probe_at = now.add_ms(self.probe_after_ms);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: u64 = 1 << 20;

    fn record(throttle: &mut Throttle, used: u32, wasted: u32, now: Now) {
        (0..used).for_each(|_| throttle.record(true, now));
        (0..wasted).for_each(|_| throttle.record(false, now));
    }

    fn closed() -> Throttle {
        let mut throttle = Throttle::new(BYTES_MAX);
        record(&mut throttle, 0, 32 * 10, Now(0));
        assert_eq!(
            throttle.probe_after_ms, PROBE_AFTER_MS,
            "what was under way is no probe"
        );
        throttle
    }

    #[test]
    fn each_window_halves_or_doubles_the_allowance() {
        // Used and wasted blocks of one window, and the divisor of the maximum that gives the new allowance (initially 4).
        for (used, wasted, parts) in [
            (32, 0, 2),
            (8, 24, 2),
            (7, 25, 8),
            (0, 32, 8),
            (20, 11, 4), // not a whole window yet
        ] {
            let mut throttle = Throttle::new(BYTES_MAX);
            record(&mut throttle, used, wasted, Now(0));
            assert_eq!(
                throttle.allowance_bytes(),
                BYTES_MAX / parts,
                "{used}, {wasted}"
            );
        }
        let mut throttle = Throttle::new(BYTES_MAX);
        record(&mut throttle, 32 * 9, 0, Now(0));
        assert_eq!(throttle.allowance_bytes(), BYTES_MAX, "and no more");
    }

    #[test]
    fn a_source_that_is_never_right_closes_and_is_probed_ever_more_seldom() {
        let (mut throttle, mut rng) = (closed(), SplitMix64::new(7));
        assert_eq!(throttle.allowance_bytes(), 0);
        let mut granted = Vec::new();
        for now in (0..1_000_000).step_by(100).map(Now) {
            if throttle.grant(now, &mut rng) == Grant::Probe {
                granted.push(now.0);
                record(&mut throttle, 1, PROBE_BLOCKS - 1, now);
            }
        }
        assert!((4..12).contains(&granted.len()), "{granted:?}");
        assert!(granted[0] >= PROBE_AFTER_MS);
        let gaps: Vec<u64> = granted.windows(2).map(|two| two[1] - two[0]).collect();
        assert!(
            gaps.iter().all(|gap| *gap >= 2 * PROBE_AFTER_MS),
            "{gaps:?}"
        );
        assert!(gaps.last() > gaps.first(), "{gaps:?}");
    }

    #[test]
    fn a_probe_that_is_right_opens_it_and_it_earns_the_whole_again() {
        let (mut throttle, mut rng) = (closed(), SplitMix64::new(7));
        let mut times = (PROBE_AFTER_MS..).step_by(100).map(Now);
        let probe = times.find(|now| throttle.grant(*now, &mut rng) == Grant::Probe);
        record(
            &mut throttle,
            2,
            PROBE_BLOCKS - 2,
            probe.expect("one is granted in the end"),
        );
        assert_eq!(throttle.allowance_bytes(), BYTES_MAX / MIN_DIVISOR);
        record(&mut throttle, 32 * 6, 0, Now(0));
        assert_eq!(throttle.allowance_bytes(), BYTES_MAX);
    }

    #[test]
    fn a_source_that_may_have_nothing_gets_nothing() {
        let (mut throttle, mut rng) = (Throttle::new(0), SplitMix64::new(1));
        record(&mut throttle, 64, 0, Now(0));
        assert_eq!(throttle.grant(Now(1 << 40), &mut rng), Grant::Bytes(0));
    }
}
