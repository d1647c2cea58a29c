//! The clock: the only code in the workspace that reads the time. All other code receives it from here.
//!
//! [`Clock`] returns [`Now`] (monotonic milliseconds) for decisions and [`UnixMs`] for reports. A [`Deadline`] is computed once,
//! when a request enters the process, and travels with it.

#![expect(
    clippy::disallowed_methods,
    reason = "this module is the one place that may ask the machine for the time"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ultrakv_base::{DebugUnwrap as _, to_micros, to_millis};

pub use ultrakv_cache::Now;

/// Wall-clock time for logs, responses and reports; never for decisions, since it can jump.
///
/// # Units
/// Milliseconds since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct UnixMs(pub u64);

impl UnixMs {
    /// Returns this wall-clock time in whole seconds, as most protocols write it.
    #[must_use]
    pub const fn seconds(self) -> u64 {
        self.0 / 1000
    }
}

/// The instant at which a request's caller stops waiting for it.
///
/// An instant, not a duration: it can be passed on unchanged, and time spent in one stage is deducted from the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline {
    /// The instant at which the deadline passes.
    pub at: Now,
}

impl Deadline {
    /// A deadline that never passes, for background work.
    pub const NEVER: Self = Self { at: Now(u64::MAX) };

    /// The time left until the deadline, or zero once it has passed.
    #[must_use]
    pub const fn remaining(self, now: Now) -> Duration {
        Duration::from_millis(self.at.0.saturating_sub(now.0))
    }

    /// Whether the deadline has passed.
    #[must_use]
    pub const fn passed(self, now: Now) -> bool {
        self.at.0 <= now.0
    }

    /// The earlier of two deadlines.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        if self.at <= other.at { self } else { other }
    }
}

/// A clock that is cheap to clone; all clones return the same time.
#[derive(Clone, Debug)]
pub struct Clock {
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    Machine { origin: Instant, origin_ms: u64 },
    Manual { now_ms: Arc<AtomicU64> },
}

impl Clock {
    /// Creates a clock that follows the machine's time. Its zero is the start of the wall clock's current millisecond.
    #[must_use]
    pub fn machine() -> Self {
        let unix = since_epoch();
        let now = Instant::now();
        let origin_ms = to_millis(unix);
        let origin = now
            .checked_sub(unix.saturating_sub(Duration::from_millis(origin_ms)))
            .unwrap_or(now);
        Self {
            source: Source::Machine { origin, origin_ms },
        }
    }

    /// A clock that stands still until [`Clock::advance`] moves it, for tests.
    #[must_use]
    pub fn manual() -> Self {
        Self {
            source: Source::Manual {
                now_ms: Arc::new(AtomicU64::new(0)),
            },
        }
    }

    /// Moves a manual clock forward; has no effect on the machine's clock.
    pub fn advance(&self, by: Duration) {
        if let Source::Manual { now_ms } = &self.source {
            now_ms.fetch_add(to_millis(by), Ordering::SeqCst);
        }
    }

    /// Monotonic time since the clock's zero.
    #[must_use]
    pub fn now(&self) -> Now {
        match &self.source {
            Source::Machine { origin, .. } => Now(to_millis(origin.elapsed())),
            Source::Manual { now_ms } => Now(now_ms.load(Ordering::SeqCst)),
        }
    }

    /// Returns the monotonic time and the wall-clock time of one instant. Their difference stays the same until the machine's wall clock
    /// is set, so a time can be converted back and forth without a shift.
    #[must_use]
    pub fn now_and_unix(&self) -> (Now, UnixMs) {
        let Source::Machine { origin, origin_ms } = self.source else {
            return (self.now(), self.unix());
        };
        let rounded_origin_ms =
            |elapsed| to_millis(since_epoch().saturating_sub(elapsed) + Duration::from_micros(500));
        let elapsed = origin.elapsed();
        let mut measured_ms = rounded_origin_ms(elapsed);
        if measured_ms != origin_ms {
            // The thread may have been preempted between the two clocks, which only makes the result larger.
            measured_ms = measured_ms.min(rounded_origin_ms(origin.elapsed()));
        }
        let now_ms = to_millis(elapsed);
        (Now(now_ms), UnixMs(measured_ms.saturating_add(now_ms)))
    }

