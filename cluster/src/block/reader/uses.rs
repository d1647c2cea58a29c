//! Counts the one use of a transfer or of an engine's own hit, on this node and on the holders of the blocks that it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_wire::NodeId;

use super::{Destination, ReadRequest};
use crate::block::message::{BlockAction, NAMES_MAX};
use crate::block::router::{Blocks, Inner};
use crate::block::survey::HOLDER_TIMEOUT;

impl Blocks {
    /// Counts a hit in an engine's own cache as a use of `used`, which are blocks of `chain` and their attachments.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn count_engine_hit(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        used: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let router = &self.inner;
        let cache = &router.parts.cache;
        let is_here = cache.count_engine_hit(domain, used, deadline).await?;
        let mut absent = Vec::new();
        for (address, is_here) in used.iter().zip(is_here) {
            if !is_here {
                absent.push(*address);
            }
        }
        if !absent.is_empty() && !router.is_alone() {
            router.report_use(domain, chain, BlockAction::EngineHit, absent);
        }
        Ok(())
    }
}

impl Inner {
    pub(in crate::block) async fn count_use(
        self: &Arc<Self>,
        request: &ReadRequest<'_>,
        used: &[BlockAddress],
    ) -> Result<(), RequestError> {
        let cache = &self.parts.cache;
        let is_resident = match request.destination {
            // The caller promotes what it has loaded, to its own GPU.
            Destination::Gpu(_) => cache.count_use(used, request.deadline).await?,
            Destination::Memory | Destination::Socket => {
                cache.touch(request.domain, used, request.deadline).await?
            }
        };
        if self.is_alone() {
            return Ok(());
        }
        let mut absent = Vec::new();
        for (address, is_resident) in used.iter().zip(is_resident) {
            if !is_resident && !cache.holds_outside(request.domain, &address.key, false) {
                absent.push(*address);
            }
        }
        if !absent.is_empty() {
            let chain = request.chain_to(request.items);
            self.report_use(request.domain, chain, BlockAction::Use, absent);
        }
        Ok(())
    }

    /// Reports a use to the likely holders of these blocks, in the background. One that is lost only makes eviction less accurate.
    fn report_use(
        self: &Arc<Self>,
        domain: &Domain,
        chain: &[BlockAddress],
        action: BlockAction,
        used: Vec<BlockAddress>,
    ) {
        let Ok(permit) = Arc::clone(&self.use_reports).try_acquire_owned() else {
            return;
        };
        let mut nodes = BTreeSet::from_iter(self.holders_near_end(chain));
        let router = Arc::clone(self);
        let domain = *domain;
        tokio::spawn(async move {
            // One frame at a time, which leaves the peers' permits to the transfer itself.
            for frame in used.chunks(NAMES_MAX) {
                nodes.extend(router.sampled_holders(frame));
                nodes.extend(
                    frame
                        .first()
                        .and_then(|first| router.writer.recent_writes(&first.key)),
                );
                let all = |node: &NodeId| (*node, Vec::from_iter(0..frame.len()));
                let by_node: BTreeMap<_, _> = nodes.iter().map(all).collect();
                let deadline = router.parts.clock.deadline(HOLDER_TIMEOUT);
                let responses = router
                    .request_each(&domain, action, frame, by_node, deadline)
                    .await;
                if !responses.is_empty() && responses.iter().all(|(.., codes)| codes.is_err()) {
                    break;
                }
            }
            drop(permit);
        });
    }
}
