//! `LOCATE`: where the blocks of a chain are, and where the missing ones belong.

use std::collections::BTreeMap;

use bytes::BufMut as _;
use ultrakv_cache::BlockAddress;
use ultrakv_cache::placement::Affinity;
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::block::Location;
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{CACHED, KEYS_MAX};

use super::namespace::Request;
use super::session::{Session, to_json};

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
        let affinity = match self.socket.is_local() {
            true => Affinity::Machine,
            false => Affinity::None,
        };
        let found = loop {
            let chain = (request.addresses(), request.start);
            let found = cluster
                .locate_chain(&request.domain, chain, affinity, request.deadline)
                .await?;
            if found.target.is_some() || unresolved.is_empty() {
                break found;
            }
            let more = unresolved.len().min(8 * request.addresses().len());
            request.extend(unresolved.split_off(..more).unwrap_or_default());
        };
        if request.prefetch {
            let chain = request.addresses().to_vec();
            // With no tokens the fetch is not weighed against the embedded model's prefill: an engine loads its hit in any case.
            // A busy prefetcher only costs time.
            let _busy = cluster.prefetch().arrived(&request.domain, chain, 0, None);
        }
        let (attached, usable) = self.describe_hit(&request, found.holders.len()).await?;
        request.count_lookup(cluster, unresolved, &found, usable);
        if let Some(span) = span {
            span.set("ultrakv.hit_blocks", usable);
        }
        let located = |is_cached| move |node| Location { node, is_cached };
        let mut locations: Vec<Location> = found.holders.into_iter().map(located(true)).collect();
        let mut body = Vec::new();
        if self.version > 1 {
            locations.extend(found.target.map(located(false)));
            let chain = request.keep.then(|| request.resolved());
            body.put_u64_le(
                chain.map_or(0, |chain| self.handles.create(chain, &self.shared.entropy)),
            );
        } else if let Some(target) = found.target {
            // Version 1 also describes the blocks behind the first miss.
            let rest = request
                .addresses()
                .get(locations.len() + 1..)
                .unwrap_or_default();
            let rest = cluster.locate(rest, request.deadline).await?.into_iter();
            let missing = located(false)(target);
            locations.push(missing);
            locations.extend(rest.map(|it| if it.is_cached { it } else { missing }));
        }
        body.put_u32_le(u32::try_from(locations.len()).unwrap_or(u32::MAX));
        let (mut numbers, mut nodes) = (BTreeMap::new(), Vec::new());
        for location in locations {
            let number = *numbers.entry(location.node).or_insert_with(|| {
                nodes.push(cluster.endpoint(location.node));
                // A cluster has at most 1 024 members.
                u16::try_from(nodes.len() - 1).unwrap_or(0)
            });
            body.put_u16_le(if location.is_cached {
                number | CACHED
            } else {
                number
            });
        }
        body.extend(attached);
        body.extend(to_json(&nodes));
        Ok(body)
    }

    /// Returns one flag byte per attachment and cached block: 1 if that attachment of the block is cached too; and the blocks up to the
    /// last that has them all. If requested, it also prefetches the hit from disk.
    async fn describe_hit(
        &self,
        request: &Request,
        cached: usize,
    ) -> Result<(Vec<u8>, usize), Problem> {
        let (cluster, start) = (&self.shared.state.cluster, request.start);
        let (chain, _) = request.addresses().split_at(start + cached);
        let mut wanted = request.prefetch.then(|| chain.split_at(start).1.to_vec());
        let (mut flags, mut usable) = (Vec::new(), cached);
        for name in &request.attachments {
            let (addresses, found) = request.find_attachments(cluster, chain, name).await?;
            let end = found
                .iter()
                .rposition(|is_cached| *is_cached)
                .map_or(0, |last| last + 1);
            usable = usable.min(end);
            if let Some(wanted) = &mut wanted {
                wanted.extend(last_attachments(&addresses, &found));
                wanted.truncate(KEYS_MAX);
            }
            flags.extend(found.iter().map(|is_cached| u8::from(*is_cached)));
            tokio::task::yield_now().await;
        }
        if let Some(wanted) = wanted {
            cluster.cache().prefetch_from_disk(request.domain, wanted);
        }
        Ok((flags, usable))
    }
}

impl Request {
    /// The addresses of an attachment of the blocks from `start` on, and whether each is cached.
    pub(super) async fn find_attachments(
        &self,
        cluster: &ClusterHandle,
        chain: &[BlockAddress],
        name: &str,
    ) -> Result<(Vec<BlockAddress>, Vec<bool>), Problem> {
        let addresses =
            (self.start..chain.len()).filter_map(|last| self.attached(chain.get(..=last)?, name));
        let addresses = Vec::from_iter(addresses);
        let found = cluster
            .find_attachments(&self.domain, chain, &addresses, self.deadline)
            .await?;
        Ok((addresses, found))
    }
}

/// The last consecutive attachments that are cached, backwards. A load needs only that window or state.
pub(super) fn last_attachments(
    addresses: &[BlockAddress],
    found: &[bool],
) -> impl Iterator<Item = BlockAddress> {
    let backwards = addresses.iter().zip(found).rev();
    let backwards = backwards.skip_while(|(_, is_cached)| !**is_cached);
    backwards.map_while(|(address, is_cached)| is_cached.then_some(*address))
}
