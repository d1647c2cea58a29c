//! `ultrakv budget` and `ultrakv strategy`: change a cache at run time.
//!
//! Responses are read as untyped JSON, so that nodes of other versions work too.

use serde_json::{Map, Value, json};

use super::cluster::client;
use crate::args::{BudgetArguments, StrategyArguments};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// Where limits are asked for.
const BUDGET: &str = "/v1/budget";

/// The columns of shards.
const SHARDS: &[&str] = &["shard", "used", "budget", "pinned", "tokens"];

/// Prints the node's limits, changed first where something was given.
pub(super) async fn budget(arguments: &BudgetArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let change = change(arguments);
    let answer = if change.is_empty() {
        client.get(BUDGET).await?
    } else {
        client.put(BUDGET, &Value::Object(change)).await?
    };
    let told: Value = answer.granted()?;
    output::result(arguments.reach.output, &told, || {
        output::data(&limits(&told))?;
        output::print_figures(SHARDS, &shards(&told))
    })
}

/// Prints how a service's blocks are stored, changed first where something was given.
pub(super) async fn strategy(arguments: &StrategyArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let path = strategy_path(&arguments.service)?;
    let answer = if arguments.reset || arguments.strategy.is_some() {
        client.put(&path, &order(arguments)).await?
    } else {
        client.get(&path).await?
    };
    let told: Value = answer.granted()?;
    output::result(arguments.reach.output, &told, || {
        output::data(&stored(&told))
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

fn order(arguments: &StrategyArguments) -> Value {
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

/// The route of a service's strategy, with whatever was typed percent-encoded.
fn strategy_path(service: &str) -> Result<String, Failure> {
    let usage = || {
        Failure::new(
            Status::Usage,
            format!("{service}: is not a valid service name"),
        )
    };
    // The host is never asked: only the path is taken from it.
    let mut url = reqwest::Url::parse("http://node/v1/services").map_err(|_| usage())?;
    let mut segments = url.path_segments_mut().map_err(|()| usage())?;
    segments.push(service).push("strategy");
    drop(segments);
    Ok(url.path().to_owned())
}

fn number(value: &Value, name: &str) -> u64 {
    value.get(name).and_then(Value::as_u64).unwrap_or(0)
}

fn limits(told: &Value) -> String {
    let tokens = told.get("tokens").and_then(Value::as_u64);
    let tokens = tokens.map_or_else(String::new, |tokens| {
        format!(", {} tokens", format::count(tokens))
    });
    let is_settled = told.get("is_settled").and_then(Value::as_bool);
    let rest = if is_settled == Some(false) {
        "; leased blocks exceed it and are evicted as their readers finish"
    } else {
        ""
    };
    let bytes = format::bytes(number(told, "bytes"));
    let entries = format::bytes(number(told, "entry_bytes"));
    format!("{bytes}, entries up to {entries}{tokens}{rest}\n")
}

fn shards(told: &Value) -> Vec<Vec<String>> {
    let row = |shard: &Value| {
        vec![
            number(shard, "shard").to_string(),
            format::bytes(number(shard, "used_bytes")),
            format::bytes(number(shard, "limit_bytes")),
            format::bytes(number(shard, "pinned_bytes")),
            format::count(number(shard, "used_tokens")),
        ]
    };
    let shards = told.get("shards").and_then(Value::as_array);
    shards.into_iter().flatten().map(row).collect()
}

/// `bul: quantized, set at run time; lossy down to int8, error up to 2 %`.
fn stored(told: &Value) -> String {
    let word = |name: &str| told.get(name).and_then(Value::as_str).unwrap_or("-");
    let is_ordered = told.get("is_ordered").and_then(Value::as_bool) == Some(true);
    let source = if is_ordered {
        "set at run time"
    } else {
        "from the settings"
    };
    let coarsest = match word("coarsest") {
        "-" => String::new(),
        rung => format!(" down to {rung}"),
    };
    let error = told.get("error_max").and_then(Value::as_f64).unwrap_or(0.0);
    let error = if error > 0.0 {
        // It is kept in millionths.
        format!(", error up to {} %", (error * 1e6).round() / 1e4)
    } else {
        String::new()
    };
    let (service, strategy) = (word("service"), word("strategy"));
    let form = word("stored");
    let ahead = match number(told, "prefetch_blocks") {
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

    fn asked(line: &str) -> Map<String, Value> {
        let words = line.split_whitespace();
        let arguments = Arguments::try_parse_from(words).expect("a command");
        let Command::Budget(arguments) = arguments.command else {
            panic!("another command")
        };
        change(&arguments)
    }

    #[test]
    fn only_what_was_given_is_changed() {
        assert!(asked("ultrakv budget").is_empty());
        let change = asked("ultrakv budget --bytes 2MiB --tokens none");
        assert_eq!(
            Value::Object(change),
            json!({"bytes": 2_097_152, "tokens": null})
        );
        let change = asked("ultrakv budget --tokens 4096 --entry-bytes 1KiB");
        assert_eq!(
            Value::Object(change),
            json!({"tokens": 4096, "entry_bytes": 1024})
        );
    }

    #[test]
    fn options_are_sent_where_they_were_given_and_only_with_a_strategy() {
        let ordered = |line: &str| {
            let words = ["ultrakv", "strategy", "bul"].into_iter();
            match Arguments::try_parse_from(words.chain(line.split(' ')))
                .ok()?
                .command
            {
                Command::Strategy(arguments) => Some(order(&arguments)),
                _ => panic!("another command"),
            }
        };
        let expected = json!({"strategy": "lru", "quantize": true, "error_max": 0.2});
        assert_eq!(ordered("lru --quantize --error-max 0.2"), Some(expected));
        assert_eq!(ordered("--reset"), Some(json!({"strategy": null})));
        for wrong in ["--compress", "--reset --compress", "lru --error-max NaN"] {
            assert_eq!(ordered(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_service_is_one_part_of_the_path_whatever_is_typed() {
        let path = |service| strategy_path(service).expect("a path");
        assert_eq!(path("bul"), "/v1/services/bul/strategy");
        assert_eq!(path("a/../b ?"), "/v1/services/a%2F..%2Fb%20%3F/strategy");
    }

    #[test]
    fn what_blocks_become_is_told_in_a_line() {
        let told = json!({"service": "bul", "strategy": "quantized", "is_ordered": true, "stored": "lossy",
            "coarsest": "int8", "error_max": 0.5});
        let expected = "bul: quantized, set at run time; blocks are stored lossy down to int8, error up to 50 %";
        assert_eq!(stored(&told), expected);
        let told = json!({"service": "bul", "strategy": "adaptive", "is_ordered": false, "stored": "raw",
            "coarsest": null, "error_max": 0.0});
        assert_eq!(
            stored(&told),
            "bul: adaptive, from the settings; blocks are stored raw"
        );
    }
}
