//! Circuit breaker: after repeated failures, a server gets only trial calls, at growing intervals, until one succeeds.
//!
//! It is a pure state machine; the caller supplies outcomes and the time.
//!
//! ```text
//!            too many failures                the pause is over
//!  closed ────────────────────────► open ────────────────────────► probing ── success ──► closed
//!                                     ▲                                │
//!                                     └── a pause twice as long ◄── failure
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_actors::clock::Now;

/// The share of recent calls that may fail.
const FAILURE_RATE_MAX: f64 = 0.3;
/// How long the circuit stays open the first time: about the time that a process takes to restart.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest time that the circuit stays open, which bounds how late a server's recovery is noticed.
const PAUSE_MS_MAX: u64 = 30_000;
/// The limit on separate breakers per server. It exceeds the number of webhooks that callers may register, and takes a few hundred KiB.
const BREAKERS_MAX: usize = 1_024;

/// The state of a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Circuit {
    /// The circuit breaker lets calls through.
    Closed,
    /// The circuit breaker refuses calls without sending them.
    Open,
    /// A trial call is testing the server; other calls are refused until the next is due.
    Probing,
}

impl Circuit {
    /// The name of the circuit breaker's state.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::Probing => "probing",
        }
    }
}

/// When a circuit opens.
#[derive(Debug, Clone, Copy)]
pub struct BreakerRules {
    /// The failures in a row that open it.
    pub failures_max: u32,
    /// The weight of the latest outcome in the failure rate, which opens it too. With 0, only failures in a row count.
    pub latest_weight: f64,
}

/// The rules for an outbound target. With fewer failures, a restart that a retry would have covered would open its circuit.
const TARGET_RULES: BreakerRules = BreakerRules {
    failures_max: 5,
    latest_weight: 0.0,
};

/// The circuit breaker of one server. The default one is for an outbound target.
#[derive(Debug, Clone)]
pub struct Breaker {
    rules: BreakerRules,
    circuit: Circuit,
    /// Failures since the last success.
    failures: u32,
    failure_rate: f64,
    /// When the next trial may be sent, unless the circuit is closed.
    until: Now,
    /// The time between trials; zero if the server has been healthy for a while.
    pause_ms: u64,
}

impl Default for Breaker {
    fn default() -> Self {
        Self::new(TARGET_RULES)
    }
}

impl Breaker {
    /// A breaker whose circuit is closed.
    #[must_use]
    pub const fn new(rules: BreakerRules) -> Self {
        Self {
            rules,
            circuit: Circuit::Closed,
            failures: 0,
            failure_rate: 0.0,
            until: Now(0),
            pause_ms: 0,
        }
    }

    /// The state of the circuit.
    #[must_use]
    pub const fn circuit(&self) -> Circuit {
        self.circuit
    }

    /// The time until a call may be sent; zero if one may be sent now.
    pub(super) const fn pause(&self, now: Now) -> Duration {
        match self.circuit {
            Circuit::Closed => Duration::ZERO,
            Circuit::Open | Circuit::Probing => {
                Duration::from_millis(self.until.0.saturating_sub(now.0))
            }
        }
    }

    /// Admits a call, which is a trial unless the circuit is closed.
    ///
    /// # Errors
    /// The time until one may be admitted.
    pub fn admit(&mut self, now: Now) -> Result<(), Duration> {
        let pause = self.pause(now);
        if !pause.is_zero() {
            return Err(pause);
        }
        if self.circuit != Circuit::Closed {
            self.circuit = Circuit::Probing;
            self.lengthen_pause(now);
        }
        Ok(())
    }

    /// Records a success of any call, which closes the circuit.
    pub fn succeeded(&mut self) {
        self.circuit = Circuit::Closed;
        self.failures = 0;
        self.failure_rate *= 1.0 - self.rules.latest_weight;
        if self.failure_rate <= self.rules.latest_weight / 2.0 {
            self.pause_ms = 0;
        }
    }

    /// Records a failed call, and returns whether that opened a closed circuit.
    pub fn failed(&mut self, now: Now) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.failure_rate += self.rules.latest_weight * (1.0 - self.failure_rate);
        let is_bad =
            self.failures >= self.rules.failures_max || self.failure_rate > FAILURE_RATE_MAX;
        match self.circuit {
            Circuit::Closed if is_bad => {
                self.circuit = Circuit::Open;
                self.lengthen_pause(now);
                return true;
            }
            Circuit::Probing => self.circuit = Circuit::Open,
            // A call that started before the circuit opened adds no information.
            Circuit::Closed | Circuit::Open => {}
        }
        false
    }

    fn lengthen_pause(&mut self, now: Now) {
        self.pause_ms = (self.pause_ms * 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.until = now.add_ms(self.pause_ms);
    }

    /// Opens the circuit for the shortest pause.
    pub(super) const fn open(&mut self, now: Now) {
        self.circuit = Circuit::Open;
        self.until = now.add_ms(PAUSE_MS_MIN);
    }

    /// Records that a call was abandoned without an outcome. If it was the trial, the next call takes its place.
    pub(super) fn abandoned(&mut self, now: Now) {
        if self.circuit == Circuit::Probing {
            self.circuit = Circuit::Open;
            self.until = now;
            self.pause_ms /= 2;
        }
    }
}

