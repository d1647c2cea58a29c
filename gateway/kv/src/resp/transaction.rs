//! Runs commands atomically: reads their keys, executes them on the snapshot, and writes on the condition that nothing changed.
//!
//! Only a conflict, which guarantees that nothing was written, is retried.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use bytes::Bytes;
use ultrakv_cache::entry_slot;
use ultrakv_cluster::{
    COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, EntryCall, EntryChange, EntryError, EntryOptions,
    EntryReply, EntryStep, OnlyIf,
};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::resp::Reply;

use super::command::{Access, Command, Keys};
use super::error::{failed, unsupported};
use super::memory::Budget;
use super::strings::{Key, Snapshot, Value};
use super::{LOCKS, Outcome, Scope};

const QUEUED_COMMANDS_MAX: usize = 4_096;
/// Keys that are read together, before their sizes are known and counted.
const READ_KEYS_MAX: usize = 16;
/// What a queued argument costs beside its bytes.
const WORD_OVERHEAD_BYTES: usize = 64;

/// Keys and the versions that they must still have; none for a key that was absent.
pub(super) type Watched = BTreeMap<Bytes, Option<u64>>;

/// The commands since `MULTI`.
pub(super) struct Queue {
    pub(super) commands: Vec<Command>,
    /// Whether a command was refused, so that `EXEC` must fail.
    pub(super) is_aborted: bool,
    pub(super) budget: Budget,
}

impl Queue {
    pub(super) fn push(&mut self, mut command: Command) -> Outcome {
        let name = command.name;
        if matches!(name, "multi" | "watch") {
            let text = format!("Command '{name}' not allowed inside a transaction");
            return Err(Reply::error(text));
        }
        if command.layout == Keys::Zero && !matches!(name, "ping" | "echo" | "select" | "unwatch") {
            return Err(unsupported(name, "inside a transaction"));
        }
        if self.commands.len() >= QUEUED_COMMANDS_MAX {
            return Err(too_large());
        }
        for word in &mut command.words {
            self.budget.add(word.len() + WORD_OVERHEAD_BYTES)?;
            // A slice would keep its whole read buffer alive.
            *word = Bytes::copy_from_slice(word);
        }
        self.commands.push(command);
        Ok(Reply::Status("QUEUED"))
    }
}

fn too_large() -> Reply {
    let detail = format!(
        "a transaction is limited to {QUEUED_COMMANDS_MAX} commands, {COMMIT_STEPS_MAX} keys and {COMMIT_BYTES_MAX} written bytes"
    );
    failed(
        Problem::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "transaction_too_large",
            detail,
        )
        .hint("split it, or use a pipeline without MULTI"),
    )
}

/// `WATCH`: notes the version of each key that is not watched yet.
pub(super) async fn watch(scope: &Scope<'_>, keys: &[Bytes], watched: &mut Watched) -> Outcome {
    for key in keys {
        if watched.contains_key(key) {
            continue;
        }
        if watched.len() >= COMMIT_STEPS_MAX {
            return Err(too_large());
        }
        let found = scope.entries.get(&scope.domain, key, scope.deadline).await;
        let version = found.map_err(failed)?.map(|found| found.version);
        watched.insert(Bytes::copy_from_slice(key), version);
    }
    Ok(Reply::OK)
}

/// The replies of the commands; none if a watched key has changed.
pub(super) async fn run(
    scope: &Scope<'_>,
    commands: &[Command],
    watched: &Watched,
    budget: &mut Budget,
) -> Outcome<Option<Vec<Reply>>> {
    let names = names(commands, watched)?;
    let clock = &scope.shared.state.clock;
    let _guard = match lock_of(scope, &names, commands) {
        Some(lock) => {
            let locked = tokio::time::timeout(clock.remaining(scope.deadline), lock.lock()).await;
            Some(locked.map_err(|_elapsed| failed(Problem::deadline()))?)
        }
        None => None,
    };
    while !scope.deadline.passed(clock.now()) {
        let mut snapshot_budget = Budget::new(&scope.shared.buffer_bytes);
        let mut snapshot = read(scope, &names, &mut snapshot_budget).await?;
        if has_changed(watched, &snapshot) {
            return Ok(None);
        }
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            // Counted before the write, so that a lack of memory never hides a change.
            replies.push(budget.hold(snapshot.execute(command).unwrap_or_else(|error| error))?);
        }
        let steps = steps(snapshot, scope.now_ms())?;
        match write(scope, steps).await {
            Ok(()) => return Ok(Some(replies)),
            Err(EntryError::Conflict { .. }) => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Err(failed(Problem::deadline()))
}

/// The distinct keys, which must be of one slot.
fn names(commands: &[Command], watched: &Watched) -> Outcome<Vec<Bytes>> {
    let mut names: Vec<Bytes> = watched.keys().cloned().collect();
    for command in commands {
        names.extend(command.keys().cloned());
    }
    names.sort_unstable();
    names.dedup();
    let mut slots = names.iter().map(|name| entry_slot(name));
    let first = slots.next();
    if slots.any(|slot| Some(slot) != first) {
        let text = "CROSSSLOT Keys in request don't hash to the same slot";
        return Err(Reply::Error(text.to_owned()));
    }
    if names.len() > COMMIT_STEPS_MAX {
        return Err(too_large());
    }
    Ok(names)
}

fn lock_of<'a>(
    scope: &Scope<'a>,
    names: &[Bytes],
    commands: &[Command],
) -> Option<&'a tokio::sync::Mutex<()>> {
    let first = names.first()?;
    // Several keys that are only read can conflict too.
    let can_conflict = names.len() > 1 || commands.iter().any(|it| it.access == Access::Write);
    let locks = &scope.shared.locks;
    let lock = locks.get(usize::from(entry_slot(first)) % LOCKS);
    lock.filter(|_| can_conflict)
}

