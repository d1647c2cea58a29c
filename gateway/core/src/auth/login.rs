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

/// The route, which needs no token.
pub const PATH: &str = "/api/v1/auth/login";

/// Passwords that are tried at the same time.
const TRIED_MAX: usize = 2;
/// Requests that wait for their turn: at tens of milliseconds each, the last one waits a second.
const WAITING_MAX: usize = 32;
/// Wrong passwords from one place before it has to pause.
const WRONG_MAX: u32 = 10;
/// For how long, and for how long wrong ones are remembered.
const PAUSE: Duration = Duration::from_secs(300);
/// Places that are remembered.
const PLACES_MAX: usize = 4_096;
/// The longest name or password that is read.
const TEXT_BYTES_MAX: usize = 1_024;

/// Where people sign in.
#[derive(Debug, Clone)]
pub struct Desk {
    clock: Clock,
    turns: Arc<Semaphore>,
    places: Arc<Semaphore>,
    wrong: Arc<Mutex<BTreeMap<Identity, FailedLogins>>>,
}

/// Failed logins from one address.
#[derive(Debug, Clone, Copy)]
struct FailedLogins {
    count: u32,
    until: Deadline,
}

impl Desk {
    /// No sign-in was attempted yet.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            turns: Arc::new(Semaphore::new(TRIED_MAX)),
            places: Arc::new(Semaphore::new(TRIED_MAX + WAITING_MAX)),
            wrong: Arc::default(),
        }
    }

    /// A token for whoever knows the password.
    ///
    /// # Errors
    /// 401 for a wrong name or password; 429 when too many were tried, from here or at all; 404 where nobody signs in.
    pub async fn sign_in(
        &self,
        access: &Access,
        from: &Identity,
        name: String,
        password: String,
    ) -> Result<String, Problem> {
        let users = access.proofs().and_then(|proofs| proofs.users.as_ref());
        let (Some(users), Some(key)) = (users, access.key(session::KEY)) else {
            return Err(
                Problem::not_found("login_off", "password login is not enabled")
                    .hint("set auth.user_file; `ultrakv token user` generates its lines"),
            );
        };
        if name.len() > TEXT_BYTES_MAX || password.len() > TEXT_BYTES_MAX {
            let told = format!("names and passwords are limited to {TEXT_BYTES_MAX} bytes");
            return Err(
                Problem::bad_request("login_too_long", told).hint("use a shorter name or password")
            );
        }
        self.check_pause(from)?;
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            return Err(Problem::busy("too many logins are in progress"));
        };
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        let users = users.now();
        let tried = tokio::task::spawn_blocking(move || {
            let user = Users::sign_in(&users, &name, &password).cloned();
            // Held until here even when the request was dropped: it is the work that is bounded.
            drop((turn, place));
            user
        });
        let Some(user) = tried.await.map_err(|_| Problem::internal("login_failed"))? else {
            self.count_wrong(from);
            return Err(
                unauthorized("login_wrong", "the name or the password is wrong")
                    .hint("check both; after 10 failures, an address must wait 5 minutes"),
            );
        };
        session::sign(&key, &user, self.clock.unix().seconds())
    }

    fn check_pause(&self, from: &Identity) -> Result<(), Problem> {
        let wrong = self.wrong.lock().get(from).copied();
        let left = wrong
            .filter(|wrong| wrong.count >= WRONG_MAX)
            .map(|wrong| self.clock.remaining(wrong.until))
            .filter(|left| !left.is_zero());
        let Some(left) = left else {
            return Ok(());
        };
        let seconds = u32::try_from(left.as_secs()).unwrap_or(u32::MAX);
        let told = "too many failed logins from your address";
        Err(
            Problem::new(StatusCode::TOO_MANY_REQUESTS, "login_paused", told)
                .hint("wait for the time in Retry-After")
                .retry_after(seconds.saturating_add(1)),
        )
    }

    fn count_wrong(&self, from: &Identity) {
        let mut wrong = self.wrong.lock();
        if wrong.len() >= PLACES_MAX && !wrong.contains_key(from) {
            wrong.retain(|_, wrong| !self.clock.remaining(wrong.until).is_zero());
            // A flood from thousands of places is held back by turns; the place that pauses longest already makes room.
            if wrong.len() >= PLACES_MAX {
                let oldest = wrong.iter().min_by_key(|(_, wrong)| wrong.until.at);
                if let Some(oldest) = oldest.map(|(place, _)| place.clone()) {
                    wrong.remove(&oldest);
                }
            }
        }
        let until = self.clock.deadline(PAUSE);
        let known = wrong.get(from).copied();
        let known = known.filter(|known| !self.clock.remaining(known.until).is_zero());
        let count = known.map_or(0, |known| known.count).saturating_add(1);
        wrong.insert(from.clone(), FailedLogins { count, until });
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    fn place(number: u32) -> Identity {
        Identity::address(IpAddr::V4(Ipv4Addr::from_bits(number)))
    }

    #[test]
    fn a_place_with_many_wrong_passwords_pauses_and_no_other_does() {
        let clock = Clock::manual();
        let desk = Desk::new(clock.clone());
        for _ in 0..WRONG_MAX {
            assert!(desk.check_pause(&place(1)).is_ok());
            desk.count_wrong(&place(1));
        }
        let paused = desk.check_pause(&place(1)).expect_err("too many");
        assert_eq!(paused.code(), "login_paused");
        assert!(desk.check_pause(&place(2)).is_ok());
        clock.advance(PAUSE);
        assert!(desk.check_pause(&place(1)).is_ok());
        desk.count_wrong(&place(1));
        assert!(desk.check_pause(&place(1)).is_ok(), "it counts anew");
    }

    #[test]
    fn places_beyond_the_bound_push_the_oldest_out() {
        let clock = Clock::manual();
        let desk = Desk::new(clock.clone());
        for number in 0..u32::try_from(PLACES_MAX).expect("small") + 100 {
            clock.advance(Duration::from_millis(1));
            desk.count_wrong(&place(number));
        }
        let wrong = desk.wrong.lock();
        assert_eq!(wrong.len(), PLACES_MAX);
        assert!(!wrong.contains_key(&place(0)) && wrong.contains_key(&place(200)));
    }
}
