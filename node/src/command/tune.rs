//! `ultrakv budget` and `ultrakv strategy`: change a cache at run time.
//!
//! Responses are read as untyped JSON, so that nodes of other versions work too.

use serde_json::{Map, Value, json};

use super::cluster::client;
use crate::args::{BudgetArguments, StrategyArguments};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// The path of the budget API.
const BUDGET: &str = "/v1/budget";

/// The columns of the shard table.
const SHARDS: &[&str] = &["shard", "used", "budget", "pinned", "tokens"];

/// Applies any given changes, then prints the node's limits.
pub(super) async fn budget(arguments: &BudgetArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let change = change(arguments);
    let response = if change.is_empty() {
        client.get(BUDGET).await?
    } else {
        client.put(BUDGET, &Value::Object(change)).await?
    };
    let report: Value = response.into_result()?;
    output::result(arguments.reach.output, &report, || {
        output::data(&limits(&report))?;
        output::print_number_table(SHARDS, &shards(&report))
    })
}

/// Applies any given changes, then prints how a service's blocks are stored.
pub(super) async fn strategy(arguments: &StrategyArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let path = strategy_path(&arguments.service)?;
    let response = if arguments.reset || arguments.strategy.is_some() {
        client.put(&path, &strategy_body(arguments)).await?
    } else {
        client.get(&path).await?
    };
    let report: Value = response.into_result()?;
    output::result(arguments.reach.output, &report, || {
        output::data(&strategy_summary(&report))
    })
}

fn change(arguments: &BudgetArguments) -> Map<String, Value> {
    let fields = [
        ("bytes", arguments.bytes.map(Value::from)),
        ("tokens", arguments.tokens.map(|tokens| json!(tokens.0))),
        ("entry_bytes", arguments.entry_bytes.map(Value::from)),
    ];
    let given = fields.into_iter();
    given
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect()
}

fn strategy_body(arguments: &StrategyArguments) -> Value {
    let options = [
        ("compress", json!(arguments.compress.then_some(true))),
        ("quantize", json!(arguments.quantize.then_some(true))),
        ("quantization_bits", json!(arguments.quantization_bits)),
        ("compression_ratio", json!(arguments.compression_ratio)),
        ("error_max", json!(arguments.error_max)),
        ("prefetch_blocks", json!(arguments.prefetch_blocks)),
    ];
    let given = options.into_iter().filter(|(_, value)| !value.is_null());
    given
        .chain([("strategy", json!(arguments.strategy))])
        .collect()
}

/// Returns the path of a service's strategy, with the name percent-encoded.
fn strategy_path(service: &str) -> Result<String, Failure> {
    let usage = || {
        Failure::new(
            Status::Usage,
            format!("{service}: is not a valid service name"),
        )
    };
    // The host is a placeholder: only the URL's path is used.
    let mut url = reqwest::Url::parse("http://node/v1/services").map_err(|_| usage())?;
    let mut segments = url.path_segments_mut().map_err(|()| usage())?;
    segments.push(service).push("strategy");
    drop(segments);
    Ok(url.path().to_owned())
}

fn number(value: &Value, name: &str) -> u64 {
    value.get(name).and_then(Value::as_u64).unwrap_or(0)
}

fn limits(report: &Value) -> String {
    let tokens = report.get("tokens").and_then(Value::as_u64);
    let tokens = tokens.map_or_else(String::new, |tokens| {
        format!(", {} tokens", format::count(tokens))
    });
    let is_settled = report.get("is_settled").and_then(Value::as_bool);
    let rest = if is_settled == Some(false) {
        "; leased blocks exceed it and are evicted as their readers finish"
    } else {
        ""
    };
    let bytes = format::bytes(number(report, "bytes"));
    let entries = format::bytes(number(report, "entry_bytes"));
    format!("{bytes}, entries up to {entries}{tokens}{rest}\n")
}

fn shards(report: &Value) -> Vec<Vec<String>> {
    let row = |shard: &Value| {
        vec![
            number(shard, "shard").to_string(),
            format::bytes(number(shard, "used_bytes")),
            format::bytes(number(shard, "limit_bytes")),
            format::bytes(number(shard, "pinned_bytes")),
            format::count(number(shard, "used_tokens")),
        ]
    };
    let shards = report.get("shards").and_then(Value::as_array);
    shards.into_iter().flatten().map(row).collect()
}

