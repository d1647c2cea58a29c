//! The pending replies of a shard's replicas.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use ultrakv_actors::ExtensionPermit;
use ultrakv_cluster_protocol::replica::SlotResponse;

/// The ticket of a request whose caller runs the step itself.
pub(super) const DIRECT: u64 = 0;

/// A caller that waits for a response, and its permit.
#[derive(Debug)]
struct Waiting {
    reply: oneshot::Sender<SlotResponse>,
    /// Released when the response is sent.
    permit: ExtensionPermit,
}

/// The callers that wait for a reply. The number of permits bounds it.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    waiting: BTreeMap<u64, Waiting>,
    last: u64,
    /// The response to the [`DIRECT`] request.
    pub(super) direct: Option<SlotResponse>,
}

impl PendingReplies {
    /// Registers a waiting caller, and returns its ticket.
    pub(super) fn register(
        &mut self,
        reply: oneshot::Sender<SlotResponse>,
        permit: ExtensionPermit,
    ) -> u64 {
        self.last += 1;
        self.waiting.insert(self.last, Waiting { reply, permit });
        self.last
    }

    /// Sends the response for a ticket, if its caller is still waiting.
    pub(super) fn respond(&mut self, ticket: u64, response: SlotResponse) {
        if ticket == DIRECT {
            self.direct = Some(response);
        } else if let Some(Waiting { reply, permit }) = self.waiting.remove(&ticket) {
            // Release the permit first, so that a caller that sends its next request at once finds capacity.
            drop(permit);
            let _ = reply.send(response);
        }
    }

    /// Drops the callers that have gone, since their requests may wait for a commit much longer than they did.
    pub(super) fn drop_closed(&mut self) {
        self.waiting.retain(|_, waiting| !waiting.reply.is_closed());
    }
}
