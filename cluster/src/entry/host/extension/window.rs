//! Submits and admits entry requests. Those of a pipeline window reach each shard in one message, under one permit.

use std::collections::BTreeMap;

use tokio::sync::oneshot::{self, Receiver, Sender};
use ultrakv_actors::{Deadline, ExtensionPermit, RequestError};
use ultrakv_cache::Now;
use ultrakv_cluster_protocol::replica::{Delay, Op, Refusal, Request, SlotResponse};
use ultrakv_cluster_transport::trace;

use super::{EntryShard, ExtensionMsg};
use crate::entry::EntryAck;
use crate::entry::host::Shared;

/// One shard's part of a window.
pub(in crate::entry::host) struct Window {
    pub(super) requests: Vec<(u16, Request, Sender<SlotResponse>)>,
    pub(super) ack: EntryAck,
    pub(super) deadline: Deadline,
    pub(super) is_for_a_client: bool,
}

impl Shared {
    /// Submits requests, each with its slot and the caller's tag. Returns each tag with the receiver of its answer, or with the
    /// reason why the request was not submitted.
    pub(in crate::entry) fn submit_window<T>(
        &self,
        mut calls: Vec<(u16, Request, T)>,
        ack: EntryAck,
        deadline: Deadline,
    ) -> Vec<(T, Result<Receiver<SlotResponse>, RequestError>)> {
        let mut sent = Vec::with_capacity(calls.len());
        // The sender's metadata is behind then. It retries, and then refuses the write itself.
        let lacks_log = ack == EntryAck::Disk && self.log.get().is_none();
        while let Some(shard) = calls.first().map(|call| self.shard_of(call.0)) {
            let (first, mut bytes) = (sent.len(), 0_usize);
            let mut requests = Vec::with_capacity(calls.len());
            for (slot, request, tag) in calls.extract_if(.., |call| self.shard_of(call.0) == shard)
            {
                let (reply, response) = oneshot::channel();
                bytes = bytes.saturating_add(request.op.payload_bytes());
                requests.push((slot, request, reply));
                sent.push((tag, Ok(response)));
            }
            let message = Box::new(ExtensionMsg::Window(Window {
                requests,
                ack,
                deadline,
                is_for_a_client: trace::is_for_a_client(),
            }));
            let port = shard.and_then(|shard| self.ports.get(shard));
            let submitted = match port.filter(|_| !lacks_log) {
                None => Err(RequestError::Stopped),
                Some(_) if deadline.passed(self.links.clock.now()) => Err(RequestError::Deadline),
                Some(port) => port
                    .request(u64::try_from(bytes).unwrap_or(u64::MAX))
                    .and_then(|permit| port.run_or_send(permit, message)),
            };
            if let Err(error) = submitted {
                for (_, response) in sent.iter_mut().skip(first) {
                    *response = Err(error);
                }
            }
        }
        sent
    }
}

impl EntryShard {
    /// Registers a request for its replica. Returns `None` if its caller has gone or it gets an immediate response.
    fn admit(
        &mut self,
        (mut request, deadline): (Request, Deadline),
        reply: Sender<SlotResponse>,
        permit: ExtensionPermit,
        now: Now,
    ) -> Option<Request> {
        if reply.is_closed() {
            return None;
        }
        let is_purged = self.live_members.retired.contains(&request.key.tag());
        let immediate = match &request.op {
            _ if deadline.passed(now) => Some(SlotResponse::Retry(Delay::Busy)),
            Op::Get if is_purged => Some(SlotResponse::Found(None)),
            _ if is_purged => Some(SlotResponse::Refused(Refusal::Purged)),
            _ => None,
        };
        if let Some(response) = immediate {
            drop(permit);
            let _ = reply.send(response);
            return None;
        }
        request.ticket = self.pending_replies.register(reply, permit);
        Some(request)
    }

    /// Adds a window's requests to those of their slots, and returns how many of them are for clients.
    pub(super) fn admit_window(
        &mut self,
        window: Window,
        permit: &ExtensionPermit,
        by_slot: &mut BTreeMap<u16, Vec<Request>>,
        now: Now,
    ) -> usize {
        let clients = usize::from(window.is_for_a_client) * window.requests.len();
        for (slot, request, reply) in window.requests {
            let admitted = self.admit((request, window.deadline), reply, permit.clone(), now);
            if let Some(request) = admitted {
                if window.ack == EntryAck::Disk && request.op != Op::Get {
                    self.logging.required.insert(request.ticket);
                }
                by_slot.entry(slot).or_default().push(request);
            }
        }
        clients
    }
}
