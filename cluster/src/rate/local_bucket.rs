//! Local token buckets: the tokens that this node has borrowed for each client, and the lender's last refusal.
//!
//! They keep requests to the lender to a minimum.

use ultrakv_cache::Now;

use super::crowd::{ClientTable, Record};
use super::meter::Draw;
use super::{Allowance, ClientKey};

/// How long rate tokens borrowed from another node are valid. The bucket of a client that is idle for longer has refilled at the lender,
/// and the client must not get the rest of a loan in addition.
const LOAN_MS: u64 = 10_000;

/// How long a node relies on the lender's last response for a client that is charged after use.
const BALANCE_VALID_MS: u64 = 1_000;

/// The first request in this final part of a loan's lifetime renews it in the background. It is longer than the lender's timeout,
/// so that a steady client never waits for a lender, even one that has failed.
const RENEW_MS: u64 = 1_500;

/// How long a node counts locally after the lender failed to respond.
const LOCAL_COUNTING_MS: u64 = 1_000;

/// This node's local token bucket for one client.
#[derive(Clone, Copy, Default)]
struct LocalBucket {
    tokens: u32,
    /// The rate tokens that the lender, the node that keeps the client's bucket, had left after its last loan.
    lender_left: u32,
    valid_until: Now,
    /// Whether the next loan of rate tokens has already been requested.
    is_renewed: bool,
    full_at: Now,
    refused_until: Now,
    count_locally_until: Now,
}

impl Record for LocalBucket {
    fn over_at(&self) -> Now {
        self.valid_until
            .max(self.refused_until)
            .max(self.count_locally_until)
    }
}

impl LocalBucket {
    /// Returns the lender's last refusal, while it is still valid.
    fn refusal(&self, now: Now) -> Option<Allowance> {
        (now < self.refused_until).then(|| Allowance {
            is_granted: false,
            left: 0,
            wait_ms: self.refused_until.0.saturating_sub(now.0),
            full_ms: self.full_at.0.saturating_sub(now.0),
        })
    }
}

/// The result of checking a request against the local bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalDecision {
    /// The request's allowance is decided locally, with nothing more to do.
    Settled(Allowance),
    /// The request's allowance is decided locally, and the loan of rate tokens must be renewed in the background. Returned once per loan.
    RenewalDue(Allowance),
    /// The node that keeps the client's bucket recently failed to respond, so the request is counted locally.
    CountLocally,
    /// There is no local result, so the node that keeps the client's bucket must be contacted.
    Unknown,
}

/// The local token buckets of all clients, in a fixed amount of memory.
pub(super) struct LocalBuckets {
    buckets: ClientTable<LocalBucket>,
}

impl LocalBuckets {
    /// Creates buckets for `clients_max` clients.
    pub(super) fn new(clients_max: usize, seed: u64) -> Self {
        Self {
            buckets: ClientTable::new(clients_max, seed),
        }
    }

    /// Takes one token from those borrowed for a client.
    pub(super) fn spend(&mut self, client: &ClientKey, now: Now) -> LocalDecision {
        let bucket = self.buckets.of(client);
        let full_ms = bucket.full_at.0.saturating_sub(now.0);
        if bucket.tokens > 0 && now < bucket.valid_until {
            bucket.tokens -= 1;
            let allowance = Allowance {
                is_granted: true,
                left: bucket.tokens.saturating_add(bucket.lender_left),
                wait_ms: 0,
                full_ms,
            };
            let is_due = !bucket.is_renewed && now.add_ms(RENEW_MS) >= bucket.valid_until;
            bucket.is_renewed |= is_due;
            return if is_due {
                LocalDecision::RenewalDue(allowance)
            } else {
                LocalDecision::Settled(allowance)
            };
        }
        if now < bucket.count_locally_until {
            return LocalDecision::CountLocally;
        }
        bucket
            .refusal(now)
            .map_or(LocalDecision::Unknown, LocalDecision::Settled)
    }

    /// Returns the allowance of a client that is charged after use, from the lender's last response.
    pub(super) fn allowance(&mut self, client: &ClientKey, now: Now) -> LocalDecision {
        let bucket = self.buckets.of(client);
        if now < bucket.count_locally_until {
            return LocalDecision::CountLocally;
        }
        if now < bucket.valid_until {
            return LocalDecision::Settled(Allowance {
                is_granted: true,
                left: bucket.lender_left,
                wait_ms: 0,
                full_ms: bucket.full_at.0.saturating_sub(now.0),
            });
        }
        bucket
            .refusal(now)
            .map_or(LocalDecision::Unknown, LocalDecision::Settled)
    }

    /// Records the lender's response for a client that is charged after use.
    pub(super) fn record_balance(&mut self, client: &ClientKey, draw: &Draw, now: Now) {
        let bucket = self.buckets.of(client);
        bucket.lender_left = draw.left;
        bucket.full_at = now.add_ms(draw.full_ms);
        (bucket.valid_until, bucket.refused_until) = if draw.left > 0 {
            (now.add_ms(BALANCE_VALID_MS), Now(0))
        } else {
            (Now(0), now.add_ms(draw.wait_ms.max(1)))
        };
    }

    /// Adds a loan to a client's bucket; a renewal replaces the rest of the previous loan. An empty loan sets when to request again.
    pub(super) fn put(&mut self, client: &ClientKey, loan: &Draw, now: Now) {
        let bucket = self.buckets.of(client);
        if now >= bucket.valid_until || bucket.is_renewed && loan.taken > 0 {
            bucket.tokens = 0;
        }
        bucket.tokens = bucket.tokens.saturating_add(loan.taken);
        bucket.lender_left = loan.left;
        bucket.full_at = now.add_ms(loan.full_ms);
        if loan.taken == 0 {
            bucket.refused_until = now.add_ms(loan.wait_ms.max(1));
        } else {
            bucket.valid_until = now.add_ms(LOAN_MS);
            bucket.is_renewed = false;
        }
    }

    /// Records that the lender did not respond. The rest of a loan is spent before local counting starts.
    pub(super) fn mark_lender_unreachable(&mut self, client: &ClientKey, now: Now) {
        let bucket = self.buckets.of(client);
        let from = if bucket.tokens > 0 {
            now.max(bucket.valid_until)
        } else {
            now
        };
        bucket.count_locally_until = from.add_ms(LOCAL_COUNTING_MS);
    }
}
