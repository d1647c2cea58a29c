//! Tells the prefetcher and the holders of a prompt's blocks when a request's session will need them.

use std::time::Duration;

use ultrakv_cache::BlockAddress;
use ultrakv_cache::prefetch::{SessionHint, SessionName};
use ultrakv_cluster::block::{Hint, Lookup};

use crate::process::compute::RequestContext;

/// The timeout for delivering a hint to the holders of the blocks.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

impl RequestContext {
    /// Notifies the prefetcher that the request has arrived and will soon read this chain. Does not wait.
    pub(super) fn announce_arrival(&self, chain: Vec<BlockAddress>, block_tokens: u32) {
        let Some(session) = self.session_name() else {
            return;
        };
        let cluster = self.inner.cluster.clone();
        let domain = self.domain;
        // Prefetching for the queue has shown no gain with this engine, so it is left to clients that ask for it.
        let is_asked = self.request.hints.next_use_ms.is_some();
        if !self.inner.limits.cache || chain.is_empty() || !is_asked {
            // An earlier turn may have announced this one, whose blocks would be fetched again.
            let _busy = cluster
                .cache()
                .prefetch()
                .hinted(&domain, session, SessionHint::Over);
            return;
        }
        // Bounded by the queue of requests and by the deadline.
        tokio::spawn(async move {
            // The prefetcher sends no probes, so it depends on what this lookup finds.
            let deadline = cluster.clock().deadline(HINT_TIMEOUT);
            let _cached = cluster
                .blocks()
                .locate(&domain, Lookup::prefix(&chain), deadline)
                .await;
            // If the prefetch actor is busy, the blocks are fetched on demand instead.
            let _busy =
                cluster
                    .cache()
                    .prefetch()
                    .arrived(&domain, chain, block_tokens, Some(session));
        });
    }

    /// Passes on the request's hint of when its blocks will be used again.
    pub(super) async fn expect_next_use(&self, used: &[BlockAddress]) {
        let Some(ms) = self.request.hints.next_use_ms else {
            return;
        };
        if !self.inner.limits.cache || used.is_empty() {
            return;
        }
        let cluster = &self.inner.cluster;
        if let Some(session) = self.session_name() {
            let hint = SessionHint::Due { ms };
            // A dropped hint only costs latency.
            let _busy = cluster
                .cache()
                .prefetch()
                .hinted(&self.domain, session, hint);
        }
        let deadline = cluster.clock().deadline(HINT_TIMEOUT);
        if let Err(error) = cluster
            .blocks()
            .hint(&self.domain, used, Hint::NextUse(ms), deadline)
            .await
        {
            tracing::debug!(%error, "a cache hint was not delivered");
        }
    }

    /// The session's id, hashed to eight bytes. A collision only makes two sessions be prefetched as one.
    fn session_name(&self) -> Option<SessionName> {
        let digest = blake3::hash(self.request.session_id.as_ref()?.as_bytes());
        let low = digest.as_bytes().first_chunk()?;
        Some(SessionName(u64::from_le_bytes(*low)))
    }
}