/// Formats a service's strategy in one line, such as `bul: quantized, set at run time; lossy down to int8, error up to 2 %`.
fn strategy_summary(report: &Value) -> String {
    let field = |name: &str| report.get(name).and_then(Value::as_str).unwrap_or("-");
    let is_overridden = report.get("is_ordered").and_then(Value::as_bool) == Some(true);
    let source = if is_overridden {
        "set at run time"
    } else {
        "from the settings"
    };
    let coarsest = match field("coarsest") {
        "-" => String::new(),
        level => format!(" down to {level}"),
    };
    let error = report
        .get("error_max")
        .and_then(Value::as_f64)
        .unwrap_or(0.0);
    let error = if error > 0.0 {
        // The bound is stored in millionths.
        format!(", error up to {} %", (error * 1e6).round() / 1e4)
    } else {
        String::new()
    };
    let service = field("service");
    let strategy = field("strategy");
    let form = match field("stored") {
        "late" => "raw, and compressed when memory runs short,",
        form => form,
    };
    let ahead = match number(report, "prefetch_blocks") {
        0 => String::new(),
        blocks => format!("; read-ahead up to {blocks} blocks"),
    };
    format!("{service}: {strategy}, {source}; blocks are stored {form}{coarsest}{error}{ahead}")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Arguments, Command};

    fn change_for(line: &str) -> Map<String, Value> {
        let argv = line.split_whitespace();
        let arguments = Arguments::try_parse_from(argv).expect("a command");
        let Command::Budget(arguments) = arguments.command else {
            panic!("another command")
        };
        change(&arguments)
    }

    #[test]
    fn only_what_was_given_is_changed() {
        assert!(change_for("ultrakv budget").is_empty());
        let change = change_for("ultrakv budget --bytes 2MiB --tokens none");
        assert_eq!(
            Value::Object(change),
            json!({"bytes": 2_097_152, "tokens": null})
        );
        let change = change_for("ultrakv budget --tokens 4096 --entry-bytes 1KiB");
        assert_eq!(
            Value::Object(change),
            json!({"tokens": 4096, "entry_bytes": 1024})
        );
    }

    #[test]
    fn options_are_sent_where_they_were_given_and_only_with_a_strategy() {
        let body_for = |line: &str| {
            let argv = ["ultrakv", "strategy", "bul"].into_iter();
            match Arguments::try_parse_from(argv.chain(line.split(' ')))
                .ok()?
                .command
            {
                Command::Strategy(arguments) => Some(strategy_body(&arguments)),
                _ => panic!("another command"),
            }
        };
        let expected = json!({"strategy": "lru", "quantize": true, "error_max": 0.2});
        assert_eq!(body_for("lru --quantize --error-max 0.2"), Some(expected));
        assert_eq!(body_for("--reset"), Some(json!({"strategy": null})));
        for wrong in ["--compress", "--reset --compress", "lru --error-max NaN"] {
            assert_eq!(body_for(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_service_is_one_part_of_the_path_whatever_is_typed() {
        let path = |service| strategy_path(service).expect("a path");
        assert_eq!(path("bul"), "/v1/services/bul/strategy");
        assert_eq!(path("a/../b ?"), "/v1/services/a%2F..%2Fb%20%3F/strategy");
    }

    #[test]
    fn strategy_is_summarized_in_one_line() {
        let report = json!({"service": "bul", "strategy": "quantized", "is_ordered": true, "stored": "lossy",
            "coarsest": "int8", "error_max": 0.5});
        let expected = "bul: quantized, set at run time; blocks are stored lossy down to int8, error up to 50 %";
        assert_eq!(strategy_summary(&report), expected);
        let report = json!({"service": "bul", "strategy": "adaptive", "is_ordered": false, "stored": "raw",
            "coarsest": null, "error_max": 0.0});
        assert_eq!(
            strategy_summary(&report),
            "bul: adaptive, from the settings; blocks are stored raw"
        );
    }
}
