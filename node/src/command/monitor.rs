//! `ultrakv monitor`: polls the cluster's overview, and prints lines or shows the dashboard.

mod chart;
mod dashboard;
mod rates;
mod screen;

use std::io::{self, IsTerminal as _, Write as _};

use serde_json::json;
use ultrakv_cluster::ModelSavings;
use ultrakv_cluster::prompt::{EngineState, MissCount};
use ultrakv_gateway::overview::{Finding, NodeOverview, Overview, TierUsage};

use self::rates::Rates;
pub(super) use self::rates::float;
use super::cluster;
use crate::args::{MonitorArguments, Output};
use crate::client::NodeClient;
use crate::exit::Failure;
use crate::{format, output};

pub(super) async fn run(arguments: &MonitorArguments) -> Result<(), Failure> {
    let client = cluster::client(&arguments.reach)?;
    // Only the first request is fatal: a node that restarts later is awaited.
    let first = fetch(&client).await?;
    let is_table = arguments.reach.output == Output::Table;
    if arguments.dashboard && is_table && io::stdout().is_terminal() {
        return dashboard::run(&client, first, arguments).await;
    }
    let period = if arguments.dashboard {
        arguments.refresh
    } else {
        arguments.interval
    };
    let mut earlier = Overview::default();
    let mut latest = Ok(first);
    for count in 1_u64.. {
        let is_last = arguments.count == Some(count);
        match latest {
            Ok(overview) => {
                let text = sample(&earlier, &overview, arguments);
                // Unlike other commands, this one has to detect a closed pipe.
                match writeln!(io::stdout(), "{text}") {
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
                    written => {
                        written.map_err(|error| Failure::caused("writing to stdout", &error))?
                    }
                }
                earlier = overview;
            }
            Err(failure) if is_last => return Err(failure),
            Err(failure) => output::message(&no_data(&failure)),
        }
        if is_last {
            break;
        }
        tokio::time::sleep(period).await;
        latest = fetch(&client).await;
    }
    Ok(())
}

/// Requests the cluster's overview.
pub(super) async fn fetch(client: &NodeClient) -> Result<Overview, Failure> {
    client.get("/v1/overview").await?.into_result()
}

/// The text without control characters, which a terminal would obey.
pub(super) fn printable(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).collect()
}

/// A finding in one line, without its advice.
pub(super) fn describe(finding: &Finding) -> String {
    let kind = if finding.is_problem {
        "problem"
    } else {
        "note"
    };
    let node = finding
        .node
        .as_ref()
        .map_or_else(String::new, |node| format!(" {node}"));
    format!("{kind}[{}]{node}: {}", finding.code, finding.detail)
}

fn no_data(failure: &Failure) -> String {
    printable(&format!(
        "no data: {}",
        failure.message.as_deref().unwrap_or_default()
    ))
}

/// Formats one sample for printing.
fn sample(earlier: &Overview, overview: &Overview, arguments: &MonitorArguments) -> String {
    let rates = Rates::between(earlier, &overview.nodes);
    if arguments.reach.output != Output::Table {
        // One line of JSON, which is also YAML.
        let start = if arguments.reach.output == Output::Yaml {
            "--- "
        } else {
            ""
        };
        return format!("{start}{}", json!({"rates": rates, "overview": overview}));
    }
    let mut lines = vec![format!(
        "{} | {rates} | {}",
        summary(overview),
        tiers(&overview.tiers)
    )];
    if arguments.verbose {
        for cells in model_cells(overview) {
            lines.push(format!("  model {}", cells.join(" | ")));
        }
        for cells in engine_cells(overview) {
            lines.push(format!("  engine {}", cells.join(" | ")));
        }
        for cells in miss_cells(&overview.misses) {
            lines.push(format!("  missed {}", cells.join(" | ")));
        }
        for cells in curve_cells(overview) {
            lines.push(format!("  capacity {}", cells.join(" | ")));
        }
        for cells in server_cells(overview) {
            lines.push(format!("  server {}", cells.join(" | ")));
        }
        for cells in service_cells(overview) {
            lines.push(format!("  service {}", cells.join(" | ")));
        }
        for node in &overview.nodes {
            lines.push(format!("  {}", node_cells(earlier, node).join(" | ")));
        }
        lines.extend(
            gpu_cells(overview)
                .iter()
                .map(|cells| format!("  GPU {}", cells.join(" | "))),
        );
        lines.extend(
            overview
                .findings
                .iter()
                .map(|finding| format!("  {}", describe(finding))),
        );
    }
    let lines: Vec<_> = lines.iter().map(|line| printable(line)).collect();
    lines.join("\n")
}

