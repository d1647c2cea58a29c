//! The one way of an entry request to its replica, for local clients and peers, reads and writes alike.
//!
//! A caller's requests for one shard form a *window*. An idle shard serves it on the caller's thread, and a busy one gets it as one
//! message. Each request then reaches its replica as [`Event::Requests`], as in the simulator, so no rule about serving it is here.

use std::sync::atomic::Ordering;

use tokio::time::timeout;
use ultrakv_actors::{Deadline, ExtensionContext, ExtensionPort, RequestError};
use ultrakv_base::{to_millis, to_u64};
use ultrakv_cache::{EntryBox, EntryTable, Now, near};
use ultrakv_cluster_protocol::replica::{
    Delay, DiskWait, Event, Op, Refusal, Replica, Request, SlotResponse,
};
use ultrakv_cluster_transport::trace;

use super::{EntryShard, ExtensionMsg};
use crate::entry::EntryAck;
use crate::entry::host::replies::{Caller, Receipt, Receiver, Responses};
use crate::entry::host::store::with_table_key;
use crate::entry::host::{Shared, SubmitError};
use crate::entry::ttl::Elapsed;

/// The most entries of a batch of pipelined requests that are prefetched into the CPU cache.
const PREFETCHED_MAX: usize = 64;

/// What all requests of a call share.
#[derive(Clone, Copy)]
pub(in crate::entry) struct Terms {
    pub(in crate::entry) ack: EntryAck,
    pub(in crate::entry) deadline: Deadline,
    /// See [`crate::EntryRouter::with_ttls_from`].
    pub(in crate::entry) ttls_from: Option<Now>,
}

impl Terms {
    pub(in crate::entry) const fn new(ack: EntryAck, deadline: Deadline) -> Self {
        Self {
            ack,
            deadline,
            ttls_from: None,
        }
    }

    fn disk_wait(&self, now: Now) -> Option<DiskWait> {
        match self.ack {
            EntryAck::All => None,
            EntryAck::Disk | EntryAck::DiskUnlessFailed => Some(DiskWait::Required),
            // The other half is left for the caller's further requests.
            EntryAck::DiskIfWorking => Some(DiskWait::Preferred {
                ms_max: to_millis(self.deadline.remaining(now)) / 2,
            }),
        }
    }
}

/// A caller's requests for one shard, each with its slot.
pub(in crate::entry::host) struct Window {
    pub(super) requests: Vec<(u16, Request)>,
    pub(super) terms: Terms,
    pub(super) is_for_a_client: bool,
}

impl Window {
    fn payload_bytes(&self) -> u64 {
        let bytes: usize = self.requests.iter().map(|it| it.1.op.payload_bytes()).sum();
        to_u64(bytes)
    }
}

/// What became of a window that a shard has accepted.
pub(super) enum Sent {
    /// No further response will come.
    Served(Responses),
    Waiting(Receiver),
}

