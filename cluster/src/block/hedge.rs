//! Tracks the holders' response times, to choose the delay after which a read is hedged to another holder.

use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_base::DebugUnwrap as _;

/// The number of response time samples kept: enough for a 95th percentile, and few enough to reflect a change in conditions within a
/// second.
const SAMPLES: usize = 64;
/// With fewer response time samples than this, the default hedge delay is used.
const SAMPLES_MIN: usize = 8;
/// The minimum delay before a second holder is tried. A shorter one would duplicate requests because of scheduler jitter.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// The maximum delay before a second holder is tried. A longer one would defeat hedging: a block must arrive within 200 ms of its holder's
/// failure, even if all responses are slow.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(100);

/// The recent response times of block reads from other nodes.
#[derive(Debug)]
pub(super) struct LatencyTracker {
    default: Duration,
    samples: Mutex<Samples>,
}

#[derive(Debug)]
struct Samples {
    elapsed: [Duration; SAMPLES],
    count: usize,
}

impl LatencyTracker {
    pub(super) const fn new(default: Duration) -> Self {
        Self {
            default,
            samples: Mutex::new(Samples {
                elapsed: [Duration::ZERO; SAMPLES],
                count: 0,
            }),
        }
    }

    /// Records a response time.
    pub(super) fn record(&self, elapsed: Duration) {
        let mut samples = self.samples.lock();
        let index = samples.count % SAMPLES;
        if let Some(slot) = samples.elapsed.get_mut(index) {
            *slot = elapsed;
        }
        samples.count += 1;
    }

    /// Returns the delay after which a second holder is tried: about the 95th percentile.
    pub(super) fn delay(&self) -> Duration {
        let samples = self.samples.lock();
        let known = samples.count.min(SAMPLES);
        if known < SAMPLES_MIN {
            return self.default;
        }
        let mut elapsed = samples.elapsed;
        drop(samples);
        let elapsed = elapsed.get_mut(..known).debug_unwrap_or_default();
        let index = (known * 95 / 100).min(known - 1);
        let (_, percentile, _) = elapsed.select_nth_unstable(index);
        (*percentile).clamp(DELAY_MIN, DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_follows_slow_responses_and_forgets_old_ones() {
        let latency = LatencyTracker::new(Duration::from_millis(20));
        assert_eq!(latency.delay(), Duration::from_millis(20));
        (1..=100).for_each(|ms| latency.record(Duration::from_millis(ms)));
        let delay = latency.delay();
        assert!((90..=100).contains(&delay.as_millis()), "{delay:?}");
        (0..64).for_each(|_| latency.record(Duration::ZERO));
        assert_eq!(latency.delay(), DELAY_MIN);
        (0..64).for_each(|_| latency.record(Duration::from_secs(9)));
        assert_eq!(latency.delay(), DELAY_MAX);
    }
}
