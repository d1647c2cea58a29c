//! Request statistics of one service.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// Latencies are kept in microseconds, up to this many.
const LATENCY_US_MAX: u64 = 120_000_000;

/// The sums.
pub(crate) struct Figures {
    latencies: Histogram<u64>,
    /// Answers that told whether they were found whole, and those that were.
    told: u64,
    hits: u64,
    /// Requests that the service's limits refused.
    pub(crate) limited: u64,
    /// How soon those were told that a node had no time for.
    refusals: Histogram<u64>,
    /// Tries after the first.
    pub(crate) retried: u64,
    failed: BTreeMap<String, u64>,
}

impl Figures {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            latencies: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
            told: 0,
            hits: 0,
            limited: 0,
            refusals: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
            retried: 0,
            failed: BTreeMap::new(),
        })
    }

    /// An answer came, so long after the first try began.
    pub(crate) fn answered(&mut self, took: Duration) {
        self.latencies.saturating_record(micros(took));
    }

    /// A node had no time for a request, and said so after so long.
    pub(crate) fn sent_away(&mut self, took: Duration) {
        self.refusals.saturating_record(micros(took));
    }

    /// An answer told whether it was found whole.
    pub(crate) fn found(&mut self, is_hit: bool) {
        self.told += 1;
        self.hits += u64::from(is_hit);
    }

    /// Something went wrong for good.
    pub(crate) fn failed(&mut self, why: String) {
        *self.failed.entry(why).or_default() += 1;
    }

    pub(crate) fn add(&mut self, other: &Self) -> Result<()> {
        self.latencies.add(&other.latencies)?;
        self.refusals.add(&other.refusals)?;
        self.told += other.told;
        self.hits += other.hits;
        self.limited += other.limited;
        self.retried += other.retried;
        for (why, count) in &other.failed {
            *self.failed.entry(why.clone()).or_default() += count;
        }
        Ok(())
    }

    /// The figures of so many seconds. A service that never told has no hit ratio. Whoever is sent away asked for what had to be computed:
    /// that counts as not found, so that refusing flatters nobody.
    pub(crate) fn report(&self, seconds: f64) -> Value {
        let ms = |quantile: f64| self.latencies.value_at_quantile(quantile) as f64 / 1e3;
        let sent_away = self.refusals.len();
        let hit_ratio = (self.told > 0).then(|| self.hits as f64 / (self.told + sent_away) as f64);
        let failed: u64 = self.failed.values().sum();
        let asked = self.latencies.len() + sent_away + self.limited + failed;
        json!({
            "answered": self.latencies.len(),
            "requests_per_second": self.latencies.len() as f64 / seconds,
            "p50_ms": ms(0.50),
            "p95_ms": ms(0.95),
            "p99_ms": ms(0.99),
            "hit_ratio": hit_ratio,
            "sent_away": sent_away,
            "sent_away_share": sent_away as f64 / asked.max(1) as f64,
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
