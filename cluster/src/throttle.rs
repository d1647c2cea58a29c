//! The bandwidth throttle of running jobs: one budget per node, shared by block moves and entry copies.
//!
//! A transfer is paid for by waiting after it, so that none is too large to be sent at all.

use parking_lot::Mutex;
use ultrakv_cache::Now;

/// A node's bandwidth budget. Without a limit, no transfer waits.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Budget>);

#[derive(Debug, Default)]
struct Budget {
    bytes_s: Option<u64>,
    /// The bytes that were sent and that the rate limit has not yet paid off, in thousandths of a byte, so that one millisecond pays off
    /// `bytes_s` of them.
    owed: u64,
    at: Now,
}

impl Budget {
    /// Pays off the debt for the time that has passed. Returns the rate and the remaining debt, if there is a limit.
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
    /// Sets the limit in bytes per second; `None` for no limit. The existing debt remains, and is paid at the new rate.
    pub fn limit(&self, bytes_s: Option<u64>) {
        self.0.lock().bytes_s = bytes_s.map(|bytes_s| bytes_s.max(1));
    }

    /// Whether transfers have a rate limit.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.0.lock().bytes_s.is_some()
    }

    /// Returns the milliseconds to wait before the next transfer.
    #[must_use]
    pub fn wait_ms(&self, now: Now) -> u64 {
        let owed = self.0.lock().pay(now);
        owed.map_or(0, |(bytes_s, owed)| owed.div_ceil(bytes_s))
    }

    /// Records that `bytes` were just sent.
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
    fn unlimited_throttle_never_waits() {
        let throttle = Throttle::default();
        throttle.sent(u64::MAX, Now(5));
        assert_eq!(
            (throttle.wait_ms(Now(5)), throttle.is_limited()),
            (0, false)
        );
    }

    #[test]
    fn bytes_per_second_match_the_limit_for_any_transfer_size() {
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
    fn new_limit_applies_at_once_to_the_debt() {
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
