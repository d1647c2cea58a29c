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
use ultrakv_base::to_micros;
use ultrakv_cluster::ClientKey;
use ultrakv_cluster::crowd::{ClientTable, Record};
use ultrakv_config::Rate;

use super::Identity;
use crate::limits::rate::client;
use crate::problem::Problem;

/// The limit on addresses whose failed authentications are remembered, which bounds their memory at 1.5 MiB.
const ADDRESSES_MAX: usize = 1 << 16;
/// The limit on remembered pairs of credential and address (2.5 MiB).
const CREDENTIALS_MAX: usize = 1 << 16;
/// How long a successful credential is remembered: longer than an active client pauses.
const GOOD_MS: u64 = 3_600_000;

/// Error codes of credentials that are or once were genuine, and so do not count as guesses.
const GENUINE: [&str; 4] = [
    "token_expired",
    "session_ended",
    "signature_late",
    "signature_replayed",
];

/// Counter: requests from blocked addresses that were refused without verification.
const BLOCKED: &str = "ultrakv_proofs_held_back_total";

/// The limiter of failed authentication attempts, with recent results by address and credential.
pub struct AttemptLimiter {
    clock: Clock,
    rate: Rate,
    addresses: Mutex<ClientTable<FailureBucket>>,
    credentials: Mutex<ClientTable<CredentialHistory>>,
}

/// The keys under which an authentication attempt is counted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    address: ClientKey,
    credential: ClientKey,
    /// Whether the credential is identified by a public name. A failure under that name is then no evidence against its owner.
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
    /// Until when another failure of this credential does not count as a new guess.
    wrong_until: Now,
    /// Until when the credential counts as recently successful.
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
    /// Identifies an authentication attempt with a token from an address.
    pub(super) fn token(address: IpAddr, token: &str) -> Self {
        Self::new(address, "token", token)
    }

    /// Identifies an authentication attempt with a signature of the named key from an address.
    pub(super) fn signature(address: IpAddr, name: &str) -> Self {
        Self {
            has_name: true,
            ..Self::new(address, "signature", name)
        }
    }

    fn new(address: IpAddr, kind: &str, presented: &str) -> Self {
        let origin = Identity::address(address);
        Self {
            address: client("tries", "", origin.as_str()),
            credential: client(kind, presented, origin.as_str()),
            has_name: false,
        }
    }
}

impl AttemptLimiter {
    /// Creates an empty limiter. The seed must be secret, or an attacker could choose whose failures are forgotten first.
    pub fn new(clock: Clock, rate: Rate, seed: u64) -> Self {
        Self {
            clock,
            rate,
            addresses: Mutex::new(ClientTable::new(ADDRESSES_MAX, seed)),
            credentials: Mutex::new(ClientTable::new(CREDENTIALS_MAX, seed)),
        }
    }

