//! The windows of requests that wait for responses from a shard's replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use ultrakv_actors::ExtensionPermit;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::Now;
use ultrakv_cluster_protocol::replica::SlotResponse;

use crate::entry::ttl::Elapsed;

/// The responses to a window's requests.
#[derive(Debug, Default)]
pub(super) struct Responses {
    /// In the order of the requests; `None` while one is outstanding.
    pub(super) each: Vec<Option<SlotResponse>>,
    /// The entry log's position after the writes among them.
    pub(super) log_position: u64,
}

/// What a caller that waits for the entry log itself has written so far.
#[derive(Debug, Default)]
pub(in crate::entry) struct Receipt {
    pub(in crate::entry) log_position: AtomicU64,
    /// Whether a write that preferred the disks is only replicated.
    pub(in crate::entry) has_skipped_disk: AtomicBool,
}

/// A caller that waits for the responses to its window.
#[derive(Debug)]
pub(super) struct Caller {
    responses: Arc<Mutex<Responses>>,
    complete: oneshot::Sender<()>,
}

/// The caller's end of a [`Caller`]. It shares the responses, so that it has those that arrived when its deadline passes.
pub(super) struct Receiver {
    pub(super) responses: Arc<Mutex<Responses>>,
    pub(super) completion: oneshot::Receiver<()>,
}

impl Caller {
    pub(super) fn new() -> (Self, Receiver) {
        let responses = Arc::default();
        let (complete, completion) = oneshot::channel();
        let receiver = Receiver {
            responses: Arc::clone(&responses),
            completion,
        };
        (
            Self {
                responses,
                complete,
            },
            receiver,
        )
    }

    pub(super) fn has_gone(&self) -> bool {
        self.complete.is_closed()
    }
}

/// How far a window has got. Its requests have consecutive tickets.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    first_ticket: u64,
    outstanding: usize,
    ttls_from: Option<Now>,
}

impl Progress {
    fn record(
        &mut self,
        all: &mut Responses,
        ticket: u64,
        (response, log_position): (SlotResponse, u64),
        now: Now,
    ) {
        all.log_position = all.log_position.max(log_position);
        let index = to_usize(ticket - self.first_ticket);
        if let Some(cell @ None) = all.each.get_mut(index) {
            *cell = Some(Elapsed::between(self.ttls_from, now).add_to(response));
            self.outstanding -= 1;
        }
    }
}

#[derive(Debug)]
struct Waiting {
    progress: Progress,
    caller: Caller,
    permit: Option<ExtensionPermit>,
}

impl Waiting {
    fn complete(self) {
        // Release the permit first, so that a caller that sends its next request at once finds capacity.
        drop(self.permit);
        let _ = self.caller.complete.send(());
    }
}

#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    /// The window that is being served, and its responses; none between windows.
    current: Progress,
    responses: Responses,
    /// The waiting callers, by their first tickets. All but one hold a permit, which bounds it.
    waiting: BTreeMap<u64, Waiting>,
    next_ticket: u64,
}

impl PendingReplies {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Starts a window of `count` requests, and returns the first one's ticket. [`Self::take_complete`] or [`Self::pass_to`] ends it.
    pub(super) fn begin(&mut self, count: usize, ttls_from: Option<Now>) -> u64 {
        let first_ticket = self.next_ticket;
        self.next_ticket += to_u64(count);
        self.current = Progress {
            first_ticket,
            outstanding: count,
            ttls_from,
        };
        self.responses.each = (0..count).map(|_| None).collect();
        first_ticket
    }

    /// Ends the current window if it has all its responses.
    pub(super) fn take_complete(&mut self) -> Option<Responses> {
        (self.current.outstanding == 0).then(|| std::mem::take(&mut self.responses))
    }

    /// Ends the current window. The caller gets its responses, now or later, and the permit is held until then.
    pub(super) fn pass_to(&mut self, caller: Caller, permit: Option<ExtensionPermit>) {
        *caller.responses.lock() = std::mem::take(&mut self.responses);
        let waiting = Waiting {
            progress: self.current,
            caller,
            permit,
        };
        if self.current.outstanding == 0 {
            waiting.complete();
        } else {
            self.waiting.insert(self.current.first_ticket, waiting);
        }
    }

    /// Records the response for a ticket, if its caller is still waiting, and wakes the caller once all its responses are in.
    pub(super) fn respond(
        &mut self,
        ticket: u64,
        response: SlotResponse,
        log_position: u64,
        now: Now,
    ) {
        let response = (response, log_position);
        if !self.responses.each.is_empty() && ticket >= self.current.first_ticket {
            return self
                .current
                .record(&mut self.responses, ticket, response, now);
        }
        let Some((&first, waiting)) = self.waiting.range_mut(..=ticket).next_back() else {
            return;
        };
        let Waiting {
            progress, caller, ..
        } = waiting;
        progress.record(&mut caller.responses.lock(), ticket, response, now);
        if progress.outstanding == 0
            && let Some(waiting) = self.waiting.remove(&first)
        {
            waiting.complete();
        }
    }

    /// Drops the callers that have gone, since their requests may wait for a commit much longer than they did.
    pub(super) fn drop_closed(&mut self) {
        self.waiting.retain(|_, waiting| !waiting.caller.has_gone());
    }
}
