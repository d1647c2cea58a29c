//! `LOCATE`: where the blocks of a chain are, and where the missing ones belong.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BufMut as _;
use parking_lot::Mutex;
use ultrakv_actors::RequestError;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::placement::Affinity;
use ultrakv_cluster::block::{Intent, Lookup};
use ultrakv_cluster::{ClusterHandle, NodeId};
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{CACHED, KEYS_MAX};

use super::namespace::Request;
use super::session::{Session, to_json};

/// An engine's own hit may end with windows and states of this many blocks before a lookup's `start`.
const ATTACHED_BLOCKS_MAX: usize = 1_024;

/// Where a block is, or where it belongs.
#[derive(Clone, Copy)]
struct Location {
    node: NodeId,
    is_cached: bool,
}

/// Where the whole blocks of a chain are, from a request's `start` on.
#[derive(Clone)]
pub(super) struct Placement {
    /// Each node with the number of consecutive blocks that it holds.
    pub(super) holders: Vec<(NodeId, usize)>,
    /// The node that should store the missing blocks, if any are missing.
    target: Option<NodeId>,
    /// The nodes that may hold blocks, and did not respond.
    pub(super) silent: Vec<NodeId>,
    /// The writers of a join also share one handle, for as long as it lasts.
    handle: Arc<Mutex<u64>>,
}

impl Placement {
    async fn find(
        cluster: &ClusterHandle,
        request: &Request,
        affinity: Affinity,
    ) -> Result<Self, Problem> {
        let lookup = Lookup::Prefix {
            chain: request.addresses(),
            start: request.start * request.parts,
            place_for: Some(affinity),
        };
        let found = cluster
            .blocks()
            .locate(&request.domain, lookup, request.deadline);
        let found = found.await?;
        let mut holders: Vec<(NodeId, usize)> = Vec::new();
        for node in found
            .holders
            .chunks_exact(request.parts)
            .filter_map(|parts| parts.last()?.as_ref())
        {
            match holders.last_mut() {
                Some((last, blocks)) if last == node => *blocks += 1,
                _ => holders.push((*node, 1)),
            }
        }
        Ok(Self {
            holders,
            target: found.target,
            silent: found.silent,
            handle: Arc::default(),
        })
    }

    /// The number of cached blocks.
    pub(super) fn cached(&self) -> usize {
        self.holders.iter().map(|(_, blocks)| blocks).sum()
    }

    pub(super) fn holder_of_each(&self) -> impl Iterator<Item = NodeId> {
        let holders = self.holders.iter();
        holders.flat_map(|(node, blocks)| std::iter::repeat_n(*node, *blocks))
    }
}

