//! `ultrakv prompts`: lists, pins, releases and warms prompts, and erases those of a user.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Map, Value, json};
use ultrakv_cluster::prompt::{RetainedList, RetainedRow};

use super::{cluster, stats};
use crate::args::{Output, PromptsCommand, WarmArguments};
use crate::client::one_line;
use crate::exit::{Failure, Status};
use crate::{format, output};

const COLUMNS: &[&str] = &["id", "service", "model", "until", "tokens"];

pub(super) async fn run(command: &PromptsCommand) -> Result<(), Failure> {
    match command {
        PromptsCommand::List(admin) => {
            let list: RetainedList = cluster::client(admin)?
                .get("/v1/prompts")
                .await?
                .into_result()?;
            output::result(admin.output, &list, || print(&list))
        }
        PromptsCommand::Pin(prompt) | PromptsCommand::Release(prompt) => {
            let client = cluster::client(&prompt.reach)?;
            let path = format!("/v1/prompts/{:016x}", prompt.id);
            let (response, done) = match command {
                PromptsCommand::Pin(_) => (client.put(&path, &json!({})).await?, "pinned"),
                _ => (client.delete(&path).await?, "released"),
            };
            let repeat = "repeat the command when these nodes respond";
            report(
                prompt.reach.output,
                &response.into_result()?,
                done,
                "silent",
                repeat,
            )
        }
        PromptsCommand::Warm(arguments) => warm(arguments).await,
        PromptsCommand::Erase(arguments) => {
            let client = stats::client(&arguments.client)?;
            let body = json!({"cache_salt": arguments.cache_salt});
            let response: Value = client
                .post("/api/v1/kv-cache/erase", &body)
                .await?
                .into_result()?;
            if let Some((blocks, entries)) =
                Value::get(&response, "blocks").zip(Value::get(&response, "entries"))
            {
                output::message(&format!("found {blocks} blocks and {entries} entries"));
            }
            for uncovered in response["uncovered_engines"]
                .as_array()
                .into_iter()
                .flatten()
            {
                let [engine, reason, detail] = ["engine", "reason", "detail"]
                    .map(|it| uncovered[it].as_str().unwrap_or_default());
                output::message(&one_line(&format!(
                    "not covered[{reason}]: {engine}: {detail}"
                )));
            }
            if let Some(warning) = Value::get(&response, "warning").and_then(Value::as_str) {
                output::message(&one_line(warning));
            }
            let later = "these nodes are down, and erase the user when they return";
            report(
                arguments.client.output,
                &response,
                "erased",
                "pending_nodes",
                later,
            )
        }
    }
}

/// Prints a result, with a remark about the nodes in `field` if there are any.
fn report(
    format: Output,
    response: &Value,
    done: &str,
    field: &str,
    remark: &str,
) -> Result<(), Failure> {
    output::result(format, response, || {
        match response.get(field).filter(|nodes| nodes.get(0).is_some()) {
            Some(nodes) => output::data(&format!("{done}; {remark}: {nodes}")),
            None => output::data(done),
        }
    })
}

fn print(list: &RetainedList) -> Result<(), Failure> {
    let row = |row: &RetainedRow| {
        let time = |ms| {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
        };
        let until = row.until_unix_ms.map_or_else(|| "pinned".to_owned(), time);
        vec![
            row.id.clone(),
            row.service.clone(),
            one_line(&row.model),
            until,
            format::count(row.tokens),
        ]
    };
    output::print_records(COLUMNS, &Vec::from_iter(list.prompts.iter().map(row)), 4)?;
    for (service, bytes) in list.bytes.iter().filter(|(_, bytes)| **bytes > 0) {
        output::message(&format!("{service} keeps {}", format::bytes(*bytes)));
    }
    for node in &list.silent {
        output::message(&format!("node {node} did not respond"));
    }
    Ok(())
}

/// Reads a file's JSON objects.
fn bodies(arguments: &WarmArguments) -> Result<Vec<Map<String, Value>>, Failure> {
    let invalid = |why: &dyn std::fmt::Display| {
        let failure = Failure::new(
            Status::Usage,
            format!("{}: {why}", arguments.file.display()),
        );
        failure.hint("give a UTF-8 file with one or more JSON objects")
    };
    let text = std::fs::read_to_string(&arguments.file).map_err(|error| invalid(&error))?;
    let bodies =
        serde_json::Deserializer::from_str(text.trim_start_matches('\u{feff}')).into_iter();
    let bodies: Vec<_> = bodies
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(&error))?;
    Some(bodies)
        .filter(|it| !it.is_empty())
        .ok_or_else(|| invalid(&"it is empty"))
}

async fn warm(arguments: &WarmArguments) -> Result<(), Failure> {
    let client = stats::client(&arguments.client)?;
    let mut results = Vec::new();
    for mut body in bodies(arguments)? {
        let path = match (arguments.messages, body.contains_key("prompt")) {
            (true, _) => "/v1/messages",
            (_, true) => "/v1/completions",
            _ => "/v1/chat/completions",
        };
        body.retain(|name, _| {
            ![
                "stream",
                "stream_options",
                "max_completion_tokens",
                "min_tokens",
                "n",
            ]
            .contains(&name.as_str())
        });
        body.insert("max_tokens".to_owned(), 1.into());
        body.insert(
            "kv_transfer_params".to_owned(),
            json!({"ultrakv_keep": arguments.keep.as_secs()}),
        );
        let response = client.post(path, &body.into()).await?;
        let retention = response
            .headers
            .get("x-ultrakv-retention")
            .and_then(|it| it.to_str().ok());
        let retention = retention.unwrap_or("unconfirmed").to_owned();
        response.into_result::<Value>()?;
        results.push(retention);
    }
    output::result(arguments.client.output, &results, || {
        output::data(&results.join("\n"))
    })?;
    if results
        .iter()
        .all(|it| it.starts_with("kept") && !it.contains("limit="))
    {
        Ok(())
    } else {
        Err(
            Failure::new(Status::Failed, "not every prompt is kept whole")
                .hint("see docs/prompts.md for the reasons"),
        )
    }
}
