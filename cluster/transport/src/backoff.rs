//! Bounded exponential backoff after a failed connection attempt.

use std::time::Duration;

use ultrakv_actors::clock::{Clock, Now};

/// The number of recent dial failures, and the time before which no dial is attempted.
#[derive(Debug)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
    until: Option<Now>,
    reason: Option<String>,
}

impl Backoff {
    pub(super) const fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            failures: 0,
            until: None,
            reason: None,
        }
    }

    /// Records a failed dial, or a connection that ended immediately.
    pub(super) fn failed(&mut self, clock: &Clock, reason: String) {
        let factor = 1_u32.checked_shl(self.failures.min(16)).unwrap_or(1);
        let pause = self.min.saturating_mul(factor).min(self.max);
        self.failures = self.failures.saturating_add(1);
        self.until = Some(clock.deadline(pause).at);
        self.reason = Some(reason);
    }

    /// Records the end of a connection that was stable for a while.
    pub(super) fn ended(&mut self, reason: String) {
        self.reset();
        self.reason = Some(reason);
    }

    /// Resets the backoff after a successful dial.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
        self.until = None;
    }

    /// Returns the last failure's reason while dialling is paused.
    pub(super) fn pause_reason(&self, now: Now) -> Option<String> {
        self.until
            .is_some_and(|until| now < until)
            .then(|| self.reason.clone().unwrap_or_default())
    }

    pub(super) const fn failures(&self) -> u32 {
        self.failures
    }

    pub(super) const fn reason(&self) -> Option<&String> {
        self.reason.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_doubles_is_bounded_and_ends() {
        let clock = Clock::manual();
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(300));
        for pause in [50, 100, 200, 300, 300] {
            assert_eq!(backoff.pause_reason(clock.now()), None);
            backoff.failed(&clock, "no route".to_owned());
            clock.advance(Duration::from_millis(pause - 1));
            assert_eq!(
                backoff.pause_reason(clock.now()).as_deref(),
                Some("no route")
            );
            clock.advance(Duration::from_millis(1));
        }
        for _ in 0..100 {
            backoff.failed(&clock, String::new());
        }
        backoff.reset();
        assert_eq!(
            (backoff.failures(), backoff.pause_reason(clock.now())),
            (0, None)
        );
    }
}