impl Session {
    /// Serves a `LOCATE`: finds a chain's cached prefix and the nodes that hold it. `unresolved` are the chain's remaining keys, which are
    /// hashed only as far as the chain is cached.
    pub(super) async fn locate(
        &mut self,
        mut request: Request,
        mut unresolved: &[&[u8]],
        span: Option<&mut Span>,
    ) -> Result<Vec<u8>, Problem> {
        let cluster = &self.shared.state.cluster;
        let found = self.place(&mut request, &mut unresolved).await?;
        if request.prefetch {
            let chain = request.addresses().to_vec();
            // With no tokens the fetch is not weighed against the embedded model's prefill: an engine loads its hit in any case.
            // A busy prefetcher only costs time.
            let _busy = cluster
                .cache()
                .prefetch()
                .arrived(&request.domain, chain, 0, None);
        }
        let (description, usable) = request.use_hit(cluster, &found).await?;
        request.count_lookup(cluster, unresolved, &found, usable);
        if let Some(span) = span {
            span.set("ultrakv.hit_blocks", usable);
        }
        let cached_at = |node| Location {
            node,
            is_cached: true,
        };
        let missing_at = |node| Location {
            node,
            is_cached: false,
        };
        let mut locations: Vec<Location> = found.holder_of_each().map(cached_at).collect();
        let mut body = Vec::new();
        if self.version > 1 {
            locations.extend(found.target.map(missing_at));
            let mut handle = found.handle.lock();
            if request.keep && !self.shared.handles.contains(*handle) {
                *handle = self
                    .handles
                    .create(request.resolved(), &self.shared.entropy);
            }
            body.put_u64_le(if request.keep { *handle } else { 0 });
        } else if let Some(target) = found.target {
            // Version 1 also describes the blocks behind the first miss.
            let rest = request
                .addresses()
                .get(locations.len() + 1..)
                .unwrap_or_default();
            let lookup = Lookup::named(rest, Intent::Look);
            let rest = cluster
                .blocks()
                .locate(&request.domain, lookup, request.deadline);
            let rest = rest.await?.holders.into_iter();
            let missing = missing_at(target);
            locations.push(missing);
            locations.extend(rest.map(|holder| holder.map_or(missing, cached_at)));
        }
        body.put_u32_le(u32::try_from(locations.len()).unwrap_or(u32::MAX));
        let mut numbers = BTreeMap::new();
        let mut nodes = Vec::new();
        for location in locations {
            let number = *numbers.entry(location.node).or_insert_with(|| {
                nodes.push(cluster.peers().endpoint(location.node));
                // A cluster has at most 1 024 members.
                u16::try_from(nodes.len() - 1).debug_unwrap_or(0)
            });
            body.put_u16_le(if location.is_cached {
                number | CACHED
            } else {
                number
            });
        }
        body.extend(description);
        body.extend(to_json(&nodes));
        Ok(body)
    }

    /// Where this client's new chains belong.
    pub(super) fn affinity(&self) -> Affinity {
        if self.socket.is_local() {
            Affinity::Machine
        } else {
            Affinity::None
        }
    }

    /// Finds the chain's placement, and moves keys from `unresolved` to the request until one is missing.
    async fn place(
        &self,
        request: &mut Request,
        unresolved: &mut &[&[u8]],
    ) -> Result<Placement, Problem> {
        let cluster = &self.shared.state.cluster;
        let affinity = self.affinity();
        if let Some(key) = request.join_key(request.blocks() - 1) {
            let agreed = self.shared.joins.placement(key);
            let find = || Placement::find(cluster, request, affinity);
            return agreed.get_or_try_init(find).await.cloned();
        }
        loop {
            let found = Placement::find(cluster, request, affinity).await?;
            if found.target.is_some() || unresolved.is_empty() {
                return Ok(found);
            }
            let more = unresolved.len().min(8 * request.blocks());
            request.extend(unresolved.split_off(..more).unwrap_or_default());
        }
    }
}

impl Request {
    /// Returns the flags of the cached blocks' attachments with any disk part, and how many of those blocks a turn can use. It counts the
    /// turn's use, and prefetches the hit from disk if that is requested.
    async fn use_hit(
        &self,
        cluster: &ClusterHandle,
        found: &Placement,
    ) -> Result<(Vec<u8>, usize), RequestError> {
        let end = self.start + found.cached();
        let first = if self.is_turn() {
            self.start.saturating_sub(ATTACHED_BLOCKS_MAX)
        } else {
            self.start
        };
        let attached = self.find_attached(cluster, first..end).await?;
        let mut description = attached.encode(self.start);
        if self.prompt.disk {
            description.extend(self.disk_part(cluster, found, &attached).await?);
        }
        let checkpoint = attached.checkpoint();
        let resumed = checkpoint.as_ref().map_or(0, |it| it.blocks);
        if self.prefetch {
            let mut wanted = self.addresses()[self.start * self.parts..end * self.parts].to_vec();
            wanted.extend(checkpoint.iter().flat_map(|it| &it.attachments));
            wanted.truncate(KEYS_MAX * self.parts);
            cluster.cache().prefetch_from_disk(self.domain, wanted);
        }
        if self.is_turn() && !self.will_load(resumed) {
            // A use that is lost only makes eviction less accurate.
            let _busy = self.count_turn(cluster, end, checkpoint).await;
        }
        let usable = resumed.saturating_sub(self.start);
        Ok((description, usable))
    }
}
