//! Request statistics of one service.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The largest latency that is recorded, in microseconds.
const LATENCY_US_MAX: u64 = 120_000_000;

/// The request statistics of one service.
pub(crate) struct RequestStats {
    latencies: Histogram<u64>,
    /// The number of responses that reported whether they were cache hits.
    lookups: u64,
    hits: u64,
    /// Requests that the service's limits refused.
    pub(crate) limited: u64,
    /// The latencies of requests that an overloaded node rejected.
    refusals: Histogram<u64>,
    /// The number of retries.
    pub(crate) retried: u64,
    failed: BTreeMap<String, u64>,
}

impl RequestStats {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            latencies: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
            lookups: 0,
            hits: 0,
            limited: 0,
            refusals: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
            retried: 0,
            failed: BTreeMap::new(),
        })
    }

    /// Records a successful response; `took` is measured from the first attempt.
    pub(crate) fn record_response(&mut self, took: Duration) {
        self.latencies.saturating_record(micros(took));
    }

    /// Records a request that an overloaded node rejected after `took`.
    pub(crate) fn record_overloaded(&mut self, took: Duration) {
        self.refusals.saturating_record(micros(took));
    }

    /// Records whether a response was a cache hit.
    pub(crate) fn record_lookup(&mut self, is_hit: bool) {
        self.lookups += 1;
        self.hits += u64::from(is_hit);
    }

    /// Records a permanent failure.
    pub(crate) fn failed(&mut self, why: String) {
        *self.failed.entry(why).or_default() += 1;
    }

    pub(crate) fn add(&mut self, other: &Self) -> Result<()> {
        self.latencies.add(&other.latencies)?;
        self.refusals.add(&other.refusals)?;
        self.lookups += other.lookups;
        self.hits += other.hits;
        self.limited += other.limited;
        self.retried += other.retried;
        for (why, count) in &other.failed {
            *self.failed.entry(why.clone()).or_default() += count;
        }
        Ok(())
    }

    /// Returns the stats for a run of `seconds`. A service that never reported cache use has no hit ratio. Requests rejected for
    /// overload needed computation, so they count as misses: rejecting must not improve the ratio.
    pub(crate) fn report(&self, seconds: f64) -> Value {
        let ms = |quantile: f64| self.latencies.value_at_quantile(quantile) as f64 / 1e3;
        let overloaded = self.refusals.len();
        let hit_ratio =
            (self.lookups > 0).then(|| self.hits as f64 / (self.lookups + overloaded) as f64);
        let failed: u64 = self.failed.values().sum();
        let requests = self.latencies.len() + overloaded + self.limited + failed;
        json!({
            "answered": self.latencies.len(),
            "requests_per_second": self.latencies.len() as f64 / seconds,
            "p50_ms": ms(0.50),
            "p95_ms": ms(0.95),
            "p99_ms": ms(0.99),
            "hit_ratio": hit_ratio,
            "sent_away": overloaded,
            "sent_away_share": overloaded as f64 / requests.max(1) as f64,
            "sent_away_p99_ms": self.refusals.value_at_quantile(0.99) as f64 / 1e3,
            "limited": self.limited,
            "retried": self.retried,
            "failed": self.failed,
        })
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
