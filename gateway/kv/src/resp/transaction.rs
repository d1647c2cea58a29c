//! Runs commands atomically: reads their keys, executes them on the snapshot, and writes on the condition that nothing changed.
//!
//! Only a conflict, which guarantees that nothing was written, is retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::MutexGuard;
use ultrakv_cache::entry_slot;
use ultrakv_gateway_core::problem::Problem;

use super::command::{Access, Command, Keys};
use super::data::keys::target;
use super::error::{failed, unsupported};
use super::memory::Budget;
use super::offload;
use super::options::database;
use super::service::LOCKS;
use super::snapshot::Snapshot;
use super::value::ELEMENT_OVERHEAD_BYTES;
use super::{Outcome, Reply, Scope, script};
use crate::store::{Name, too_large};

const WATCHED_KEYS_MAX: usize = 512;
/// The memory overhead of a queued argument, in addition to its bytes.
const ARG_OVERHEAD_BYTES: usize = 64;
/// The number of transaction conflicts that are retried at once. After each further one, the random delay may be twice as long,
/// up to a limit.
const CONFLICTS_WITHOUT_DELAY: u32 = 2;
const DELAY_DOUBLINGS_MAX: u32 = 6;

/// Keys and the versions that they must still have; none for a key that was absent.
pub(super) type Watched = BTreeMap<Name, Option<u64>>;

/// The commands that a Redis client has queued since `MULTI`.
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
        if command.run.is_none() && command.layout != Keys::Script {
            return Err(unsupported(name, "inside a transaction"));
        }
        for arg in &mut command.argv {
            self.budget.add(arg.len() + ARG_OVERHEAD_BYTES)?;
            // A slice would keep its whole read buffer alive.
            *arg = Bytes::copy_from_slice(arg);
        }
        self.commands.push(command);
        Ok(Reply::Status("QUEUED"))
    }
}

/// Runs `WATCH`: records the version of each key that is not watched yet.
pub(super) async fn watch(scope: &Scope<'_>, keys: &[Bytes], watched: &mut Watched) -> Outcome {
    for key in keys {
        let name = (scope.database, Bytes::copy_from_slice(key));
        if watched.contains_key(&name) {
            continue;
        }
        if watched.len() >= WATCHED_KEYS_MAX {
            return Err(failed(too_large().hint("watch at most 512 keys")));
        }
        let found = scope.store().read_one(&name).await.map_err(failed)?;
        watched.insert(name, found.map(|found| found.version));
    }
    Ok(Reply::OK)
}

pub(super) async fn run_one(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    let (commands, watched) = (std::slice::from_ref(command), Watched::new());
    let replies = run(scope, commands, &watched, budget).await?;
    Ok(replies.and_then(|mut it| it.pop()).unwrap_or(Reply::Null))
}

/// Runs the commands atomically and returns their replies, or `None` if a watched key has changed.
pub(super) async fn run(
    scope: &Scope<'_>,
    commands: &[Command],
    watched: &Watched,
    budget: &mut Budget,
) -> Outcome<Option<Vec<Reply>>> {
    let (store, mut database) = (scope.store(), scope.database);
    let mut all: Vec<Name> = watched.keys().cloned().collect();
    for command in commands {
        database = selected(database, command);
        all.extend(names(command, database));
    }
    // Several keys that are only read can conflict too.
    let can_conflict = all.len() > 1 || commands.iter().any(|it| it.access == Access::Write);
    let _guards = lock(scope, if can_conflict { &all } else { &[] }).await?;
    for conflicts in 0_u32.. {
        let total = &scope.shared.buffer_bytes;
        let mut snapshot = Snapshot::new(scope.database, store.now_ms(), Budget::new(total));
        snapshot.read(&store, &all).await?;
        if watched
            .iter()
            .any(|(name, seen)| snapshot.version(name) != *seen)
        {
            return Ok(None);
        }
        // Counted before the write, so that a lack of memory never hides a change.
        let (mut replies, mut held) = (Vec::with_capacity(commands.len()), Budget::new(total));
        for command in commands {
            let reply = match command.layout {
                Keys::Script if store.is_late() => return Err(failed(Problem::deadline())),
                Keys::Script => Box::pin(script::run(scope, &mut snapshot, command)).await?,
                _ => execute(scope, &mut snapshot, command).await?,
            };
            replies.push(held.hold(reply)?);
        }
        let (hits, misses) = snapshot.lookups;
        let bytes = snapshot.budget.bytes();
        let (steps, _counted) =
            offload::run(bytes, || snapshot.steps(&store, scope.policy)).await?;
        if store.commit(steps).await.map_err(failed)? {
            scope.service.hits.add(hits);
            scope.service.misses.add(misses);
            budget.absorb(held);
            return Ok(Some(replies));
        }
        if let Some(doublings) = conflicts.checked_sub(CONFLICTS_WITHOUT_DELAY) {
            let longest_ms = 2 << doublings.min(DELAY_DOUBLINGS_MAX);
            tokio::time::sleep(Duration::from_millis(fastrand::u64(..longest_ms))).await;
        }
        if store.is_late() {
            break;
        }
    }
    Err(failed(Problem::deadline()))
}

