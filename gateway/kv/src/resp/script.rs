//! `EVAL` and `SCRIPT`. A script runs on a thread of its own, and its commands run here, on the transaction's snapshot. Only the
//! snapshot's changes are replicated.

mod convert;
mod decode;
mod lua;
mod pack;
mod pattern;

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::http::StatusCode;
use bytes::Bytes;
use tokio::sync::mpsc;
use ultrakv_cluster::entry::{EntrySlots, RECORD_BYTES_MAX};
use ultrakv_cluster::{EntryAck, EntryOptions};
use ultrakv_gateway_core::problem::Problem;

use super::command::{Access, Command, find};
use super::error::{arity, failed, unknown_subcommand};
use super::keyspace::{self, check_flush, is_match};
use super::number::number;
use super::options::keyword;
use super::snapshot::Snapshot;
use super::{Outcome, Reply, Scope, transaction};
use crate::store::SCRIPTS;

/// How long a Lua script may run, including the commands that it calls.
const TIME_MAX: Duration = Duration::from_secs(5);
const MEMORY_BYTES_MAX: usize = 64 << 20;

fn sha1(bytes: &[u8]) -> String {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    Vec::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}"))).concat()
}

fn stopped() -> Reply {
    let detail = "the script exceeded 5 s or 64 MiB, and nothing was written";
    failed(
        Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "script_stopped", detail)
            .hint("do less work in one call"),
    )
}

fn no_script() -> Reply {
    Reply::Error("NOSCRIPT No matching script. Please use EVAL.".to_owned())
}

/// Reads a script by its SHA-1. Scripts are stored as `cached` entries, so every node can read them.
async fn stored(scope: &Scope<'_>, sha: &[u8]) -> Outcome<Option<Bytes>> {
    let name = sha.get(..40).filter(|_| sha.len() == 40).unwrap_or(b"-");
    let name = (SCRIPTS, name.to_ascii_lowercase().into());
    let found = scope.store().read_one(&name).await.map_err(failed)?;
    Ok(found.map(|found| found.value))
}

async fn store(scope: &Scope<'_>, source: &Bytes) -> Outcome<String> {
    let sha = sha1(source);
    if stored(scope, sha.as_bytes()).await?.is_none() {
        let domain = scope.store().domain(SCRIPTS).map_err(failed)?;
        let (entries, options) = (
            scope.service.entries.with_ack(EntryAck::All),
            EntryOptions::cached(None),
        );
        let put = entries.put(
            &domain,
            sha.as_bytes(),
            source.clone(),
            options,
            scope.deadline,
        );
        put.await.map_err(failed)?;
    }
    Ok(sha)
}

fn checked(source: &Bytes) -> Outcome<Bytes> {
    if source.len() + 40 > RECORD_BYTES_MAX {
        return Err(failed(ultrakv_cluster::EntryRefusal::TooLarge));
    }
    Ok(source.clone())
}

/// Runs `SCRIPT`.
pub(super) async fn manage(scope: &Scope<'_>, arguments: &[Bytes]) -> Outcome {
    let (subcommand, rest) = arguments.split_first().ok_or_else(|| arity("script"))?;
    match (keyword(subcommand).as_str(), rest) {
        ("load", [source]) => {
            let copy = checked(source)?;
            let compiled = tokio::task::spawn_blocking(move || lua::check(&copy));
            compiled.await.map_err(|_panic| stopped())??;
            store(scope, source).await.map(Reply::text)
        }
        ("exists", [_, ..]) => {
            let mut flags = Vec::new();
            for sha in rest {
                flags.push(Reply::flag(stored(scope, sha).await?.is_some()));
            }
            Ok(Reply::Array(flags))
        }
        ("show", [sha]) => stored(scope, sha)
            .await?
            .map(Reply::Bulk)
            .ok_or_else(no_script),
        ("flush", options) => {
            check_flush(options)?;
            keyspace::flush(&scope.in_space(SCRIPTS)?).await
        }
        // No script blocks the node, and each ends by its time limit.
        ("kill", []) => Err(Reply::Error(
            "NOTBUSY No scripts in execution right now.".to_owned(),
        )),
        (name @ ("load" | "exists" | "show" | "kill"), _) => Err(arity(&format!("script|{name}"))),
        _ => Err(unknown_subcommand("script", subcommand)),
    }
}

