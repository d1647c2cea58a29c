//! The windows of requests that wait for responses from a shard's replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use ultrakv_actors::ExtensionPermit;
use ultrakv_cluster_protocol::replica::SlotResponse;

/// The responses to a batch of entry requests, in their order; `None` while one is outstanding. The caller shares them, so that it has
/// those that arrived when its deadline passes.
pub(super) type Responses = Arc<Mutex<Vec<Option<SlotResponse>>>>;

/// A caller that waits for the responses to its batch of entry requests.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) responses: Responses,
    pub(super) complete: oneshot::Sender<()>,
}

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    outstanding: usize,
    /// The permit of the caller's batch of requests, released when all have their responses.
    permit: ExtensionPermit,
}

/// The waiting callers, by the first of their consecutive tickets. The number of permits bounds it.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    waiting: BTreeMap<u64, Waiting>,
    next_ticket: u64,
}

impl PendingReplies {
    /// Registers a caller that waits for `count` responses, and returns the first one's ticket.
    pub(super) fn register(
        &mut self,
        count: usize,
        caller: Caller,
        permit: ExtensionPermit,
    ) -> u64 {
        let first = self.next_ticket;
        self.next_ticket += u64::try_from(count).unwrap_or(0);
        let waiting = Waiting {
            caller,
            outstanding: count,
            permit,
        };
        self.waiting.insert(first, waiting);
        first
    }

    /// Records the response for a ticket, if its caller is still waiting, and wakes the caller once all its responses are in.
    pub(super) fn respond(&mut self, ticket: u64, response: SlotResponse) {
        let Some((&first, waiting)) = self.waiting.range_mut(..=ticket).next_back() else {
            return;
        };
        let index = usize::try_from(ticket - first).unwrap_or(usize::MAX);
        let mut responses = waiting.caller.responses.lock();
        let Some(cell @ None) = responses.get_mut(index) else {
            return;
        };
        *cell = Some(response);
        drop(responses);
        waiting.outstanding -= 1;
        if waiting.outstanding == 0
            && let Some(waiting) = self.waiting.remove(&first)
        {
            // Release the permit first, so that a caller that sends its next request at once finds capacity.
            drop(waiting.permit);
            let _ = waiting.caller.complete.send(());
        }
    }

    /// Drops the callers that have gone, since their requests may wait for a commit much longer than they did.
    pub(super) fn drop_closed(&mut self) {
        self.waiting
            .retain(|_, waiting| !waiting.caller.complete.is_closed());
    }
}
