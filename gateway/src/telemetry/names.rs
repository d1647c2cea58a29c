//! Maps the node's statistics to metric names: the `ultrakv_*` names, then the compatibility names for the same values.
//!
//! The shards record their own metrics, which are not listed here.

use ultrakv_actors::UnixMs;
use ultrakv_base::to_u64;
use ultrakv_gateway_inference::process::{LATENCY_BOUNDS_US, LatencyStats, ProcessStats, seconds};
use ultrakv_gateway_inference::stats::{StatsSnapshot, float};

use super::exposition::{Exposition, Labels};

/// One metric: its name and value.
type Row = (&'static str, f64);

/// Writes the `ultrakv_*` metrics.
pub(super) fn native(to: &mut Exposition, snapshot: &StatsSnapshot) {
    let version: Labels<'_> = &[("version", env!("CARGO_PKG_VERSION"))];
    to.gauges("ultrakv_build_info", &[(version, 1.0)]);
    let stats = &snapshot.process;
    gauges(
        to,
        [
            ("ultrakv_uptime_seconds", snapshot.uptime_seconds),
            ("ultrakv_ready", flag(snapshot.ready())),
            ("ultrakv_actors_running", count(snapshot.actors_running())),
            (
                "ultrakv_http_requests_in_progress",
                count(snapshot.requests_in_progress),
            ),
            ("ultrakv_http_connections", count(snapshot.connections)),
            ("ultrakv_http_blocks_held", count(snapshot.blocks_held)),
            (
                "ultrakv_generations_active",
                count(stats.generations_active),
            ),
            (
                "ultrakv_generations_queued",
                count(stats.generations_queued),
            ),
            ("ultrakv_budget_bytes", float(snapshot.bytes_max)),
        ],
    );
    if let Some(tokens_max) = snapshot.tokens_max {
        to.gauge("ultrakv_budget_tokens", float(tokens_max));
    }
    process(to, stats);
    latencies(to, stats);
}

/// Writes a gauge with each certificate's expiry time; nothing on a node without certificates.
pub(super) fn expiries(to: &mut Exposition, expiries: &[(&str, UnixMs)]) {
    let labels: Vec<[(&str, &str); 1]> = expiries
        .iter()
        .map(|(name, _)| [("certificate", *name)])
        .collect();
    let values = expiries.iter().map(|(_, at)| float(at.seconds()));
    let samples: Vec<(Labels<'_>, f64)> = labels
        .iter()
        .map(|label| label.as_slice())
        .zip(values)
        .collect();
    if !samples.is_empty() {
        to.gauges("ultrakv_certificate_expiry_timestamp_seconds", &samples);
    }
}

fn process(to: &mut Exposition, stats: &ProcessStats) {
    to.counters(
        "ultrakv_process_requests_total",
        &[
            (&[("outcome", "response_hit")], float(stats.cached_requests)),
            (&[("outcome", "prefix_hit")], float(stats.prefix_hits)),
            (&[("outcome", "miss")], float(stats.misses)),
            (&[("outcome", "error")], float(stats.errors)),
        ],
    );
    tokens(to, "ultrakv_process_tokens_total", "kind", stats);
    counters(
        to,
        [
            (
                "ultrakv_process_coalesced_requests_total",
                float(stats.coalesced_requests),
            ),
            (
                "ultrakv_generations_started_total",
                float(stats.generations_started),
            ),
            (
                "ultrakv_generations_cancelled_total",
                float(stats.generations_cancelled),
            ),
            (
                "ultrakv_lookups_in_doubt_total",
                float(stats.lookups_in_doubt),
            ),
        ],
    );
}

fn latencies(to: &mut Exposition, stats: &ProcessStats) {
    for (name, latency) in [
        ("ultrakv_process_latency_seconds", &stats.latency),
        (
            "ultrakv_process_response_hit_latency_seconds",
            &stats.latency_response_hit,
        ),
        ("ultrakv_first_token_warm_seconds", &stats.first_token_warm),
        ("ultrakv_first_token_cold_seconds", &stats.first_token_cold),
    ] {
        latencies_of(to, name, latency, &[]);
    }
}

/// Writes the compatibility metrics: the names that the original system documents, and its exporter's names where they do not
/// contradict those.
pub(super) fn documented(to: &mut Exposition, snapshot: &StatsSnapshot) {
    let stats = &snapshot.process;
    documented_requests(to, stats);
    documented_rates(to, stats);
    let cache = snapshot.cache();
    let size = cache.blocks_visible.saturating_add(cache.entries);
    to.gauge("kv_cache_cache_size", float(size));
    let used = [
        "kv_cache_size_bytes",
        "kv_cache_memory_usage_bytes",
        "kv_cache_memory_bytes",
    ];
    for name in used {
        to.gauge(name, float(cache.usage.bytes));
    }
    let limit = float(snapshot.bytes_max);
    let ratio = snapshot.memory_ratio();
    to.gauge("kv_cache_memory_limit_bytes", limit);
    to.gauge("kv_cache_memory_usage_ratio", ratio);
    to.gauge(
        "kv_cache_active_sessions",
        float(snapshot.sessions_active()),
    );
    to.gauge("system_active_connections", count(snapshot.connections));
}

fn documented_rates(to: &mut Exposition, stats: &ProcessStats) {
    to.gauge("kv_cache_hit_rate", stats.hit_rate);
    to.gauge("kv_cache_miss_rate", stats.miss_rate);
    let latency = &stats.latency;
    // The original's documented rules use both quantiles and buckets of this metric.
    let quantiles = [
        ("0.5", latency.p50_ms / 1_000.0),
        ("0.95", latency.p95_ms / 1_000.0),
        ("0.99", latency.p99_ms / 1_000.0),
    ];
    let name = "kv_cache_latency_seconds";
    latencies_of(to, name, latency, &quantiles);
    let percentiles = [
        ("kv_cache_response_time_p50_seconds", latency.p50_ms),
        ("kv_cache_response_time_p95_seconds", latency.p95_ms),
        ("kv_cache_response_time_p99_seconds", latency.p99_ms),
    ];
    for (name, milliseconds) in percentiles {
        to.gauge(name, milliseconds / 1_000.0);
    }
    let per_second = [
        "kv_cache_throughput_rps",
        "kv_cache_throughput_requests_per_second",
    ];
    for name in per_second {
        to.gauge(name, stats.throughput_rps);
    }
}

fn documented_requests(to: &mut Exposition, stats: &ProcessStats) {
    let hits = float(stats.cached_requests.saturating_add(stats.prefix_hits));
    let misses = float(stats.misses);
    let named = stats.busy.saturating_add(stats.deadline_exceeded);
    to.counters(
        "kv_cache_requests_total",
        &[
            (&[("status", "hit")], hits),
            (&[("status", "miss")], misses),
        ],
    );
    to.counters(
        "kv_cache_errors_total",
        &[
            (&[("error_type", "busy")], float(stats.busy)),
            (
                &[("error_type", "deadline")],
                float(stats.deadline_exceeded),
            ),
            (
                &[("error_type", "other")],
                float(stats.errors.saturating_sub(named)),
            ),
        ],
    );
    tokens(to, "kv_cache_tokens_total", "type", stats);
    counters(
        to,
        [
            ("kv_cache_cache_hits_total", hits),
            ("kv_cache_cache_misses_total", misses),
            ("system_requests_total", float(stats.total_requests)),
            ("system_errors_total", float(stats.errors)),
        ],
    );
}

/// Writes the counts of reused, computed and generated tokens, under a metric name and a label.
fn tokens(to: &mut Exposition, name: &str, label: &str, stats: &ProcessStats) {
    let samples: [(Labels<'_>, f64); 3] = [
        (&[(label, "reused")], float(stats.tokens_reused)),
        (&[(label, "computed")], float(stats.tokens_computed)),
        (&[(label, "generated")], float(stats.tokens_generated)),
    ];
    to.counters(name, &samples);
}

fn gauges<const N: usize>(to: &mut Exposition, rows: [Row; N]) {
    for (name, value) in rows {
        to.gauge(name, value);
    }
}

fn counters<const N: usize>(to: &mut Exposition, rows: [Row; N]) {
    for (name, value) in rows {
        to.counter(name, value);
    }
}

fn latencies_of(to: &mut Exposition, name: &str, stats: &LatencyStats, quantiles: &[(&str, f64)]) {
    let ends = LATENCY_BOUNDS_US.iter().map(|bound| seconds(*bound));
    let buckets: Vec<(f64, u64)> = ends.zip(stats.buckets).collect();
    to.histogram(
        name,
        &buckets,
        seconds(stats.sum_us),
        stats.count,
        quantiles,
    );
}

fn flag(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}

fn count(value: usize) -> f64 {
    float(to_u64(value))
}
