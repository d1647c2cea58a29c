//! Sends plain reads and writes of entries to their shards together.
//!
//! The calls of a batch have no order, so it holds only reads or only writes, and one write of a key at most. A call that meets
//! anything but a plain string is repeated as a transaction.

use bytes::Bytes;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryCall, EntryError, EntryOptions, EntryReply, OnlyIf};

use super::command::Command;
use super::error::failed;
use super::memory::Budget;
use super::options::{Condition, Options};
use super::snapshot::wrong_type;
use super::value::is_plain;
use super::{Outcome, Reply, Scope, transaction};
use crate::store::ttl_ms;

/// The maximum number of entry operations per batch. With the largest entries, their replies fill one buffer.
const CALLS_MAX: usize = 64;

/// One entry operation on one key, into which a Redis command is translated.
pub(super) struct Call {
    name: Bytes,
    call: EntryCall,
    /// Whether the reply is 0 or 1, not a value or a status.
    is_counted: bool,
}

impl Call {
    /// Returns the single call that implements this command, if there is one.
    pub(super) fn of(command: &Command, scope: &Scope<'_>) -> Outcome<Option<Self>> {
        let (name, arguments) = (command.name, command.arguments());
        if let ("get" | "exists" | "del" | "unlink", [key]) = (name, arguments) {
            return Ok(Some(Self::for_key(name, key)));
        }
        // The clock is read only for a command that can have an expiry time.
        let now_ms = if arguments.len() > 2 {
            scope.store().now_ms()
        } else {
            0
        };
        let Some((key, value, options)) = Options::of_set(name, arguments, now_ms)? else {
            return Ok(None);
        };
        let only_if = match options.condition {
            Condition::Always => OnlyIf::Always,
            Condition::Absent => OnlyIf::Absent,
            Condition::Present => OnlyIf::Present,
            Condition::Equal(_) => return Ok(None),
        };
        let has_expired = options.expires.is_some_and(|at| at <= now_ms);
        if options.keeps_ttl || options.returns_old || has_expired || !fits(key, value) {
            return Ok(None);
        }
        let mut stored = EntryOptions::kept(ttl_ms(options.expires, now_ms));
        stored.only_if = only_if;
        Ok(Some(Self::put(
            scope,
            [key, value],
            stored,
            name == "setnx",
        )))
    }

    /// Returns the call that `GET`, `MGET`, `EXISTS`, `DEL` or `UNLINK` makes for one key.
    fn for_key(command: &str, key: &Bytes) -> Self {
        let call = match command {
            "del" | "unlink" => EntryCall::Delete {
                only_if: OnlyIf::Always,
            },
            _ => EntryCall::Get,
        };
        Self {
            name: key.clone(),
            call,
            is_counted: command == "exists",
        }
    }

    fn put(
        scope: &Scope<'_>,
        [key, value]: [&Bytes; 2],
        mut options: EntryOptions,
        is_counted: bool,
    ) -> Self {
        options.class = scope.policy.class(options.class, options.ttl_ms.is_some());
        let value = value.clone();
        Self {
            name: key.clone(),
            call: EntryCall::Put { value, options },
            is_counted,
        }
    }
}

/// Whether a string can be stored unchanged as a single entry.
fn fits(key: &[u8], value: &[u8]) -> bool {
    key.len() + value.len() <= RECORD_BYTES_MAX && is_plain(value)
}

/// Runs a call again as the equivalent command, in a transaction.
async fn repeat(
    scope: &Scope<'_>,
    (key, call): &(Bytes, EntryCall),
    is_counted: bool,
    budget: &mut Budget,
) -> Outcome {
    let name = match call {
        EntryCall::Get if is_counted => "exists",
        EntryCall::Get => "get",
        EntryCall::Put { .. } if is_counted => "setnx",
        EntryCall::Put { .. } => "set",
        EntryCall::Delete { .. } => "del",
    };
    let mut args = vec![name.into(), key.clone()];
    if let EntryCall::Put { value, options } = call {
        args.push(value.clone());
        match options.only_if {
            OnlyIf::Absent if !is_counted => args.push("nx".into()),
            OnlyIf::Present => args.push("xx".into()),
            _ => {}
        }
        args.extend(
            options
                .ttl_ms
                .into_iter()
                .flat_map(|ms| ["px".into(), ms.to_string().into()]),
        );
    }
    transaction::run_one(scope, &Command::parse(args)?, budget).await
}

