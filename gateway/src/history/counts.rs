//! The counters that the history records. Their names are part of the format between nodes, and the console's script reads them.

use std::time::Duration;

use ultrakv_base::to_millis;
use ultrakv_gateway_inference::stats::StatsSources;

use super::steps::Counts;
use crate::overview::Histogram;
use crate::telemetry::{latency, recorded, services};

pub(super) const ENGINE_SUCCESSES: &str = "engine_successes";
pub(super) const ENGINE_FAILURES: &str = "engine_failures";
pub(super) const ENGINE_HIT_TOKENS: &str = "engine_hit_tokens";
pub(super) const ENGINE_MISSED_TOKENS: &str = "engine_missed_tokens";
pub(super) const SAVED_GPU_MS: &str = "saved_gpu_ms";
pub(super) const REQUEST_FAILURES: &str = "request_failures";
pub(super) const REUSED_TOKENS: &str = "reused_tokens";
pub(super) const COMPUTED_TOKENS: &str = "computed_tokens";
/// Successful inference requests, by the bucket of their latency.
pub(super) const REQUEST_LATENCY: &str = "request_latency";
/// Operations on blocks and entries, by the bucket of their latency.
pub(crate) const OPERATION_LATENCY: &str = "operation_latency";
pub(super) const SERVICE_SUCCESSES: &str = "service_successes";
pub(super) const SERVICE_FAILURES: &str = "service_failures";
pub(super) const SERVICE_REUSED_TOKENS: &str = "service_reused_tokens";
pub(super) const SERVICE_COMPUTED_TOKENS: &str = "service_computed_tokens";
pub(super) const TASKS_COMPLETED: &str = "tasks_completed";
pub(super) const TASKS_FAILED: &str = "tasks_failed";

/// Reads the node's counters. `metrics` is the recorder's output.
pub(super) async fn read(sources: &StatsSources, metrics: &str) -> Counts {
    let process = sources.processor.stats();
    let blocks = sources.cluster.blocks().traffic().totals();
    let totals = [
        (
            "request_hits",
            process.cached_requests + process.prefix_hits,
        ),
        (REQUEST_FAILURES, sources.processor.failures()),
        (REUSED_TOKENS, process.tokens_reused),
        (COMPUTED_TOKENS, process.tokens_computed),
        ("block_hits", blocks.found),
        ("blocks_not_found", blocks.not_found),
        ("blocks_written", blocks.written),
    ];
    let mut counts = Counts::from(totals.map(|(name, count)| (name.to_owned(), count)));
    add_buckets(&mut counts, REQUEST_LATENCY, &latency::requests(&process));
    add_buckets(
        &mut counts,
        OPERATION_LATENCY,
        &latency::operations(metrics),
    );
    add_engines(&mut counts, sources, metrics);
    add_services(&mut counts, sources, metrics).await;
    counts
}

fn add(counts: &mut Counts, name: String, count: u64) {
    let sum = counts.entry(name).or_default();
    *sum = sum.saturating_add(count);
}

/// Adds each bucket as `family:START-END`, in microseconds. The counts are not cumulative, so most are zero and need no series.
fn add_buckets(counts: &mut Counts, family: &str, histogram: &Histogram) {
    let mut start_us = 0;
    let mut below = 0;
    for (end_us, within) in histogram {
        let count = within.saturating_sub(below);
        add(counts, format!("{family}:{start_us}-{end_us}"), count);
        start_us = *end_us;
        below = *within;
    }
}

fn add_engines(counts: &mut Counts, sources: &StatsSources, metrics: &str) {
    for model in sources.cluster.admin().model_savings() {
        add(counts, ENGINE_HIT_TOKENS.to_owned(), model.hit_tokens);
        add(counts, ENGINE_MISSED_TOKENS.to_owned(), model.missed_tokens);
        let saved = Duration::try_from_secs_f64(model.saved_gpu_seconds).unwrap_or(Duration::MAX);
        add(counts, SAVED_GPU_MS.to_owned(), to_millis(saved));
    }
    for sample in recorded::samples(metrics, "ultrakv_binary_requests_total") {
        let name = match (sample.label("code"), sample.label("operation")) {
            (Some("ok"), Some("locate" | "load" | "store")) => ENGINE_SUCCESSES,
            // A connection alone is no use of the cache, and a client recovers from an invalid handle by sending its keys again.
            (Some("ok" | "handle_invalid"), _) => continue,
            _ => ENGINE_FAILURES,
        };
        add(counts, name.to_owned(), sample.count);
    }
}

async fn add_services(counts: &mut Counts, sources: &StatsSources, metrics: &str) {
    for (service, stats) in services::stats(sources).await {
        for (family, count) in [
            (SERVICE_SUCCESSES, services::successes(&stats)),
            ("service_refusals", stats.refused),
            (SERVICE_FAILURES, stats.failed),
            ("service_request_us", stats.asked_us),
            (SERVICE_REUSED_TOKENS, stats.tokens_reused),
            (SERVICE_COMPUTED_TOKENS, stats.tokens_computed),
        ] {
            add(counts, format!("{family}:{service}"), count);
        }
    }
    for sample in recorded::samples(metrics, services::TASKS_ENDED) {
        let kind = sample.label("kind").unwrap_or_default();
        if !services::TASK_KINDS.contains(&kind) {
            continue;
        }
        let family = match sample.label("status") {
            Some("completed") => TASKS_COMPLETED,
            Some("failed") => TASKS_FAILED,
            _ => continue,
        };
        add(counts, format!("{family}:{kind}"), sample.count);
    }
}
