//! `ultrakv stats`: prints what the cluster saves, and one node's statistics since it started.

mod cluster;

use serde::Deserialize as _;
use serde_json::Value;

use self::cluster::ClusterStats;
use crate::args::{ClientArguments, StatsArguments};
use crate::client::{NodeClient, read_token};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// How a statistic is formatted.
#[derive(Clone, Copy)]
enum Unit {
    Count,
    Share,
    Milliseconds,
    PerSecond,
    Bytes,
    Text,
}

/// The label, JSON pointer and unit of each statistic of the inference routes, the documented ones first.
const INFERENCE_STATS: &[(&str, &str, Unit)] = &[
    ("total requests", "/total_requests", Unit::Count),
    ("cached requests", "/cached_requests", Unit::Count),
    ("inference hit rate", "/hit_rate", Unit::Share),
    ("inference miss rate", "/miss_rate", Unit::Share),
    ("average latency", "/average_latency_ms", Unit::Milliseconds),
    ("P50 latency", "/p50_latency_ms", Unit::Milliseconds),
    ("P95 latency", "/p95_latency_ms", Unit::Milliseconds),
    ("P99 latency", "/p99_latency_ms", Unit::Milliseconds),
    ("throughput", "/throughput_rps", Unit::PerSecond),
    ("errors", "/process/errors", Unit::Count),
    ("prefix hits", "/process/prefix_hits", Unit::Count),
    ("tokens reused", "/process/tokens_reused", Unit::Count),
    ("tokens computed", "/process/tokens_computed", Unit::Count),
    ("tokens generated", "/process/tokens_generated", Unit::Count),
    (
        "first token, prefix reused, P50",
        "/process/first_token_warm/p50_ms",
        Unit::Milliseconds,
    ),
    (
        "first token, all computed, P50",
        "/process/first_token_cold/p50_ms",
        Unit::Milliseconds,
    ),
    (
        "active generations",
        "/process/generations_active",
        Unit::Count,
    ),
    (
        "queued generations",
        "/process/generations_queued",
        Unit::Count,
    ),
];

const CACHE_STATS: &[(&str, &str, Unit)] = &[
    ("blocks", "/cache/blocks", Unit::Count),
    ("tokens cached", "/cache/tokens", Unit::Count),
    ("entries", "/cache/entries", Unit::Count),
    ("blocks evicted", "/cache/blocks_evicted", Unit::Count),
    ("memory usage", "/memory_usage", Unit::Share),
    ("memory used", "/memory/used_bytes", Unit::Bytes),
    ("memory budget", "/memory/limit_bytes", Unit::Bytes),
    ("memory resident", "/memory/resident_bytes", Unit::Bytes),
];

/// The stats of each GPU.
const GPU_STATS: &[(&str, &str, Unit)] = &[
    ("name", "/name", Unit::Text),
    ("status", "/status", Unit::Text),
    ("blocks", "/blocks", Unit::Count),
    ("hits", "/hits", Unit::Count),
    ("memory used", "/used_bytes", Unit::Bytes),
    ("memory budget", "/limit_bytes", Unit::Bytes),
];

/// A client of a node's main listener.
pub(super) fn client(arguments: &ClientArguments) -> Result<NodeClient, Failure> {
    let token_file = arguments.token_file.as_deref();
    let token = token_file.map(|path| read_token(path, None)).transpose()?;
    NodeClient::new(
        &arguments.url,
        "--url",
        token,
        arguments.timeout,
        &arguments.trust,
    )
}

/// Requests the stats and prints them.
pub(super) async fn run(stats: &StatsArguments) -> Result<(), Failure> {
    let arguments = &stats.client;
    let response = client(arguments)?
        .get("/api/v1/kv-cache/stats?cluster=true")
        .await?;
    if !response.status.is_success() {
        let message = format!("{}: returned {}", arguments.url, response.status);
        return Err(Failure::new(Status::Failed, message));
    }
    output::result(stats.json.or(arguments.output), &response.body, || {
        // A node of 0.3.0 knows only itself.
        if let Ok(cluster) = ClusterStats::deserialize(&response.body["cluster"]) {
            cluster.print()?;
        }
        output::print_number_table(&["this node, since its start", ""], &rows(&response.body))
    })
}

fn rows(body: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    if body["total_requests"] != 0 {
        rows.extend(rows_of(body, "", INFERENCE_STATS));
    }
    rows.extend(rows_of(body, "", CACHE_STATS));
    let gpus = body.get("gpus").and_then(Value::as_array);
    for gpu in gpus.into_iter().flatten() {
        let prefix = format!("GPU {} ", gpu.get("ordinal").unwrap_or(&Value::Null));
        rows.extend(rows_of(gpu, &prefix, GPU_STATS));
    }
    rows
}

fn rows_of(body: &Value, prefix: &str, stats: &[(&str, &str, Unit)]) -> Vec<Vec<String>> {
    stats
        .iter()
        .filter_map(|(label, key, unit)| {
            body.pointer(key)
                .map(|value| vec![format!("{prefix}{label}"), format_value(value, *unit)])
        })
        .collect()
}

fn format_value(value: &Value, unit: Unit) -> String {
    let whole = value.as_u64();
    let real = value.as_f64();
    match (unit, whole, real) {
        (Unit::Count, Some(count), _) => format::count(count),
        (Unit::Bytes, Some(bytes), _) => format::bytes(bytes),
        (Unit::Share, _, Some(ratio)) => format::share(ratio),
        (Unit::Milliseconds, _, Some(ms)) => format::milliseconds(ms),
        (Unit::PerSecond, _, Some(rate)) => format!("{rate:.1} /s"),
        // A value that does not exist yet, such as a percentile before the first request.
        _ if value.is_null() => "-".to_owned(),
        _ => value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn documented_stats_are_shown_in_order_and_absent_ones_left_out() {
        let body = json!({"p50_latency_ms": 3.25, "hit_rate": 0.5, "total_requests": 1200, "other": 1, "p99_latency_ms": null, "memory": {"used_bytes": 1024}});
        let rows = rows(&body);
        assert_eq!(
            rows,
            [
                ["total requests", "1 200"],
                ["inference hit rate", "50.0 %"],
                ["P50 latency", "3.2 ms"],
                ["P99 latency", "-"],
                ["memory used", "1.0 KiB"]
            ]
        );
    }

    #[test]
    fn a_node_without_inference_requests_shows_none_of_their_rows() {
        let body = json!({"total_requests": 0, "hit_rate": 0.0, "cache": {"blocks": 7}});
        assert_eq!(rows(&body), [["blocks", "7"]]);
    }
}
