//! Chooses the nodes for a named block. Its writer names only its parent, so the rest of the chain is asked of the parent's holder.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, CacheHandle, Domain, RequestError};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Limits;

use super::{Branch, ChainWriter};
use crate::block::message::{AncestorsResponse, BlockAction, NAMES_MAX, unpack_addresses};
use crate::block::options::Ack;
use crate::block::router::Inner;
use crate::block::survey::HOLDER_TIMEOUT;

/// The most ancestors that are collected. A branch behind more gets a copy of only these.
const ANCESTORS_MAX: usize = 8 * NAMES_MAX;

impl ChainWriter {
    /// A writer of one block on its slot's targets.
    pub(super) fn for_slot(router: &Arc<Inner>, domain: &Domain, put: &BlockPut, ack: Ack) -> Self {
        let fits_a_frame = put.header.payload_bytes <= u64::from(Limits::BULK.payload_bytes_max);
        let nodes = if fits_a_frame && !router.is_alone() {
            router.targets(put.address.slot())
        } else {
            vec![router.parts.me]
        };
        let mut writer = Self::at(router, domain, nodes);
        writer.acknowledge(ack);
        writer
    }

    /// See [`super::Placement::Named`].
    pub(super) async fn for_name(
        router: &Arc<Inner>,
        domain: &Domain,
        put: &BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Self, RequestError> {
        let for_slot = || Ok(Self::for_slot(router, domain, put, ack));
        let mut holders = router.named_holders(&put.address, deadline).await?;
        holders.retain(|node| router.is_writable(*node));
        let targets = router.targets(put.address.slot());
        if put.parent.is_none() && holders.iter().any(|node| targets.contains(node)) {
            return for_slot();
        }
        holders.truncate(router.parts.options.copies.max(1));
        let mut writer = if holders.is_empty() {
            let Some(parent) = put.parent else {
                return for_slot();
            };
            let mut chain = router.named_chain(domain, parent, deadline).await?;
            if chain.is_empty() {
                return for_slot();
            }
            chain.push(put.address);
            let branch = Branch {
                chain: &chain,
                first: chain.len() - 1,
                block_bytes: put.header.payload_bytes,
                affinity: Affinity::None,
                is_attachment: false,
            };
            Self::for_branch(router, domain, branch, deadline).await?
        } else {
            Self::at(router, domain, holders)
        };
        writer.acknowledge(ack);
        Ok(writer)
    }
}

impl Inner {
    /// The available holders of a named block, this node first.
    async fn named_holders(
        &self,
        address: &BlockAddress,
        deadline: Deadline,
    ) -> Result<Vec<NodeId>, RequestError> {
        let is_here = self.parts.cache.contains(&[*address], deadline).await? == [true];
        let want = self.want(address, []);
        let listed = want.holders.iter().map(|holder| holder.node());
        let here = is_here.then_some(self.parts.me).into_iter();
        let mut seen = BTreeSet::new();
        let nodes = here.chain(listed).chain(want.likely.iter().copied());
        Ok(nodes
            .filter(|node| self.is_available(*node) && seen.insert(*node))
            .collect())
    }

    /// The chain that ends with a named block, as far as the block's holder has it.
    async fn named_chain(
        &self,
        domain: &Domain,
        last: BlockKey,
        deadline: Deadline,
    ) -> Result<Vec<BlockAddress>, RequestError> {
        let last = BlockAddress::after(&[], last);
        let mut holders = self.named_holders(&last, deadline).await?;
        if holders.is_empty() {
            // The directory may not list it yet.
            let survey = self.survey(domain, &[last], 0, deadline).await?;
            holders.extend(survey.holders(0));
        }
        let Some(node) = holders.into_iter().min_by_key(|node| self.is_slow(*node)) else {
            return Ok(Vec::new());
        };
        let mut chain = vec![last];
        let mut seen = BTreeSet::from([last.key]);
        while chain.len() < ANCESTORS_MAX
            && let Some(&first) = chain.last()
        {
            let found = self.ancestors(node, domain, first, deadline).await;
            let found = found.unwrap_or_default();
            let is_complete = found.len() < NAMES_MAX;
            // Clients can give parents that form a cycle.
            let length = chain.len();
            let earlier = found.into_iter().skip(1);
            chain.extend(earlier.take_while(|address| seen.insert(address.key)));
            if is_complete || chain.len() == length {
                break;
            }
        }
        chain.reverse();
        Ok(chain)
    }

    /// As [`ancestors_here`], on any node.
    async fn ancestors(
        &self,
        node: NodeId,
        domain: &Domain,
        address: BlockAddress,
        deadline: Deadline,
    ) -> Option<Vec<BlockAddress>> {
        let cache = &self.parts.cache;
        let clock = &self.parts.clock;
        let deadline = deadline.min(clock.deadline(HOLDER_TIMEOUT));
        if node == self.parts.me {
            return ancestors_here(cache, domain, address.key, deadline)
                .await
                .ok();
        }
        let act = BlockAction::Ancestors;
        let addresses = [address];
        let call = self.sender.act(node, domain.tag, act, &addresses, deadline);
        let response: AncestorsResponse = call.await.ok()?;
        unpack_addresses(&response.addresses).ok()
    }
}

/// A named block of a domain and its nearest ancestors on this node, the block first, and no more than fit in a frame.
pub(in crate::block) async fn ancestors_here(
    cache: &CacheHandle,
    domain: &Domain,
    key: BlockKey,
    deadline: Deadline,
) -> Result<Vec<BlockAddress>, RequestError> {
    let mut found = Vec::new();
    let mut next = Some(key);
    while found.len() < NAMES_MAX
        && let Some(key) = next
        && let Some((block, _)) = cache.describe(key, deadline).await?
        && block.arena == domain.arena
    {
        found.push(BlockAddress::after(&[], key));
        next = block.parent;
    }
    Ok(found)
}
