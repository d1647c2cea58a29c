//! Password login, with limits on concurrent attempts and on failures per address.
//!
//! Checking a password deliberately takes tens of milliseconds of CPU time, so unlimited attempts could overload a node.
//! Passwords are never logged, and responses do not reveal whether a user exists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use ultrakv_actors::clock::{Clock, Deadline};

use super::credential::unauthorized;
use super::users::Users;
use super::{Access, Identity, session};
use crate::problem::Problem;

/// The path of the login route, which needs no token.
pub const PATH: &str = "/api/v1/auth/login";

/// The limit on concurrent password checks.
const TRIED_MAX: usize = 2;
/// The limit on requests waiting for a password check. At tens of milliseconds each, the last one waits about a second.
const WAITING_MAX: usize = 32;
/// The number of failed logins after which an address is blocked.
const FAILURES_MAX: u32 = 10;
/// How long an address is blocked, and how long failures are remembered.
const PAUSE: Duration = Duration::from_secs(300);
/// The limit on addresses whose failed logins are remembered.
const ADDRESSES_MAX: usize = 4_096;
/// The longest name or password that is read.
const TEXT_BYTES_MAX: usize = 1_024;

/// The login handler, with its concurrency limits and its failure counts.
#[derive(Debug, Clone)]
pub struct LoginHandler {
    clock: Clock,
    check_permits: Arc<Semaphore>,
    queue_permits: Arc<Semaphore>,
    failures: Arc<Mutex<BTreeMap<Identity, FailedLogins>>>,
}

/// Failed logins from one address.
#[derive(Debug, Clone, Copy)]
struct FailedLogins {
    count: u32,
    until: Deadline,
}

impl LoginHandler {
    /// Creates a login handler with no recorded failures.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            check_permits: Arc::new(Semaphore::new(TRIED_MAX)),
            queue_permits: Arc::new(Semaphore::new(TRIED_MAX + WAITING_MAX)),
            failures: Arc::default(),
        }
    }

    /// Verifies a password and returns a session token.
    ///
    /// # Errors
    /// 401 for a wrong name or password; 429 after too many attempts, from this address or in total; 404 if login is not
    /// enabled.
    pub async fn sign_in(
        &self,
        access: &Access,
        from: &Identity,
        name: String,
        password: String,
    ) -> Result<String, Problem> {
        let users = access.sources().and_then(|sources| sources.users.as_ref());
        let (Some(users), Some(key)) = (users, access.key(session::KEY)) else {
            return Err(Problem::not_found(
                "login_off",
                "password login is not enabled",
            ));
        };
        if name.len() > TEXT_BYTES_MAX || password.len() > TEXT_BYTES_MAX {
            let detail = format!("names and passwords are limited to {TEXT_BYTES_MAX} bytes");
            return Err(Problem::bad_request("login_too_long", detail));
        }
        self.check_pause(from)?;
        let Ok(queue_permit) = Arc::clone(&self.queue_permits).try_acquire_owned() else {
            return Err(Problem::busy("too many logins are in progress"));
        };
        let check_permit = Arc::clone(&self.check_permits).acquire_owned().await;
        let users = users.now();
        let tried = tokio::task::spawn_blocking(move || {
            let user = Users::sign_in(&users, &name, &password).cloned();
            // Hold the permits until here even if the request was dropped, since they limit the hashing work.
            drop((check_permit, queue_permit));
            user
        });
        let Some(user) = tried.await.map_err(|_| Problem::internal("login_failed"))? else {
            self.record_failure(from);
            return Err(unauthorized(
                "login_wrong",
                "the name or the password is wrong",
            ));
        };
        session::sign(&key, &user, self.clock.unix().seconds())
    }

    fn check_pause(&self, from: &Identity) -> Result<(), Problem> {
        let failures = self.failures.lock().get(from).copied();
        let left = failures
            .filter(|failures| failures.count >= FAILURES_MAX)
            .map(|failures| self.clock.remaining(failures.until))
            .filter(|left| !left.is_zero());
        let Some(left) = left else {
            return Ok(());
        };
        let seconds = u32::try_from(left.as_secs()).unwrap_or(u32::MAX);
        let detail = "too many failed logins from your address";
        Err(
            Problem::new(StatusCode::TOO_MANY_REQUESTS, "login_paused", detail)
                .retry_after(seconds.saturating_add(1)),
        )
    }

    fn record_failure(&self, from: &Identity) {
        let mut failures = self.failures.lock();
        if failures.len() >= ADDRESSES_MAX && !failures.contains_key(from) {
            failures.retain(|_, failures| !self.clock.remaining(failures.until).is_zero());
            // The concurrency limit slows a flood from thousands of addresses. Evict the address whose block ends first.
            if failures.len() >= ADDRESSES_MAX {
                let oldest = failures
                    .iter()
                    .min_by_key(|(_, failures)| failures.until.at);
                if let Some(oldest) = oldest.map(|(address, _)| address.clone()) {
                    failures.remove(&oldest);
                }
            }
        }
        let until = self.clock.deadline(PAUSE);
        let known = failures.get(from).copied();
        let known = known.filter(|known| !self.clock.remaining(known.until).is_zero());
        let count = known.map_or(0, |known| known.count).saturating_add(1);
        failures.insert(from.clone(), FailedLogins { count, until });
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    fn address(number: u32) -> Identity {
        Identity::address(IpAddr::V4(Ipv4Addr::from_bits(number)))
    }

    #[test]
    fn only_the_address_with_many_wrong_passwords_is_blocked() {
        let clock = Clock::manual();
        let handler = LoginHandler::new(clock.clone());
        for _ in 0..FAILURES_MAX {
            assert!(handler.check_pause(&address(1)).is_ok());
            handler.record_failure(&address(1));
        }
        let paused = handler.check_pause(&address(1)).expect_err("too many");
        assert_eq!(paused.code(), "login_paused");
        assert!(handler.check_pause(&address(2)).is_ok());
        clock.advance(PAUSE);
        assert!(handler.check_pause(&address(1)).is_ok());
        handler.record_failure(&address(1));
        assert!(handler.check_pause(&address(1)).is_ok(), "it counts anew");
    }

    #[test]
    fn addresses_beyond_the_limit_evict_the_oldest() {
        let clock = Clock::manual();
        let handler = LoginHandler::new(clock.clone());
        for number in 0..u32::try_from(ADDRESSES_MAX).expect("small") + 100 {
            clock.advance(Duration::from_millis(1));
            handler.record_failure(&address(number));
        }
        let failures = handler.failures.lock();
        assert_eq!(failures.len(), ADDRESSES_MAX);
        assert!(!failures.contains_key(&address(0)) && failures.contains_key(&address(200)));
    }
}
