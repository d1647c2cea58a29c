//! The one way of an entry request to its replica, for local clients and peers, reads and writes alike.
//!
//! A caller's requests for one shard form a *window*: one message, one permit and one reply. An idle shard handles it on the caller's
//! thread. Each request then reaches its replica as [`Event::Requests`], as in the simulator, so no rule about serving it is here.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot::{self, Receiver};
use tokio::time::timeout;
use ultrakv_actors::{Deadline, ExtensionContext, ExtensionPermit, RequestError};
use ultrakv_cache::{EntryBox, EntryTable, near};
use ultrakv_cluster_protocol::replica::{
    Delay, Event, Op, Refusal, Replica, Request, SlotResponse,
};
use ultrakv_cluster_transport::trace;

use super::{EntryShard, ExtensionMsg};
use crate::entry::EntryAck;
use crate::entry::host::replies::{Caller, Responses};
use crate::entry::host::store::with_table_key;
use crate::entry::host::{Shared, SubmitError};

/// The most entries of a batch of pipelined requests that are prefetched into the CPU cache.
const PREFETCHED_MAX: usize = 64;

/// A caller's requests for one shard, each with its slot.
pub(in crate::entry::host) struct Window {
    pub(super) requests: Vec<(u16, Request)>,
    pub(super) ack: EntryAck,
    pub(super) deadline: Deadline,
    pub(super) is_for_a_client: bool,
    pub(super) caller: Caller,
}

impl Shared {
    /// Submits requests to this node's replicas of their slots. Passes each result to `finish` with the request's ticket, which the
    /// caller chooses.
    pub(in crate::entry) async fn submit(
        &self,
        mut requests: Vec<(u16, Request)>,
        ack: EntryAck,
        deadline: Deadline,
        mut finish: impl FnMut(u64, Result<SlotResponse, SubmitError>),
    ) {
        let mut windows = Vec::new();
        while let Some(shard) = requests.first().map(|(slot, _)| self.shard_of(*slot)) {
            let mut part = Vec::with_capacity(requests.len());
            part.extend(requests.extract_if(.., |(slot, _)| self.shard_of(*slot) == shard));
            let tickets: Vec<u64> = part.iter().map(|(_, request)| request.ticket).collect();
            windows.push((tickets, self.send_window(shard, part, ack, deadline)));
        }
        for (tickets, sent) in windows {
            let (responses, missing) = match sent {
                Ok((responses, completion)) => {
                    let cause = self.await_window(completion, deadline).await;
                    let responses = std::mem::take(&mut *responses.lock());
                    (responses, SubmitError::InDoubt(cause))
                }
                Err(error) => (Vec::new(), SubmitError::Unsent(error)),
            };
            let mut responses = responses.into_iter();
            for ticket in tickets {
                finish(ticket, responses.next().flatten().ok_or(missing));
            }
        }
    }

    /// As [`Self::submit`], for one request.
    pub(in crate::entry) async fn submit_one(
        &self,
        slot: u16,
        request: Request,
        ack: EntryAck,
        deadline: Deadline,
    ) -> Result<SlotResponse, SubmitError> {
        let mut result = Err(SubmitError::Unsent(RequestError::Stopped));
        self.submit(vec![(slot, request)], ack, deadline, |_, it| result = it)
            .await;
        result
    }

    fn send_window(
        &self,
        shard: Option<usize>,
        requests: Vec<(u16, Request)>,
        ack: EntryAck,
        deadline: Deadline,
    ) -> Result<(Responses, Receiver<()>), RequestError> {
        // The sender's metadata is behind then. It retries, and then refuses the write itself.
        let lacks_log = ack == EntryAck::Disk && self.log.get().is_none();
        let port = shard.and_then(|shard| self.ports.get(shard));
        let port = port.filter(|_| !lacks_log).ok_or(RequestError::Stopped)?;
        if deadline.passed(self.links.clock.now()) {
            return Err(RequestError::Deadline);
        }
        let bytes: usize = requests.iter().map(|(_, it)| it.op.payload_bytes()).sum();
        let permit = port.request(u64::try_from(bytes).unwrap_or(u64::MAX))?;
        let responses = Arc::new(Mutex::new(vec![None; requests.len()]));
        let (complete, completion) = oneshot::channel();
        let window = Window {
            requests,
            ack,
            deadline,
            is_for_a_client: trace::is_for_a_client(),
            caller: Caller {
                responses: Arc::clone(&responses),
                complete,
            },
        };
        port.run_or_send(permit, Box::new(ExtensionMsg::Window(window)))?;
        Ok((responses, completion))
    }

    /// Waits for a batch of submitted requests, and returns the cause of any response that is missing then.
    async fn await_window(&self, completion: Receiver<()>, deadline: Deadline) -> RequestError {
        if !completion.is_empty() {
            // A caller that never waits must still let other tasks run.
            tokio::task::consume_budget().await;
        } else if timeout(self.links.clock.remaining(deadline), completion)
            .await
            .is_err()
        {
            return RequestError::Deadline;
        }
        RequestError::Stopped
    }
}

impl EntryShard {
    /// Passes a batch of requests to their replicas. Consecutive ones of a slot form one event, and so one message to each follower.
    pub(super) fn serve(
        &mut self,
        window: Window,
        permit: ExtensionPermit,
        world: &mut ExtensionContext<'_>,
    ) {
        if window.caller.complete.is_closed() {
            return;
        }
        let count = window.requests.len();
        if window.is_for_a_client {
            self.pace.count_requests(count, world.now);
        }
        if count > 1 {
            self.prefetch(&window.requests, &world.entries);
        }
        let is_late = window.deadline.passed(world.now);
        let first = self.pending_replies.register(count, window.caller, permit);
        let (mut requests, mut run) = ((first..).zip(window.requests).peekable(), Vec::new());
        while let Some((ticket, (slot, mut request))) = requests.next() {
            let is_purged = self.live_members.retired.contains(&request.key.tag());
            let replies = &mut self.pending_replies;
            match &request.op {
                _ if is_late => replies.respond(ticket, SlotResponse::Retry(Delay::Busy)),
                Op::Get if is_purged => replies.respond(ticket, SlotResponse::Found(None)),
                _ if is_purged => replies.respond(ticket, SlotResponse::Refused(Refusal::Purged)),
                op => {
                    if window.ack == EntryAck::Disk && !op.is_read() {
                        self.logging.required.insert(ticket);
                    }
                    request.ticket = ticket;
                    run.reserve_exact(usize::from(run.is_empty()));
                    run.push(request);
                }
            }
            if !run.is_empty() && requests.peek().is_none_or(|(_, next)| next.0 != slot) {
                self.feed(slot, Event::Requests(std::mem::take(&mut run)), world);
            }
        }
        self.logging.required.clear();
    }

    /// Loads what several requests will need, so that their cache misses overlap.
    fn prefetch(&self, requests: &[(u16, Request)], entries: &EntryTable<'_>) {
        for (slot, _) in requests {
            self.replicas.prefetch(*slot);
        }
        let mut hashes = [0; PREFETCHED_MAX];
        for (hash, (slot, request)) in hashes.iter_mut().zip(requests) {
            if let Some(replica) = self.replicas.get(*slot) {
                near::prefetch_all(replica);
            }
            *hash = with_table_key(&request.key, |key| EntryTable::hash(EntryBox(*slot), key));
        }
        entries.prefetch(hashes.get(..requests.len()).unwrap_or(&hashes));
        let replicas = requests.iter().map(|(slot, _)| self.replicas.get(*slot));
        replicas.flatten().for_each(Replica::prefetch);
    }
}
