//! The authoritative token buckets, one per client, which refill over time.
//!
//! In any interval, a client gets at most a full bucket plus the refill during that interval. Usage that is charged afterwards
//! can make the balance negative, and then nothing is granted until the debt has been refilled.
//!
//! A bucket is stored as one number: the instant at which it is full again. Taking a token advances that instant by one token's
//! refill time. A token is available as long as the instant is less than a whole window ahead.
//!
//! # Source
//! The generic cell rate algorithm: ITU-T I.371, annex A, in its virtual scheduling form.

use serde::{Deserialize, Serialize};
use ultrakv_cache::Now;
use ultrakv_config::Rate;

use super::crowd::{ClientTable, Record};
use super::{Allowance, ClientKey};

/// The rate tokens taken from a client's bucket, and its state afterwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Draw {
    /// The rate tokens that were taken from the bucket.
    pub(super) taken: u32,
    /// The rate tokens that are left in the bucket.
    pub(super) left: u32,
    /// Milliseconds until a rate token is available; 0 if one is now.
    pub(super) wait_ms: u64,
    /// Milliseconds until the client's rate bucket is full.
    pub(super) full_ms: u64,
}

impl Draw {
    /// Returns the allowance of a client that is charged after use, which is granted while any token is left.
    pub(super) fn allowance(self) -> Allowance {
        Allowance {
            is_granted: self.left > 0,
            ..self.into()
        }
    }
}

/// A token bucket, stored as the time at which it is full again.
#[derive(Clone, Copy, Default)]
struct Bucket {
    full_at_ns: u64,
}

impl Record for Bucket {
    fn over_at(&self) -> Now {
        Now(self.full_at_ns.div_ceil(1_000_000))
    }
}

/// The rate-limit token buckets of all clients, in a fixed amount of memory.
pub(super) struct Meter {
    buckets: ClientTable<Bucket>,
}

impl Meter {
    /// Creates buckets for `clients_max` clients.
    pub(super) fn new(clients_max: usize, seed: u64) -> Self {
        Self {
            buckets: ClientTable::new(clients_max, seed),
        }
    }

    /// Takes as many tokens as `wants` returns for the number available, up to that number.
    pub(super) fn draw(
        &mut self,
        client: &ClientKey,
        rate: Rate,
        now: Now,
        wants: impl FnOnce(u32) -> u32,
    ) -> Draw {
        let (window_ns, each_ns) = refill_times(rate);
        let now_ns = now.0.saturating_mul(1_000_000);
        let bucket = self.buckets.of(client);
        // Neither a debt nor a rate that was changed leaves a client waiting longer than the window.
        let missing_ns_max = window_ns.saturating_add(window_ns.saturating_sub(each_ns));
        let missing_ns = bucket.full_at_ns.saturating_sub(now_ns).min(missing_ns_max);
        let available = whole(window_ns.saturating_sub(missing_ns) / each_ns).min(rate.requests);
        let taken = wants(available).min(available);
        let missing_ns = missing_ns + u64::from(taken) * each_ns;
        bucket.full_at_ns = now_ns.saturating_add(missing_ns);
        let left = available - taken;
        let wait_ns = missing_ns.saturating_add(each_ns).saturating_sub(window_ns);
        Draw {
            taken,
            left,
            wait_ms: if left == 0 {
                wait_ns.div_ceil(1_000_000).max(1)
            } else {
                0
            },
            full_ms: missing_ns.div_ceil(1_000_000),
        }
    }

    /// Charges past usage, even if it exceeds the available tokens.
    pub(super) fn charge(&mut self, client: &ClientKey, rate: Rate, now: Now, used: u32) -> Draw {
        let (window_ns, each_ns) = refill_times(rate);
        let now_ns = now.0.saturating_mul(1_000_000);
        let bucket = self.buckets.of(client);
        let owed_ns = u64::from(used).saturating_mul(each_ns);
        let missing_ns = bucket.full_at_ns.saturating_sub(now_ns);
        let missing_ns = missing_ns.saturating_add(owed_ns);
        bucket.full_at_ns = now_ns.saturating_add(missing_ns);
        let left = whole(window_ns.saturating_sub(missing_ns) / each_ns).min(rate.requests);
        let wait_ns = missing_ns.saturating_add(each_ns).saturating_sub(window_ns);
        Draw {
            taken: used,
            left,
            wait_ms: if left == 0 {
                wait_ns.div_ceil(1_000_000).max(1)
            } else {
                0
            },
            full_ms: missing_ns.div_ceil(1_000_000),
        }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.buckets.bytes()
    }
}

/// Returns the refill time of a whole bucket and of one token, in nanoseconds.
fn refill_times(rate: Rate) -> (u64, u64) {
    let window_ns = u64::try_from(rate.window.as_nanos()).unwrap_or(u64::MAX);
    let each_ns = (window_ns / u64::from(rate.requests.max(1))).max(1);
    (window_ns, each_ns)
}

fn whole(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
