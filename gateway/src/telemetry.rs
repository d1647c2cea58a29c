//! The gateway's metrics output: the Prometheus text format, and a one-line summary.
//!
//! Use the `ultrakv_*` names. The `kv_cache_*` names are those that the original system documented or exported. Each is a view of
//! a value that an `ultrakv_*` metric also shows, so existing dashboards and alert rules work and agree with the new names. Where
//! the original's documentation and exporter gave one name different meanings, the documented meaning is used.

mod exposition;
mod gpu;
mod names;

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use ultrakv_actors::GpuReport;
use ultrakv_actors::clock::Clock;
use ultrakv_config::Settings;
use ultrakv_gateway_core::edge::spans;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_inference::stats::StatsSnapshot;

pub(crate) use self::exposition::{Exposition, TEXT_FORMAT};
use crate::certificates::Certificates;

/// Registers the descriptions of the gateway's metrics. Call it once, when the recorder is installed.
pub fn describe() {
    describe_counter!(
        "ultrakv_http_requests_total",
        Unit::Count,
        "HTTP requests completed, by route and status."
    );
    describe_histogram!(
        "ultrakv_http_request_duration_seconds",
        Unit::Seconds,
        "Time from receiving a request's headers to sending the response headers."
    );
    describe_histogram!(
        "kv_cache_request_duration_seconds",
        Unit::Seconds,
        "Time from receiving a generation request's headers to sending the response headers."
    );
    describe_counter!(
        "ultrakv_connections_total",
        Unit::Count,
        "Connections accepted."
    );
    describe_counter!(
        "ultrakv_connections_failed_total",
        Unit::Count,
        "Connections that could not be accepted."
    );
    describe_counter!(
        "ultrakv_connections_refused_total",
        Unit::Count,
        "Connections rejected at the connection limit."
    );
    describe_counter!(
        "ultrakv_connections_evicted_total",
        Unit::Count,
        "Idle connections closed at the connection limit to admit new ones."
    );
    describe_counter!(
        "ultrakv_proofs_held_back_total",
        Unit::Count,
        "Tokens and signatures rejected without verification, after too many failed attempts from their address."
    );
    describe_counter!(
        "ultrakv_outbound_calls_total",
        Unit::Count,
        "Calls to other servers, by target and outcome."
    );
    describe_gauge!(
        "ultrakv_outbound_circuit_open",
        Unit::Count,
        "1 while a target's circuit breaker is open."
    );
    describe_model_servers();
    describe_counter!(
        "ultrakv_blocks_corrupt_total",
        Unit::Count,
        "Blocks that failed their checksum on read and were reported as missing."
    );
    describe_binary();
    describe_prompts();
    describe_resp();
    describe_admission();
    describe_tasks();
}

fn describe_model_servers() {
    describe_counter!(
        "ultrakv_model_server_requests_total",
        Unit::Count,
        "Requests that a model server completed, by the reason for choosing it."
    );
    describe_counter!(
        "ultrakv_model_server_tokens_total",
        Unit::Count,
        "Their prompt tokens, by whether the server reported them as cached."
    );
    describe_gauge!(
        "ultrakv_model_server_active",
        Unit::Count,
        "Requests of all nodes in progress on a model server."
    );
    describe_gauge!(
        "ultrakv_model_server_pending_tokens",
        Unit::Count,
        "An estimate of the prompt tokens that it has yet to compute."
    );
}

fn describe_prompts() {
    describe_gauge!(
        "ultrakv_retained_bytes",
        Unit::Bytes,
        "The bytes of a service's kept prompts on this node."
    );
    describe_gauge!(
        "ultrakv_retained_limit_bytes",
        Unit::Bytes,
        "The most bytes that a service may keep on this node."
    );
    describe_counter!(
        "ultrakv_retention_requests_total",
        Unit::Count,
        "Chains that were reserved or kept, by service, step and the code of what cut them short."
    );
    describe_counter!(
        "ultrakv_missed_tokens_total",
        Unit::Count,
        "Prompt tokens that were not cached, by service, model and reason."
    );
    describe_gauge!(
        "ultrakv_predicted_hit_ratio",
        "The share of looked-up tokens that would hit if a tier had this percentage of its capacity."
    );
    describe_gauge!(
        "ultrakv_predicted_eviction_age_seconds",
        Unit::Seconds,
        "The mean time from a block's last use to its eviction at that capacity; 0 if none would be evicted."
    );
    describe_counter!(
        "ultrakv_spans_dropped_total",
        Unit::Count,
        "Trace spans that did not reach the collector."
    );
}