/// The share of a model's tokens that were loaded, of those that were loaded or computed.
pub(super) fn hit_rate(row: &ModelSavings) -> String {
    match row.hit_tokens.saturating_add(row.missed_tokens) {
        0 => "-".to_owned(),
        all => format::share(float(row.hit_tokens) / float(all)),
    }
}

/// The estimate of a model's saved GPU seconds.
pub(super) fn gpu_seconds(row: &ModelSavings) -> String {
    let seconds = row.known_gpu_seconds();
    seconds.map_or_else(|| "-".to_owned(), |seconds| format!("~{seconds:.1}"))
}

/// What the cache has saved each service and model.
fn model_cells(overview: &Overview) -> Vec<[String; 5]> {
    let cells = overview.models.iter().map(|row| {
        [
            row.model.clone(),
            row.service.clone(),
            format!("GPU seconds saved {}", gpu_seconds(row)),
            format!("hits {}", hit_rate(row)),
            format!(
                "{} tokens loaded, {} computed",
                format::count(row.hit_tokens),
                format::count(row.missed_tokens)
            ),
        ]
    });
    cells.collect()
}

/// Each engine's name, state, model, tokens and set-up.
fn engine_cells(overview: &Overview) -> Vec<[String; 5]> {
    let cells = overview.engines.iter().map(|engine| {
        let report = &engine.report;
        let state = match engine.state {
            EngineState::Up => "up",
            EngineState::Silent | EngineState::Stopped => "silent",
        };
        [
            report.name.clone(),
            format!("{state}, seen {} s ago", engine.last_seen_ms / 1_000),
            report.model.clone(),
            format!(
                "{} tokens loaded, {} saved",
                format::count(report.tokens.loaded),
                format::count(report.tokens.saved)
            ),
            format!(
                "{}, client {}, ranks {}, {}",
                report.version,
                report.client_version,
                report.ranks,
                report.transport.as_deref().unwrap_or("no transfer yet")
            ),
        ]
    });
    cells.collect()
}

/// Each reason's missed tokens, their share of the model's, and the advice.
pub(super) fn miss_cells(misses: &[MissCount]) -> Vec<[String; 5]> {
    let models =
        misses.chunk_by(|one, other| (&one.service, &one.model) == (&other.service, &other.model));
    let cells = models.flat_map(|reasons| {
        let total: f64 = reasons.iter().map(|it| float(it.tokens)).sum();
        reasons.iter().map(move |it| {
            let age = it
                .last_used_s
                .map(|seconds| format!(", last used {} s before", format::count(seconds)));
            [
                it.model.clone(),
                it.service.clone(),
                it.reason.describe().0.replace('_', " ") + &age.unwrap_or_default(),
                format!(
                    "{} ({})",
                    format::count(it.tokens),
                    format::share(float(it.tokens) / total)
                ),
                it.advice.clone(),
            ]
        })
    });
    cells.collect()
}

