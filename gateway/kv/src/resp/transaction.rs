//! Runs commands atomically on this node: reads their keys, executes them on the snapshot, and writes on the condition that nothing
//! changed.
//!
//! Only a conflict, which guarantees that nothing was written, is retried.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_gateway_core::problem::Problem;

use super::collection::ELEMENT_OVERHEAD_BYTES;
use super::command::{Access, Command, Keys};
use super::data::keys::target;
use super::error::{failed, unsupported};
use super::memory::Budget;
use super::offload::{self, INLINE_BYTES_MAX};
use super::options::database;
use super::snapshot::{Restart, Snapshot};
use super::{Outcome, Reply, Scope, script};
use crate::store::{Attempt, Change, Locked, Name, Step, Terms, Written, is_present, too_large};

const WATCHED_KEYS_MAX: usize = 512;
/// The memory overhead of a queued argument, in addition to its bytes.
const ARG_OVERHEAD_BYTES: usize = 64;
/// The number of transaction conflicts that are retried at once. After each further one, the random delay may be twice as long,
/// up to a limit.
const CONFLICTS_WITHOUT_DELAY: u32 = 2;
const DELAY_DOUBLINGS_MAX: u32 = 6;
/// Among more keys than this, one is likely to expire or be evicted before the commit.
const FEW_KEYS_MAX: usize = 1_024;
/// The most bytes of undeclared keys for which a transaction waits in line. Each counts with the overhead of an argument.
const UNDECLARED_BYTES_MAX: usize = 1 << 20;

/// Keys and the versions that they must still have. An absent key has one too.
pub(super) type Watched = BTreeMap<Name, Option<u64>>;

/// Commands that run together.
pub(super) struct Transaction<'a> {
    pub(super) commands: &'a [Command],
    pub(super) watched: &'a Watched,
    /// The keys that the commands name, and the watched ones, in order.
    pub(super) names: Vec<Name>,
    /// Further keys that its scripts were seen to use.
    pub(super) undeclared: Vec<Name>,
}

/// How a transaction ended, other than with an error.
#[derive(Debug, PartialEq)]
pub(super) enum Ended {
    /// It was committed. `lookups` has the numbers of hits and misses.
    Replies {
        replies: Vec<Reply>,
        lookups: (u64, u64),
    },
    /// A watched key has changed.
    Cancelled,
    /// Its replies are larger than allowed, and nothing was written.
    TooLarge,
    /// It has conflicts and must start again, with these keys that its scripts use undeclared. Nothing was written.
    Undeclared(Vec<Name>),
}

/// What the attempts of one transaction have learned.
#[derive(Default)]
pub(super) struct Attempts {
    conflicts: u32,
    is_slow: bool,
    /// Whether an append was refused. Written whole, a collection may take less memory than before.
    is_full: bool,
}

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
        let store = scope.store();
        let names = std::slice::from_ref(&name);
        let version = match store.read_one(&name).await.map_err(failed)? {
            Some(found) => Some(found.version),
            None => store.versions(names).await.map_err(failed)?.pop().flatten(),
        };
        watched.insert(name, version);
    }
    Ok(Reply::OK)
}

impl<'a> Transaction<'a> {
    pub(super) fn new(mut database: u8, commands: &'a [Command], watched: &'a Watched) -> Self {
        let mut all: Vec<Name> = watched.keys().cloned().collect();
        for command in commands {
            database = selected(database, command);
            all.extend(names(command, database));
        }
        all.sort_unstable();
        all.dedup();
        Self {
            commands,
            watched,
            names: all,
            undeclared: Vec::new(),
        }
    }

    /// Runs the transaction until it has no conflict. `budget` gets its replies, which may take `reply_bytes_max`.
    pub(super) async fn run(
        &self,
        scope: &Scope<'_>,
        reply_bytes_max: usize,
        budget: &mut Budget,
    ) -> Outcome<Ended> {
        let mut attempts = Attempts::default();
        loop {
            if let Some(ended) = self
                .attempt(scope, &mut attempts, reply_bytes_max, budget)
                .await?
            {
                return Ok(ended);
            }
            if let Some(doublings) = attempts.conflicts.checked_sub(CONFLICTS_WITHOUT_DELAY + 1) {
                let longest_ms = 2 << doublings.min(DELAY_DOUBLINGS_MAX);
                tokio::time::sleep(Duration::from_millis(fastrand::u64(..longest_ms))).await;
            }
            if scope.store().is_late() {
                return Err(failed(Problem::deadline()));
            }
            // The keys have moved, or their owner did not take the transaction. From here it would lose against every one that runs there.
            let entries = &scope.service.entries;
            if attempts.conflicts > CONFLICTS_WITHOUT_DELAY + 1
                && !self.all_names().any(|it| entries.owns(&it.1))
            {
                return Ok(Ended::Undeclared(self.undeclared.clone()));
            }
        }
    }

    pub(super) fn all_names(&self) -> impl Iterator<Item = &Name> {
        self.names.iter().chain(&self.undeclared)
    }