/// Separate breakers for caller-chosen paths on a server, by name, so that one path's failures do not affect the others.
#[derive(Debug, Default)]
pub(super) struct Breakers(BTreeMap<String, Arc<Mutex<Breaker>>>);

impl Breakers {
    /// Returns the circuit breaker with this name, creating it if needed. Others are evicted if the table is full.
    pub(super) fn of(&mut self, name: &str) -> Arc<Mutex<Breaker>> {
        if let Some(known) = self.0.get(name) {
            return Arc::clone(known);
        }
        if self.0.len() >= BREAKERS_MAX {
            // Drop the breakers without recent failures, which equal new ones.
            self.0.retain(|_, breaker| breaker.lock().failures > 0);
        }
        if self.0.len() >= BREAKERS_MAX {
            self.0.pop_first();
        }
        let new = Arc::new(Mutex::new(Breaker::default()));
        self.0.insert(name.to_owned(), Arc::clone(&new));
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(now: Now) -> Breaker {
        let mut breaker = Breaker::default();
        for _ in 0..TARGET_RULES.failures_max {
            assert_eq!(breaker.admit(now), Ok(()));
            breaker.failed(now);
        }
        breaker
    }

    #[test]
    fn circuit_opens_only_after_consecutive_failures() {
        let mut breaker = Breaker::default();
        for _ in 0..3 {
            for _ in 1..TARGET_RULES.failures_max {
                breaker.failed(Now(0));
            }
            breaker.succeeded();
        }
        assert_eq!(breaker.circuit(), Circuit::Closed);
        assert_eq!(opened(Now(7)).circuit(), Circuit::Open);
        let pause = Duration::from_millis(PAUSE_MS_MIN);
        assert_eq!(opened(Now(7)).admit(Now(7)), Err(pause));
    }

    #[test]
    fn successful_probe_closes_the_circuit() {
        let mut breaker = opened(Now(0));
        let back = Now(PAUSE_MS_MIN);
        assert_eq!(breaker.admit(back), Ok(()));
        assert!(breaker.admit(back).is_err(), "one at a time");
        breaker.succeeded();
        assert_eq!(breaker.admit(back), Ok(()));
        assert_eq!(breaker.admit(back), Ok(()));
    }

    #[test]
    fn pauses_grow_to_their_bound_while_the_server_stays_away() {
        let mut breaker = opened(Now(0));
        let mut now = 0;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let pause = breaker.pause(Now(now)).as_millis();
            now += u64::try_from(pause).unwrap();
            pauses.push(pause);
            assert_eq!(breaker.admit(Now(now)), Ok(()));
            breaker.failed(Now(now));
        }
        assert_eq!(
            pauses,
            [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000, 30_000]
        );
    }

    const BY_RATE: BreakerRules = BreakerRules {
        failures_max: 3,
        latest_weight: 0.1,
    };

    #[test]
    fn trials_without_an_outcome_become_ever_fewer() {
        let mut breaker = Breaker::new(BY_RATE);
        assert_eq!(
            [0; 4].map(|now| breaker.failed(Now(now))),
            [false, false, true, false]
        );
        let trials = (0..100).filter(|second| breaker.admit(Now(second * 1_000)).is_ok());
        assert_eq!(Vec::from_iter(trials), [1, 3, 7, 15, 31, 61, 91]);
    }

    #[test]
    fn frequent_failures_open_the_circuit_and_rare_ones_do_not() {
        for (every, opens) in [(2, true), (10, false)] {
            let mut breaker = Breaker::new(BY_RATE);
            let mut rounds = (0..100).map(|_| {
                (1..every).for_each(|_| breaker.succeeded());
                breaker.failed(Now(0))
            });
            assert_eq!(rounds.any(|has_opened| has_opened), opens);
        }
    }

    #[test]
    fn abandoned_probe_lets_the_next_call_probe() {
        let mut breaker = opened(Now(0));
        let back = Now(PAUSE_MS_MIN);
        assert_eq!(breaker.admit(back), Ok(()));
        breaker.abandoned(back);
        assert_eq!(breaker.admit(back), Ok(()));
    }

    #[test]
    fn late_failures_of_earlier_calls_prolong_nothing() {
        let mut breaker = opened(Now(0));
        breaker.failed(Now(900));
        assert_eq!(breaker.admit(Now(PAUSE_MS_MIN)), Ok(()));
    }

    #[test]
    fn failing_breakers_are_kept_first_and_their_number_is_bounded() {
        let mut breakers = Breakers::default();
        let fail = |breaker: &Mutex<Breaker>| *breaker.lock() = opened(Now(0));
        fail(&breakers.of("a"));
        for other in 0..2 * BREAKERS_MAX {
            breakers.of(&format!("b{other}"));
            assert!(breakers.0.len() <= BREAKERS_MAX);
        }
        assert_eq!(breakers.of("a").lock().circuit(), Circuit::Open);
        for other in 0..2 * BREAKERS_MAX {
            fail(&breakers.of(&format!("b{other}")));
            assert!(breakers.0.len() <= BREAKERS_MAX);
        }
    }
}
