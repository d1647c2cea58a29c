//! A progress-based timeout for background work such as slot moves: the wait continues while there is progress, up to a limit.
//!
//! A fixed timeout is too short on a slow machine and too long once progress has stopped. Time is an argument.

use std::time::Duration;

use crate::clock::Now;

/// How long somebody waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    /// How long nothing may change.
    pub still_max: Duration,
    /// How long it may take at all.
    pub total_max: Duration,
}

/// Somebody who waits, and how things stood when he looked last.
#[derive(Debug)]
pub struct Wait<T> {
    patience: Patience,
    began_at: Now,
    seen: Option<T>,
    changed_at: Now,
}

/// There is no more to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutOfPatience {
    /// Nothing changes any more.
    #[error("nothing has changed for {0:?}")]
    Still(Duration),
    /// It takes too long.
    #[error("not within {0:?}")]
    Late(Duration),
}

impl From<Duration> for Patience {
    /// Waits for so long, whether anything changes or not.
    fn from(within: Duration) -> Self {
        Self {
            still_max: within,
            total_max: within,
        }
    }
}

impl Patience {
    /// Begins to wait.
    #[must_use]
    pub const fn begin<T>(self, now: Now) -> Wait<T> {
        Wait {
            patience: self,
            began_at: now,
            seen: None,
            changed_at: now,
        }
    }
}

impl<T: PartialEq> Wait<T> {
    /// Looks at how things stand, which is not yet as it should be.
    ///
    /// # Errors
    /// When there is no more to wait for.
    pub fn look(&mut self, state: T, now: Now) -> Result<(), OutOfPatience> {
        if self.seen.as_ref() != Some(&state) {
            self.seen = Some(state);
            self.changed_at = now;
        }
        let Patience {
            still_max,
            total_max,
        } = self.patience;
        let is_over =
            |since: Now, most: Duration| Duration::from_millis(now.since_ms(since)) >= most;
        if is_over(self.began_at, total_max) {
            Err(OutOfPatience::Late(total_max))
        } else if is_over(self.changed_at, still_max) {
            Err(OutOfPatience::Still(still_max))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Patience = Patience {
        still_max: Duration::from_secs(60),
        total_max: Duration::from_secs(300),
    };

    #[test]
    fn who_waits_goes_on_for_as_long_as_something_changes_within_a_limit() {
        let mut wait = PATIENCE.begin(Now(5_000));
        for second in 0..6 {
            let now = Now(5_000 + second * 50_000);
            assert_eq!(wait.look(second, now), Ok(()), "{second}");
        }
        let late = OutOfPatience::Late(PATIENCE.total_max);
        assert_eq!(wait.look(6, Now(305_000)), Err(late));
        assert_eq!(late.to_string(), "not within 300s");
    }

    #[test]
    fn who_waits_gives_up_where_nothing_changes() {
        let mut wait = PATIENCE.begin(Now(0));
        assert_eq!(wait.look("moving", Now(30_000)), Ok(()));
        assert_eq!(wait.look("moving", Now(89_999)), Ok(()));
        let still = OutOfPatience::Still(PATIENCE.still_max);
        assert_eq!(wait.look("moving", Now(90_000)), Err(still));
        assert_eq!(wait.look("moved", Now(90_001)), Ok(()));
    }

    #[test]
    fn a_time_alone_is_waited_for_whatever_changes() {
        let within = Duration::from_secs(2);
        let mut wait = Patience::from(within).begin(Now(0));
        assert_eq!(wait.look(1, Now(1_999)), Ok(()));
        assert_eq!(wait.look(2, Now(2_000)), Err(OutOfPatience::Late(within)));
    }
}
