//! Limits failed authentication attempts per address, because tokens that people choose can be guessed.
//!
//! Distinct invalid credentials count against the address. A repeated one, typically from a client with a revoked token, counts
//! only against that credential, so other clients at the address are unaffected. While an address is blocked, only credentials
//! that recently succeeded from it are verified: further guesses gain nothing and lock out no active client. Only digests of
//! credentials are stored.

use std::net::IpAddr;

use axum::http::StatusCode;
use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Now};
use ultrakv_cluster::ClientKey;
use ultrakv_cluster::crowd::{Crowd, Record};
use ultrakv_config::Rate;

use super::Identity;
use crate::limits::rate::client;
use crate::problem::Problem;

/// Addresses that are remembered: 1.5 MiB, whoever comes.
const ADDRESSES_MAX: usize = 1 << 16;
/// Proofs that are, each where it was shown: 2.5 MiB.
const PROOFS_MAX: usize = 1 << 16;
/// How long a good one is: longer than whoever works here pauses.
const GOOD_MS: u64 = 3_600_000;

/// Refusals of proofs that were genuine once, or still are: whoever shows one has not guessed it.
const GENUINE: [&str; 4] = [
    "token_expired",
    "session_ended",
    "signature_late",
    "signature_replayed",
];

/// Counter: requests of addresses that are held back, which nobody looked at.
const HELD_BACK: &str = "ultrakv_proofs_held_back_total";

/// What came of proofs lately, by where they were shown.
pub struct Tries {
    clock: Clock,
    rate: Rate,
    addresses: Mutex<Crowd<FailureBucket>>,
    proofs: Mutex<Crowd<CredentialHistory>>,
}

/// A proof that somebody shows, as it is counted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    address: ClientKey,
    proof: ClientKey,
    /// Whether it is known by a name, which is no secret: what somebody else shows under it says nothing of its owner.
    has_name: bool,
}

/// A leaky bucket of failures, stored as the instant at which it is empty. Each failure adds its share of the window.
#[derive(Clone, Copy, Default)]
struct FailureBucket {
    until_us: u64,
}

/// Recent results for one credential at one address.
#[derive(Clone, Copy, Default)]
struct CredentialHistory {
    failures: FailureBucket,
    /// Until when another failure of it is no new guess.
    wrong_until: Now,
    /// Until when it counts as good.
    good_until: Now,
}

impl Record for FailureBucket {
    fn over_at(&self) -> Now {
        Now(self.until_us.div_ceil(1_000))
    }
}

impl Record for CredentialHistory {
    fn over_at(&self) -> Now {
        self.wrong_until.max(self.good_until)
    }
}

impl Attempt {
    /// A token shown at an address.
    pub(super) fn token(address: IpAddr, token: &str) -> Self {
        Self::new(address, ("token", token))
    }

    /// A signature shown at an address, by the key of that name.
    pub(super) fn signature(address: IpAddr, name: &str) -> Self {
        Self {
            has_name: true,
            ..Self::new(address, ("signature", name))
        }
    }

    fn new(address: IpAddr, (kind, shown): (&str, &str)) -> Self {
        let place = Identity::address(address);
        Self {
            address: client("tries", "", place.as_str()),
            proof: client(kind, shown, place.as_str()),
            has_name: false,
        }
    }
}

impl Tries {
    /// Nobody has tried anything. Whoever knows the seed can choose whose failures are forgotten first.
    pub fn new(clock: Clock, rate: Rate, seed: u64) -> Self {
        Self {
            clock,
            rate,
            addresses: Mutex::new(Crowd::new(ADDRESSES_MAX, seed)),
            proofs: Mutex::new(Crowd::new(PROOFS_MAX, seed)),
        }
    }

    /// Whether what is shown may be looked at.
    ///
    /// # Errors
    /// 429 when too much that came from there was worth nothing.
    pub(super) fn check(&self, attempt: &Attempt) -> Result<(), Problem> {
        let now = self.clock.now();
        let address = self.addresses.lock().find(&attempt.address).copied();
        let known = self.proofs.lock().find(&attempt.proof).copied();
        let (known, address) = (known.unwrap_or_default(), address.unwrap_or_default());
        let pause_us = known
            .failures
            .pause_us(self.rate, now)
            .max(address.pause_us(self.rate, now));
        if now < known.good_until || pause_us == 0 {
            return Ok(());
        }
        metrics::counter!(HELD_BACK).increment(1);
        let seconds = u32::try_from(pause_us.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        let told = "too many invalid tokens or signatures from your address";
        Err(
            Problem::new(StatusCode::TOO_MANY_REQUESTS, "proofs_held_back", told)
                .hint("wait for the time in Retry-After, then send a valid token")
                .retry_after(seconds),
        )
    }

    /// Takes note of what a proof was worth, or why it was refused.
    pub(super) fn judged(&self, attempt: &Attempt, refusal: Option<&Problem>) {
        let now = self.clock.now();
        let Some(refusal) = refusal else {
            self.proofs.lock().of(&attempt.proof).good_until = now.add_ms(GOOD_MS);
            return;
        };
        // With any other status nobody could tell, or the proof was good and is not for this.
        if refusal.status() != StatusCode::UNAUTHORIZED {
            return;
        }
        let is_new = {
            let mut proofs = self.proofs.lock();
            let known = proofs.of(&attempt.proof);
            let is_new = known.wrong_until <= now;
            known.failures.add(self.rate, now);
            known.wrong_until = now.add_ms(window_us(self.rate) / 1_000);
            if !attempt.has_name {
                known.good_until = now;
            }
            is_new
        };
        if is_new && !GENUINE.contains(&refusal.code()) {
            let mut addresses = self.addresses.lock();
            addresses.of(&attempt.address).add(self.rate, now);
        }
    }
}

impl FailureBucket {
    /// One more failure.
    fn add(&mut self, rate: Rate, now: Now) {
        let now_us = now.0.saturating_mul(1_000);
        let from_us = self.until_us.max(now_us);
        let most_us = now_us.saturating_add(window_us(rate));
        self.until_us = from_us.saturating_add(each_us(rate)).min(most_us);
    }

