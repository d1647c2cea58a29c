//! Connects the prefetch actor to other nodes: looks blocks up in the directory, and fetches them into this node as evictable
//! copies.

use std::fmt;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, PrefetchLocation, PrefetchSink};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::prefetch::{BlockLocation, FetchOutcome, LinkId, Wanted};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_cluster_protocol::directory::RecordLocation;
use ultrakv_wire::NodeId;

use super::environment::NodeAvailability;
use super::fetch::{CODECS, WantedBlock};
use super::local::WriteTerms;
use super::message::Code;
use super::router::{Inner, Order};

/// A router's prefetch sink. The reference is weak to avoid a cycle: the cache holds the sink, and the router holds the cache.
pub(super) struct RouterSink(pub(super) Weak<Inner>);

impl fmt::Debug for RouterSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RouterSink")
    }
}

impl PrefetchSink for RouterSink {
    fn locate(&self, blocks: &[BlockAddress]) -> Vec<PrefetchLocation> {
        let inner = self.0.upgrade();
        inner.map_or_else(Vec::new, |inner| {
            let mut is_here = false;
            let locate = |block| {
                // A lookup precedes a prefetch, and notes the unlisted blocks that other nodes hold. The rest continue a local chain.
                let location = match inner.locate_block(block) {
                    PrefetchLocation::Nowhere if is_here => PrefetchLocation::Here,
                    location => location,
                };
                is_here = location == PrefetchLocation::Here;
                location
            };
            blocks.iter().map(locate).collect()
        })
    }

    fn fetch(
        &self,
        domain: Domain,
        blocks: Vec<Wanted>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Vec<FetchOutcome>> {
        let inner = self.0.upgrade();
        async move {
            match inner {
                Some(inner) => inner.fetch_and_store(domain, &blocks, deadline).await,
                None => Vec::new(),
            }
        }
        .boxed()
    }
}

/// Returns the id of the link to a node. Nodes whose ids have the same low 64 bits only share their measurements.
fn link(node: NodeId) -> LinkId {
    LinkId(u64::try_from(node.to_u128() & u128::from(u64::MAX)).debug_unwrap_or(0))
}

impl Inner {
    fn locate_block(&self, address: &BlockAddress) -> PrefetchLocation {
        let me = self.parts.me;
        let directory = (self.parts.directory)();
        let holders = directory.holders(RecordLocation::of(address));
        if holders.iter().any(|holder| holder.node() == me) {
            return PrefetchLocation::Here;
        }
        let readable = holders
            .iter()
            .filter(|holder| CODECS.contains(&holder.form.codec()));
        let rank = |node| (self.parts.layout.standing(node), node);
        let best = readable.map(|holder| rank(holder.node())).min();
        let written_to = self.sender.recent_writes(&address.key).map(rank);
        let best = best.or(written_to);
        match best.filter(|(availability, _)| *availability < NodeAvailability::Doubted) {
            Some((_, node)) => PrefetchLocation::There(link(node)),
            None => PrefetchLocation::Nowhere,
        }
    }

    /// Fetches blocks and stores them here, in order, so that each finds its parent.
    async fn fetch_and_store(
        self: &Arc<Self>,
        domain: Domain,
        blocks: &[Wanted],
        deadline: Deadline,
    ) -> Vec<FetchOutcome> {
        let addresses: Vec<BlockAddress> = blocks.iter().map(|wanted| wanted.address).collect();
        let is_here = self.parts.cache.contains(&addresses, deadline).await;
        let is_here = is_here.unwrap_or_else(|_| vec![false; addresses.len()]);
        let missing = addresses.iter().zip(&is_here).filter(|(_, is)| !**is);
        let wants: Vec<WantedBlock> = missing.map(|(address, _)| self.want(address, [])).collect();
        let terms = WriteTerms::for_copy(self.local.begin_copy(), deadline);
        let mut fetched = self
            .fetcher
            .fetch(&domain, &wants, deadline)
            .await
            .into_iter();
        // The domain is that of the arena's last caller, who may accept a greater loss than these blocks' keys stand for.
        let domain = domain.for_bytes(domain.encoding());
        let mut outcomes = Vec::with_capacity(blocks.len());
        for (wanted, is_here) in blocks.iter().zip(is_here) {
            if is_here {
                outcomes.push(FetchOutcome::Known);
                continue;
            }
            let Some(block) = fetched.next().flatten() else {
                outcomes.push(FetchOutcome::Failed);
                continue;
            };
            let bytes = block.header.payload_bytes;
            let put = BlockPut {
                address: wanted.address,
                parent: wanted.parent,
                depth: wanted.depth,
                header: block.header,
                payload: block.payload,
                pin: Pin::None,
                ttl_ms: block.ttl_ms,
            };
            outcomes.push(match self.local.put(&domain, put, terms).await {
                Ok(Code::Done) => FetchOutcome::Stored { bytes },
                Ok(Code::Known) => FetchOutcome::Known,
                _ => FetchOutcome::Failed,
            });
        }
        outcomes
    }

    /// Reports to the prefetch actor which blocks a request needs, which of them are local, and which will be fetched from other nodes.
    pub(super) fn report_demand<B>(
        &self,
        domain: &Domain,
        requested: &[BlockAddress],
        here: &[Option<B>],
        wants: &[(usize, WantedBlock)],
        order: Order,
    ) {
        let prefetch = self.parts.cache.prefetch();
        if !prefetch.wants_demand(requested.len()) {
            return;
        }
        let is_there = |index: usize| wants.binary_search_by_key(&index, |(at, _)| *at).is_ok();
        let found = here.iter().enumerate().map(|(index, block)| match block {
            Some(_) => BlockLocation::Here,
            None if is_there(index) => ELSEWHERE,
            None => BlockLocation::Nowhere,
        });
        // If the prefetcher is busy, the only effect is that this demand is not counted.
        let _ = prefetch.demanded(
            domain,
            requested.to_vec(),
            found.collect(),
            // Only loose blocks teach the prefetcher which block follows which.
            order != Order::Loose,
        );
    }
}

/// A block on another node. A demand read does not report the link or the size.
const ELSEWHERE: BlockLocation = BlockLocation::There {
    link: LinkId(0),
    bytes: 0,
};
