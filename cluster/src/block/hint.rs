//! Tells the holders of blocks how they are used, which guides eviction and placement. Nothing depends on a hint for safety.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ultrakv_actors::{Deadline, Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_wire::NodeId;

use super::act::Also;
use super::message::{BlockAction, NAMES_MAX};
use super::reader::{Destination, ReadRequest};
use super::router::{Blocks, Inner};
use super::survey::HOLDER_TIMEOUT;
use super::writer::ChainWriter;

/// What a client tells the cache about blocks.
#[derive(Clone, Copy, Debug)]
pub enum Hint<'a> {
    /// An engine found them in its own cache, which counts as a use. They are blocks of this chain, or their attachments.
    EngineHit(&'a [BlockAddress]),
    /// They are a chain that will be used in about this many milliseconds.
    NextUse(u64),
    /// They are the missing blocks of a chain, and placement should prefer this node for them.
    ComingHere,
}

impl Blocks {
    /// Passes a hint on to the nodes that it concerns.
    ///
    /// # Errors
    /// If a node did not respond; others may have received the hint.
    pub async fn hint(
        &self,
        domain: &Domain,
        blocks: &[BlockAddress],
        hint: Hint<'_>,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let router = &self.inner;
        match hint {
            Hint::EngineHit(chain) => {
                let is_here = router
                    .parts
                    .cache
                    .count_engine_hit(domain, blocks, deadline);
                let mut absent = Vec::new();
                for (address, is_here) in blocks.iter().zip(is_here.await?) {
                    if !is_here {
                        absent.push(*address);
                    }
                }
                if !absent.is_empty() && !router.is_alone() {
                    router.report_use(domain, chain, BlockAction::EngineHit, absent);
                }
            }
            Hint::NextUse(ms) => {
                let action = BlockAction::Expect(ms);
                Box::pin(router.act(domain, action, blocks, Also::NONE, deadline)).await?;
            }
            Hint::ComingHere => {
                if let Some(first) = blocks.first()
                    && !router.is_alone()
                {
                    ChainWriter::announce_here(router, domain, *first).await;
                }
            }
        }
        Ok(())
    }
}

impl Inner {
    /// Counts the one use of a transfer, on this node and on the holders of the blocks that it lacks.
    pub(super) async fn count_use(
        self: &Arc<Self>,
        request: &ReadRequest<'_>,
        used: &[BlockAddress],
    ) -> Result<(), RequestError> {
        let cache = &self.parts.cache;
        let is_resident = match request.destination {
            // The caller promotes what it has loaded, to its own GPU.
            Destination::Gpu(_) => cache.count_use(used, request.deadline).await?,
            Destination::Memory | Destination::Socket | Destination::Cluster => {
                cache.touch(request.domain, used, request.deadline).await?
            }
        };
        cache.expect_reads(request.domain, used, &is_resident);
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
            let chain = request.chain_to(&request.items);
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
                        .and_then(|first| router.sender.recent_writes(&first.key)),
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
