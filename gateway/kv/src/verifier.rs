//! Verifies blocks in host memory after a GPU has loaded them, at a limited rate, and removes the damaged ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{CacheHandle, Domain};
use ultrakv_cache::{BlockAddress, BlockKey};

use crate::blocks::verify;

/// The most blocks that wait. Further ones are queued by a later load.
const QUEUE_MAX: usize = 16_384;
/// The thread pauses after this many bytes, which limits it to 1 GiB a second.
const BURST_BYTES: u64 = 16 << 20;
const PAUSE: Duration = Duration::from_millis(16);
/// A smaller block counts as this many bytes, for the cost of leasing it.
const BLOCK_BYTES_MIN: u64 = 64 << 10;
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);

/// The queue of the verifying thread, which ends when this is dropped.
pub(crate) struct BackgroundVerifier {
    queue: mpsc::Sender<(Domain, BlockAddress)>,
    /// The keys in the queue, so that a hot block takes only one place.
    queued: Arc<Mutex<BTreeSet<BlockKey>>>,
}

impl BackgroundVerifier {
    /// Starts a thread, so that no request waits behind the checks. Returns `None` if the system refuses one.
    pub(crate) fn start(cache: CacheHandle, clock: Clock) -> Option<Self> {
        let (queue, mut blocks) = mpsc::channel(QUEUE_MAX);
        let verifier = Self {
            queue,
            queued: Arc::default(),
        };
        let queued = Arc::clone(&verifier.queued);
        let work = async move {
            let mut bytes = 0;
            while let Some((domain, address)) = blocks.recv().await
                && !blocks.is_closed()
            {
                queued.lock().remove(&address.key);
                let read = check(&cache, &clock, &domain, address).await;
                bytes += read.unwrap_or(0).max(BLOCK_BYTES_MIN);
                while bytes >= BURST_BYTES {
                    bytes -= BURST_BYTES;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let thread = std::thread::Builder::new().name("verifier".to_owned());
        if let Err(error) = runtime.and_then(|runtime| thread.spawn(move || runtime.block_on(work)))
        {
            tracing::warn!(%error, "background verification did not start; each load is verified");
            return None;
        }
        Some(verifier)
    }

    pub(crate) fn queue(&self, domain: &Domain, address: BlockAddress) {
        if let Ok(permit) = self.queue.try_reserve()
            && self.queued.lock().insert(address.key)
        {
            permit.send((*domain, address));
        }
    }
}

/// Verifies a block if it is in host memory, and returns its size. The other tiers verify whatever they return.
async fn check(
    cache: &CacheHandle,
    clock: &Clock,
    domain: &Domain,
    address: BlockAddress,
) -> Option<u64> {
    let deadline = clock.deadline(CACHE_TIMEOUT);
    let leases = cache
        .lend_resident(domain, &[address], false, deadline)
        .await;
    let lease = leases.ok()?.pop()??;
    if !verify(&address.key, &lease, |_| {}).await {
        cache.note_damaged(domain, &address);
        // If this fails, the block's next load queues it again.
        let _busy = cache.remove(domain, &[address], deadline).await;
    }
    Some(lease.header.payload_bytes)
}