#[derive(Default)]
pub(super) struct Batch {
    calls: Vec<(Bytes, EntryCall)>,
    /// For each reply, the index of its call and whether the reply is 0 or 1. Reads of one key share a call.
    replies: Vec<(usize, bool)>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// Adds a call, or returns it if the batch must run first. An empty batch takes any call.
    pub(super) fn push(&mut self, call: Call) -> Option<Call> {
        let is_read = matches!(call.call, EntryCall::Get);
        let first = self.calls.first();
        let is_alike = first.is_none_or(|(_, first)| matches!(first, EntryCall::Get) == is_read);
        // Names of one client tend to differ at their ends.
        let is_same = |name: &Bytes| name.last() == call.name.last() && *name == call.name;
        let same = self.calls.iter().position(|(name, _)| is_same(name));
        if !is_alike || self.replies.len() >= CALLS_MAX || (same.is_some() && !is_read) {
            return Some(call);
        }
        let index = same.unwrap_or(self.calls.len());
        self.replies.push((index, call.is_counted));
        if same.is_none() {
            self.calls.push((call.name, call.call));
        }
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
            .run_all(&scope.domain, &self.calls, scope.deadline);
        let results = results.await;
        for &(index, is_counted) in &self.replies {
            let is_plain = match results.get(index) {
                Some(Ok(EntryReply::Found(Some(found)))) => is_plain(&found.value),
                Some(Err(EntryError::Conflict { version })) => version.is_none(),
                _ => true,
            };
            if !is_plain && let Some(call) = self.calls.get(index) {
                let reply = Box::pin(repeat(scope, call, is_counted, budget)).await;
                sink(reply.unwrap_or_else(|error| error));
                continue;
            }
            if let Some(Ok(EntryReply::Found(found))) = results.get(index) {
                *if found.is_some() {
                    &mut lookups.0
                } else {
                    &mut lookups.1
                } += 1;
            }
            let reply = match results.get(index) {
                Some(Ok(EntryReply::Found(found))) if is_counted => Reply::flag(found.is_some()),
                Some(Ok(EntryReply::Found(Some(found)))) => Reply::Bulk(found.value.clone()),
                Some(Ok(EntryReply::Found(None))) => Reply::Null,
                Some(Ok(EntryReply::Written(_))) if is_counted => Reply::flag(true),
                Some(Ok(EntryReply::Written(_))) => Reply::OK,
                Some(Ok(EntryReply::Deleted(existed))) => Reply::flag(*existed),
                Some(Err(EntryError::Conflict { .. })) if is_counted => Reply::flag(false),
                Some(Err(EntryError::Conflict { .. })) => Reply::Null,
                Some(Err(error)) => failed(*error),
                None => failed(EntryError::Unavailable),
            };
            let held = budget.add_soon(reply.held_bytes()).await;
            sink(held.err().unwrap_or(reply));
        }
        service.hits.add(lookups.0);
        service.misses.add(lookups.1);
        self.calls.clear();
        self.replies.clear();
    }
}

/// Runs `MSET`, `DEL` or `UNLINK` as a transaction, or key by key if no transaction can hold it, as version 0.1.0 always did.
pub(super) async fn write_keys(
    scope: &Scope<'_>,
    command: &Command,
    budget: &mut Budget,
) -> Outcome {
    let (is_set, arguments) = (command.name == "mset", command.arguments());
    let is_several = if is_set {
        arguments.len() > 2
    } else {
        arguments.len() <= CALLS_MAX
    };
    if is_several && scope.service.entries.has_guards() {
        // Locks cannot be evicted, so they can lack space where the keys do not.
        let needs_no_space =
            !is_set || scope.policy.class(EntryClass::Kept, false) == EntryClass::Cached;
        let is_beyond_limits = |text: &str| {
            text.starts_with("ERR transaction_too_large")
                || text.starts_with("ERR buffer_full")
                || needs_no_space && text.starts_with("OOM")
        };
        match transaction::run_one(scope, command, budget).await {
            Ok(Reply::Error(text)) | Err(Reply::Error(text)) if is_beyond_limits(&text) => {}
            outcome => return outcome,
        }
    }
    match is_set {
        true => set_all(scope, command, budget).await,
        false => for_keys(scope, command.name, arguments, budget).await,
    }
}

/// Runs `MGET`, `EXISTS`, `DEL` or `UNLINK` with one call per key.
pub(super) async fn for_keys(
    scope: &Scope<'_>,
    command: &str,
    keys: &[Bytes],
    budget: &mut Budget,
) -> Outcome {
    let calls = keys.iter().map(|key| Call::for_key(command, key)).collect();
    let replies = run_all(scope, calls, budget).await?;
    Ok(combine(command, replies))
}

/// Runs `MSET` with one call per key.
async fn set_all(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    let mut calls = Vec::new();
    for [key, value] in command.pairs(0)? {
        if !fits(key, value) {
            return transaction::run_one(scope, command, budget).await;
        }
        calls.push(Call::put(
            scope,
            [key, value],
            EntryOptions::kept(None),
            false,
        ));
    }
    run_all(scope, calls, budget).await?;
    Ok(Reply::OK)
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

/// Runs the calls in batches, and stops after the first batch with an error.
async fn run_all(scope: &Scope<'_>, calls: Vec<Call>, budget: &mut Budget) -> Outcome<Vec<Reply>> {
    budget.add(calls.len() * size_of::<Reply>())?;
    let (mut batch, mut replies) = (Batch::default(), Vec::with_capacity(calls.len()));
    let mut calls = calls.into_iter();
    let mut next = calls.next();
    while next.is_some() {
        while let Some(call) = next.take() {
            next = batch.push(call);
            if next.is_some() {
                break;
            }
            next = calls.next();
        }
        let mut error = None;
        let mut sink = |reply: Reply| match reply {
            // Only `MGET` can meet a key of another type.
            Reply::Error(_) if reply == wrong_type() => replies.push(Reply::Null),
            Reply::Error(_) => error = Some(reply),
            _ => replies.push(reply),
        };
        batch.run(scope, budget, &mut sink).await;
        if let Some(error) = error {
            return Err(error);
        }
    }
    Ok(replies)
}
