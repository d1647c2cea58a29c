//! Connects the prefetch actor to other nodes: looks blocks up in the directory, and fetches them into this node as evictable
//! copies.

use std::fmt;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, PrefetchSink, Stored, Whereabouts};
use ultrakv_cache::prefetch::{Held, Landing, LinkId, Wanted};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_cluster_protocol::directory::Place;
use ultrakv_wire::NodeId;

use super::environment::Standing;
use super::fetch::{CODECS, WantedBlock};
use super::router::{Inner, Order};

/// A router's prefetch sink. The reference is weak to avoid a cycle: the cache holds the sink, and the router holds the cache.
pub(super) struct RouterSink(pub(super) Weak<Inner>);

impl fmt::Debug for RouterSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RouterSink")
    }
}

impl PrefetchSink for RouterSink {
    fn locate(&self, blocks: &[BlockAddress]) -> Vec<Whereabouts> {
        let inner = self.0.upgrade();
        inner.map_or_else(Vec::new, |inner| {
            blocks
                .iter()
                .map(|block| inner.whereabouts(block))
                .collect()
        })
    }

    fn fetch(
        &self,
        domain: Domain,
        blocks: Vec<Wanted>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Vec<Landing>> {
        let inner = self.0.upgrade();
        async move {
            match inner {
                Some(inner) => inner.bring(domain, &blocks, deadline).await,
                None => Vec::new(),
            }
        }
        .boxed()
    }
}

/// The link that leads to a node. Two nodes whose ids end alike share what is measured, and nothing else.
fn link(node: NodeId) -> LinkId {
    LinkId(u64::try_from(node.to_u128() & u128::from(u64::MAX)).unwrap_or(0))
}

impl Inner {
    fn whereabouts(&self, address: &BlockAddress) -> Whereabouts {
        let me = self.parts.me;
        let directory = (self.parts.directory)();
        let holders = directory.holders(Place::of(address));
        if holders.iter().any(|holder| holder.life.node == me) {
            return Whereabouts::Here;
        }
        let readable = holders
            .iter()
            .filter(|holder| CODECS.contains(&holder.form.codec()));
        let rank = |node| (self.parts.layout.standing(node), node);
        let best = readable.map(|holder| rank(holder.life.node)).min();
        let brought = self.writer.brought(&address.key).map(rank);
        let best = best.or(brought);
        match best.filter(|(standing, _)| *standing != Standing::Down) {
            Some((_, node)) => Whereabouts::There(link(node)),
            None => Whereabouts::Nowhere,
        }
    }

    /// Fetches blocks and stores them here, in order, so that each finds its parent.
    async fn bring(
        self: &Arc<Self>,
        domain: Domain,
        blocks: &[Wanted],
        deadline: Deadline,
    ) -> Vec<Landing> {
        let wants = blocks.iter().map(|wanted| WantedBlock {
            address: wanted.address,
            holders: self.others(&wanted.address),
            brought: self.writer.brought(&wanted.address.key),
        });
        let wants: Vec<WantedBlock> = wants.collect();
        let fetched = self.fetcher.fetch(&domain, &wants, deadline).await;
        // The domain is that of the arena's last caller, who may accept a greater loss than these blocks' keys stand for.
        let domain = domain.for_bytes(domain.encoding());
        let mut landings = Vec::with_capacity(blocks.len());
        for (wanted, block) in blocks.iter().zip(fetched) {
            let Some(block) = block else {
                landings.push(Landing::Failed);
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
            let stored = self.parts.cache.put(&domain, put, deadline).await;
            landings.push(match stored {
                Ok(Stored::Copies(_)) => Landing::Stored { bytes },
                Ok(Stored::Known) => Landing::Known,
                Ok(Stored::NotAdmitted) | Err(_) => Landing::Failed,
            });
        }
        landings
    }

    /// Tells the prefetch actor what a request asks for, what of it is here, and what is wanted of others.
    pub(super) fn tell_demand<B>(
        &self,
        domain: &Domain,
        asked: &[BlockAddress],
        (here, wants): (&[Option<B>], &[(usize, WantedBlock)]),
        order: Order,
    ) {
        let prefetch = self.parts.cache.prefetch();
        if !prefetch.wants_demand(asked.len()) {
            return;
        }
        let is_there = |place: usize| wants.binary_search_by_key(&place, |(at, _)| *at).is_ok();
        let found = here.iter().enumerate().map(|(place, block)| match block {
            Some(_) => Held::Here,
            None if is_there(place) => ELSEWHERE,
            None => Held::Nowhere,
        });
        // What is not heard is not counted, and nothing else.
        let _ = prefetch.demanded(
            domain,
            asked.to_vec(),
            found.collect(),
            order == Order::Chain,
        );
    }
}

/// Somewhere else: who asks for a block now does not say how it comes.
const ELSEWHERE: Held = Held::There {
    link: LinkId(0),
    bytes: 0,
};
