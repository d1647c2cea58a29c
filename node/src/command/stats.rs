//! `ultrakv stats`: prints the statistics of a running node.

use serde_json::Value;

use crate::args::StatsArguments;
use crate::client::{NodeClient, read_token};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// How a figure is shown.
#[derive(Clone, Copy)]
enum Unit {
    Count,
    Share,
    Milliseconds,
    PerSecond,
    Bytes,
    Text,
}

/// The documented figures, in the order the documentation gives them, then ours; and where each is in the answer.
const FIGURES: &[(&str, &str, Unit)] = &[
    ("total requests", "/total_requests", Unit::Count),
    ("cached requests", "/cached_requests", Unit::Count),
    ("hit rate", "/hit_rate", Unit::Share),
    ("miss rate", "/miss_rate", Unit::Share),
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

/// The figures of each model that engines look up.
const MODEL_FIGURES: &[(&str, &str, Unit)] = &[
    ("hit tokens", "/hit_tokens", Unit::Count),
    ("missed tokens", "/missed_tokens", Unit::Count),
];

/// The figures of each GPU.
const GPU_FIGURES: &[(&str, &str, Unit)] = &[
    ("name", "/name", Unit::Text),
    ("status", "/status", Unit::Text),
    ("blocks", "/blocks", Unit::Count),
    ("hits", "/hits", Unit::Count),
    ("memory used", "/used_bytes", Unit::Bytes),
    ("memory budget", "/limit_bytes", Unit::Bytes),
];

/// Asks and prints.
pub(super) async fn run(stats: &StatsArguments) -> Result<(), Failure> {
    let arguments = &stats.client;
    let token_file = arguments.token_file.as_deref();
    let token = token_file.map(|path| read_token(path, None)).transpose()?;
    let client = NodeClient::new(
        &arguments.url,
        "--url",
        token,
        arguments.timeout,
        &arguments.trust,
    )?;
    let answer = client.get("/api/v1/kv-cache/stats").await?;
    if !answer.status.is_success() {
        let message = format!("{}: returned {}", arguments.url, answer.status);
        return Err(Failure::new(Status::Failed, message));
    }
    output::result(stats.json.or(arguments.output), &answer.body, || {
        output::print_figures(&[], &rows(&answer.body))
    })
}

fn rows(body: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let models = body.get("models").and_then(Value::as_array);
    for model in models.into_iter().flatten() {
        let name = model.get("model").and_then(Value::as_str);
        let prefix = format!("{}: ", name.unwrap_or_default());
        rows.extend(rows_of(model, &prefix, MODEL_FIGURES));
    }
    rows.extend(rows_of(body, "", FIGURES));
    let gpus = body.get("gpus").and_then(Value::as_array);
    for gpu in gpus.into_iter().flatten() {
        let prefix = format!("GPU {} ", gpu.get("ordinal").unwrap_or(&Value::Null));
        rows.extend(rows_of(gpu, &prefix, GPU_FIGURES));
    }
    rows
}

fn rows_of(body: &Value, prefix: &str, figures: &[(&str, &str, Unit)]) -> Vec<Vec<String>> {
    figures
        .iter()
        .filter_map(|(label, key, unit)| {
            body.pointer(key)
                .map(|value| vec![format!("{prefix}{label}"), figure(value, *unit)])
        })
        .collect()
}

fn figure(value: &Value, unit: Unit) -> String {
    let whole = value.as_u64();
    let real = value.as_f64();
    match (unit, whole, real) {
        (Unit::Count, Some(count), _) => format::count(count),
        (Unit::Bytes, Some(bytes), _) => format::bytes(bytes),
        (Unit::Share, _, Some(ratio)) => format::share(ratio),
        (Unit::Milliseconds, _, Some(ms)) => format::milliseconds(ms),
        (Unit::PerSecond, _, Some(rate)) => format!("{rate:.1} /s"),
        // A figure that does not exist yet, such as a percentile before the first request.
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
    fn documented_figures_are_shown_in_order_and_absent_ones_left_out() {
        let body = json!({"p50_latency_ms": 3.25, "hit_rate": 0.5, "total_requests": 1200, "other": 1, "p99_latency_ms": null, "memory": {"used_bytes": 1024}});
        let rows = rows(&body);
        assert_eq!(
            rows,
            [
                ["total requests", "1 200"],
                ["hit rate", "50.0 %"],
                ["P50 latency", "3.2 ms"],
                ["P99 latency", "-"],
                ["memory used", "1.0 KiB"]
            ]
        );
    }
}
