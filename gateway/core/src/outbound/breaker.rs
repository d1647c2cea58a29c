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

/// Failures in a row after which a server is left alone. Fewer, and a restart that a retry would have covered takes it out.
const FAILURES_MAX: u32 = 5;
/// The first pause: about what a process takes to start again.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest: how late a server that came back may be noticed.
const PAUSE_MS_MAX: u64 = 30_000;
/// Places of one server that have a breaker of their own: more than callers may register webhooks, in a few hundred KiB.
const PLACES_MAX: usize = 1_024;

/// What a circuit is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Circuit {
    /// Calls go through.
    Closed,
    /// Calls are refused here.
    Open,
    /// One call finds out whether the server is back; others are refused.
    Probing,
}

impl Circuit {
    /// Its name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::Probing => "probing",
        }
    }
}

/// One server's breaker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Breaker {
    circuit: Circuit,
    /// Failures since the last success, while the circuit is closed.
    failures: u32,
    /// When the next call may find out, while the circuit is open.
    until: Now,
    /// The last pause; 0 after a success.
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

    /// How long until somebody may ask again; nothing where that is now.
    pub(super) fn pause(&self, now: Now) -> Duration {
        match self.circuit {
            Circuit::Closed => Duration::ZERO,
            Circuit::Open => Duration::from_millis(self.until.0.saturating_sub(now.0)),
            // The probe is on its way; nobody knows for how long.
            Circuit::Probing => Duration::from_millis(PAUSE_MS_MIN),
        }
    }

    /// Lets a call through, or says for how long none will be. Whoever was let through must say how it ended.
    pub(super) fn admit(&mut self, now: Now) -> Result<(), Duration> {
        if !self.would_admit(now) {
            return Err(self.pause(now));
        }
        if self.circuit == Circuit::Open {
            self.circuit = Circuit::Probing;
        }
        Ok(())
    }

    /// The server answered. It lives, whichever call found that out.
    pub(super) const fn succeeded(&mut self) {
        *self = Self::new();
    }

    /// The server failed.
    pub(super) fn failed(&mut self, now: Now) {
        match self.circuit {
            // A call from before the pause: nothing new.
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

    /// The caller went away before the server said anything: the next one finds out.
    pub(super) fn given_up(&mut self, now: Now) {
        if self.circuit == Circuit::Probing {
            self.circuit = Circuit::Open;
            self.until = now;
        }
    }
}

/// Breakers of places on a server that somebody else chose, by name: what fails there says nothing of the rest.
#[derive(Debug, Default)]
pub(super) struct Breakers(BTreeMap<String, Arc<Mutex<Breaker>>>);

impl Breakers {
    /// The breaker of that name.
    pub(super) fn of(&mut self, name: &str) -> Arc<Mutex<Breaker>> {
        if let Some(known) = self.0.get(name) {
            return Arc::clone(known);
        }
        if self.0.len() >= PLACES_MAX {
            // Where nothing has failed lately, a new one is no different.
            self.0
                .retain(|_, breaker| *breaker.lock() != Breaker::new());
        }
        if self.0.len() >= PLACES_MAX {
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
    fn it_opens_after_failures_in_a_row_and_not_after_scattered_ones() {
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
    fn one_call_finds_out_and_its_success_lets_everybody_in() {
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
    fn a_caller_that_goes_away_leaves_the_question_to_the_next() {
        let mut breaker = opened(Now(0));
        let back = Now(PAUSE_MS_MIN);
        assert_eq!(breaker.admit(back), Ok(()));
        breaker.given_up(back);
        assert_eq!(breaker.admit(back), Ok(()));
    }

    #[test]
    fn late_failures_of_earlier_calls_prolong_nothing() {
        let mut breaker = opened(Now(0));
        breaker.failed(Now(900));
        assert_eq!(breaker.admit(Now(PAUSE_MS_MIN)), Ok(()));
    }

    #[test]
    fn places_that_fail_are_remembered_before_others_and_never_too_many() {
        let mut places = Breakers::default();
        let fail = |breaker: &Mutex<Breaker>| *breaker.lock() = opened(Now(0));
        fail(&places.of("a"));
        for other in 0..2 * PLACES_MAX {
            places.of(&format!("b{other}"));
            assert!(places.0.len() <= PLACES_MAX);
        }
        assert_eq!(places.of("a").lock().circuit(), Circuit::Open);
        for other in 0..2 * PLACES_MAX {
            fail(&places.of(&format!("b{other}")));
            assert!(places.0.len() <= PLACES_MAX);
        }
    }
}