    /// Tries the transaction once. Returns `None` if it must be tried again.
    pub(super) async fn attempt(
        &self,
        scope: &Scope<'_>,
        attempts: &mut Attempts,
        reply_bytes_max: usize,
        budget: &mut Budget,
    ) -> Outcome<Option<Ended>> {
        let scope = &scope.renewed()?;
        let mut snapshot = Snapshot::new(scope, scope.state.clock.unix_us());
        snapshot.is_slow = attempts.is_slow;
        snapshot.defers_check = attempts.conflicts == 0 && self.only_adds();
        let may_append = !attempts.is_full;
        let mut held = scope.budget();
        let mut written = Written::new();
        let tried = async {
            let ended = self
                .execute(scope, &mut snapshot, reply_bytes_max, &mut held)
                .await?;
            if !matches!(ended, Ended::Replies { .. }) {
                return Ok(Some(ended));
            }
            let Some(steps) = self.current_steps(scope, &mut snapshot, may_append).await? else {
                return Ok(None);
            };
            let has_appends = steps
                .iter()
                .any(|it| matches!(it.change, Change::Append(_) | Change::PutInParts(_)));
            let terms = self.terms(attempts, steps.len());
            match scope.store().attempt(steps, terms).await {
                Ok(Attempt::Committed(versions)) => written = versions,
                Ok(Attempt::Conflict) => return Ok(None),
                Ok(Attempt::Locked(locked)) => {
                    held.clear();
                    return Box::pin(self.repeat(
                        scope,
                        locked,
                        &mut snapshot,
                        reply_bytes_max,
                        &mut held,
                    ))
                    .await;
                }
                Err(problem) if has_appends && problem.code() == "entry_quota_full" => {
                    attempts.is_full = true;
                    return Ok(None);
                }
                Err(problem) => return Err(failed(problem)),
            }
            Ok(Some(ended))
        };
        let outcome = match (tried.await, snapshot.restart) {
            (_, Some(Restart::Slow)) => {
                attempts.is_slow = true;
                Ok(None)
            }
            (Ok(None), _) | (_, Some(Restart::Conflict)) => {
                attempts.conflicts += 1;
                Ok(self.undeclared_in(&snapshot).map(Ended::Undeclared))
            }
            (outcome, None) => outcome,
        };
        snapshot.finish(scope, may_append, written);
        if let Ok(Some(Ended::Replies { .. })) = outcome {
            budget.absorb(held);
        }
        outcome
    }

    /// Whether it is one command that usually ends in an append to its only key, and has a short reply.
    fn only_adds(&self) -> bool {
        let adds = |name| {
            matches!(
                name,
                "hset" | "hincrby" | "lpush" | "rpush" | "sadd" | "zadd" | "zincrby"
            )
        };
        self.watched.is_empty() && matches!(self.commands, [it] if adds(it.name))
    }

    /// As [`Self::steps`]; `None` if the commands ran on an outdated collection, and the commit might not notice.
    async fn current_steps(
        &self,
        scope: &Scope<'_>,
        snapshot: &mut Snapshot,
        may_append: bool,
    ) -> Outcome<Option<Vec<Step>>> {
        let steps = self.steps(scope, snapshot, may_append).await;
        let appends =
            matches!(steps.as_deref(), Ok([it]) if matches!(it.change, Change::Append(_)));
        if !appends && snapshot.is_stale(&scope.store()).await? {
            return Ok(None);
        }
        steps.map(Some)
    }

    fn terms(&self, attempts: &Attempts, keys: usize) -> Terms {
        // A lock changes a key's version, which a watched key must keep.
        let may_lock = keys > 1 && self.watched.is_empty();
        let locks_reads = may_lock && attempts.conflicts > CONFLICTS_WITHOUT_DELAY;
        let may_repeat = locks_reads || may_lock && keys > FEW_KEYS_MAX;
        Terms {
            may_repeat,
            locks_reads,
        }
    }

    /// The undeclared keys of a snapshot, unless they are known already or too many.
    fn undeclared_in(&self, snapshot: &Snapshot) -> Option<Vec<Name>> {
        let names = snapshot
            .names()
            .filter(|it| self.names.binary_search(it).is_err());
        let names = Vec::from_iter(names.cloned());
        let bytes: usize = names.iter().map(|it| it.1.len() + ARG_OVERHEAD_BYTES).sum();
        (self.undeclared.is_empty() && (1..=UNDECLARED_BYTES_MAX).contains(&bytes)).then_some(names)
    }

    /// Runs the commands again under the locks that their first run took, and commits if they change the same.
    async fn repeat(
        &self,
        scope: &Scope<'_>,
        locked: Box<Locked>,
        snapshot: &mut Snapshot,
        reply_bytes_max: usize,
        held: &mut Budget,
    ) -> Outcome<Option<Ended>> {
        let holding = Scope {
            holder: Some(locked.id),
            ..*scope
        };
        *snapshot = Snapshot::new(scope, snapshot.now_us);
        snapshot.is_slow = true;
        let (ended, steps) = match self
            .execute(&holding, snapshot, reply_bytes_max, held)
            .await
        {
            Ok(ended @ Ended::Replies { .. }) => {
                (Some(ended), self.steps(scope, snapshot, false).await.ok())
            }
            _ => (None, None),
        };
        let attempt = scope.store().resume(locked, steps).await.map_err(failed)?;
        Ok(ended.filter(|_| matches!(attempt, Attempt::Committed(_))))
    }

