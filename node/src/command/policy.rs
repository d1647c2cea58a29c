//! `ultrakv policy` and `ultrakv explain`: inspect eviction on a running node.
//!
//! Responses are read as untyped JSON, so that nodes of other versions work too.

use serde_json::Value;

use super::cluster::client;
use crate::args::{ExplainArguments, PolicyArguments};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// The path of the policy API.
const POLICY: &str = "/v1/policy";

/// The columns of the table of blocks that would be evicted next.
const NEXT: &[&str] = &["shard", "key", "class", "score", "why"];

/// Prints each shard's policy and the blocks that would be evicted next.
pub(super) async fn policy(arguments: &PolicyArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    if let Some(policy) = &arguments.set {
        let body = serde_json::json!({ "policy": policy });
        let _changed: Value = client.put(POLICY, &body).await?.into_result()?;
    }
    let path = format!("{POLICY}?next={}", arguments.next);
    let report: Value = client.get(&path).await?.into_result()?;
    output::result(arguments.reach.output, &report, || {
        output::data(&heading(&report))?;
        output::print_number_table(SHARDS, &shards(&report))?;
        if arguments.classes {
            output::data("")?;
            output::print_text_table(&stats_rows(&report))?;
        }
        if arguments.next == 0 {
            return Ok(());
        }
        let next = next(&report);
        if next.is_empty() {
            return output::data(
                "\nnothing can be evicted: there are no leaf blocks, or all are leased or pinned",
            );
        }
        output::data("\nnext to be evicted")?;
        output::print_records(NEXT, &next, NEXT.len())
    })
}

/// Prints the eviction status of one block or entry.
pub(super) async fn explain(arguments: &ExplainArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let path = explain_path(arguments)?;
    let report: Value = client.get(&path).await?.into_result()?;
    output::result(arguments.reach.output, &report, || {
        output::print_text_table(&status_rows(&report))
    })
}

/// Builds the request's path and query, with the arguments percent-encoded.
fn explain_path(arguments: &ExplainArguments) -> Result<String, Failure> {
    let optional = [
        ("service", arguments.service.as_deref()),
        ("salt", arguments.salt.as_deref()),
        ("kind", arguments.kind.map(|kind| kind.name())),
    ];
    let given = optional
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let pairs = std::iter::once(("key", arguments.key.as_str())).chain(given);
    // The host is a placeholder: only the URL's path and query are used.
    let url = reqwest::Url::parse_with_params(&format!("http://node{POLICY}/explain"), pairs);
    let url =
        url.map_err(|error| Failure::new(Status::Usage, format!("{}: {error}", arguments.key)))?;
    let query = url.query().unwrap_or_default();
    Ok(format!("{}?{query}", url.path()))
}

fn heading(report: &Value) -> String {
    let field = |name: &str| text(report.get(name));
    format!(
        "{}: policy {} (strategy {}): {}\n",
        field("node"),
        field("policy"),
        field("strategy"),
        field("summary")
    )
}

/// The columns of the shard table.
const SHARDS: &[&str] = &[
    "shard", "blocks", "used", "budget", "evicted", "shrunk", "freed",
];

fn shards(report: &Value) -> Vec<Vec<String>> {
    let number = |shard: &Value, name: &str| shard.get(name).and_then(Value::as_u64).unwrap_or(0);
    let row = |shard: &Value| {
        vec![
            text(shard.get("shard")),
            format::count(number(shard, "blocks")),
            format::bytes(number(shard, "used_bytes")),
            format::bytes(number(shard, "limit_bytes")),
            format::count(number(shard, "blocks_evicted")),
            format::count(number(shard, "blocks_shrunk")),
            format::bytes(number(shard, "shrunk_bytes")),
        ]
    };
    list(report, "shards").map(row).collect()
}

/// Returns rows with the stats of each shard's policy, followed by those of its classes.
fn stats_rows(report: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for shard in list(report, "shards") {
        let name = format!("shard {}", text(shard.get("shard")));
        rows.push(vec![
            name.clone(),
            String::new(),
            numbers(shard.get("figures")),
        ]);
        for class in list(shard, "classes") {
            let stats = numbers(class.get("figures"));
            rows.push(vec![name.clone(), text(class.get("name")), stats]);
        }
    }
    rows
}

fn next(report: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for shard in list(report, "shards") {
        for block in list(shard, "next") {
            let field = |name: &str| text(block.get(name));
            rows.push(vec![
                text(shard.get("shard")),
                field("key"),
                field("class"),
                score(block.get("score")),
                numbers(block.get("because")),
            ]);
        }
    }
    rows
}