    /// Checks whether the attempt's credential may be verified.
    ///
    /// # Errors
    /// 429 after too many failures from the address.
    pub(super) fn check(&self, attempt: &Attempt) -> Result<(), Problem> {
        let now = self.clock.now();
        let address = self.addresses.lock().find(&attempt.address).copied();
        let known = self.credentials.lock().find(&attempt.credential).copied();
        let known = known.unwrap_or_default();
        let address = address.unwrap_or_default();
        let pause_us = known
            .failures
            .pause_us(self.rate, now)
            .max(address.pause_us(self.rate, now));
        if now < known.good_until || pause_us == 0 {
            return Ok(());
        }
        metrics::counter!(BLOCKED).increment(1);
        let seconds = u32::try_from(pause_us.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        let detail = "too many invalid tokens or signatures from your address";
        Err(
            Problem::new(StatusCode::TOO_MANY_REQUESTS, "proofs_held_back", detail)
                .retry_after(seconds),
        )
    }

    /// Records the result of verifying a credential.
    pub(super) fn record(&self, attempt: &Attempt, refusal: Option<&Problem>) {
        let now = self.clock.now();
        let Some(refusal) = refusal else {
            self.credentials.lock().of(&attempt.credential).good_until = now.add_ms(GOOD_MS);
            return;
        };
        // Any other status means that validity could not be determined, or that a valid credential lacked a scope.
        if refusal.status() != StatusCode::UNAUTHORIZED {
            return;
        }
        let is_new = {
            let mut credentials = self.credentials.lock();
            let known = credentials.of(&attempt.credential);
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
    /// Adds one failed authentication to the leaky bucket.
    fn add(&mut self, rate: Rate, now: Now) {
        let now_us = now.0.saturating_mul(1_000);
        let from_us = self.until_us.max(now_us);
        let most_us = now_us.saturating_add(window_us(rate));
        self.until_us = from_us.saturating_add(each_us(rate)).min(most_us);
    }

    /// Microseconds until another authentication attempt is within the rate limit; 0 if it already is.
    fn pause_us(self, rate: Rate, now: Now) -> u64 {
        let owed_us = self.until_us.saturating_sub(now.0.saturating_mul(1_000));
        owed_us
            .saturating_add(each_us(rate))
            .saturating_sub(window_us(rate))
    }
}

fn window_us(rate: Rate) -> u64 {
    to_micros(rate.window)
}

/// The time in which one failure drains from the bucket.
fn each_us(rate: Rate) -> u64 {
    (window_us(rate) / u64::from(rate.requests.max(1))).max(1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::credential::unauthorized;
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn limiter(clock: &Clock) -> AttemptLimiter {
        AttemptLimiter::new(clock.clone(), Rate::per_minute(3), 7)
    }

    fn elsewhere(number: u32) -> IpAddr {
        IpAddr::V4(std::net::Ipv4Addr::from_bits(number))
    }

    impl AttemptLimiter {
        /// Simulates an attempt that succeeds or fails with this code. Returns whether it was verified rather than blocked.
        fn attempt(
            &self,
            address: IpAddr,
            credential: &str,
            refused: Option<&'static str>,
        ) -> bool {
            let attempt = Attempt::token(address, credential);
            let is_seen = self.check(&attempt).is_ok();
            if is_seen {
                let refusal = refused.map(|code| unauthorized(code, "no"));
                self.record(&attempt, refusal.as_ref());
            }
            is_seen
        }
    }

    #[test]
    fn blocked_address_can_use_only_its_recently_valid_credentials() {
        let clock = Clock::manual();
        let limiter = limiter(&clock);
        let wrong = Some("token_unknown");
        assert!(limiter.attempt(HERE, "good", None));
        for guess in ["a", "b", "c"] {
            assert!(limiter.attempt(HERE, guess, wrong), "{guess}");
        }
        assert!(!limiter.attempt(HERE, "d", wrong));
        assert!(
            !limiter.attempt(HERE, "new", None),
            "nobody can tell it from a guess"
        );
        assert!(limiter.attempt(HERE, "good", None));
        assert!(limiter.attempt(elsewhere(1), "d", wrong), "another address");
        let refused = limiter
            .check(&Attempt::token(HERE, "d"))
            .expect_err("too many");
        assert_eq!(refused.code(), "proofs_held_back");
        clock.advance(Duration::from_secs(60));
        assert!(limiter.attempt(HERE, "d", wrong));
    }

    #[test]
    fn repeated_invalid_token_blocks_only_itself() {
        let clock = Clock::manual();
        let limiter = limiter(&clock);
        for code in ["token_unknown", "token_expired"] {
            for _ in 0..3 {
                assert!(limiter.attempt(HERE, code, Some(code)));
            }
            assert!(!limiter.attempt(HERE, code, Some(code)));
        }
        assert!(limiter.attempt(HERE, "new", None));
    }

    #[test]
    fn forged_signatures_do_not_lock_out_the_real_signer() {
        let clock = Clock::manual();
        let limiter = limiter(&clock);
        let is_seen_after_failures = |attempt: Attempt, code: &'static str| {
            limiter.record(&attempt, None);
            for _ in 0..9 {
                limiter.record(&attempt, Some(&unauthorized(code, "no")));
            }
            limiter.check(&attempt).is_ok()
        };
        let robot = Attempt::signature(HERE, "robot");
        assert!(is_seen_after_failures(robot, "signature_wrong"));
        let revoked = Attempt::token(HERE, "robot");
        assert!(!is_seen_after_failures(revoked, "token_unknown"));
    }

    #[test]
    fn formerly_valid_credentials_are_not_guesses() {
        let clock = Clock::manual();
        let limiter = limiter(&clock);
        for old in ["a", "b", "c", "d", "e"] {
            assert!(limiter.attempt(HERE, old, Some("token_expired")), "{old}");
        }
        let attempt = Attempt::token(HERE, "f");
        let unsure = Problem::unavailable("token_unsure", "no majority");
        for _ in 0..9 {
            limiter.record(&attempt, Some(&unsure));
        }
        assert!(
            limiter.check(&attempt).is_ok(),
            "nobody said that it is wrong"
        );
    }

    #[test]
    fn flood_of_other_addresses_does_not_unblock_a_guesser() {
        let clock = Clock::manual();
        let limiter = limiter(&clock);
        for guess in ["a", "b", "c"] {
            clock.advance(Duration::from_millis(1));
            limiter.attempt(HERE, guess, Some("token_unknown"));
        }
        for number in 0..20_000 {
            limiter.attempt(elsewhere(number), "x", Some("token_unknown"));
        }
        assert!(!limiter.attempt(HERE, "d", Some("token_unknown")));
    }
}