    /// Microseconds until one more is within the rate; 0 when it is.
    fn pause_us(self, rate: Rate, now: Now) -> u64 {
        let owed_us = self.until_us.saturating_sub(now.0.saturating_mul(1_000));
        owed_us
            .saturating_add(each_us(rate))
            .saturating_sub(window_us(rate))
    }
}

fn window_us(rate: Rate) -> u64 {
    u64::try_from(rate.window.as_micros()).unwrap_or(u64::MAX)
}

/// How long one failure takes to be forgiven.
fn each_us(rate: Rate) -> u64 {
    (window_us(rate) / u64::from(rate.requests.max(1))).max(1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::credential::unauthorized;
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn tries(clock: &Clock) -> Tries {
        Tries::new(clock.clone(), Rate::per_minute(3), 7)
    }

    fn elsewhere(number: u32) -> IpAddr {
        IpAddr::V4(std::net::Ipv4Addr::from_bits(number))
    }

    impl Tries {
        /// Shows a proof that is refused with this code, or is good; whether anybody looked at it.
        fn shown(&self, address: IpAddr, proof: &str, refused: Option<&'static str>) -> bool {
            let attempt = Attempt::token(address, proof);
            let is_seen = self.check(&attempt).is_ok();
            if is_seen {
                let refusal = refused.map(|code| unauthorized(code, "no"));
                self.judged(&attempt, refusal.as_ref());
            }
            is_seen
        }
    }

    #[test]
    fn after_so_many_guesses_only_what_was_good_there_is_looked_at() {
        let clock = Clock::manual();
        let tries = tries(&clock);
        let wrong = Some("token_unknown");
        assert!(tries.shown(HERE, "good", None));
        for guess in ["a", "b", "c"] {
            assert!(tries.shown(HERE, guess, wrong), "{guess}");
        }
        assert!(!tries.shown(HERE, "d", wrong));
        assert!(
            !tries.shown(HERE, "new", None),
            "nobody can tell it from a guess"
        );
        assert!(tries.shown(HERE, "good", None));
        assert!(tries.shown(elsewhere(1), "d", wrong), "another address");
        let refused = tries
            .check(&Attempt::token(HERE, "d"))
            .expect_err("too many");
        assert_eq!(refused.code(), "proofs_held_back");
        clock.advance(Duration::from_secs(60));
        assert!(tries.shown(HERE, "d", wrong));
    }

    #[test]
    fn a_forgotten_program_wears_out_its_own_welcome_only() {
        let clock = Clock::manual();
        let tries = tries(&clock);
        for code in ["token_unknown", "token_expired"] {
            for _ in 0..3 {
                assert!(tries.shown(HERE, code, Some(code)));
            }
            assert!(!tries.shown(HERE, code, Some(code)));
        }
        assert!(tries.shown(HERE, "new", None));
    }

    #[test]
    fn who_forges_under_a_name_drives_out_nobody_who_signs_by_it() {
        let clock = Clock::manual();
        let tries = tries(&clock);
        let is_seen_after_failures = |attempt: Attempt, code: &'static str| {
            tries.judged(&attempt, None);
            for _ in 0..9 {
                tries.judged(&attempt, Some(&unauthorized(code, "no")));
            }
            tries.check(&attempt).is_ok()
        };
        let robot = Attempt::signature(HERE, "robot");
        assert!(is_seen_after_failures(robot, "signature_wrong"));
        let revoked = Attempt::token(HERE, "robot");
        assert!(!is_seen_after_failures(revoked, "token_unknown"));
    }

    #[test]
    fn proofs_that_were_genuine_once_are_no_guesses() {
        let clock = Clock::manual();
        let tries = tries(&clock);
        for old in ["a", "b", "c", "d", "e"] {
            assert!(tries.shown(HERE, old, Some("token_expired")), "{old}");
        }
        let attempt = Attempt::token(HERE, "f");
        let unsure = Problem::unavailable("token_unsure", "no majority");
        for _ in 0..9 {
            tries.judged(&attempt, Some(&unsure));
        }
        assert!(
            tries.check(&attempt).is_ok(),
            "nobody said that it is wrong"
        );
    }

    #[test]
    fn a_crowd_of_strangers_frees_no_guesser() {
        let clock = Clock::manual();
        let tries = tries(&clock);
        for guess in ["a", "b", "c"] {
            clock.advance(Duration::from_millis(1));
            tries.shown(HERE, guess, Some("token_unknown"));
        }
        for stranger in 0..20_000 {
            tries.shown(elsewhere(stranger), "x", Some("token_unknown"));
        }
        assert!(!tries.shown(HERE, "d", Some("token_unknown")));
    }
}
