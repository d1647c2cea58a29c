//! `ultrakv stats`: prints the recent traffic of a running node, and its statistics since it started.

mod recent;

use serde_json::Value;
use ultrakv_cluster::prompt::MissCount;

use super::monitor::{float, miss_cells};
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

/// The label, JSON pointer and unit of each statistic: first the documented ones, in the documentation's order, then the additional
/// ones.
const STATS: &[(&str, &str, Unit)] = &[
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
    let response = client(arguments)?.get("/api/v1/kv-cache/stats").await?;
    if !response.status.is_success() {
        let message = format!("{}: returned {}", arguments.url, response.status);
        return Err(Failure::new(Status::Failed, message));
    }
    output::result(stats.json.or(arguments.output), &response.body, || {
        recent::print(&response.body)?;
        output::print_number_table(&["since the start", ""], &rows(&response.body))?;
        let misses = response.body.get("misses").cloned().unwrap_or_default();
        let misses: Vec<MissCount> = serde_json::from_value(misses).unwrap_or_default();
        if misses.is_empty() {
            return Ok(());
        }
        let rows = miss_cells(&misses).into_iter().map(Vec::from);
        output::data("")?;
        output::print_records(
            &[
                "model",
                "service",
                "reason",
                "missed tokens",
                "what to change",
            ],
            &Vec::from_iter(rows),
            usize::MAX,
        )
    })
}

fn rows(body: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let models = body.get("models").and_then(Value::as_array);
    for model in models.into_iter().flatten() {
        rows.extend(model_rows(model));
    }
    rows.extend(rows_of(body, "", STATS));
    let gpus = body.get("gpus").and_then(Value::as_array);
    for gpu in gpus.into_iter().flatten() {
        let prefix = format!("GPU {} ", gpu.get("ordinal").unwrap_or(&Value::Null));
        rows.extend(rows_of(gpu, &prefix, GPU_STATS));
    }
    rows
}

/// The rows of a model that engines look up.
fn model_rows(model: &Value) -> [Vec<String>; 3] {
    let name = model["model"].as_str().unwrap_or_default();
    let hit = model["hit_tokens"].as_u64().unwrap_or_default();
    let missed = model["missed_tokens"].as_u64().unwrap_or_default();
    let hit_rate = hit_share(hit, missed).unwrap_or_else(|| "-".to_owned());
    [
        vec![format!("{name}: hit rate"), hit_rate],
        vec![format!("{name}: hit tokens"), format::count(hit)],
        vec![format!("{name}: missed tokens"), format::count(missed)],
    ]
}

/// Formats the share of tokens that hit. Returns `None` if no token was looked up.
fn hit_share(hit: u64, missed: u64) -> Option<String> {
    match hit.saturating_add(missed) {
        0 => None,
        all => Some(format::share(float(hit) / float(all))),
    }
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
    fn each_model_has_the_hit_rate_of_its_engines() {
        let used = json!({"model": "used", "hit_tokens": 300, "missed_tokens": 900});
        let unused = json!({"model": "unused", "hit_tokens": 0, "missed_tokens": 0});
        let rows = rows(&json!({"models": [used, unused], "hit_rate": 0.0}));
        assert_eq!(rows[0], ["used: hit rate", "25.0 %"]);
        assert_eq!(rows[3], ["unused: hit rate", "-"]);
    }
}