/// Returns one row per attribute of a block or an entry; unknown attributes are left out.
fn status_rows(report: &Value) -> Vec<Vec<String>> {
    let row = |label: &str, value: String| vec![label.to_owned(), value];
    let mut rows = vec![
        row(&text(report.get("kind")), text(report.get("key"))),
        row("class", text(report.get("class"))),
    ];
    if report.get("score").is_some_and(Value::is_number) {
        rows.push(row("score", score(report.get("score"))));
        rows.push(row("because", numbers(report.get("because"))));
    }
    rows.push(row("evictable", text(report.get("can_go"))));
    rows.push(row("reason", text(report.get("reason"))));
    let services: Vec<String> = list(report, "services")
        .map(|name| text(Some(name)))
        .collect();
    rows.push(row("services", services.join(", ")));
    let bytes = report.get("bytes").and_then(Value::as_u64);
    rows.extend(bytes.map(|bytes| row("bytes", format::bytes(bytes))));
    for name in [
        "ttl_ms", "shard", "parent", "depth", "children", "leases", "pin", "tokens", "codec",
        "shrinks",
    ] {
        let value = report.get(name).filter(|value| !value.is_null());
        rows.extend(value.map(|value| row(name, text(Some(value)))));
    }
    rows.extend(list(report, "chain").map(|part| {
        let field = |name: &str| text(part.get(name));
        row(
            "chain",
            format!(
                "{} blocks on {} ({})",
                field("blocks"),
                field("node"),
                field("node_id")
            ),
        )
    }));
    rows
}

fn list<'v>(value: &'v Value, name: &str) -> impl Iterator<Item = &'v Value> {
    value
        .get(name)
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
}

fn text(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
        None => "-".to_owned(),
    }
}

fn score(value: Option<&Value>) -> String {
    let score = value.and_then(Value::as_f64);
    score.map_or_else(|| "-".to_owned(), |score| format!("{score:.3e}"))
}

/// Formats named numbers as `hits 3, turn 1`; integers have no decimal point.
fn numbers(value: Option<&Value>) -> String {
    let fields = value.and_then(Value::as_object).into_iter().flatten();
    let parts = fields.map(|(name, value)| {
        let number = value.as_f64().unwrap_or(f64::NAN);
        if number.fract() == 0.0 && number.abs() < 1e15 {
            format!("{name} {number:.0}")
        } else {
            format!("{name} {number:.4}")
        }
    });
    parts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Arguments, Command};
    use clap::Parser as _;
    use serde_json::json;

    fn path_for(line: &[&str]) -> String {
        let argv = ["ultrakv", "explain"].iter().chain(line);
        let arguments = Arguments::try_parse_from(argv).expect("a question");
        let Command::Explain(arguments) = arguments.command else {
            panic!("another command")
        };
        explain_path(&arguments).expect("encoded")
    }

    #[test]
    fn arguments_are_percent_encoded_in_the_query() {
        assert_eq!(path_for(&["a"]), "/v1/policy/explain?key=a");
        assert_eq!(
            path_for(&[
                "a&b=ü /#",
                "--service",
                "s?",
                "--salt",
                "x y",
                "--kind",
                "entry"
            ]),
            "/v1/policy/explain?key=a%26b%3D%C3%BC+%2F%23&service=s%3F&salt=x+y&kind=entry"
        );
    }

    #[test]
    fn entry_is_shown_without_block_attributes() {
        let report = json!({"kind": "entry", "key": "a", "class": "kept", "score": null, "because": {}, "can_go": false,
            "reason": "it is kept", "services": ["default"], "bytes": 2048, "ttl_ms": null});
        assert_eq!(
            status_rows(&report),
            [
                ["entry", "a"],
                ["class", "kept"],
                ["evictable", "false"],
                ["reason", "it is kept"],
                ["services", "default"],
                ["bytes", "2.0 KiB"],
            ]
        );
    }

    #[test]
    fn blocks_of_all_shards_are_listed_with_their_numbers() {
        let block = json!({"key": "k", "class": "normal", "score": 7.0, "because": {"uses": 3, "worth": 0.25}});
        let report = json!({"shards": [{"shard": 0, "next": []}, {"shard": 1, "next": [block]}]});
        assert_eq!(
            next(&report),
            [["1", "k", "normal", "7.000e0", "uses 3, worth 0.2500"]]
        );
    }
}
