//! What the outcomes of requests say about a model server, and how many retries the fleet can afford. Pure: times are arguments, in
//! milliseconds.

use ultrakv_actors::clock::Now;
use ultrakv_gateway_core::outbound::{Breaker, BreakerRules, Circuit};

/// A server is ejected sooner than an outbound target, and also for frequent failures, since others can serve its requests.
const EJECTION: BreakerRules = BreakerRules {
    failures_max: 3,
    latest_weight: 0.1,
};
/// The longest time that a full server is avoided, whatever its `Retry-After` says.
const BUSY_MS_MAX: u64 = 5_000;

/// Requests go to the servers of the best status that there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Healthy,
    /// The server says that it is full, or has produced nothing for long.
    Doubtful,
    /// The server fails requests that others serve.
    Ejected,
}

#[derive(Debug)]
pub(super) struct Health {
    /// This node's requests in progress on the server.
    pub(super) calls: usize,
    breaker: Breaker,
    busy_until_ms: u64,
    /// When the server last produced output, or got work after being idle.
    output_ms: u64,
    /// The silence up to the last request's end, if that got no response. Clients may give up long before a server counts as hung.
    earlier_silence_ms: u64,
    /// Whether a probe is in progress.
    pub(super) is_probed: bool,
    /// The server may have lost the requests that it got before this time.
    pub(super) lost_before_ms: u64,
    /// When a request last succeeded.
    pub(super) succeeded_ms: u64,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            calls: 0,
            breaker: Breaker::new(EJECTION),
            busy_until_ms: 0,
            output_ms: 0,
            earlier_silence_ms: 0,
            is_probed: false,
            lost_before_ms: 0,
            succeeded_ms: 0,
        }
    }
}

impl Health {
    pub(super) const fn begin(&mut self, now_ms: u64) {
        if self.calls == 0 {
            self.output_ms = now_ms.saturating_sub(self.earlier_silence_ms);
        }
        self.calls += 1;
    }

    pub(super) const fn end(&mut self, has_response: bool, now_ms: u64) {
        self.earlier_silence_ms = if has_response {
            0
        } else {
            self.silence_ms(now_ms)
        };
        self.calls -= 1;
    }

    pub(super) const fn produced(&mut self, now_ms: u64) {
        self.output_ms = now_ms;
    }

    /// How long the server has had work without producing output.
    pub(super) const fn silence_ms(&self, now_ms: u64) -> u64 {
        match self.calls {
            0 => 0,
            _ => now_ms.saturating_sub(self.output_ms),
        }
    }

    pub(super) fn succeeded(&mut self, now_ms: u64) {
        self.breaker.succeeded();
        self.output_ms = now_ms;
        self.succeeded_ms = now_ms;
    }

    /// Records a failure, and returns whether it ejects the server.
    pub(super) fn failed(&mut self, now_ms: u64) -> bool {
        self.breaker.failed(Now(now_ms))
    }

    /// Records that the server refused a request for lack of capacity.
    pub(super) fn mark_full_for(&mut self, ms: u64, now_ms: u64) {
        self.busy_until_ms = now_ms + ms.min(BUSY_MS_MAX);
    }

    pub(super) const fn is_ejected(&self) -> bool {
        !matches!(self.breaker.circuit(), Circuit::Closed)
    }

    /// Returns whether the server is due a trial request, which the caller must then send.
    pub(super) fn take_trial(&mut self, now_ms: u64) -> bool {
        self.is_ejected() && self.breaker.admit(Now(now_ms)).is_ok()
    }

    /// Returns whether the server has been silent for `ms` and has no probe in progress. The caller must then start one.
    pub(super) const fn take_probe(&mut self, ms: u64, now_ms: u64) -> bool {
        let is_due = self.silence_ms(now_ms) >= ms && !self.is_probed;
        self.is_probed |= is_due;
        is_due
    }

    /// A silence of `silence_ms_max` is a reason for doubt.
    pub(super) const fn status(&self, silence_ms_max: u64, now_ms: u64) -> Status {
        if self.is_ejected() {
            Status::Ejected
        } else if now_ms < self.busy_until_ms || self.silence_ms(now_ms) >= silence_ms_max {
            Status::Doubtful
        } else {
            Status::Healthy
        }
    }
}

/// Limits the retries that fail to a tenth of all requests, plus a few a second. Those that succeed are free, so that all requests
/// of a lost server can move at once.
#[derive(Debug, Default)]
pub(super) struct RetryBudget {
    /// The failed retries that are not made up for yet, in thousandths.
    debt: u64,
    at_ms: u64,
}

impl RetryBudget {
    const DEBT_MAX: u64 = 20_000;

    pub(super) const fn count_request(&mut self) {
        self.debt = self.debt.saturating_sub(100);
    }

    pub(super) fn count_failed_retry(&mut self) {
        self.debt = (self.debt + 1_000).min(2 * Self::DEBT_MAX);
    }

    pub(super) const fn allows(&mut self, now_ms: u64) -> bool {
        let elapsed_ms = now_ms.saturating_sub(std::mem::replace(&mut self.at_ms, now_ms));
        self.debt = self.debt.saturating_sub(2 * elapsed_ms);
        self.debt < Self::DEBT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ejected_server_gets_trials_and_one_success_readmits_it() {
        let mut health = Health::default();
        assert!(!health.take_trial(0));
        assert_eq!([0; 3].map(|now| health.failed(now)), [false, false, true]);
        assert_eq!(
            [999, 1_000, 1_001].map(|now| health.take_trial(now)),
            [false, true, false]
        );
        assert_eq!(health.status(1, 0), Status::Ejected);
        health.succeeded(0);
        assert_eq!(health.status(1, 0), Status::Healthy);
    }

    #[test]
    fn only_a_server_with_work_is_silent_and_it_gets_one_probe_at_a_time() {
        let mut health = Health::default();
        assert_eq!(health.status(20, 100), Status::Healthy);
        health.begin(100);
        let probes = [105, 110, 115, 120].map(|now| health.take_probe(10, now));
        assert_eq!(probes, [false, true, false, false]);
        assert_eq!(health.status(20, 120), Status::Doubtful);
        health.produced(120);
        assert_eq!(health.status(20, 120), Status::Healthy);
    }

    #[test]
    fn the_silence_of_requests_that_their_clients_give_up_adds_up() {
        for (has_response, silence_ms) in [(false, 10), (true, 0)] {
            let mut health = Health::default();
            for now in [100, 200] {
                health.begin(now);
                health.end(has_response, now + 5);
            }
            health.begin(300);
            assert_eq!(health.silence_ms(300), silence_ms);
        }
    }

    #[test]
    fn retries_that_always_fail_stay_near_a_tenth_of_the_requests() {
        let (mut budget, mut retries) = (RetryBudget::default(), 0);
        for _ in 0..1_000 {
            budget.count_request();
            while budget.allows(0) {
                budget.count_failed_retry();
                retries += 1;
            }
        }
        assert_eq!(retries, 120);
        assert!(budget.allows(1_000));
    }
}
