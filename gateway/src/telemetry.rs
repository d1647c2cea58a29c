//! The gateway's metrics output: the Prometheus text format, and a one-line summary.
//!
//! Use the `ultrakv_*` names. The `kv_cache_*` names are those that the original system documented or exported. Each is a view of
//! a value that an `ultrakv_*` metric also shows, so existing dashboards and alert rules work and agree with the new names. Where
//! the original's documentation and exporter gave one name different meanings, the documented meaning is used.

mod catalog;
mod exposition;
mod gpu;
pub(crate) mod latency;
mod names;
pub(crate) mod recorded;
mod savings;
pub(crate) mod services;

use ultrakv_actors::GpuReport;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::ModelSavings;
use ultrakv_config::Settings;
use ultrakv_gateway_core::edge::spans;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_inference::stats::StatsSnapshot;

pub use self::catalog::describe;
pub(crate) use self::exposition::{Exposition, TEXT_FORMAT};
use crate::certificates::Certificates;

/// Renders all metrics in the Prometheus text format. `recorded` is the recorder's own output.
pub(crate) fn render(
    recorded: &str,
    stats: &StatsSnapshot,
    business: &services::BusinessStats,
    models: &[ModelSavings],
    gpus: &GpuReport,
    certificates: &Certificates,
) -> String {
    let mut exposition = Exposition::over(recorded);
    names::native(&mut exposition, stats);
    names::expiries(&mut exposition, &certificates.expiries());
    names::documented(&mut exposition, stats);
    savings::write(&mut exposition, models);
    services::write(&mut exposition, business);
    gpu::devices(&mut exposition, &gpus.devices);
    exposition.finish()
}

/// Returns the key statistics in one human-readable line.
pub(crate) fn summary(stats: &StatsSnapshot) -> String {
    let process = &stats.process;
    let cache = stats.cache();
    format!(
        "{} | {} requests, {:.1} % hits ({} answers, {} prefixes), {} errors | {:.1} req/s | \
         p50 {:.1} ms p95 {:.1} ms p99 {:.1} ms | {} blocks, {} entries | {:.1} of {:.1} MiB ({:.1} %) | {} tokens reused\n",
        if stats.ready() { "ready" } else { "not ready" },
        process.total_requests,
        process.hit_rate * 100.0,
        process.cached_requests,
        process.prefix_hits,
        process.errors,
        process.throughput_rps,
        process.latency.p50_ms,
        process.latency.p95_ms,
        process.latency.p99_ms,
        cache.blocks_visible,
        cache.entries,
        mebibytes(cache.usage.bytes),
        mebibytes(stats.bytes_max),
        stats.memory_ratio() * 100.0,
        process.tokens_reused,
    )
}

fn mebibytes(bytes: u64) -> f64 {
    ultrakv_gateway_inference::stats::float(bytes) / 1_048_576.0
}

/// Starts to send spans to the collector that the settings name, if any.
pub(crate) fn export_spans(settings: &Settings, outbound: &Outbound, clock: &Clock) {
    let name = settings.insight.trace_target.as_ref();
    if let Some(collector) = name.and_then(|name| outbound.target(name).ok()) {
        spans::export_to(collector, &settings.node.name, clock);
    }
}
