//! The catalog of a node's metrics, from which come their help texts and their page in the book.
//!
//! A line of `catalog.txt` is a heading, or `name | type | labels | help`. `tests/tidy` checks it against the source, and writes the page.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use metrics::{describe_counter, describe_gauge, describe_histogram};

struct Metric {
    kind: &'static str,
    help: &'static str,
}

static METRICS: LazyLock<BTreeMap<&str, Metric>> = LazyLock::new(|| {
    include_str!("catalog.txt")
        .lines()
        .filter_map(parse)
        .collect()
});

fn parse(line: &'static str) -> Option<(&'static str, Metric)> {
    let fields = Vec::from_iter(line.split('|').map(str::trim));
    let [name, kind, _labels, help] = fields.try_into().ok()?;
    Some((name, Metric { kind, help }))
}

/// Registers the descriptions of all metrics of a node. Call it once, when the recorder is installed.
pub fn describe() {
    for (name, metric) in METRICS.iter() {
        match metric.kind {
            "counter" => describe_counter!(*name, metric.help),
            "gauge" => describe_gauge!(*name, metric.help),
            _ => describe_histogram!(*name, metric.help),
        }
    }
}

pub(super) fn help(name: &str) -> Option<&'static str> {
    METRICS.get(name).map(|metric| metric.help)
}
