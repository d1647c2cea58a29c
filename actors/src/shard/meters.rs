//! One shard's metrics, registered when it starts and updated on each tick.
//!
//! Most are deltas of counters that the cache core keeps anyway, so they add no cost per request.

use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};
use ultrakv_base::to_u64;

use super::report::ShardReport;
use crate::telemetry::{self, float};

/// Counts writes that were not stored. Incremented by callers, not by the shard.
pub(crate) struct NotAdmitted(Counter);

impl NotAdmitted {
    pub(crate) fn new(shard: usize) -> Self {
        let shard = shard.to_string();
        Self(counter!(telemetry::BLOCKS_NOT_ADMITTED, "shard" => shard))
    }

    pub(crate) fn increment(&self) {
        self.0.increment(1);
    }
}

impl std::fmt::Debug for NotAdmitted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NotAdmitted")
    }
}

/// Metric handles of one shard incarnation.
pub(crate) struct Meters {
    last: Option<ShardReport>,
    busy: Counter,
    hits: Counter,
    misses: Counter,
    stored: Counter,
    evicted: Counter,
    replaced_bytes: Counter,
    shrunk: Counter,
    shrunk_bytes: Counter,
    expired: Counter,
    entry_hits: Counter,
    entry_misses: Counter,
    blocks: Gauge,
    bytes_used: Gauge,
    bytes_budget: Gauge,
    bytes_resident: Gauge,
    payload_bytes: Gauge,
    scattered: Gauge,
    tokens: Gauge,
    entries: Gauge,
    leases: Gauge,
    permits: Gauge,
}

impl Meters {
    pub(crate) fn new(shard: usize, tier: &'static str) -> Self {
        let shard = shard.to_string();
        let count = |name: &'static str| counter!(name, "shard" => shard.clone());
        let level = |name: &'static str| gauge!(name, "shard" => shard.clone(), "tier" => tier);
        Self {
            last: None,
            busy: count(telemetry::BLOCK_BUSY),
            hits: count(telemetry::BLOCK_HITS),
            misses: count(telemetry::BLOCK_MISSES),
            stored: count(telemetry::BLOCKS_STORED),
            evicted: count(telemetry::BLOCKS_EVICTED),
            replaced_bytes: count(telemetry::REPLACED_BYTES),
            shrunk: count(telemetry::BLOCKS_SHRUNK),
            shrunk_bytes: count(telemetry::SHRUNK_BYTES),
            expired: count(telemetry::BLOCKS_EXPIRED),
            entry_hits: count(telemetry::ENTRY_HITS),
            entry_misses: count(telemetry::ENTRY_MISSES),
            blocks: level(telemetry::BLOCKS),
            bytes_used: level(telemetry::BYTES_USED),
            bytes_budget: level(telemetry::BYTES_BUDGET),
            bytes_resident: level(telemetry::BYTES_RESIDENT),
            payload_bytes: level(telemetry::PAYLOAD_BYTES),
            scattered: level(telemetry::BLOCKS_SCATTERED),
            tokens: level(telemetry::TOKENS_USED),
            entries: level(telemetry::ENTRIES),
            leases: level(telemetry::LEASES),
            permits: level(telemetry::PERMITS_USED),
        }
    }

    pub(crate) fn count_busy(&self, time: Duration) {
        self.busy
            .increment(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Updates every metric from the report.
    pub(crate) fn publish(&mut self, report: ShardReport) {
        let now = report.stats;
        let last = self.last.replace(report).map(|last| last.stats);
        let last = last.unwrap_or_default();
        let add_delta = |counter: &Counter, now: u64, last: u64| {
            counter.increment(now.saturating_sub(last));
        };
        add_delta(&self.hits, now.hits, last.hits);
        add_delta(
            &self.misses,
            now.lookups.saturating_sub(now.hits),
            last.lookups.saturating_sub(last.hits),
        );
        add_delta(&self.stored, now.stored, last.stored);
        add_delta(&self.evicted, now.evicted, last.evicted);
        add_delta(
            &self.replaced_bytes,
            now.replaced_bytes,
            last.replaced_bytes,
        );
        add_delta(&self.shrunk, now.shrunk, last.shrunk);
        add_delta(&self.shrunk_bytes, now.shrunk_bytes, last.shrunk_bytes);
        add_delta(&self.expired, now.expired, last.expired);
        add_delta(&self.entry_hits, now.entry_hits, last.entry_hits);
        add_delta(
            &self.entry_misses,
            now.entry_lookups.saturating_sub(now.entry_hits),
            last.entry_lookups.saturating_sub(last.entry_hits),
        );
        self.blocks.set(float(now.blocks_visible));
        self.bytes_used.set(float(now.usage.bytes));
        self.bytes_budget.set(float(report.budget.bytes_max));
        self.bytes_resident.set(float(report.memory_bytes));
        self.payload_bytes.set(float(now.payload_bytes));
        self.scattered.set(float(now.scattered));
        self.tokens.set(float(now.usage.tokens));
        self.entries.set(float(now.entries));
        self.leases.set(float(now.leases));
        self.permits.set(float(to_u64(report.permits_used)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use metrics::{Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use parking_lot::Mutex;
    use ultrakv_cache::{Budget, ShardStats};

    use super::*;
    use crate::{BootId, Entropy};

    /// Keeps every counter and gauge by its name.
    #[derive(Default)]
    struct TestRecorder(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

    impl TestRecorder {
        fn cell(&self, key: &Key) -> Arc<AtomicU64> {
            let mut cells = self.0.lock();
            Arc::clone(cells.entry(key.name().to_owned()).or_default())
        }

        fn counter(&self, name: &str) -> u64 {
            self.0.lock()[name].load(Ordering::SeqCst)
        }

        fn gauge(&self, name: &str) -> f64 {
            f64::from_bits(self.counter(name))
        }
    }

    impl Recorder for TestRecorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.cell(key))
        }
        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(self.cell(key))
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn counters_accumulate_across_restarts_and_gauges_follow_the_last_report() {
        let recorder = TestRecorder::default();
        let report = |lookups, hits, entries| ShardReport {
            shard: 0,
            tier: "host",
            boot_id: BootId::draw(&Entropy::seeded(1)).unwrap(),
            budget: Budget::of_bytes(1000),
            stats: ShardStats {
                lookups,
                hits,
                entries,
                ..ShardStats::default()
            },
            memory_bytes: 77,
            claimed_bytes: 0,
            permits_used: 3,
        };
        metrics::with_local_recorder(&recorder, || {
            let mut first = Meters::new(0, "host");
            first.publish(report(10, 4, 2));
            first.publish(report(15, 5, 1));
            // The next incarnation counts from zero, on the same counters.
            Meters::new(0, "host").publish(report(3, 3, 9));
        });
        assert_eq!(recorder.counter(telemetry::BLOCK_HITS), 8);
        assert_eq!(recorder.counter(telemetry::BLOCK_MISSES), 10);
        let gauges = [
            (telemetry::ENTRIES, 9.0),
            (telemetry::BYTES_BUDGET, 1000.0),
            (telemetry::BYTES_RESIDENT, 77.0),
            (telemetry::PERMITS_USED, 3.0),
        ];
        for (name, expected) in gauges {
            let found = recorder.gauge(name);
            assert!((found - expected).abs() < f64::EPSILON, "{name}: {found}");
        }
    }
}
