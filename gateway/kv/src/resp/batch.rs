//! Sends commands that are one read or write of an entry to their shards together.
//!
//! The calls of a batch have no order, so it holds only reads or only writes, and one write of a key at most. A call that meets
//! anything but a plain string runs again as any other command.

use bytes::Bytes;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryCall, EntryError, EntryReply, OnlyIf};

use super::command::Command;
use super::data::strings::Set;
use super::error::{ErrorKind, failed};
use super::memory::Budget;
use super::service::Service;
use super::value::is_plain;
use super::{Outcome, Reply, Scope, owner};

/// The maximum number of entry operations per batch. With the largest entries, their replies fill one buffer.
const CALLS_MAX: usize = 64;

/// A key, and an entry operation on it.
pub(super) type Call = (Bytes, EntryCall);

/// Returns the single call that does all that this command does, if there is one.
pub(super) fn call_of(command: &Command, scope: &Scope<'_>) -> Outcome<Option<Call>> {
    let name = command.name;
    let arguments = command.arguments();
    let only_if = OnlyIf::Always;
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

const fn is_read((_, operation): &Call) -> bool {
    matches!(operation, EntryCall::Get)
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

    /// Whether a call can join the batch, or the batch must run first. An empty batch accepts any.
    pub(super) fn accepts(&self, call: &Call) -> bool {
        let Some(first) = self.calls.first() else {
            return true;
        };
        let is_second_write = !is_read(call) && self.index_of_key(call).is_some();
        is_read(call) == is_read(first) && !is_second_write && self.commands.len() < CALLS_MAX
    }

    /// Adds a command with its call, which the batch must accept.
    pub(super) fn push(&mut self, call: Call, command: Command) {
        debug_assert!(self.accepts(&call));
        if is_read(&call)
            && let Some(index) = self.index_of_key(&call)
        {
            self.commands.push((index, command));
            return;
        }
        self.commands.push((self.calls.len(), command));
        self.calls.push(call);
    }

    fn index_of_key(&self, (key, _): &Call) -> Option<usize> {
        // The keys of one client tend to differ at their ends.
        self.calls
            .iter()
            .position(|(other, _)| other.last() == key.last() && other == key)
    }

    /// Runs the calls, and passes each reply to `sink` in order.
    pub(super) async fn run(
        &mut self,
        scope: &Scope<'_>,
        budget: &mut Budget,
        sink: &mut (dyn FnMut(Reply) + Send),
    ) {
        let service = scope.service;
        let mut hits = 0;
        let mut misses = 0;
        let results = service
            .entries
            .batch(&scope.domain, &self.calls, scope.deadline)
            .await;
        self.calls.clear();
        for (index, command) in self.commands.drain(..) {
            let result = results
                .get(index)
                .debug_unwrap_or(&Err(EntryError::Unavailable));
            let reply = match result {
                Ok(EntryReply::Found(found))
                    if found.as_ref().is_none_or(|it| is_plain(&it.value)) =>
                {
                    match found {
                        Some(_) => hits += 1,
                        None => misses += 1,
                    }
                    match command.name {
                        "exists" => Reply::flag(found.is_some()),
                        _ => Reply::optional(found.as_ref().map(|it| it.value.clone())),
                    }
                }
                // The key may be locked or have another type, which only the general path handles.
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
        service.hits.add(hits);
        service.misses.add(misses);
    }
}

/// Runs `MGET`, `EXISTS`, `MSET`, `DEL` or `UNLINK` as a transaction. A deletion works key by key if a node has no memory left for
/// locks.
pub(super) async fn several_keys(
    scope: &Scope<'_>,
    command: &Command,
    budget: &mut Budget,
) -> Outcome {
    let arguments = command.arguments();
    if command.name == "mset" {
        // Fails if a key lacks its value.
        let _pairs = command.pairs(0)?;
        // One key needs no transaction.
        if arguments.len() == 2 {
            key_by_key(scope, "set", arguments.chunks(2), budget).await?;
            return Ok(Reply::OK);
        }
    }
    let outcome = owner::run_one(scope, command, budget).await;
    let (Ok(reply) | Err(reply)) = &outcome;
    let is_deletion = matches!(command.name, "del" | "unlink");
    if !is_deletion || reply.error_kind() != Some(ErrorKind::OutOfMemory) {
        return outcome;
    }
    if arguments.len() > 1 {
        report_split(scope.service, command.name);
    }
    let replies = key_by_key(scope, "del", arguments.chunks(1), budget).await?;
    Ok(combine(command.name, replies))
}

/// Counts a command that is not atomic, and logs ever fewer of them.
fn report_split(service: &Service, command: &str) {
    metrics::counter!("ultrakv_resp_split_commands_total").increment(1);
    service.splits.add(1);
    let count = service.splits.get();
    let service = &service.name;
    if count.is_power_of_two() {
        tracing::warn!(
            code = "command_split",
            service,
            command,
            count,
            "a command runs key by key, because memory for its locks is lacking"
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
    let mut batch = Batch::default();
    let mut replies = Vec::with_capacity(each.len());
    for arguments in each {
        let command = Command::parse([&[name.into()], arguments].concat())?;
        let Some(call) = call_of(&command, scope)? else {
            run_into(&mut batch, scope, budget, &mut replies).await?;
            replies.push(owner::run_one(scope, &command, budget).await?);
            continue;
        };
        if !batch.accepts(&call) {
            run_into(&mut batch, scope, budget, &mut replies).await?;
        }
        batch.push(call, command);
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
    let mut sink = |reply: Reply| match reply.error_kind() {
        Some(_) => error = Some(reply),
        None => replies.push(reply),
    };
    batch.run(scope, budget, &mut sink).await;
    error.map_or(Ok(()), Err)
}