impl Shared {
    /// Submits requests to this node's replicas of their slots. Passes each result to `finish` with the request's ticket, which the
    /// caller chooses. Waits for the entry log's file to have the writes, unless the caller takes a receipt for that.
    pub(in crate::entry) async fn submit(
        &self,
        mut requests: Vec<(u16, Request)>,
        terms: Terms,
        receipt: Option<&Receipt>,
        mut finish: impl FnMut(u64, Result<SlotResponse, SubmitError>),
    ) {
        let mut windows = Vec::new();
        while let Some(shard) = requests.first().map(|(slot, _)| self.shard_of(*slot)) {
            let mut others = Vec::with_capacity(requests.len() - 1);
            others.extend(requests.extract_if(.., |(slot, _)| self.shard_of(*slot) != shard));
            let part = std::mem::replace(&mut requests, others);
            let tickets: Vec<u64> = part.iter().map(|(_, request)| request.ticket).collect();
            windows.push((tickets, self.send_window(shard, part, terms)));
        }
        for (tickets, sent) in windows {
            let (responses, missing) = self.receive(sent, terms.deadline).await;
            let mut responses = self.confirm(responses, receipt).await.into_iter();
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
        terms: Terms,
        receipt: Option<&Receipt>,
    ) -> Result<SlotResponse, SubmitError> {
        let sent = self.send_window(self.shard_of(slot), vec![(slot, request)], terms);
        let (responses, missing) = self.receive(sent, terms.deadline).await;
        let mut responses = self.confirm(responses, receipt).await;
        responses.pop().flatten().ok_or(missing)
    }

    async fn confirm(
        &self,
        responses: Responses,
        receipt: Option<&Receipt>,
    ) -> Vec<Option<SlotResponse>> {
        let position = responses.log_position;
        match receipt {
            _ if position == 0 => {}
            Some(receipt) => _ = receipt.log_position.fetch_max(position, Ordering::SeqCst),
            None => self.await_log(position).await,
        }
        responses.each
    }

    fn send_window(
        &self,
        shard: Option<usize>,
        requests: Vec<(u16, Request)>,
        terms: Terms,
    ) -> Result<Sent, RequestError> {
        // The sender's metadata is behind then. It retries, and then refuses the write itself.
        let lacks_log = terms.ack != EntryAck::All && self.log.get().is_none();
        let port = shard.and_then(|shard| self.ports.get(shard));
        let port = port.filter(|_| !lacks_log).ok_or(RequestError::Stopped)?;
        let mut unserved = Some(Window {
            requests,
            terms,
            is_for_a_client: trace::is_for_a_client(),
        });
        // This stays if the step panics, and leaves every request in doubt.
        let mut sent = Ok(Sent::Served(Responses::default()));
        port.try_step(|shard: &mut EntryShard, world| {
            if let Some(window) = unserved.take() {
                sent = shard.step_for(window, port, world);
            }
        });
        let Some(window) = unserved else {
            return sent;
        };
        if terms.deadline.passed(self.links.clock.now()) {
            return Err(RequestError::Deadline);
        }
        let permit = port.request(window.payload_bytes())?;
        let (caller, receiver) = Caller::new();
        port.try_send(permit, Box::new(ExtensionMsg::Window(window, caller)))?;
        Ok(Sent::Waiting(receiver))
    }

    /// Waits for a window's responses, and returns them with the cause of any that is missing.
    async fn receive(
        &self,
        sent: Result<Sent, RequestError>,
        deadline: Deadline,
    ) -> (Responses, SubmitError) {
        match sent {
            Ok(Sent::Served(responses)) => {
                // A caller that never waits must still let other tasks run.
                tokio::task::consume_budget().await;
                (responses, SubmitError::InDoubt(RequestError::Stopped))
            }
            Ok(Sent::Waiting(Receiver {
                responses,
                completion,
            })) => {
                let waited = timeout(self.links.clock.remaining(deadline), completion).await;
                let cause = waited.map_or(RequestError::Deadline, |_| RequestError::Stopped);
                (
                    std::mem::take(&mut *responses.lock()),
                    SubmitError::InDoubt(cause),
                )
            }
            Err(error) => (Responses::default(), SubmitError::Unsent(error)),
        }
    }
}

impl EntryShard {
    /// Runs a step for one window, on its caller's thread.
    pub(super) fn step_for(
        &mut self,
        window: Window,
        port: &ExtensionPort,
        world: &mut ExtensionContext<'_>,
    ) -> Result<Sent, RequestError> {
        if window.terms.deadline.passed(world.now) {
            return Err(RequestError::Deadline);
        }
        // Permits bound the windows that wait. While none does, this one takes its permit only if it turns out to need it.
        let bytes = window.payload_bytes();
        let permit = (!self.pending_replies.is_empty())
            .then(|| port.request(bytes))
            .transpose()?;
        self.apply_updates(world);
        self.serve(window, world);
        let sent = self.pending_replies.take_complete().map(Sent::Served);
        let sent = sent.unwrap_or_else(|| {
            let (caller, receiver) = Caller::new();
            self.pending_replies
                .pass_to(caller, permit.or_else(|| port.request(bytes).ok()));
            Sent::Waiting(receiver)
        });
        self.end_step(true, world);
        Ok(sent)
    }

    /// Passes a batch of requests to their replicas. Consecutive ones of a slot form one event, and so one message to each follower.
    pub(super) fn serve(&mut self, window: Window, world: &mut ExtensionContext<'_>) {
        let count = window.requests.len();
        let terms = window.terms;
        let now = world.now;
        if window.is_for_a_client {
            self.pace.count_requests(count, world.now);
        }
        self.prefetch(&window.requests, &world.entries);
        let is_late = terms.deadline.passed(now);
        let is_held = self.cuts.hold_writes(now);
        let first = self.pending_replies.begin(count, terms.ttls_from);
        self.logging.disk_wait = terms.disk_wait(now);
        let mut requests = (first..).zip(window.requests).peekable();
        let mut run = Vec::new();
        while let Some((ticket, (slot, mut request))) = requests.next() {
            let is_purged = self.live_members.retired.contains(&request.key.tag());
            let mut respond = |response| self.pending_replies.respond(ticket, response, 0, now);
            match &request.op {
                _ if is_late => respond(SlotResponse::Retry(Delay::Busy)),
                op if is_held && !op.is_read() => respond(SlotResponse::Retry(Delay::Busy)),
                Op::Get if is_purged => respond(SlotResponse::Found(None)),
                _ if is_purged => respond(SlotResponse::Refused(Refusal::Purged)),
                _ => {
                    request.ticket = ticket;
                    Elapsed::between(terms.ttls_from, now).deduct_from(&mut request);
                    run.reserve_exact(usize::from(run.is_empty()));
                    run.push(request);
                }
            }
            if !run.is_empty() && requests.peek().is_none_or(|(_, next)| next.0 != slot) {
                self.feed(slot, Event::Requests(std::mem::take(&mut run)), world);
            }
        }
    }

    /// Loads what requests will need, so that the cache misses overlap.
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
