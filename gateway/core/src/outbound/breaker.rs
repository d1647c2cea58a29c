//! Circuit breaker: after repeated failures, calls to a server are refused for a while, and then one probe is sent.
//!
//! It is a pure state machine; the caller supplies outcomes and the time.
//!
//! ```text
//!            FAILURES_MAX in a row            the pause is over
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

/// Consecutive failures after which the circuit opens. With fewer, a restart that a retry would have covered would open it.
const FAILURES_MAX: u32 = 5;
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
    /// One probe call is testing the server; other calls are refused.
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

/// The circuit breaker of one external server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Breaker {
    circuit: Circuit,
    /// Failures since the last success, while the circuit is closed.
    failures: u32,
    /// When the next probe may be sent, while the circuit is open.
    until: Now,
    /// How long the circuit was last opened for, in milliseconds; 0 after a success.
    pause_ms: u64,
}

impl Breaker {
    pub(super) const fn new() -> Self {
        Self {
            circuit: Circuit::Closed,
            failures: 0,
            until: Now(0),
            pause_ms: 0,
        }
    }

    pub(super) const fn circuit(&self) -> Circuit {
        self.circuit
    }

    /// Whether a call would be let through now.
    pub(super) fn would_admit(&self, now: Now) -> bool {
        match self.circuit {
            Circuit::Closed => true,
            Circuit::Open => self.until <= now,
            Circuit::Probing => false,
        }
    }

    /// The time until a call may be sent; zero if one may be sent now.
    pub(super) fn pause(&self, now: Now) -> Duration {
        match self.circuit {
            Circuit::Closed => Duration::ZERO,
            Circuit::Open => Duration::from_millis(self.until.0.saturating_sub(now.0)),
            // The probe's remaining time is unknown.
            Circuit::Probing => Duration::from_millis(PAUSE_MS_MIN),
        }
    }

    /// Admits a call, or returns the time until one may be admitted. The outcome of an admitted call must be reported.
    pub(super) fn admit(&mut self, now: Now) -> Result<(), Duration> {
        if !self.would_admit(now) {
            return Err(self.pause(now));
        }
        if self.circuit == Circuit::Open {
            self.circuit = Circuit::Probing;
        }
        Ok(())
    }

    /// Records a success of any call, which closes the circuit.
    pub(super) const fn succeeded(&mut self) {
        *self = Self::new();
    }

    /// Records a failed call in the circuit breaker.
    pub(super) fn failed(&mut self, now: Now) {
        match self.circuit {
            // The call started before the circuit opened, so it adds no information.
            Circuit::Open => return,
            Circuit::Closed => {
                self.failures += 1;
                if self.failures < FAILURES_MAX {
                    return;
                }
            }
            Circuit::Probing => {}
        }
        self.pause_ms = (self.pause_ms * 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.circuit = Circuit::Open;
        self.until = Now(now.0.saturating_add(self.pause_ms));
    }

    /// Opens the circuit for the shortest pause.
    pub(super) const fn open(&mut self, now: Now) {
        self.circuit = Circuit::Open;
        self.until = now.add_ms(PAUSE_MS_MIN);
    }

    /// Records that a call was abandoned without an outcome. If it was the probe, the next call becomes the probe.
    pub(super) fn abandoned(&mut self, now: Now) {
        if self.circuit == Circuit::Probing {
            self.circuit = Circuit::Open;
            self.until = now;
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
            self.0
                .retain(|_, breaker| *breaker.lock() != Breaker::new());
        }
        if self.0.len() >= BREAKERS_MAX {
            self.0.pop_first();
        }
        let new = Arc::new(Mutex::new(Breaker::new()));
        self.0.insert(name.to_owned(), Arc::clone(&new));
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened(now: Now) -> Breaker {
        let mut breaker = Breaker::new();
        for _ in 0..FAILURES_MAX {
            assert_eq!(breaker.admit(now), Ok(()));
            breaker.failed(now);
        }
        breaker
    }

    #[test]
    fn circuit_opens_only_after_consecutive_failures() {
        let mut breaker = Breaker::new();
        for _ in 0..3 {
            for _ in 1..FAILURES_MAX {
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
