//! Sends commands that are one read or write of an entry to their shards together.
//!
//! The calls of a batch have no order, so it holds only reads or only writes, and one write of a key at most. A call that meets
//! anything but a plain string runs again as any other command.

use bytes::Bytes;
use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryCall, EntryError, EntryReply, OnlyIf};

use super::command::Command;
use super::data::strings::Set;
use super::error::failed;
use super::memory::Budget;
use super::service::Service;
use super::snapshot::wrong_type;
use super::value::is_plain;
use super::{Outcome, Reply, Scope, owner};

/// The maximum number of entry operations per batch. With the largest entries, their replies fill one buffer.
const CALLS_MAX: usize = 64;

/// A key, and an entry operation on it.
pub(super) type Call = (Bytes, EntryCall);

/// Returns the single call that does all that this command does, if there is one.
pub(super) fn call_of(command: &Command, scope: &Scope<'_>) -> Outcome<Option<Call>> {
    let (name, arguments, only_if) = (command.name, command.arguments(), OnlyIf::Always);
    match (name, arguments) {
        ("get" | "exists", [key]) => return Ok(Some((key.clone(), EntryCall::Get))),
        ("del" | "unlink", [key]) => return Ok(Some((key.clone(), EntryCall::Delete { only_if }))),
        _ => {}
    }
    let now_ms = scope.began.unix_ms;
    let fits =
        |it: &Set<'_>| it.key.len() + it.value.len() <= RECORD_BYTES_MAX && is_plain(it.value);
    let set = Set::parse(name, arguments, now_ms)?.filter(|it| !it.needs_snapshot() && fits(it));
    Ok(set.map(|set| {
        let (value, only_if) = set.write();
        let content = value.content(value.data.encode(), scope.policy);
        (set.key.clone(), content.put(only_if, now_ms))
    }))
}

#[derive(Default)]
pub(super) struct Batch {
    calls: Vec<Call>,
    /// The commands, each with the index of its call. Reads of one key share a call.
    commands: Vec<(usize, Command)>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Adds a command with its call, or returns both if the batch must run first. An empty batch takes any.
    pub(super) fn push(&mut self, (call, command): (Call, Command)) -> Option<(Call, Command)> {
        let is_read = matches!(call.1, EntryCall::Get);
        let first = self.calls.first();
        let is_alike = first.is_none_or(|(_, first)| matches!(first, EntryCall::Get) == is_read);
        // Names of one client tend to differ at their ends.
        let is_same = |name: &Bytes| name.last() == call.0.last() && *name == call.0;
        let same = self.calls.iter().position(|(name, _)| is_same(name));
        if !is_alike || self.commands.len() >= CALLS_MAX || (same.is_some() && !is_read) {
            return Some((call, command));
        }
        self.commands
            .push((same.unwrap_or(self.calls.len()), command));
        self.calls.extend(same.is_none().then_some(call));
        None
    }

    /// Runs the calls, and passes each reply to `sink` in order.
    pub(super) async fn run(
        &mut self,
        scope: &Scope<'_>,
        budget: &mut Budget,
        sink: &mut (dyn FnMut(Reply) + Send),
    ) {
        let (service, mut lookups) = (scope.service, (0, 0));
        let results = service
            .entries
            .run_all(&scope.domain, &self.calls, scope.deadline)
            .await;
        self.calls.clear();
        for (index, command) in self.commands.drain(..) {
            let result = results.get(index).unwrap_or(&Err(EntryError::Unavailable));
            let reply = match result {
                Ok(EntryReply::Found(found))
                    if found.as_ref().is_none_or(|it| is_plain(&it.value)) =>
                {
                    *if found.is_some() {
                        &mut lookups.0
                    } else {
                        &mut lookups.1
                    } += 1;
                    match command.name {
                        "exists" => Reply::flag(found.is_some()),
                        _ => Reply::optional(found.as_ref().map(|it| it.value.clone())),
                    }
                }
                Ok(EntryReply::Found(_)) | Err(EntryError::Conflict { version: Some(_) }) => {
                    let reply = Box::pin(owner::run_one(scope, &command, budget)).await;
                    sink(reply.unwrap_or_else(|error| error));
                    continue;
                }
                Ok(EntryReply::Written(_)) | Err(EntryError::Conflict { .. }) => {
                    Set::reply(command.name, result.is_ok())
                }
                Ok(EntryReply::Deleted(existed)) => Reply::flag(*existed),
                Err(error) => failed(*error),
            };
            let held = budget.add_soon(reply.held_bytes()).await;
            sink(held.err().unwrap_or(reply));
        }
        service.hits.add(lookups.0);
        service.misses.add(lookups.1);
    }
}

