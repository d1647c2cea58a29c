//! `EVAL` and its forms. A script's commands run on the transaction's snapshot, and only the snapshot's changes are replicated.
//!
//! A script first runs on the caller's thread, with little time and memory and only the keys that were read for it. If it needs more,
//! the transaction starts again, and the script gets a thread of its own.

mod convert;
mod decode;
mod likely_keys;
mod lua;
mod pack;
mod pattern;
mod sources;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::http::StatusCode;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_gateway_core::problem::Problem;

use self::likely_keys::LikelyKeys;
use self::lua::Limits;
pub(super) use self::sources::{look_up, manage};
use super::command::{Access, Command, find};
use super::error::{arity, failed, shown};
use super::executor::OwnedScope;
use super::keyspace::{self, is_match};
use super::number::number;
use super::reply::unpacked;
use super::service::Service;
use super::snapshot::{Restart, Snapshot};
use super::{Outcome, Reply, Scope, transaction};

const MEMORY_BYTES_MAX: usize = 64 << 20;
/// What a script may take, without the time that it waits for its keys.
const LIMITS: Limits = Limits {
    time: Duration::from_secs(5),
    memory_bytes: MEMORY_BYTES_MAX,
    source_bytes: usize::MAX,
};
/// What it may take on a thread that serves others too.
const QUICK_LIMITS: Limits = Limits {
    time: Duration::from_millis(2),
    memory_bytes: 1 << 20,
    source_bytes: 32 << 10,
};
/// The most threads that run one service's scripts.
const THREADS_MAX: usize = 8;
const SLOW_FLAGS: usize = 256;

#[derive(Clone)]
pub(super) struct Script {
    /// The SHA-1 of the source, in hexadecimal.
    pub(super) sha: Bytes,
    pub(super) source: Bytes,
}

/// What a node keeps for the scripts of one service.
pub(super) struct Scripts {
    remembered: Mutex<sources::Remembered>,
    threads: Arc<Semaphore>,
    /// Whether a script needed a thread the last time. Scripts share these by their SHA-1.
    slow: [AtomicBool; SLOW_FLAGS],
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            remembered: Mutex::default(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            slow: [const { AtomicBool::new(false) }; SLOW_FLAGS],
        }
    }
}

/// One run of a script.
struct Job {
    service: Arc<Service>,
    snapshot: Snapshot,
    is_read_only: bool,
    /// The means to read further keys, which only a script on its own thread has.
    reader: Option<(OwnedScope, Handle)>,
    /// Whether a command needed them.
    needs_reader: bool,
    /// The time spent waiting for keys.
    waited: Duration,
    likely_keys: LikelyKeys,
    /// The error that ends the transaction.
    failure: Option<Reply>,
}

fn sha1(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(40);
    for word in digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes)
        .as_ref()
        .as_chunks()
        .0
    {
        let _ = write!(text, "{:08x}", u32::from_be_bytes(*word));
    }
    text
}

fn stopped() -> Reply {
    let detail = "the script exceeded 5 s or 64 MiB, and nothing was written";
    failed(Problem::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "script_stopped",
        detail,
    ))
}

/// Splits the arguments of `EVAL` after the script into `KEYS` and `ARGV`.
fn split(command: &Command) -> Outcome<(&[Bytes], &[Bytes])> {
    let ([_, count], args) = command
        .arguments()
        .split_first_chunk()
        .ok_or_else(|| arity(command.name))?;
    let count = usize::try_from(number(count)?)
        .map_err(|_negative| Reply::error("Number of keys can't be negative"))?;
    args.split_at_checked(count)
        .ok_or_else(|| Reply::error("Number of keys can't be greater than number of args"))
}

/// Runs `EVAL` or one of its forms, after [`look_up`]. A script's error is an `Ok` reply; an `Err` ends the whole transaction.
pub(super) async fn run(scope: &Scope<'_>, snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let ((keys, arguments), script) = match (
        split(command),
        command.script.as_deref().ok_or_else(stopped)?,
    ) {
        (Ok(args), Ok(script)) => (args, script),
        (Err(error), _) => return Ok(error),
        (_, Err(error)) => return Ok(error.clone()),
    };
    let service = scope.service;
    let clock = &scope.state.clock;
    let database = snapshot.database;
    let flag = script
        .sha
        .iter()
        .fold(0, |sum, it| (sum * 31 + usize::from(*it)) % SLOW_FLAGS);
    let slow = service.scripts.slow.get(flag).ok_or_else(stopped)?;
    let is_slow = snapshot.is_slow || slow.load(Ordering::Relaxed);
    let job = Job {
        service: Arc::clone(scope.service),
        snapshot: std::mem::replace(snapshot, Snapshot::new(scope, 0)),
        is_read_only: command.access == Access::Read
            || lua::parse_header(&script.source).is_ok_and(|it| it.0),
        reader: is_slow.then(|| (scope.owned(), Handle::current())),
        needs_reader: false,
        waited: Duration::ZERO,
        likely_keys: if is_slow {
            LikelyKeys::of_arguments(arguments)
        } else {
            LikelyKeys::default()
        },
        failure: None,
    };
    let (reply, job, needs_thread) = if is_slow {
        Box::pin(on_thread(
            scope,
            script,
            [keys, arguments].map(<[_]>::to_vec),
            job,
        ))
        .await?
    } else {
        let ran = lua::run(
            service.index,
            clock,
            QUICK_LIMITS,
            script,
            [keys, arguments],
            job,
        )
        .ok_or_else(stopped)?;
        let has_given_up = ran.reply.is_none() && ran.job.failure.is_none();
        (ran.reply, ran.job, has_given_up)
    };
    if needs_thread != is_slow {
        slow.store(needs_thread, Ordering::Relaxed);
    }
    *snapshot = job.snapshot;
    snapshot.database = database;
    if needs_thread && !is_slow {
        snapshot.restart = Some(Restart::Slow);
    }
    job.failure.map_or_else(|| reply.ok_or_else(stopped), Err)
}