fn describe_binary() {
    describe_counter!(
        "ultrakv_engine_tokens_total",
        Unit::Count,
        "Tokens of the prompts that engines looked up, by service, model and result."
    );
    describe_counter!(
        "ultrakv_binary_requests_total",
        Unit::Count,
        "Requests of the binary protocol, by operation and error code."
    );
    describe_counter!(
        "ultrakv_binary_bytes_total",
        Unit::Bytes,
        "Block bytes loaded and stored by the binary protocol."
    );
    describe_counter!(
        "ultrakv_binary_transport_bytes_total",
        Unit::Bytes,
        "Block bytes of the binary protocol, by transport: tcp, unix or cuda_ipc."
    );
    describe_counter!(
        "ultrakv_binary_fallbacks_total",
        Unit::Count,
        "Reports of clients that use TCP because they cannot reach binary.socket; each repeats its report every five seconds."
    );
    describe_counter!(
        "ultrakv_binary_keys_total",
        Unit::Count,
        "Keys of chains received by the binary protocol."
    );
    describe_counter!(
        "ultrakv_binary_joins_failed_total",
        Unit::Count,
        "Stores that were given up because the writer of another part of their blocks did not arrive."
    );
    describe_gauge!(
        "ultrakv_binary_handles",
        Unit::Count,
        "Open handles of chains that the binary protocol has resolved."
    );
}

fn describe_resp() {
    describe_counter!(
        "ultrakv_resp_commands_total",
        Unit::Count,
        "Commands of the Redis protocol."
    );
    describe_counter!(
        "ultrakv_resp_split_commands_total",
        Unit::Count,
        "Redis commands on several keys that ran key by key, and so not atomically."
    );
}

fn describe_admission() {
    describe_counter!(
        "ultrakv_generations_refused_total",
        Unit::Count,
        "Requests rejected on arrival because their estimated wait was too long, by service and code."
    );
    describe_histogram!(
        "ultrakv_generation_wait_seconds",
        Unit::Seconds,
        "Time that generations waited for their slot."
    );
    describe_histogram!(
        "ultrakv_generation_wait_foreseen_seconds",
        Unit::Seconds,
        "Wait for a generation slot, as estimated on arrival."
    );
    describe_gauge!(
        "ultrakv_generation_tokens_per_second",
        "Recent speed of one generation slot, for prefill and decode."
    );
}

fn describe_tasks() {
    describe_counter!(
        "ultrakv_tasks_ended_total",
        Unit::Count,
        "Tasks that ended on this node, by kind and status."
    );
    describe_counter!(
        "ultrakv_tasks_untold_total",
        Unit::Count,
        "Task notifications dropped because they could not be stored, by service."
    );
    describe_counter!(
        "ultrakv_webhooks_lost_total",
        Unit::Count,
        "Webhook messages dropped because the delivery queue was full, by service."
    );
}

/// Renders all metrics in the Prometheus text format. `recorded` is the recorder's own output.
pub(crate) fn render(
    recorded: &str,
    stats: &StatsSnapshot,
    gpus: &GpuReport,
    certificates: &Certificates,
) -> String {
    let mut exposition = Exposition::over(recorded);
    names::native(&mut exposition, stats);
    names::expiries(&mut exposition, &certificates.expiries());
    names::documented(&mut exposition, stats);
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
    let name = settings.insight().trace_target.as_ref();
    if let Some(collector) = name.and_then(|name| outbound.target(name).ok()) {
        spans::export_to(collector, &settings.node.name, clock);
    }
}
