//! The bandwidth throttle of running jobs: one budget per node, shared by block moves and entry copies.
//!
//! A transfer is paid for by waiting after it, so that none is too large to be sent at all.

use parking_lot::Mutex;
use ultrakv_cache::Now;

/// The budget; without a limit nobody ever waits.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Budget>);

#[derive(Debug, Default)]
struct Budget {
    bytes_s: Option<u64>,
    /// What is not paid for yet, in thousandths of bytes: a millisecond pays for as many of them as a second does for bytes.
    owed: u64,
    at: Now,
}

impl Budget {
    /// Takes in the time that passed. Gives the rate and what is owed, when there is a limit.
    fn pay(&mut self, now: Now) -> Option<(u64, u64)> {
        let passed_ms = now.since_ms(self.at);
        self.at = self.at.max(now);
        let Some(bytes_s) = self.bytes_s else {
            self.owed = 0;
            return None;
        };
        self.owed = self.owed.saturating_sub(bytes_s.saturating_mul(passed_ms));
        Some((bytes_s, self.owed))
    }
}

impl Throttle {
    /// Sets the most bytes a second; none for no limit. What is owed stays, and is paid at the new rate.
    pub fn limit(&self, bytes_s: Option<u64>) {
        self.0.lock().bytes_s = bytes_s.map(|bytes_s| bytes_s.max(1));
    }

    /// Whether there is a limit.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.0.lock().bytes_s.is_some()
    }

    /// How long nothing may be sent from now on, in milliseconds.
    #[must_use]
    pub fn wait_ms(&self, now: Now) -> u64 {
        let owed = self.0.lock().pay(now);
        owed.map_or(0, |(bytes_s, owed)| owed.div_ceil(bytes_s))
    }

    /// So much was sent now.
    pub fn sent(&self, bytes: u64, now: Now) {
        let mut budget = self.0.lock();
        if budget.pay(now).is_some() {
            budget.owed = budget.owed.saturating_add(bytes.saturating_mul(1_000));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_limit_nobody_waits() {
        let throttle = Throttle::default();
        throttle.sent(u64::MAX, Now(5));
        assert_eq!(
            (throttle.wait_ms(Now(5)), throttle.is_limited()),
            (0, false)
        );
    }

    #[test]
    fn what_is_sent_in_a_second_is_what_is_allowed_whatever_the_pieces() {
        for (bytes_s, piece) in [(1_000, 1), (1_000, 333), (64 << 20, 4 << 20), (7, 100)] {
            let throttle = Throttle::default();
            throttle.limit(Some(bytes_s));
            let mut sent = 0;
            const SECONDS: u64 = 100;
            for ms in 0..SECONDS * 1_000 {
                while throttle.wait_ms(Now(ms)) == 0 {
                    throttle.sent(piece, Now(ms));
                    sent += piece;
                }
            }
            let most = bytes_s * SECONDS + piece + bytes_s / 1_000;
            assert!(
                sent <= most && sent + piece >= most * 9 / 10,
                "{sent} of {most}"
            );
        }
    }

    #[test]
    fn another_limit_counts_at_once_for_what_is_owed() {
        let throttle = Throttle::default();
        throttle.limit(Some(1));
        throttle.sent(1_000_000, Now(0));
        assert_eq!(throttle.wait_ms(Now(0)), 1_000_000_000);
        throttle.limit(Some(1_000_000));
        assert_eq!(throttle.wait_ms(Now(0)), 1_000);
        throttle.limit(None);
        assert_eq!(throttle.wait_ms(Now(1)), 0);
        throttle.limit(Some(1));
        assert_eq!(throttle.wait_ms(Now(1)), 0, "what was owed is forgotten");
    }
}
