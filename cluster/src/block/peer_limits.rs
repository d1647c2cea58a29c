//! Limits this node's concurrent block requests to each peer. The limit is below what the peer accepts from one node, so a burst
//! queues here in order instead of being refused there.
//!
//! A request holds a permit for as long as the peer is handling it. A request whose response is no longer needed can release its
//! permit if it gets one of the few permits for overdue requests; otherwise it must be cancelled. The transport may leave a
//! cancelled request at the peer for a moment.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_wire::NodeId;

/// The concurrency limits for one peer.
#[derive(Clone, Debug)]
struct PeerLimit {
    turns: Arc<Semaphore>,
    /// Places of questions whose answer nobody needs any more.
    overdue: Arc<Semaphore>,
}

/// One [`PeerLimit`] for each peer that was ever sent a request. Only cluster members are, which bounds the map.
#[derive(Debug)]
pub(super) struct PeerLimits {
    turns: usize,
    overdue: usize,
    gates: Mutex<BTreeMap<NodeId, PeerLimit>>,
}

impl PeerLimits {
    /// So many turns at each peer, and so many places for questions that are overdue.
    pub(super) fn new(turns: usize, overdue: usize) -> Self {
        Self {
            turns: turns.clamp(1, Semaphore::MAX_PERMITS),
            overdue: overdue.min(Semaphore::MAX_PERMITS),
            gates: Mutex::default(),
        }
    }

    fn gate(&self, peer: NodeId) -> PeerLimit {
        let mut gates = self.gates.lock();
        let gate = gates.entry(peer).or_insert_with(|| PeerLimit {
            turns: Arc::new(Semaphore::new(self.turns)),
            overdue: Arc::new(Semaphore::new(self.overdue)),
        });
        gate.clone()
    }

    /// Waits for a turn at a peer; whoever waits bounds the time. None never happens: gates are not closed.
    pub(super) async fn enter(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        self.gate(peer).turns.acquire_owned().await.ok()
    }

    /// A place for a question that gives its turn away while the peer still has it; none when all are taken.
    pub(super) fn stay(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        self.gate(peer).overdue.try_acquire_owned().ok()
    }
}