/// For each tier, the hit rate and the age at eviction at four capacities.
fn curve_cells(overview: &Overview) -> Vec<[String; 5]> {
    let tiers = overview.curve.chunk_by(|one, other| one.tier == other.tier);
    let cells = tiers.filter_map(|points| {
        let cells = points.iter().map(|it| {
            let age = it
                .eviction_age_s
                .map(|seconds| format!(" for {} s", format::count(seconds)));
            format!(
                "{}: {}{}",
                format::bytes(it.bytes),
                format::share(it.hit_rate),
                age.unwrap_or_default()
            )
        });
        Vec::from_iter([points.first()?.tier.clone()].into_iter().chain(cells))
            .try_into()
            .ok()
    });
    cells.collect()
}

fn server_cells(overview: &Overview) -> Vec<[String; 5]> {
    let cells = overview.servers.iter().map(|server| {
        let share = float(server.cached_tokens) / float(server.prompt_tokens.max(1));
        [
            server.name.clone(),
            server.state.clone(),
            format!("{} active", server.active),
            format!("{} tokens pending", format::count(server.pending_tokens)),
            format!(
                "hits {} in {} requests",
                format::share(share),
                format::count(server.requests)
            ),
        ]
    });
    cells.collect()
}

/// Each business service's requests, errors, latency, tasks and saved tokens.
fn service_cells(overview: &Overview) -> Vec<[String; 5]> {
    let cells = overview.activity.iter().map(|service| {
        let mean_ms = float(service.request_us) / float(service.requests.max(1)) / 1_000.0;
        let tasks = service.tasks.map(|it| {
            format!(
                "tasks {} open, {} done, {} failed",
                it.open, it.completed, it.failed
            )
        });
        [
            service.name.clone(),
            format!(
                "{} requests, {} errors",
                format::count(service.requests),
                format::count(service.errors)
            ),
            format!("mean {}", format::milliseconds(mean_ms)),
            format!("{} tokens saved", format::count(service.tokens_saved)),
            tasks.unwrap_or_default(),
        ]
    });
    cells.collect()
}

fn summary(overview: &Overview) -> String {
    let reporting = overview.nodes.iter().filter(|node| node.stats.is_some());
    let problems = overview
        .findings
        .iter()
        .filter(|finding| finding.is_problem);
    format!(
        "nodes {}/{}, problems {}",
        reporting.count(),
        overview.nodes.len(),
        problems.count()
    )
}

fn usage(used_bytes: u64, limit_bytes: u64) -> String {
    format!(
        "{} of {}",
        format::bytes(used_bytes),
        format::bytes(limit_bytes)
    )
}

pub(super) fn tiers(tiers: &[TierUsage]) -> String {
    let tier =
        |tier: &TierUsage| format!("{} {}", tier.name, usage(tier.used_bytes, tier.limit_bytes));
    tiers.iter().map(tier).collect::<Vec<_>>().join(", ")
}

/// A node's label, state, slots, throughput and memory.
fn node_cells(earlier: &Overview, node: &NodeOverview) -> [String; 5] {
    let rates = Rates::between(earlier, std::slice::from_ref(node));
    let (throughput, memory) = match &node.stats {
        Some(stats) => (
            format!("{:.0} ops/s", rates.blocks.per_second),
            tiers(&stats.tiers),
        ),
        None => ("no data".to_owned(), String::new()),
    };
    [
        node.label.clone(),
        format!("{} {}", node.state, node.role),
        format!("{} slots", node.slots_owned),
        throughput,
        memory,
    ]
}

/// Each GPU's node, status, name, hits and memory.
fn gpu_cells(overview: &Overview) -> Vec<[String; 5]> {
    let mut rows = Vec::new();
    for node in &overview.nodes {
        for gpu in node.stats.iter().flat_map(|stats| &stats.gpus) {
            rows.push([
                node.label.clone(),
                gpu.status.clone(),
                gpu.name.clone(),
                format!("{} hits", format::count(gpu.hits)),
                usage(gpu.used_bytes, gpu.limit_bytes),
            ]);
        }
    }
    rows
}
