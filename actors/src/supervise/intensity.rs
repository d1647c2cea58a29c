//! Restart intensity: a sliding window that limits restarts before a supervisor gives up. Time is an argument.

use std::collections::VecDeque;

use crate::clock::Now;

/// The default limit on restarts within [`RESTART_WINDOW_MS`].
pub(crate) const RESTARTS_MAX: usize = 10;
/// The default restart window. Ten restarts in ten seconds indicate a fault that restarting does not fix.
pub(crate) const RESTART_WINDOW_MS: u64 = 10_000;
/// The factor by which the root supervisor's restart window is longer. The root restarts branches, which fail only after their own restarts
/// and backoffs, so with the normal window a persistent fault would never reach the root's limit.
const ROOT_WINDOWS: u64 = 6;
/// The wait before the second restart within a window; the first one is immediate.
pub(crate) const RESTART_BACKOFF_MS: u64 = 10;
/// The longest wait before a restart.
pub(crate) const RESTART_BACKOFF_MS_MAX: u64 = 500;

/// A supervisor's restart limit and maximum backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartLimit {
    /// The most restarts that a supervisor accepts within its window.
    pub restarts_max: usize,
    /// The length of the sliding window in which restarts are counted, in milliseconds.
    pub window_ms: u64,
    /// The longest wait before a restart.
    pub backoff_ms_max: u64,
}

impl Default for RestartLimit {
    fn default() -> Self {
        Self {
            restarts_max: RESTARTS_MAX,
            window_ms: RESTART_WINDOW_MS,
            backoff_ms_max: RESTART_BACKOFF_MS_MAX,
        }
    }
}

impl RestartLimit {
    /// Returns the root supervisor's limit, which has a longer window.
    #[must_use]
    pub(crate) const fn of_root(self) -> Self {
        Self {
            window_ms: self.window_ms.saturating_mul(ROOT_WINDOWS),
            ..self
        }
    }
}

/// What to do about a child that died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Restart the child after this wait.
    Restart { after_ms: u64 },
    /// The restart limit is exceeded: the supervisor itself must die.
    Escalate,
}

/// The restarts of one supervisor's children within the last window.
#[derive(Debug)]
pub(crate) struct Intensity {
    limit: RestartLimit,
    recent: VecDeque<Now>,
}

impl Intensity {
    pub(crate) fn new(limit: RestartLimit) -> Self {
        Self {
            limit,
            recent: VecDeque::with_capacity(limit.restarts_max),
        }
    }

    pub(crate) const fn limit(&self) -> RestartLimit {
        self.limit
    }

    /// Records a child's death and decides whether to restart it.
    pub(crate) fn died(&mut self, now: Now) -> Verdict {
        let horizon = now.0.saturating_sub(self.limit.window_ms);
        while self.recent.front().is_some_and(|at| at.0 < horizon) {
            self.recent.pop_front();
        }
        if self.recent.len() >= self.limit.restarts_max {
            return Verdict::Escalate;
        }
        let earlier = self.recent.len();
        self.recent.push_back(now);
        Verdict::Restart {
            after_ms: backoff_ms(earlier, self.limit.backoff_ms_max),
        }
    }
}

/// Returns the wait before a restart: zero for the first death in a window, then doubling up to a limit.
fn backoff_ms(earlier: usize, backoff_ms_max: u64) -> u64 {
    let Some(doublings) = earlier.checked_sub(1) else {
        return 0;
    };
    let factor = u32::try_from(doublings)
        .ok()
        .and_then(|doublings| 1_u64.checked_shl(doublings))
        .unwrap_or(u64::MAX);
    RESTART_BACKOFF_MS
        .saturating_mul(factor)
        .min(backoff_ms_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: RestartLimit = RestartLimit {
        restarts_max: 3,
        window_ms: 1000,
        backoff_ms_max: RESTART_BACKOFF_MS_MAX,
    };

    #[test]
    fn the_first_restart_is_immediate_and_the_next_ones_wait_longer() {
        let mut intensity = Intensity::new(LIMIT);
        let after = |after_ms| Verdict::Restart { after_ms };
        assert_eq!(intensity.died(Now(0)), after(0));
        assert_eq!(intensity.died(Now(1)), after(RESTART_BACKOFF_MS));
        assert_eq!(intensity.died(Now(2)), after(2 * RESTART_BACKOFF_MS));
        assert_eq!(intensity.died(Now(3)), Verdict::Escalate);
    }

    #[test]
    fn deaths_outside_the_window_are_forgotten() {
        let mut intensity = Intensity::new(LIMIT);
        for at in (0..100).map(|i| Now(i * 400)) {
            assert_ne!(intensity.died(at), Verdict::Escalate, "at {at:?}");
        }
    }

    /// Returns the time at which a supervisor gives up if its child always dies after `uptime_ms`; `None` if it never does.
    fn gives_up_at(limit: RestartLimit, uptime_ms: u64) -> Option<u64> {
        let mut intensity = Intensity::new(limit);
        let mut now = uptime_ms;
        for _ in 0..1_000 {
            match intensity.died(Now(now)) {
                Verdict::Restart { after_ms } => now += after_ms + uptime_ms,
                Verdict::Escalate => return Some(now),
            }
        }
        None
    }

    #[test]
    fn persistent_fault_in_a_branch_stops_the_node() {
        let limit = RestartLimit::default();
        let branch = gives_up_at(limit, 0).unwrap();
        assert_eq!(gives_up_at(limit, branch), None, "in the common window");
        let root = gives_up_at(limit.of_root(), branch).unwrap();
        assert!(root < 60_000, "{root}");
    }

    #[test]
    fn no_wait_is_longer_than_the_limit() {
        for earlier in 0..200 {
            assert!(backoff_ms(earlier, 77) <= 77);
        }
    }
}