/// Runs `MGET`, `EXISTS`, `MSET`, `DEL` or `UNLINK` as a transaction. It works key by key during an upgrade, as the older nodes do, and
/// to delete from a node that has no memory left for locks.
pub(super) async fn several_keys(
    scope: &Scope<'_>,
    command: &Command,
    budget: &mut Budget,
) -> Outcome {
    let (entries, arguments) = (&scope.service.entries, command.arguments());
    let is_upgraded = entries.has_appends();
    let (single, width, is_atomic) = match command.name {
        "mget" => ("get", 1, is_upgraded),
        "exists" => ("exists", 1, is_upgraded),
        "mset" => (
            "set",
            command.pairs(0).map(|_| 2)?,
            entries.has_guards() && arguments.len() > 2,
        ),
        _ => (
            "del",
            1,
            is_upgraded || entries.has_guards() && arguments.len() <= CALLS_MAX,
        ),
    };
    if is_atomic {
        let is_beyond_limits = |text: &str| {
            !is_upgraded && text.starts_with("ERR transaction_too_large")
                || single == "del" && text.starts_with("OOM")
        };
        match owner::run_one(scope, command, budget).await {
            Ok(Reply::Error(text)) | Err(Reply::Error(text)) if is_beyond_limits(&text) => {}
            outcome => return outcome,
        }
    }
    if arguments.len() > width {
        report_split(scope.service, command.name);
    }
    let replies = key_by_key(scope, single, arguments.chunks(width), budget).await?;
    Ok(if single == "set" {
        Reply::OK
    } else {
        combine(command.name, replies)
    })
}

/// Counts a command that is not atomic, and logs ever fewer of them.
fn report_split(service: &Service, command: &str) {
    metrics::counter!("ultrakv_resp_split_commands_total").increment(1);
    service.splits.add(1);
    let (count, service) = (service.splits.get(), &service.name);
    if count.is_power_of_two() {
        tracing::warn!(
            service,
            command,
            count,
            "a command runs key by key, because memory for its locks is lacking or an upgrade is in progress"
        );
    }
}

/// Combines the per-key replies into the command's reply.
pub(super) fn combine(command: &str, mut replies: Vec<Reply>) -> Reply {
    match command {
        "get" => replies.pop().unwrap_or(Reply::Null),
        "mget" => Reply::Array(replies),
        _ => Reply::count(
            replies
                .iter()
                .filter(|it| **it == Reply::flag(true))
                .count(),
        ),
    }
}

/// Runs a command once with each of these lists of arguments, and stops after the first batch with an error.
pub(super) async fn key_by_key(
    scope: &Scope<'_>,
    name: &'static str,
    each: std::slice::Chunks<'_, Bytes>,
    budget: &mut Budget,
) -> Outcome<Vec<Reply>> {
    budget.add(each.len() * size_of::<Reply>())?;
    let (mut batch, mut replies) = (Batch::default(), Vec::with_capacity(each.len()));
    for arguments in each {
        let command = Command::parse([&[name.into()], arguments].concat())?;
        let Some(call) = call_of(&command, scope)? else {
            run_into(&mut batch, scope, budget, &mut replies).await?;
            replies.push(owner::run_one(scope, &command, budget).await?);
            continue;
        };
        if let Some(next) = batch.push((call, command)) {
            run_into(&mut batch, scope, budget, &mut replies).await?;
            batch.push(next);
        }
    }
    run_into(&mut batch, scope, budget, &mut replies).await?;
    Ok(replies)
}

async fn run_into(
    batch: &mut Batch,
    scope: &Scope<'_>,
    budget: &mut Budget,
    replies: &mut Vec<Reply>,
) -> Outcome<()> {
    let mut error = None;
    let mut sink = |reply: Reply| match reply {
        // Only `MGET` can meet a key of another type.
        Reply::Error(_) if reply == wrong_type() => replies.push(Reply::Null),
        Reply::Error(_) => error = Some(reply),
        _ => replies.push(reply),
    };
    batch.run(scope, budget, &mut sink).await;
    error.map_or(Ok(()), Err)
}
