//! A progress-based timeout for background work such as slot moves: the wait continues while there is progress, up to a limit.
//!
//! A fixed timeout is too short on a slow machine and too long once progress has stopped. Time is an argument.

use std::time::Duration;

use crate::clock::Now;

/// Time limits on a wait: one without progress, and one overall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressTimeout {
    /// The longest time that a wait may last without a change of the observed state.
    pub still_max: Duration,
    /// The longest total time that a wait may last.
    pub total_max: Duration,
}

/// A wait in progress, with the last observed state and the time at which it changed.
#[derive(Debug)]
pub struct Wait<T> {
    timeout: ProgressTimeout,
    began_at: Now,
    seen: Option<T>,
    changed_at: Now,
}

/// A wait exceeded one of its time limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProgressTimeoutError {
    /// The awaited work's state has not changed for this long.
    #[error("nothing has changed for {0:?}")]
    Still(Duration),
    /// The wait reached its total time limit.
    #[error("not within {0:?}")]
    Late(Duration),
}

impl From<Duration> for ProgressTimeout {
    /// A fixed timeout, regardless of progress.
    fn from(within: Duration) -> Self {
        Self {
            still_max: within,
            total_max: within,
        }
    }
}

impl ProgressTimeout {
    /// Starts a wait at `now`.
    #[must_use]
    pub const fn begin<T>(self, now: Now) -> Wait<T> {
        Wait {
            timeout: self,
            began_at: now,
            seen: None,
            changed_at: now,
        }
    }
}

impl<T: PartialEq> Wait<T> {
    /// Records the current state of the unfinished work and checks the time limits.
    ///
    /// # Errors
    /// If either limit is reached.
    pub fn look(&mut self, state: T, now: Now) -> Result<(), ProgressTimeoutError> {
        if self.seen.as_ref() != Some(&state) {
            self.seen = Some(state);
            self.changed_at = now;
        }
        let ProgressTimeout {
            still_max: stall_max,
            total_max,
        } = self.timeout;
        let is_over =
            |since: Now, limit: Duration| Duration::from_millis(now.since_ms(since)) >= limit;
        if is_over(self.began_at, total_max) {
            Err(ProgressTimeoutError::Late(total_max))
        } else if is_over(self.changed_at, stall_max) {
            Err(ProgressTimeoutError::Still(stall_max))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: ProgressTimeout = ProgressTimeout {
        still_max: Duration::from_secs(60),
        total_max: Duration::from_secs(300),
    };

    #[test]
    fn wait_continues_during_progress_up_to_the_total_limit() {
        let mut wait = TIMEOUT.begin(Now(5_000));
        for second in 0..6 {
            let now = Now(5_000 + second * 50_000);
            assert_eq!(wait.look(second, now), Ok(()), "{second}");
        }
        let timed_out = ProgressTimeoutError::Late(TIMEOUT.total_max);
        assert_eq!(wait.look(6, Now(305_000)), Err(timed_out));
        assert_eq!(timed_out.to_string(), "not within 300s");
    }

    #[test]
    fn wait_times_out_without_progress() {
        let mut wait = TIMEOUT.begin(Now(0));
        assert_eq!(wait.look("moving", Now(30_000)), Ok(()));
        assert_eq!(wait.look("moving", Now(89_999)), Ok(()));
        let stalled = ProgressTimeoutError::Still(TIMEOUT.still_max);
        assert_eq!(wait.look("moving", Now(90_000)), Err(stalled));
        assert_eq!(wait.look("moved", Now(90_001)), Ok(()));
    }

    #[test]
    fn fixed_timeout_ignores_progress() {
        let within = Duration::from_secs(2);
        let mut wait = ProgressTimeout::from(within).begin(Now(0));
        assert_eq!(wait.look(1, Now(1_999)), Ok(()));
        assert_eq!(
            wait.look(2, Now(2_000)),
            Err(ProgressTimeoutError::Late(within))
        );
    }
}
