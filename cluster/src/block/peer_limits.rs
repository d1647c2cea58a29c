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
    permits: Arc<Semaphore>,
    /// Permits for requests whose response is no longer needed.
    overdue: Arc<Semaphore>,
    /// Further permits for requests without a payload.
    small: Arc<Semaphore>,
}

/// One [`PeerLimit`] for each peer that was ever sent a request. Only cluster members are, which bounds the map.
#[derive(Debug)]
pub(super) struct PeerLimits {
    permits: usize,
    overdue: usize,
    limits: Mutex<BTreeMap<NodeId, PeerLimit>>,
}

impl PeerLimits {
    /// Creates limits of `permits` active requests and `overdue` overdue requests per peer, and half as many small ones beside them.
    pub(super) fn new(permits: usize, overdue: usize) -> Self {
        Self {
            permits: permits.clamp(1, Semaphore::MAX_PERMITS),
            overdue: overdue.min(Semaphore::MAX_PERMITS),
            limits: Mutex::default(),
        }
    }

    fn limit(&self, peer: NodeId) -> PeerLimit {
        let mut limits = self.limits.lock();
        let limit = limits.entry(peer).or_insert_with(|| PeerLimit {
            permits: Arc::new(Semaphore::new(self.permits)),
            overdue: Arc::new(Semaphore::new(self.overdue)),
            small: Arc::new(Semaphore::new(self.overdue / 2)),
        });
        limit.clone()
    }

    /// Waits for a permit to send a request to a peer. The caller must bound the wait. Never returns `None`, since the semaphores
    /// are never closed.
    pub(super) async fn acquire(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        self.limit(peer).permits.acquire_owned().await.ok()
    }

    /// As [`Self::acquire`], but does not queue behind transfers, which would make a busy peer look slow to a probe.
    pub(super) async fn acquire_small(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        let limit = self.limit(peer);
        tokio::select! {
            biased;
            permit = limit.permits.acquire_owned() => permit.ok(),
            permit = limit.small.acquire_owned() => permit.ok(),
        }
    }

    /// Takes an overdue permit, for a request that releases its normal permit while the peer is still handling it. Returns `None`
    /// if all are taken.
    pub(super) fn try_acquire_overdue(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        self.limit(peer).overdue.try_acquire_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_few_small_requests_pass_the_transfers() {
        let (limits, peer) = (PeerLimits::new(1, 2), NodeId::from_u128(1));
        let transfers = [(); 2].map(|()| limits.acquire(peer).now_or_never());
        let probes = [(); 2].map(|()| limits.acquire_small(peer).now_or_never());
        assert_matches!((transfers, probes), ([Some(_), None], [Some(_), None]));
    }
}
