//! Pipeline windows: many independent calls at once.
//!
//! Calls that an idle shard can serve at once run on the caller's thread. Other calls for this node's slots reach each shard in one
//! message and share one timer. Calls for other owners, and those that must be retried, take the path of a single request,
//! concurrently.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{join, join_all};
use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::entry_slot;
use ultrakv_cluster_protocol::replica::{Key, OnlyIf, Op, Request};

use super::{Disposition, EntryError, EntryFound, EntryOptions, EntryRouter, Outcome, classify};
use crate::entry::host::Direct;

/// One call of a batch.
#[derive(Clone)]
pub enum EntryCall {
    /// Reads the entry.
    Get,
    /// Writes it.
    Put {
        /// Its bytes.
        value: Bytes,
        /// Its eviction class, TTL and condition.
        options: EntryOptions,
    },
    /// Deletes it.
    Delete {
        /// The condition.
        only_if: OnlyIf,
    },
}

impl EntryCall {
    fn op(&self) -> Op {
        match self {
            Self::Get => Op::Get,
            Self::Put { value, options } => Op::Put {
                value: Arc::from(&**value),
                class: options.class,
                ttl_ms: options.ttl_ms,
                only_if: options.only_if,
            },
            Self::Delete { only_if } => Op::Delete { only_if: *only_if },
        }
    }

    fn reply(&self, outcome: Outcome) -> EntryReply {
        match (outcome, self) {
            (Outcome::Found(found), _) => EntryReply::Found(found.map(EntryFound::from)),
            (Outcome::Done { existed, .. }, Self::Delete { .. }) => EntryReply::Deleted(existed),
            (Outcome::Done { version, .. }, _) => EntryReply::Written(version.0),
        }
    }
}

impl fmt::Debug for EntryCall {
    /// Sizes only: entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.op())
    }
}

/// The result of one call of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryReply {
    /// What a read found.
    Found(Option<EntryFound>),
    /// The version that a put wrote.
    Written(u64),
    /// Whether a delete found an entry.
    Deleted(bool),
}

/// A call and its index in the batch.
type Call = (usize, Key, Op);
type CallResult = (usize, Result<Outcome, EntryError>);

impl EntryRouter {
    /// Runs calls about distinct names of any slots, in no particular order. Returns one result for each call, in the calls' order.
    pub async fn batch(
        &self,
        domain: &Domain,
        calls: Vec<(Bytes, EntryCall)>,
        deadline: Deadline,
    ) -> Vec<Result<EntryReply, EntryError>> {
        self.run_all(domain, &calls, deadline).await
    }

    /// As [`Self::batch`], for a caller that keeps the calls.
    pub async fn run_all(
        &self,
        domain: &Domain,
        calls: &[(Bytes, EntryCall)],
        deadline: Deadline,
    ) -> Vec<Result<EntryReply, EntryError>> {
        let inner = &*self.inner;
        let watch = inner.clock.stopwatch();
        let scope = Key::of(domain, &[]);
        let direct = calls.iter().map(|(name, call)| Direct {
            slot: entry_slot(name),
            name,
            op: call.op(),
            response: None,
        });
        let mut direct: Vec<Direct<'_>> = direct.collect();
        tokio::task::consume_budget().await;
        inner
            .shared
            .serve_now(&scope, &mut direct, self.ack, deadline);
        let (mut replies, mut rest) = (Vec::with_capacity(calls.len()), Vec::new());
        for (index, (call, (_, kind))) in direct.into_iter().zip(calls).enumerate() {
            if let Some(Disposition::Final(outcome)) = call.response.map(classify) {
                replies.push(outcome.map(|outcome| kind.reply(outcome)));
            } else {
                let key = Key {
                    domain: scope.domain,
                    name: Arc::from(call.name),
                };
                rest.push((call.slot, (index, key, call.op)));
                replies.push(Err(EntryError::Unavailable));
            }
        }
        if !rest.is_empty() {
            for (index, outcome) in Box::pin(self.submit(rest, deadline)).await {
                if let Some((reply, (_, kind))) = replies.get_mut(index).zip(calls.get(index)) {
                    *reply = outcome.map(|outcome| kind.reply(outcome));
                }
            }
        }
        // The calls share their duration, so it is recorded once.
        if let Some((_, first)) = calls.first() {
            let histogram = match first {
                EntryCall::Get => &inner.seconds.get,
                EntryCall::Put { .. } => &inner.seconds.put,
                EntryCall::Delete { .. } => &inner.seconds.delete,
            };
            histogram.record(watch.elapsed());
        }
        replies
    }

    async fn submit(&self, calls: Vec<(u16, Call)>, deadline: Deadline) -> Vec<CallResult> {
        let inner = &*self.inner;
        let (mut local, mut others) = (Vec::with_capacity(calls.len()), Vec::new());
        for (slot, (index, key, op)) in calls {
            let state = inner.shared.slot_states.get(slot);
            let state = state.filter(|state| {
                state
                    .ownership
                    .owner()
                    .is_some_and(|it| it.node == inner.me)
                    && !inner.lacks_disk(slot, &key, &op, self.ack)
            });
            if let Some(state) = state {
                let request = Request {
                    ticket: 0,
                    epoch: state.ownership.epoch,
                    key: key.clone(),
                    op: op.clone(),
                };
                local.push((slot, request, (index, key, op)));
            } else {
                others.push((index, key, op));
            }
        }
        let both = join(
            self.submit_local(local, deadline),
            self.send_each(others, deadline),
        );
        let (mut ended, more) = both.await;
        ended.extend(more);
        ended
    }

    async fn submit_local(
        &self,
        calls: Vec<(u16, Request, Call)>,
        deadline: Deadline,
    ) -> Vec<CallResult> {
        let (mut ended, mut retries) = (Vec::with_capacity(calls.len()), Vec::new());
        let sent = self.inner.shared.submit_window(calls, self.ack, deadline);
        let mut late = pin!(tokio::time::sleep(self.inner.clock.remaining(deadline)));
        for (call, receiver) in sent {
            let Ok(receiver) = receiver else {
                retries.push(call);
                continue;
            };
            let response = tokio::select! {
                biased;
                response = receiver => response.map_err(|_| RequestError::Stopped),
                () = late.as_mut() => Err(RequestError::Deadline),
            };
            match response.map(classify) {
                Ok(Disposition::Final(outcome)) => ended.push((call.0, outcome)),
                Err(error) if call.2 != Op::Get => {
                    ended.push((call.0, Err(EntryError::OutcomeUnknown(error))));
                }
                Ok(Disposition::Moved(_) | Disposition::Retry(_)) | Err(_) => retries.push(call),
            }
        }
        ended.extend(self.send_each(retries, deadline).await);
        ended
    }

    async fn send_each(&self, calls: Vec<Call>, deadline: Deadline) -> Vec<CallResult> {
        let mut requests = Vec::with_capacity(calls.len());
        for (index, key, op) in calls {
            requests.push(async move { (index, self.send_to_owner(key, op, deadline).await) });
        }
        join_all(requests).await
    }
}
