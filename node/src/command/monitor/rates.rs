//! Hit rates, throughput and latency percentiles, from the difference of two overviews.

use std::fmt;

use serde::Serialize;
use ultrakv_gateway::overview::{
    Counters, Histogram, NodeOverview, NodeStats, Overview, ServiceActivity,
};

use crate::format;

/// The traffic of one period.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Rates {
    /// The hit rate, throughput and latency of inference requests.
    pub(super) requests: Traffic,
    /// The rates of block traffic: the hit rate of blocks, and the throughput and latency of operations on blocks and entries.
    pub(super) blocks: Traffic,
}

/// The hit rate, throughput and latency of one kind of traffic. Without any traffic there is no hit rate and no latency.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Traffic {
    pub(super) hit_rate: Option<f64>,
    pub(super) per_second: f64,
    pub(super) p50_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
}

impl Rates {
    /// Computes the rates of these nodes since `earlier`. A node that is not in it, or has restarted, is measured from its start.
    pub(super) fn between(earlier: &Overview, nodes: &[NodeOverview]) -> Self {
        let mut sum = Counters::default();
        let mut requests = 0.0;
        let mut operations = 0.0;
        for stats in nodes.iter().filter_map(|node| node.stats.as_ref()) {
            let mut known = earlier.nodes.iter().filter_map(|node| node.stats.as_ref());
            let (counted, ms) = match known.find(|known| known.boot_id == stats.boot_id) {
                Some(known) => (
                    stats.counters.since(&known.counters),
                    stats.uptime_ms.saturating_sub(known.uptime_ms),
                ),
                None => (stats.counters.clone(), stats.uptime_ms),
            };
            let per_second =
                |histogram: &Histogram| float(total(histogram)) * 1_000.0 / float(ms.max(1));
            requests += per_second(&counted.request_latency);
            operations += per_second(&counted.operation_latency);
            sum = sum.plus(&counted);
        }
        Self {
            requests: Traffic::new(
                sum.request_hits,
                sum.request_misses,
                requests,
                &sum.request_latency,
            ),
            blocks: Traffic::new(
                sum.block_hits,
                sum.block_misses(),
                operations,
                &sum.operation_latency,
            ),
        }
    }
}

/// The traffic of a business service in one period. All but the open tasks are for each second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServiceRates {
    pub(super) requests: f64,
    pub(super) errors: f64,
    pub(super) request_ms: f64,
    pub(super) tokens_saved: f64,
    pub(super) open_tasks: Option<f64>,
}

impl ServiceRates {
    /// As [`Rates::between`].
    pub(super) fn between(
        earlier: &Overview,
        latest: &Overview,
        service: &ServiceActivity,
    ) -> Self {
        let rate = |field: fn(&ServiceActivity) -> u64| {
            let count = |stats: &NodeStats| {
                stats
                    .activity
                    .iter()
                    .find(|it| it.name == service.name)
                    .map_or(0, field)
            };
            let rates = latest
                .nodes
                .iter()
                .filter_map(|node| node.stats.as_ref())
                .map(|now| {
                    let mut known = earlier.nodes.iter().filter_map(|node| node.stats.as_ref());
                    let then = known.find(|it| it.boot_id == now.boot_id);
                    let ms = now
                        .uptime_ms
                        .saturating_sub(then.map_or(0, |it| it.uptime_ms));
                    float(count(now).saturating_sub(then.map_or(0, count))) * 1_000.0
                        / float(ms.max(1))
                });
            rates.sum::<f64>()
        };
        Self {
            requests: rate(|it| it.requests),
            errors: rate(|it| it.errors),
            request_ms: rate(|it| it.request_us) / 1_000.0,
            tokens_saved: rate(|it| it.tokens_saved),
            open_tasks: service
                .tasks
                .and_then(|it| u32::try_from(it.open).ok())
                .map(f64::from),
        }
    }
}

impl Traffic {
    fn new(hits: u64, misses: u64, per_second: f64, latency: &Histogram) -> Self {
        Self {
            hit_rate: (hits > 0 || misses > 0).then(|| float(hits) / (float(hits) + float(misses))),
            per_second,
            p50_ms: percentile_ms(latency, 0.5),
            p99_ms: percentile_ms(latency, 0.99),
        }
    }

    pub(super) fn hits(&self) -> String {
        format!(
            "hits {}",
            self.hit_rate.map_or_else(|| "-".to_owned(), format::share)
        )
    }

    pub(super) fn latency(&self) -> String {
        let [p50, p99] = [self.p50_ms, self.p99_ms].map(|ms| match ms {
            None => "-".to_owned(),
            Some(ms) if ms < 1.0 => format!("{ms:.2} ms"),
            Some(ms) => format::milliseconds(ms),
        });
        format!("p50 {p50}, p99 {p99}")
    }
}

impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, blocks } = self;
        write!(
            f,
            "requests {:.1}/s, {}, {}",
            requests.per_second,
            requests.hits(),
            requests.latency()
        )?;
        write!(
            f,
            " | cache {:.0} ops/s, block {}, {}",
            blocks.per_second,
            blocks.hits(),
            blocks.latency()
        )
    }
}

fn total(histogram: &Histogram) -> u64 {
    histogram.values().next_back().copied().unwrap_or(0)
}

/// Estimates a latency percentile in milliseconds by interpolating within its bucket. The last, unbounded bucket gives its start.
fn percentile_ms(histogram: &Histogram, fraction: f64) -> Option<f64> {
    let rank = float(total(histogram)) * fraction;
    let mut start = 0.0;
    let mut below = 0.0;
    for (bound, within) in histogram.iter().take(histogram.len().saturating_sub(1)) {
        let end = float(*bound) / 1_000.0;
        let within = float(*within);
        if within >= rank && within > below {
            return Some(start + (end - start) * (rank - below) / (within - below));
        }
        start = end;
        below = within;
    }
    (rank > 0.0).then_some(start)
}

#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "figures for people"
)]
pub(in crate::command) const fn float(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rates_are_of_the_last_period_and_survive_a_restart() {
        let overview = |boot: &str, uptime_ms: u64, hits: u64, fast: u64, all: u64| -> Overview {
            let latency = json!({"1000": fast, "3000": all, "3600000000": all});
            let counters = json!({"request_hits": hits, "request_misses": all - hits, "request_latency": latency});
            let stats = json!({"boot_id": boot, "uptime_ms": uptime_ms, "counters": counters});
            serde_json::from_value(json!({"nodes": [{"stats": stats}, {"stats": null}]})).unwrap()
        };
        let earlier = overview("a", 10_000, 0, 500, 500);
        let shown = |later: Overview| Rates::between(&earlier, &later.nodes).to_string();
        let expected = "requests 50.0/s, hits 75.0 %, p50 2.0 ms, p99 3.0 ms | cache 0 ops/s, block hits -, p50 -, p99 -";
        assert_eq!(shown(overview("a", 12_000, 75, 500, 600)), expected);
        assert_eq!(shown(overview("b", 2_000, 75, 0, 100)), expected);
    }
}