    /// Runs the commands on an empty snapshot. The replies are counted before any write, so that a lack of memory never hides a change.
    async fn execute(
        &self,
        scope: &Scope<'_>,
        snapshot: &mut Snapshot,
        reply_bytes_max: usize,
        held: &mut Budget,
    ) -> Outcome<Ended> {
        snapshot.keeps_values = self.commands.iter().any(|it| it.name == "mget");
        snapshot.read(scope, &self.names).await?;
        if !self.watched.is_empty() && !self.is_unchanged(scope, snapshot).await? {
            return Ok(Ended::Cancelled);
        }
        let mut replies = Vec::with_capacity(self.commands.len());
        for command in self.commands {
            let reply = match command.layout {
                Keys::Script if scope.store().is_late() => return Err(failed(Problem::deadline())),
                Keys::Script => script::run(scope, snapshot, command).await?,
                _ => execute(scope, snapshot, command).await?,
            };
            replies.push(held.hold(reply)?);
        }
        if held.bytes() + replies.len() * size_of::<Reply>() > reply_bytes_max {
            return Ok(Ended::TooLarge);
        }
        Ok(Ended::Replies {
            replies,
            lookups: snapshot.lookups,
        })
    }

    async fn is_unchanged(&self, scope: &Scope<'_>, snapshot: &Snapshot) -> Outcome<bool> {
        let mut absent = Vec::new();
        let mut seen = Vec::new();
        for (name, version) in self.watched {
            if snapshot.version(name) != version.filter(|_| is_present(*version)) {
                return Ok(false);
            }
            if version.is_some() && !is_present(*version) {
                absent.push(name.clone());
                seen.push(*version);
            }
        }
        Ok(scope.store().versions(&absent).await.map_err(failed)? == seen)
    }

    async fn steps(
        &self,
        scope: &Scope<'_>,
        snapshot: &mut Snapshot,
        may_append: bool,
    ) -> Outcome<Vec<Step>> {
        let mut steps = snapshot.steps(scope, may_append).await?;
        for step in &mut steps {
            step.version = self
                .watched
                .get(&step.name)
                .copied()
                .unwrap_or(step.version);
        }
        Ok(steps)
    }
}

/// Runs a command's handler on the snapshot. A command's error is an `Ok` reply; an `Err` ends the whole transaction.
pub(super) async fn execute(
    scope: &Scope<'_>,
    snapshot: &mut Snapshot,
    command: &Command,
) -> Outcome {
    let store = scope.store();
    let names = names(command, snapshot.database);
    tokio::task::consume_budget().await;
    if store.is_late() {
        return Err(failed(Problem::deadline()));
    }
    if !names.iter().all(|it| snapshot.has(it)) {
        Box::pin(snapshot.read(scope, &names)).await?;
    }
    if command.needs_values() {
        for name in &names {
            snapshot.load(&store, name).await?;
        }
    }
    offload::run(work_bytes(snapshot, command, &names), || {
        handle(snapshot, command, &names)
    })
    .await
}

/// As [`execute`], if the snapshot has the command's keys and it takes no time worth mentioning.
pub(super) fn try_execute(snapshot: &mut Snapshot, command: &Command) -> Outcome<Option<Reply>> {
    let names = names(command, snapshot.database);
    let needs_values = command.needs_values();
    for name in &names {
        if !if needs_values {
            snapshot.try_load(name)?
        } else {
            snapshot.has(name)
        } {
            return Ok(None);
        }
    }
    let is_quick = work_bytes(snapshot, command, &names) < INLINE_BYTES_MAX;
    is_quick
        .then(|| handle(snapshot, command, &names))
        .transpose()
}

fn work_bytes(snapshot: &Snapshot, command: &Command, names: &[Name]) -> usize {
    let argument_bytes = command.bytes() + command.argv.len() * ELEMENT_OVERHEAD_BYTES;
    argument_bytes + snapshot.work_bytes(names, || command.visits_all_elements())
}

fn handle(snapshot: &mut Snapshot, command: &Command, names: &[Name]) -> Outcome {
    for name in names.iter().filter(|_| command.access == Access::Read) {
        match snapshot.value_of(name) {
            Some(_) => snapshot.lookups.0 += 1,
            None => snapshot.lookups.1 += 1,
        }
    }
    let run = command
        .run
        .ok_or_else(|| unsupported(command.name, "here"))?;
    let edits = snapshot.edits;
    let reply = run(snapshot, command).unwrap_or_else(|error| error);
    if snapshot.edits > edits {
        let bytes = 2 * command.bytes() + command.argv.len() * ELEMENT_OVERHEAD_BYTES;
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

pub(super) fn names(command: &Command, database: u8) -> Vec<Name> {
    let mut names = Vec::from_iter(command.keys().map(|key| (database, key.clone())));
    if matches!(command.name, "copy" | "move") {
        names.truncate(1);
        names.extend(target(command, database).map(|target| target.0));
    }
    names
}