/// Runs `EVAL` or one of its forms. A script's error is an `Ok` reply; an `Err` ends the whole transaction.
pub(super) async fn run(scope: &Scope<'_>, snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let ([script, count], args) = command
        .arguments()
        .split_first_chunk()
        .ok_or_else(|| arity(command.name))?;
    let key_count = match number(count).map(usize::try_from) {
        Ok(Ok(count)) if count <= args.len() => count,
        Ok(Ok(_)) => {
            return Ok(Reply::error(
                "Number of keys can't be greater than number of args",
            ));
        }
        Ok(Err(_)) => return Ok(Reply::error("Number of keys can't be negative")),
        Err(error) => return Ok(error),
    };
    let is_sha = command.name.starts_with("evalsha");
    let source = if is_sha {
        stored(scope, script).await?
    } else {
        Some(checked(script)?)
    };
    let Some(source) = source else {
        return Ok(no_script());
    };
    let is_read_only =
        command.access == Access::Read || lua::parse_header(&source).is_ok_and(|it| it.0);
    let (clock, database) = (&scope.shared.state.clock, snapshot.database);
    let ((calls, mut called), (reply_sender, replies)) = (mpsc::channel(1), sync_channel(1));
    let job = lua::Job {
        source,
        args: args.to_vec(),
        key_count,
        clock: clock.clone(),
        deadline: clock.deadline(TIME_MAX),
        calls,
        replies,
    };
    let thread = tokio::task::spawn_blocking(move || job.run());
    let served = async {
        while let Some(args) = called.recv().await {
            let _unless_stopped =
                reply_sender.try_send(call(scope, snapshot, args, is_read_only).await?);
        }
        thread
            .await
            .map_err(|_panic| stopped())?
            .ok_or_else(stopped)
    };
    let ended = tokio::time::timeout(TIME_MAX, served).await;
    snapshot.database = database;
    let (reply, has_compiled) = ended.map_err(|_elapsed| stopped())??;
    if has_compiled && !is_sha {
        // If the script cannot be stored, the next `EVALSHA` gets `NOSCRIPT`.
        let _best_effort = store(scope, script).await;
    }
    Ok(reply)
}

/// Runs a command for `redis.call`.
async fn call(
    scope: &Scope<'_>,
    snapshot: &mut Snapshot,
    args: Vec<Bytes>,
    is_read_only: bool,
) -> Outcome {
    let Some(name) = args.first().and_then(|name| find(name)).map(|it| it.name) else {
        return Ok(Reply::error("Unknown command called from script"));
    };
    let command = match Command::parse(args) {
        Ok(command) => command,
        Err(error) if error == arity(name) => {
            return Ok(Reply::error(
                "Wrong number of args calling command from script",
            ));
        }
        Err(error) => return Ok(error),
    };
    if matches!(name, "keys" | "randomkey" | "scan") {
        return list(scope, snapshot, &command).await;
    }
    if command.run.is_none() || name == "unwatch" {
        return Ok(Reply::error("This command is not allowed from script"));
    }
    if is_read_only && command.access == Access::Write {
        return Ok(Reply::error(
            "Write commands are not allowed from read-only scripts.",
        ));
    }
    transaction::execute(scope, snapshot, &command).await
}

/// Runs `KEYS`, `RANDOMKEY` or `SCAN`. `SCAN` does not show the script's own writes.
async fn list(scope: &Scope<'_>, snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let mut scope = scope.in_space(snapshot.database)?;
    scope.slots = EntrySlots::All;
    if command.name == "scan" {
        return keyspace::scan(&scope, command.arguments())
            .await
            .or_else(Ok);
    }
    let pattern: &[u8] = command.arguments().first().map_or(b"*", |it| it);
    let mut found = keyspace::matching(&scope, pattern, &mut snapshot.budget).await?;
    for (key, exists) in snapshot.known() {
        found.remove(key);
        if exists && is_match(pattern, key) {
            found.insert(key.clone());
        }
    }
    Ok(match command.name {
        "keys" => Reply::Array(Reply::strings(&found)),
        _ => Reply::optional(fastrand::choice(found)),
    })
}
