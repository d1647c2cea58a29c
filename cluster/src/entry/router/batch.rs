//! Pipeline windows: many independent calls at once.
//!
//! The calls for each owner are sent together. Those that must be retried take the path of a single request, concurrently.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{join, join_all};
use ultrakv_actors::{Deadline, Domain};
use ultrakv_base::to_usize;
use ultrakv_cache::entry_slot;
use ultrakv_cluster_protocol::replica::{Delay, Key, OnlyIf, Op, Request, SlotResponse};
use ultrakv_cluster_transport::peer::Refused;
use ultrakv_wire::{Incarnation, NodeId};

use super::remote::undecodable;
use super::wire::{self, Group};
use super::{
    Attempt, Disposition, EntryAck, EntryError, EntryFound, EntryOptions, EntryRouter, Outcome,
    malformed, unencodable,
};
use crate::entry::host::{SubmitError, Terms};
use crate::entry::ttl::Elapsed;

/// The most bytes of names and values in one message to or from an owner, and an upper bound on the rest of each item.
const GROUP_BYTES_MAX: usize = 3 << 20;
const ITEM_BYTES: usize = 256;

/// One get, put or delete in a batch of entry calls.
#[derive(Clone)]
pub enum EntryCall {
    /// Reads the entry.
    Get,
    /// Writes the entry.
    Put {
        /// The value to store.
        value: Bytes,
        /// The entry's eviction class and TTL, and the write's condition.
        options: EntryOptions,
    },
    /// Deletes the entry.
    Delete {
        /// The condition under which the entry is deleted.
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
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.op())
    }
}

/// The result of one get, put or delete in a batch of entry calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryReply {
    /// The entry that a read found, if any.
    Found(Option<EntryFound>),
    /// The version that a put wrote.
    Written(u64),
    /// Whether a delete found an entry.
    Deleted(bool),
}

/// Requests with their slots. Each ticket is the index of a call.
type Requests = Vec<(u16, Request)>;

/// The results of a batch's calls; `None` for a call that was not applied, and must be sent by itself.
type Results = Vec<Option<Result<Outcome, EntryError>>>;

impl EntryRouter {
    /// Records what became of a request.
    fn record(
        &self,
        results: &mut Results,
        ticket: u64,
        result: Result<SlotResponse, SubmitError>,
    ) {
        let index = to_usize(ticket);
        if let Some(cell) = results.get_mut(index) {
            *cell = match result.map(|response| self.classify(response)) {
                Ok(Disposition::Final(outcome)) => Some(outcome),
                Err(SubmitError::InDoubt(error)) => Some(Err(EntryError::OutcomeUnknown(error))),
                _ => None,
            };
        }
    }