/// Runs a script on a thread of its own. Returns its reply, its job, and whether it needed the thread.
async fn on_thread(
    scope: &Scope<'_>,
    script: &Script,
    args: [Vec<Bytes>; 2],
    job: Job,
) -> Outcome<(Option<Reply>, Job, bool)> {
    let service = scope.service.index;
    let clock = scope.state.clock.clone();
    let script = script.clone();
    let permit = Arc::clone(&scope.service.scripts.threads).acquire_owned();
    let permit = tokio::time::timeout(clock.remaining(scope.deadline), permit).await;
    let permit = permit.map_err(|_elapsed| failed(Problem::deadline()))?;
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let [keys, arguments] = &args;
        let ran = lua::run(service, &clock, LIMITS, &script, [keys, arguments], job)?;
        let needs_thread = ran.job.needs_reader
            || ran.time > QUICK_LIMITS.time / 2
            || script.source.len() > QUICK_LIMITS.source_bytes;
        Some((ran.reply, ran.job, needs_thread))
    });
    thread.await.ok().flatten().ok_or_else(stopped)
}

impl Job {
    /// Runs a command for `redis.call`. Returns `None` if the script must stop.
    fn call(&mut self, args: Vec<Bytes>) -> Option<Reply> {
        let command = match self.parse(args) {
            Ok(command) => command,
            Err(error) => return Some(error),
        };
        let outcome = match command
            .run
            .map(|_| transaction::try_execute(&mut self.snapshot, &command))
        {
            Some(Ok(None)) | None => self.read_and_execute(&command),
            Some(outcome) => outcome,
        };
        let reply = outcome.map_err(|error| self.failure = Some(error)).ok()??;
        if self.reader.is_some() {
            self.likely_keys.observe(&reply);
        }
        Some(reply)
    }

    fn parse(&self, args: Vec<Bytes>) -> Outcome<Command> {
        let given = args.first().map_or(&[][..], Bytes::as_ref);
        let Some(mut command) = find(given) else {
            self.service.record_refusal(&shown(given));
            return Err(Reply::error("Unknown command called from script"));
        };
        let name = command.name;
        command.argv = args;
        command.check().map_err(|error| {
            if error == arity(name) {
                Reply::error("Wrong number of args calling command from script")
            } else {
                error
            }
        })?;
        if command.run.is_none() && !matches!(name, "keys" | "randomkey" | "scan")
            || name == "unwatch"
        {
            return Err(Reply::error("This command is not allowed from script"));
        }
        if self.is_read_only && command.access == Access::Write {
            return Err(Reply::error(
                "Write commands are not allowed from read-only scripts.",
            ));
        }
        Ok(command)
    }

    fn read_and_execute(&mut self, command: &Command) -> Outcome<Option<Reply>> {
        self.needs_reader = true;
        let Some((scope, runtime)) = &self.reader else {
            return Ok(None);
        };
        let scope = scope.scope()?;
        let snapshot = &mut self.snapshot;
        let served = async {
            let watch = scope.state.clock.stopwatch();
            if scope.store().is_late() {
                return Err(failed(Problem::deadline()));
            }
            if command.run.is_none() {
                let listed = list(&scope, snapshot, command).await;
                self.waited += watch.elapsed();
                return listed;
            }
            let mut names = transaction::names(command, snapshot.database);
            if !names.iter().all(|it| snapshot.has(it)) {
                self.likely_keys.add_following(&mut names);
                snapshot.read(&scope, &names).await?;
                self.waited += watch.elapsed();
            }
            transaction::execute(&scope, snapshot, command).await
        };
        runtime.block_on(served).map(Some)
    }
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
    let packed = keyspace::matching(&scope, pattern, &mut snapshot.budget).await?;
    snapshot
        .budget
        .add(unpacked(&packed).count() * 2 * size_of::<Reply>())?;
    let mut found = BTreeSet::from_iter(unpacked(&packed));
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