fn has_changed(watched: &Watched, snapshot: &Snapshot) -> bool {
    let version = |name: &Bytes| snapshot.keys.get(name).and_then(|key| key.version);
    watched.iter().any(|(name, seen)| version(name) != *seen)
}

/// Reads the keys, and counts their values in `budget`.
async fn read(scope: &Scope<'_>, names: &[Bytes], budget: &mut Budget) -> Outcome<Snapshot> {
    let (mut keys, now_ms) = (BTreeMap::new(), scope.now_ms());
    for names in names.chunks(READ_KEYS_MAX) {
        let mut calls = Vec::with_capacity(names.len());
        for name in names {
            calls.push((name.clone(), EntryCall::Get));
        }
        let results = scope.entries.batch(&scope.domain, calls, scope.deadline);
        let results = results.await;
        for (name, result) in names.iter().zip(results) {
            let mut key = Key::default();
            if let EntryReply::Found(Some(found)) = result.map_err(failed)? {
                budget.add(found.value.len())?;
                key.version = Some(found.version);
                key.value = Some(Value {
                    expires: found.ttl_ms.map(|ms| now_ms.saturating_add_unsigned(ms)),
                    class: found.class,
                    bytes: found.value,
                });
            }
            keys.insert(name.clone(), key);
        }
    }
    Ok(Snapshot { keys, now_ms })
}

/// The time to live of what expires then.
pub(super) fn ttl_ms(expires: Option<i64>, now_ms: i64) -> Option<u64> {
    expires.map(|at| at.saturating_sub(now_ms).max(1).unsigned_abs())
}

fn steps(snapshot: Snapshot, now_ms: i64) -> Outcome<Vec<EntryStep>> {
    let (mut steps, mut bytes) = (Vec::new(), 0);
    for (name, key) in snapshot.keys {
        let change = match key.value {
            Some(value) if key.is_changed => {
                bytes += name.len() + value.bytes.len();
                EntryChange::Put {
                    ttl_ms: ttl_ms(value.expires, now_ms),
                    class: value.class,
                    value: value.bytes,
                }
            }
            None if key.version.is_some() => EntryChange::Delete,
            _ => EntryChange::Keep,
        };
        steps.push(EntryStep {
            name,
            expected: key.version,
            change,
        });
    }
    if steps.len() > 1 && bytes > COMMIT_BYTES_MAX {
        return Err(too_large());
    }
    Ok(steps)
}

async fn write(scope: &Scope<'_>, mut steps: Vec<EntryStep>) -> Result<(), EntryError> {
    let (entries, domain, deadline) = (scope.entries, &scope.domain, scope.deadline);
    if steps.len() > 1 {
        return entries.commit(domain, steps, deadline).await;
    }
    let Some(step) = steps.pop() else {
        return Ok(());
    };
    let only_if = step.expected.map_or(OnlyIf::Absent, OnlyIf::Version);
    match step.change {
        EntryChange::Keep => {}
        EntryChange::Delete => {
            let delete = entries.delete(domain, &step.name, only_if, deadline);
            delete.await?;
        }
        EntryChange::Put {
            value,
            class,
            ttl_ms,
        } => {
            let options = EntryOptions {
                class,
                ttl_ms,
                only_if,
            };
            let put = entries.put(domain, &step.name, value, options, deadline);
            put.await?;
        }
    }
    Ok(())
}