    /// Returns `CLOCK_BOOTTIME` in microseconds. It keeps running while the machine is suspended, so a timed grant also expires
    /// across a suspend. A manual clock returns its own time.
    #[must_use]
    pub fn boot_us(&self) -> u64 {
        match &self.source {
            Source::Machine { .. } => {
                let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
                let whole_us = u64::try_from(now.tv_sec)
                    .debug_unwrap_or(0)
                    .saturating_mul(1_000_000);
                whole_us.saturating_add(u64::try_from(now.tv_nsec).debug_unwrap_or(0) / 1_000)
            }
            Source::Manual { now_ms } => now_ms.load(Ordering::SeqCst).saturating_mul(1_000),
        }
    }

    /// Wall-clock time, for reports only.
    #[must_use]
    pub fn unix(&self) -> UnixMs {
        UnixMs(to_millis(since_epoch()))
    }

    /// Wall-clock time in microseconds since 1970, for clients that ask for it.
    #[must_use]
    pub fn unix_us(&self) -> u64 {
        to_micros(since_epoch())
    }

    /// The deadline of a request that may take `within` from now.
    #[must_use]
    pub fn deadline(&self, within: Duration) -> Deadline {
        Deadline {
            at: Now(self.now().0.saturating_add(to_millis(within))),
        }
    }

    /// The time left until a deadline, zero when there is none.
    #[must_use]
    pub fn remaining(&self, deadline: Deadline) -> Duration {
        deadline.remaining(self.now())
    }

    /// Starts a stopwatch for a measurement that ends in a metric, finer than [`Now`].
    #[must_use]
    pub fn stopwatch(&self) -> Stopwatch {
        Stopwatch {
            started: Instant::now(),
        }
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::machine()
    }
}

/// Measures one duration with the machine's full resolution, for metrics and benches.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch {
    started: Instant,
}

impl Stopwatch {
    /// The time since the stopwatch was started.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

fn since_epoch() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_passes_at_its_instant_and_not_before() {
        let clock = Clock::manual();
        let deadline = clock.deadline(Duration::from_millis(10));
        clock.advance(Duration::from_millis(9));
        assert!(!deadline.passed(clock.now()));
        assert_eq!(clock.remaining(deadline), Duration::from_millis(1));
        assert_eq!(clock.boot_us(), 9_000);
        clock.advance(Duration::from_millis(1));
        assert!(deadline.passed(clock.now()));
        assert_eq!(clock.remaining(deadline), Duration::ZERO);
    }

    #[test]
    fn no_duration_overflows_a_deadline() {
        let clock = Clock::manual();
        clock.advance(Duration::from_secs(1));
        assert_eq!(clock.deadline(Duration::MAX), Deadline::NEVER);
    }

    #[test]
    fn the_two_times_keep_their_difference_and_follow_a_wall_clock_that_was_set() {
        let mut clock = Clock::machine();
        let difference = |clock: &Clock| {
            let (now, unix) = clock.now_and_unix();
            unix.0 - now.0
        };
        let first = difference(&clock);
        while clock.now() < Now(5) {
            assert_eq!(difference(&clock), first);
        }
        if let Source::Machine { origin_ms, .. } = &mut clock.source {
            *origin_ms -= 60_000;
        }
        assert_eq!(difference(&clock), first);
    }

    #[test]
    fn the_machine_clock_never_goes_back() {
        let clock = Clock::machine();
        let first = clock.now();
        assert!(clock.clone().now() >= first);
        let boot_us = clock.boot_us();
        assert!(boot_us > 0 && clock.boot_us() >= boot_us);
        assert!(clock.unix().seconds() > 1_700_000_000);
    }
}
