//! The pending replies of a shard's replicas.

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use ultrakv_actors::GuestPermit;
use ultrakv_cluster_protocol::replica::Answer;

/// The ticket of a request whose caller runs the step itself.
pub(super) const DIRECT: u64 = 0;

/// Waits for an answer, with the right to do so.
#[derive(Debug)]
struct Waiting {
    reply: oneshot::Sender<Answer>,
    /// Given back with the answer.
    permit: GuestPermit,
}

/// The callers that wait for a reply. The number of permits bounds it.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    waiting: BTreeMap<u64, Waiting>,
    last: u64,
    /// The answer to [`DIRECT`].
    pub(super) direct: Option<Answer>,
}

impl PendingReplies {
    /// Gives the number under which somebody waits.
    pub(super) fn wait(&mut self, reply: oneshot::Sender<Answer>, permit: GuestPermit) -> u64 {
        self.last += 1;
        self.waiting.insert(self.last, Waiting { reply, permit });
        self.last
    }

    /// Answers who waits under a number, if it still does.
    pub(super) fn answer(&mut self, ticket: u64, answer: Answer) {
        if ticket == DIRECT {
            self.direct = Some(answer);
        } else if let Some(Waiting { reply, permit }) = self.waiting.remove(&ticket) {
            // Before the answer, so that a caller who asks again at once finds room.
            drop(permit);
            let _ = reply.send(answer);
        }
    }

    /// Forgets who has left: what they asked may wait for a commit much longer than they did.
    pub(super) fn tidy(&mut self) {
        self.waiting.retain(|_, waiting| !waiting.reply.is_closed());
    }
}
