//! The quorum watchdog: a pure state machine that silences a leader that has lost its majority, so that another can be elected.
//!
//! A follower that receives a leader's heartbeats refuses to vote, even if that leader receives no responses. openraft's own
//! `quorum_loss_probe_interval` knows nothing of the slack: on slow machines its silence ends before the followers stop waiting, and
//! it silences a healthy leader after one short pause.
//!
//! A silenced leader tries again after a while, because if its majority was only temporarily away, no other node can lead either.

/// This member's Raft state, as the watchdog's input.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// The Raft term, if this member is the leader.
    pub(super) term: Option<u64>,
    /// Time since a quorum last acknowledged this leader. `None` if none ever did.
    pub(super) acked_before_us: Option<u64>,
    /// What is added to each timeout, because members are slow.
    pub(super) slack_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// This member is not the leader, or has a quorum.
    Normal,
    Silent {
        until_us: u64,
    },
    /// The leader sends again to find out whether a quorum responds.
    Probing {
        until_us: u64,
    },
}

/// Silences a leader that no quorum acknowledges, so that its followers can elect another.
#[derive(Debug)]
pub(super) struct Watchdog {
    election_max_us: u64,
    state: State,
    leadership: Option<(u64, u64)>,
}

impl Watchdog {
    /// Creates a watchdog for the given maximum election timeout.
    pub(super) const fn new(election_max_us: u64) -> Self {
        Self {
            election_max_us,
            state: State::Normal,
            leadership: None,
        }
    }

    /// Whether this member must be silent from now on.
    pub(super) fn step(&mut self, now_us: u64, observation: Observation) -> bool {
        let Some(term) = observation.term else {
            self.state = State::Normal;
            self.leadership = None;
            return false;
        };
        let since_us = match self.leadership {
            Some((led, since_us)) if led == term => since_us,
            _ => {
                self.state = State::Normal;
                now_us
            }
        };
        self.leadership = Some((term, since_us));
        let unacked_us = observation
            .acked_before_us
            .unwrap_or(u64::MAX)
            .min(now_us.saturating_sub(since_us));
        let timeouts_us = |count: u64| {
            self.election_max_us
                .saturating_mul(count)
                .saturating_add(observation.slack_us)
        };
        // Long enough for the others to wait out the leader lease and their random timeout, and to run two elections.
        let silent = State::Silent {
            until_us: now_us.saturating_add(timeouts_us(4)),
        };
        self.state = match self.state {
            State::Normal if unacked_us > timeouts_us(2) => silent,
            State::Silent { until_us } if now_us >= until_us => State::Probing {
                until_us: now_us.saturating_add(timeouts_us(1)),
            },
            State::Probing { .. } if unacked_us < timeouts_us(1) => State::Normal,
            State::Probing { until_us } if now_us >= until_us => silent,
            same => same,
        };
        matches!(self.state, State::Silent { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn leader(acked_before_us: Option<u64>) -> Observation {
        Observation {
            term: Some(3),
            acked_before_us,
            slack_us: 0,
        }
    }

    #[test]
    fn a_leader_without_its_majority_falls_silent_and_tries_again() {
        let mut watchdog = Watchdog::new(400);
        assert!(!watchdog.step(0, leader(None)));
        assert!(!watchdog.step(800, leader(None)), "it has just begun");
        assert!(watchdog.step(801, leader(None)));
        assert!(
            watchdog.step(2400, leader(Some(10))),
            "four times the timeout"
        );
        assert!(!watchdog.step(2401, leader(Some(2400))));
        assert!(!watchdog.step(2800, leader(Some(2800))));
        assert!(watchdog.step(2801, leader(Some(2801))), "nobody answered");
        assert!(!watchdog.step(4401, leader(None)));
        assert!(!watchdog.step(4500, leader(Some(50))));
        assert!(!watchdog.step(4900, leader(Some(790))), "calm again");
        assert!(watchdog.step(5000, leader(Some(801))));
        let deposed = Observation {
            term: None,
            ..leader(None)
        };
        assert!(!watchdog.step(5001, deposed));
    }

    #[test]
    fn slack_delays_the_silence() {
        let mut watchdog = Watchdog::new(400);
        let slow = Observation {
            slack_us: 1_000,
            ..leader(None)
        };
        assert_eq!(
            [0, 1_800, 1_801].map(|now_us| watchdog.step(now_us, slow)),
            [false, false, true]
        );
    }
}
