//! Sends plain reads and writes of entries to their shards together.
//!
//! The calls of a batch have no order, so it holds only reads or only writes, and one write of a key at most.

use bytes::Bytes;
use ultrakv_cluster::{EntryCall, EntryError, EntryOptions, EntryReply, OnlyIf};
use ultrakv_wire::resp::Reply;

use super::command::Command;
use super::error::failed;
use super::memory::Budget;
use super::options::{Condition, Options};
use super::strings::flag;
use super::transaction::ttl_ms;
use super::{Outcome, Scope};

/// With the largest entries, the replies of a batch fill one buffer.
const CALLS_MAX: usize = 64;

/// One call for one key.
pub(super) struct Call {
    name: Bytes,
    call: EntryCall,
    /// Whether the reply is 0 or 1, not a value or a status.
    is_counted: bool,
}

impl Call {
    /// The call that is all of this command, if there is one.
    pub(super) fn of(command: &Command, scope: &Scope<'_>) -> Outcome<Option<Self>> {
        let (name, arguments) = (command.name, command.arguments());
        if let ("get" | "exists" | "del" | "unlink", [key]) = (name, arguments) {
            return Ok(Some(Self::for_key(name, key)));
        }
        // The clock is read only for a command that can have a time.
        let now_ms = if arguments.len() > 2 {
            scope.now_ms()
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
        if options.keeps_ttl || options.returns_old || has_expired {
            return Ok(None);
        }
        let mut stored = EntryOptions::kept(ttl_ms(options.expires, now_ms));
        stored.only_if = only_if;
        Ok(Some(Self::put(key, value, stored, name == "setnx")))
    }

    /// What `GET`, `MGET`, `EXISTS`, `DEL` or `UNLINK` does with one key.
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

    fn put(key: &Bytes, value: &Bytes, options: EntryOptions, is_counted: bool) -> Self {
        let value = value.clone();
        Self {
            name: key.clone(),
            call: EntryCall::Put { value, options },
            is_counted,
        }
    }
}

#[derive(Default)]
pub(super) struct Batch {
    calls: Vec<(Bytes, EntryCall)>,
    /// For each reply, its call and whether it is counted. Reads of one key share a call.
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
        let capacity = self.calls.len();
        let calls = std::mem::replace(&mut self.calls, Vec::with_capacity(capacity));
        let results = scope.entries.batch(&scope.domain, calls, scope.deadline);
        let results = results.await;
        for &(index, is_counted) in &self.replies {
            let reply = match results.get(index) {
                Some(Ok(EntryReply::Found(found))) if is_counted => flag(found.is_some()),
                Some(Ok(EntryReply::Found(Some(found)))) => Reply::Bulk(found.value.clone()),
                Some(Ok(EntryReply::Found(None))) => Reply::Null,
                Some(Ok(EntryReply::Written(_))) if is_counted => flag(true),
                Some(Ok(EntryReply::Written(_))) => Reply::OK,
                Some(Ok(EntryReply::Deleted(existed))) => flag(*existed),
                Some(Err(EntryError::Conflict { .. })) if is_counted => flag(false),
                Some(Err(EntryError::Conflict { .. })) => Reply::Null,
                Some(Err(error)) => failed(*error),
                None => failed(EntryError::Unavailable),
            };
            let held = budget.add_soon(reply.held_bytes()).await;
            sink(held.err().unwrap_or(reply));
        }
        self.replies.clear();
    }
}

/// `MGET`, `EXISTS`, `DEL` or `UNLINK`, key by key.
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

/// `MSET`, key by key.
pub(super) async fn set_all(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    let mut calls = Vec::new();
    for [key, value] in command.pairs()? {
        calls.push(Call::put(key, value, EntryOptions::kept(None), false));
    }
    run_all(scope, calls, budget).await?;
    Ok(Reply::OK)
}

/// The reply of a command from those for its keys.
pub(super) fn combine(command: &str, mut replies: Vec<Reply>) -> Reply {
    match command {
        "get" => replies.pop().unwrap_or(Reply::Null),
        "mget" => Reply::Array(replies),
        _ => Reply::count(replies.iter().filter(|it| **it == flag(true)).count()),
    }
}

/// Stops after the first batch with an error.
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
