//! A first-come, first-served queue for each busy key, at its owner.
//!
//! A request that reads a key in order to write it waits for a permit first, and unconditional writes wait for the permits ahead of them. That
//! only prevents conflicts. Versions alone decide what is written, so a permit may be lost or skipped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use ultrakv_actors::{Clock, Deadline, Domain};
use ultrakv_cluster_protocol::replica::{OnlyIf, Op, Request};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::EntryRouter;

/// A request that has waited this long goes on without its permit.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Queues {
    /// The keys whose permit is taken, by hash, and their waiters. The limits on requests in flight bound it.
    waiting: Mutex<BTreeMap<u64, VecDeque<oneshot::Sender<EntryPermit>>>>,
    has_any: AtomicBool,
}

/// The permit for one key. Dropping it passes it on.
#[derive(Debug)]
pub struct EntryPermit {
    queues: Option<Arc<Queues>>,
    key: u64,
}

/// `domain` is a key's domain, or its second half.
fn hash(domain: &[u8], name: &[u8]) -> u64 {
    let secret = domain.last_chunk().copied().unwrap_or_default();
    xxh3_64_with_seed(name, u64::from_le_bytes(secret))
}

impl Queues {
    /// Takes a key's permit, or else a place in its queue.
    fn enter(self: &Arc<Self>, key: u64) -> Result<EntryPermit, oneshot::Receiver<EntryPermit>> {
        let mut waiting = self.waiting.lock();
        match waiting.entry(key) {
            Entry::Vacant(free) => {
                free.insert(VecDeque::new());
                self.has_any.store(true, Ordering::Relaxed);
                let queues = Some(Arc::clone(self));
                Ok(EntryPermit { queues, key })
            }
            Entry::Occupied(mut held) => {
                let (sender, permit) = oneshot::channel();
                held.get_mut().push_back(sender);
                Err(permit)
            }
        }
    }

    /// Waits for a key's permit. `left` gives the time limit, and is called only if the permit is taken.
    async fn permit(
        self: &Arc<Self>,
        key: u64,
        left: impl FnOnce() -> Duration,
    ) -> Option<EntryPermit> {
        match self.enter(key) {
            Ok(permit) => Some(permit),
            Err(permit) => tokio::time::timeout(left().min(WAIT_MAX), permit)
                .await
                .ok()?
                .ok(),
        }
    }

    /// Whether a request is an unconditional write of a key whose permit is taken.
    pub(super) fn delays(&self, Request { key, op, .. }: &Request) -> bool {
        let (Op::Put { only_if, .. } | Op::Delete { only_if }) = op else {
            return false;
        };
        self.has_any.load(Ordering::Relaxed)
            && matches!(only_if, OnlyIf::Always | OnlyIf::Present)
            && self
                .waiting
                .lock()
                .contains_key(&hash(&key.domain, &key.name))
    }

    /// Waits until the permits ahead of a request have ended.
    pub(super) async fn pass(
        self: &Arc<Self>,
        request: &Request,
        clock: &Clock,
        deadline: Deadline,
    ) {
        if self.delays(request) {
            let key = hash(&request.key.domain, &request.key.name);
            drop(Box::pin(self.permit(key, || clock.remaining(deadline))).await);
        }
    }
}

impl Drop for EntryPermit {
    fn drop(&mut self) {
        let key = self.key;
        while let Some(queues) = self.queues.take() {
            let mut waiting = queues.waiting.lock();
            let Some(next) = waiting.get_mut(&key).and_then(VecDeque::pop_front) else {
                waiting.remove(&key);
                return queues.has_any.store(!waiting.is_empty(), Ordering::Relaxed);
            };
            drop(waiting);
            let queues = Some(queues);
            if let Err(mut unwanted) = next.send(Self { queues, key }) {
                self.queues = unwanted.queues.take();
            }
        }
    }
}

impl EntryRouter {
    /// Waits for the permits for these keys, on this node. While the caller has them, it must wait for no further permit on this node or
    /// on one with a lower id, and must write these keys only on the condition of their versions.
    pub async fn wait_for_permits(
        &self,
        keys: &[(Domain, &[u8])],
        deadline: Deadline,
    ) -> Vec<EntryPermit> {
        let hash_of = |(domain, name): &(Domain, &[u8])| hash(&domain.entry_name(), name);
        let mut hashes = Vec::from_iter(keys.iter().map(hash_of));
        hashes.sort_unstable();
        hashes.dedup();
        let clock = &self.inner.clock;
        let mut permits = Vec::with_capacity(hashes.len());
        let mut until = None;
        for key in hashes {
            let left =
                || clock.remaining(*until.get_or_insert(deadline.min(clock.deadline(WAIT_MAX))));
            permits.extend(self.inner.queues.permit(key, left).await);
        }
        permits
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn permits_pass_in_order_of_arrival_and_skip_those_who_left() {
        let queues = Arc::new(Queues::default());
        let first = queues.permit(1, || WAIT_MAX).await.unwrap();
        let [mut gone, mut second, mut third] =
            [(); 3].map(|()| Box::pin(queues.permit(1, || WAIT_MAX)));
        for waiter in [&mut gone, &mut second, &mut third] {
            assert!(waiter.now_or_never().is_none());
        }
        assert!(queues.permit(2, || WAIT_MAX).now_or_never().is_some());
        drop((gone, first));
        assert!((&mut third).now_or_never().is_none());
        assert!(second.await.is_some() && third.await.is_some());
        assert!(queues.waiting.lock().is_empty());
    }
}
