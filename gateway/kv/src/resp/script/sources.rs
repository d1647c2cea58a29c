//! Where scripts are kept, and `SCRIPT`. They are `cached` entries, so that every node can read them, and each node remembers them briefly.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryAck, EntryOptions};

use super::{Script, lua, sha1, stopped};
use crate::resp::command::{Command, Keys};
use crate::resp::error::{arity, failed, unknown_subcommand};
use crate::resp::keyspace::{self, check_flush};
use crate::resp::options::keyword;
use crate::resp::{Outcome, Reply, Scope};
use crate::store::SCRIPTS;

/// How long a script is used without reading it again, and so how long `SCRIPT FLUSH` takes to reach other nodes.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);
/// The limit on a service's remembered scripts. Each counts as at least `SCRIPT_BYTES_MIN`.
const REMEMBERED_BYTES_MAX: usize = 1 << 20;
const SCRIPT_BYTES_MIN: usize = 1 << 10;

/// The scripts that were found lately.
#[derive(Default)]
pub(super) struct Remembered {
    scripts: BTreeMap<Bytes, (Script, Deadline)>,
    bytes: usize,
}

fn remember(scope: &Scope<'_>, sha: &[u8], source: &[u8]) -> Script {
    let script = Script {
        sha: Bytes::copy_from_slice(sha),
        source: Bytes::copy_from_slice(source),
    };
    let Remembered { scripts, bytes } = &mut *scope.service.scripts.remembered.lock();
    if *bytes > REMEMBERED_BYTES_MAX {
        (*scripts, *bytes) = Default::default();
    }
    let until = scope.state.clock.deadline(REMEMBERED_FOR);
    if scripts
        .insert(script.sha.clone(), (script.clone(), until))
        .is_none()
    {
        *bytes += source.len().max(SCRIPT_BYTES_MIN);
    }
    script
}

/// Gives `EVAL` or one of its forms its script, or the error that is its reply. A new script is stored if it compiles.
pub(in crate::resp) async fn look_up(scope: &Scope<'_>, command: &mut Command) -> Outcome<()> {
    if command.layout != Keys::Script {
        return Ok(());
    }
    let Some(given) = command.arguments().first() else {
        return Ok(());
    };
    let is_sha = command.name.starts_with("evalsha");
    let sha = if is_sha {
        given.get(..=40).unwrap_or(given).to_ascii_lowercase()
    } else {
        sha1(&checked(given)?).into_bytes()
    };
    let now = scope.state.clock.now();
    let known = scope
        .service
        .scripts
        .remembered
        .lock()
        .scripts
        .get(&*sha)
        .cloned();
    let script = match known.filter(|it| !it.1.passed(now)) {
        Some((script, _)) => Ok(script),
        None => match Box::pin(stored(scope, &sha)).await? {
            Some(source) => Ok(remember(scope, &sha, &source)),
            None if is_sha => Err(no_script()),
            None => {
                let compiled = compile(given).await;
                if compiled.is_ok() {
                    // If the script cannot be stored, a later `EVALSHA` gets `NOSCRIPT`.
                    let _best_effort = Box::pin(store(scope, given)).await;
                }
                compiled.map(|()| remember(scope, &sha, given))
            }
        },
    };
    command.script = Some(Box::new(script));
    Ok(())
}

async fn compile(source: &Bytes) -> Outcome<()> {
    let source = checked(source)?;
    let compiled = tokio::task::spawn_blocking(move || lua::check(&source));
    compiled.await.map_err(|_panic| stopped())?
}

fn no_script() -> Reply {
    Reply::error_line("NOSCRIPT No matching script. Please use EVAL.")
}

/// Reads a script by its SHA-1.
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
        let entries = scope.service.entries.with_ack(EntryAck::All);
        let options = EntryOptions::cached(None);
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
pub(in crate::resp) async fn manage(scope: &Scope<'_>, arguments: &[Bytes]) -> Outcome {
    let (subcommand, rest) = arguments.split_first().ok_or_else(|| arity("script"))?;
    match (keyword(subcommand).as_str(), rest) {
        ("load", [source]) => {
            compile(source).await?;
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
            let flushed = keyspace::flush(&scope.in_space(SCRIPTS)?).await;
            *scope.service.scripts.remembered.lock() = Default::default();
            flushed
        }
        // No script blocks the node, and each ends by its time limit.
        ("kill", []) => Err(Reply::error_line(
            "NOTBUSY No scripts in execution right now.",
        )),
        (name @ ("load" | "exists" | "show" | "kill"), _) => Err(arity(&format!("script|{name}"))),
        _ => Err(unknown_subcommand("script", subcommand)),
    }
}