/// Runs a command's handler on the snapshot. A command's error is an `Ok` reply; an `Err` ends the whole transaction.
pub(super) async fn execute(
    scope: &Scope<'_>,
    snapshot: &mut Snapshot,
    command: &Command,
) -> Outcome {
    let (store, names) = (scope.store(), names(command, snapshot.database));
    tokio::task::consume_budget().await;
    if store.is_late() {
        return Err(failed(Problem::deadline()));
    }
    snapshot.read(&store, &names).await?;
    let needs_values = command.needs_values();
    for name in &names {
        if needs_values {
            snapshot.load(&store, name).await?;
        }
        match (command.access, snapshot.value_of(name)) {
            (Access::Read, Some(_)) => snapshot.lookups.0 += 1,
            (Access::Read, None) => snapshot.lookups.1 += 1,
            _ => {}
        }
    }
    let run = command
        .run
        .ok_or_else(|| unsupported(command.name, "here"))?;
    let edits = snapshot.edits;
    let bytes = snapshot.held_bytes(&names) + command.bytes();
    let reply = offload::run(bytes, || run(snapshot, command)).await;
    let reply = reply.unwrap_or_else(|error| error);
    if snapshot.edits > edits {
        let bytes = command.bytes() + command.argv.len() * ELEMENT_OVERHEAD_BYTES;
        snapshot.budget.add(bytes)?;
    }
    snapshot.failure.take().map_or(Ok(reply), Err)
}

/// Returns the database that is selected after a command.
pub(super) fn selected(current: u8, command: &Command) -> u8 {
    match (command.name, command.arguments()) {
        ("select", [index]) => database(index).unwrap_or(current),
        _ => current,
    }
}

fn names(command: &Command, database: u8) -> Vec<Name> {
    let mut names = Vec::from_iter(command.keys().map(|key| (database, key.clone())));
    if matches!(command.name, "copy" | "move") {
        names.truncate(1);
        names.extend(target(command, database).map(|target| target.0));
    }
    names
}

/// Takes the locks of the keys' slots, in ascending order.
async fn lock<'a>(scope: &Scope<'a>, names: &[Name]) -> Outcome<Vec<MutexGuard<'a, ()>>> {
    let indexes = BTreeSet::from_iter(
        names
            .iter()
            .map(|it| usize::from(entry_slot(&it.1)) % LOCKS),
    );
    let (locks, mut guards) = (&scope.service.locks, Vec::with_capacity(indexes.len()));
    for index in indexes {
        let Some(lock) = locks.get(index) else {
            continue;
        };
        if let Ok(guard) = lock.try_lock() {
            guards.push(guard);
            continue;
        }
        let left = scope.shared.state.clock.remaining(scope.deadline);
        let locked = tokio::time::timeout(left, lock.lock()).await;
        guards.push(locked.map_err(|_elapsed| failed(Problem::deadline()))?);
    }
    Ok(guards)
}
