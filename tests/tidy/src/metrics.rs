//! Checks the catalog of metrics against the source, and generates its page in the book.

use std::collections::BTreeSet;
use std::fs;

use crate::{assert_none, product_sources, root};

const CATALOG: &str = "gateway/src/telemetry/catalog.txt";
const PAGE: &str = "docs/reference/metrics.md";
/// Request fields, log targets and a label of vLLM, which look like the names of metrics.
const OTHER_NAMES: &[&str] = &[
    "audit",
    "keep",
    "keep_marks",
    "keep_tokens",
    "route",
    "save",
    "size_tokens",
    "ticket",
    "trace",
    "traceparent",
];
const INTRODUCTION: &str = "# Metrics

A node serves these at `/metrics` on its admin listener. Many appear only once their feature is in use. The label `door` names a
listener, and `lane` a transport between nodes.
";

fn catalog() -> String {
    fs::read_to_string(root().join(CATALOG)).expect("the catalog")
}

fn is_metric(text: &str) -> bool {
    let mut prefixes = ["ultrakv_", "kv_cache_"].iter();
    let is_name = text
        .bytes()
        .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    is_name
        && prefixes.any(|it| {
            text.strip_prefix(it)
                .is_some_and(|rest| !rest.is_empty() && !OTHER_NAMES.contains(&rest))
        })
}

#[test]
fn the_catalog_has_exactly_the_metrics_of_the_source() {
    let sources = product_sources();
    let literals = sources.iter().flat_map(|(_, text)| text.split('"'));
    let used: BTreeSet<&str> = literals.filter(|it| is_metric(it)).collect();
    let catalog = catalog();
    let names = catalog.lines().filter_map(|line| line.split(' ').next());
    let listed: BTreeSet<&str> = names.filter(|it| is_metric(it)).collect();
    let found = Vec::from_iter(used.symmetric_difference(&listed).map(ToString::to_string));
    assert_none(
        &format!("metrics that only the source or only {CATALOG} has"),
        &found,
    );
}

#[test]
fn the_page_is_generated_from_the_catalog() {
    let mut page = format!("<!-- Generated from {CATALOG}. -->\n{INTRODUCTION}");
    for line in catalog().lines() {
        page += &match Vec::from_iter(line.split('|').map(str::trim))[..] {
            [heading] => {
                format!("\n#{heading}\n\n| metric and labels | type | meaning |\n|---|---|---|\n")
            }
            [name, kind, "", help] => format!("| `{name}` | {kind} | {help} |\n"),
            [name, kind, labels, help] => format!(
                "| `{name}{{{}}}` | {kind} | {help} |\n",
                labels.replace(' ', ",")
            ),
            _ => panic!("not a line of the catalog: {line}"),
        };
    }
    if std::env::var_os("ULTRAKV_WRITE_GOLDEN").is_some() {
        fs::write(root().join(PAGE), &page).expect("the page is writable");
    }
    let stored = fs::read_to_string(root().join(PAGE)).expect("the page");
    assert!(
        stored == page,
        "run this test with ULTRAKV_WRITE_GOLDEN=1 to write {PAGE}"
    );
}