    /// Runs calls about distinct names of any slots, in no particular order. Returns one result for each call, in the calls' order.
    pub async fn batch(
        &self,
        domain: &Domain,
        calls: &[(Bytes, EntryCall)],
        deadline: Deadline,
    ) -> Vec<Result<EntryReply, EntryError>> {
        let inner = &*self.inner;
        let watch = self.inner.clock.stopwatch();
        let outcomes = self
            .run_each(domain, calls, |it| &it.0, |it| it.1.op(), deadline)
            .await;
        let replies = outcomes
            .zip(calls)
            .map(|(outcome, call)| outcome.map(|it| call.1.reply(it)));
        let replies = replies.collect();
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

    /// Reads the versions of entries without their values. An absent key's is [`super::super::Version::is_absent`].
    pub async fn versions(
        &self,
        domain: &Domain,
        names: &[Bytes],
        deadline: Deadline,
    ) -> Result<Vec<Option<u64>>, EntryError> {
        let router = self.with_ack(EntryAck::All);
        let outcomes = router
            .run_each(domain, names, |it| it, |_| Op::VERSION, deadline)
            .await;
        let version = |outcome: Result<Outcome, _>| match outcome {
            Err(EntryError::Conflict { version }) => Ok(version),
            other => Err(other.err().unwrap_or(EntryError::Unavailable)),
        };
        outcomes.map(version).collect()
    }

    async fn run_each<T: Sync>(
        &self,
        domain: &Domain,
        calls: &[T],
        name_of: fn(&T) -> &Bytes,
        op_of: fn(&T) -> Op,
        deadline: Deadline,
    ) -> impl Iterator<Item = Result<Outcome, EntryError>> + use<T> {
        let results = match calls {
            [call] => vec![Some(
                self.send_to_owner(Key::of(domain, name_of(call)), op_of(call), deadline)
                    .await,
            )],
            _ => Box::pin(self.run_together(domain, calls, name_of, op_of, deadline)).await,
        };
        results
            .into_iter()
            .map(|it| it.unwrap_or(Err(EntryError::Unavailable)))
    }

    async fn run_together<T: Sync>(
        &self,
        domain: &Domain,
        calls: &[T],
        name_of: fn(&T) -> &Bytes,
        op_of: fn(&T) -> Op,
        deadline: Deadline,
    ) -> Results {
        let inner = &*self.inner;
        let Key { domain, .. } = Key::of(domain, &[]);
        let key_of = |call: &T| Key {
            domain,
            name: Arc::from(&**name_of(call)),
        };
        let mut local = Vec::with_capacity(calls.len());
        let mut remote = BTreeMap::<NodeId, (Incarnation, Requests)>::new();
        let states = &inner.shared.slot_states;
        let slots: Vec<u16> = calls.iter().map(|it| entry_slot(name_of(it))).collect();
        slots.iter().for_each(|slot| states.prefetch(*slot));
        for ((ticket, slot), call) in (0..).zip(slots).zip(calls) {
            let key = key_of(call);
            let op = op_of(call);
            if inner.skips_disk(slot, &key, &op, self.ack)
                || inner.lacks_disk(slot, &key, &op, self.ack)
            {
                continue;
            }
            let request = |epoch| {
                (
                    slot,
                    Request {
                        ticket,
                        epoch,
                        key,
                        op,
                    },
                )
            };
            if let Some(epoch) = states.owned_epoch(slot) {
                local.extend(Some(request(epoch)).filter(|it| !inner.queues.delays(&it.1)));
            } else if let Some(state) = states.get(slot)
                && let Some(owner) = state.ownership.owner().filter(|it| it.node != inner.me)
            {
                let (_, requests) = remote.entry(owner.node).or_insert((owner, Vec::new()));
                requests.push(request(state.ownership.epoch));
            }
        }
        let mut results = Results::from_iter(calls.iter().map(|_| None));
        let finish = |ticket, result| self.record(&mut results, ticket, result);
        let receipt = self.log_receipt();
        let submitted = inner
            .shared
            .submit(local, self.terms(deadline), receipt, finish);
        if remote.is_empty() {
            submitted.await;
        } else {
            let sent = remote
                .into_values()
                .map(|it| self.send_batch(it.0, it.1, deadline));
            let ((), sent) = Box::pin(join(submitted, join_all(Vec::from_iter(sent)))).await;
            for (ticket, result) in sent.into_iter().flatten() {
                self.record(&mut results, ticket, result);
            }
        }
        let mut singles = Vec::new();
        for (result, call) in results.iter_mut().zip(calls) {
            let is_in_doubt = matches!(result, Some(Err(EntryError::OutcomeUnknown(_))));
            if result.is_none() || is_in_doubt && op_of(call).is_read() {
                let sent = self.send_to_owner(key_of(call), op_of(call), deadline);
                singles.push(async move { *result = Some(sent.await) });
            }
        }
        join_all(singles).await;
        results
    }

    /// Sends requests to their owner in one message. Those without a result were not applied.
    async fn send_batch(
        &self,
        owner: Incarnation,
        mut requests: Requests,
        deadline: Deadline,
    ) -> Vec<(u64, Result<SlotResponse, SubmitError>)> {
        let mut bytes = 0;
        requests.retain(|(_, it)| {
            bytes += ITEM_BYTES + it.key.name.len() + it.op.payload_bytes();
            bytes <= GROUP_BYTES_MAX
        });
        let Some(&(slot, _)) = requests.first() else {
            return Vec::new();
        };
        let elapsed = Elapsed::between(self.ttls_from, self.inner.clock.now());
        requests
            .iter_mut()
            .for_each(|it| elapsed.deduct_from(&mut it.1));
        let is_read = requests.iter().all(|it| it.1.op.is_read());
        let encode = |wait_ms| {
            wire::encode_group(
                Group::Requests,
                wait_ms,
                self.ack,
                wire::pack_list(&requests)?,
            )
        };
        let response = self
            .inner
            .call(slot, owner, is_read, encode, deadline)
            .await;
        let responses = response
            .and_then(|it| wire::unpack_list(&it.payload).map_err(|it| undecodable(owner, &it)));
        let tickets = requests.iter().map(|it| it.1.ticket);
        match responses {
            Ok(responses) => {
                let unknown = std::iter::repeat(SlotResponse::Unknown);
                tickets
                    .zip(
                        responses
                            .into_iter()
                            .chain(unknown)
                            .map(|it| Ok(elapsed.add_to(it))),
                    )
                    .collect()
            }
            Err(Attempt::InDoubt(error)) => tickets
                .map(|it| (it, Err(SubmitError::InDoubt(error))))
                .collect(),
            Err(_) => Vec::new(),
        }
    }

    /// Serves a peer's group of requests. Those that must wait for a permit, or whose values do not fit, get a retry response.
    pub(super) async fn serve_batch(
        &self,
        payload: &[u8],
        ack: EntryAck,
        deadline: Deadline,
    ) -> Result<Bytes, Refused> {
        let mut requests: Requests = wire::unpack_list(payload).map_err(|it| malformed(&it))?;
        for (ticket, (slot, request)) in (0..).zip(&mut requests) {
            wire::check_slot(*slot, request).map_err(|it| malformed(&it))?;
            request.ticket = ticket;
        }
        let mut responses = vec![SlotResponse::Retry(Delay::Busy); requests.len()];
        let mut bytes = requests.len() * ITEM_BYTES;
        requests.retain(|it| !self.inner.queues.delays(&it.1));
        let finish = |ticket: u64, result| {
            let response = match result {
                Ok(SlotResponse::Found(Some(found)))
                    if bytes + found.value.len() > GROUP_BYTES_MAX =>
                {
                    return;
                }
                Ok(response) => response,
                Err(SubmitError::InDoubt(_)) => SlotResponse::Unknown,
                Err(SubmitError::Unsent(_)) => return,
            };
            if let SlotResponse::Found(Some(found)) = &response {
                bytes += found.value.len();
            }
            if let Some(cell) = usize::try_from(ticket)
                .ok()
                .and_then(|it| responses.get_mut(it))
            {
                *cell = response;
            }
        };
        self.inner
            .shared
            .submit(requests, Terms::new(ack, deadline), None, finish)
            .await;
        wire::pack_list(&responses).map_err(unencodable)
    }
}
