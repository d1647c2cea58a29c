//! Chains of named blocks. Their writers name only each block's parent, so the rest of the chain is asked of the parent's holder.

use std::collections::BTreeSet;

use async_recursion::async_recursion as boxed;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, CacheHandle, Domain, RequestError};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;

use super::branch::{Access, Branch};
use super::chains::ChainWriter;
use super::message::{AncestorsResponse, BlockAction, NAMES_MAX, unpack_addresses};
use super::options::Ack;
use super::router::{Blocks, Inner};
use super::survey::HOLDER_TIMEOUT;

/// The most ancestors that are collected. A branch behind more gets a copy of only these.
const ANCESTORS_MAX: usize = 8 * NAMES_MAX;

/// The writer of a chain of named blocks.
#[derive(Debug)]
pub struct NamedChain {
    writer: ChainWriter,
    /// The depth of the next block.
    depth: usize,
}

impl NamedChain {
    /// Whether the next block may go to this writer's nodes. If not, it needs a new writer.
    #[must_use]
    pub const fn goes_on(&self) -> bool {
        self.depth < self.writer.end()
    }

    /// Returns the writer for the chain's next block, which is acknowledged as `ack` says or later.
    pub fn next_block(&mut self, ack: Ack) -> &mut ChainWriter {
        self.depth += 1;
        self.writer.branch.access = Access::ByName(ack);
        &mut self.writer
    }
}

impl Blocks {
    /// Prepares to store a named block and its successors with the chain of its parent, or where it is already. Returns `None` if the
    /// block belongs on its slot's targets.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    #[boxed]
    pub async fn write_named(
        &self,
        domain: &Domain,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Option<NamedChain>, RequestError> {
        let router = &self.inner;
        if router.is_alone() {
            return Ok(None);
        }
        let mut holders = router.named_holders(&put.address, deadline).await?;
        holders.retain(|node| router.is_writable(*node));
        let targets = router.writer.targets(put.address.slot());
        if put.parent.is_none() && holders.iter().any(|node| targets.contains(node)) {
            return Ok(None);
        }
        holders.truncate(router.parts.options.copies.max(1));
        let (mut branch, depth) = if holders.is_empty() {
            let Some(parent) = put.parent else {
                return Ok(None);
            };
            let mut chain = router.named_chain(domain, parent, deadline).await?;
            let first = chain.len();
            let bytes = put.header.payload_bytes;
            if first == 0 {
                return Ok(None);
            }
            chain.push(put.address);
            let branch = Branch::open(
                router,
                domain,
                &chain,
                first,
                bytes,
                Affinity::None,
                deadline,
            );
            (branch.await?, first)
        } else {
            (Branch::at(router, domain, holders), 0)
        };
        branch.access = Access::ByName(Ack::One);
        let writer = ChainWriter { branch };
        Ok(Some(NamedChain { writer, depth }))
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
        let call = self.writer.act(node, domain.tag, act, &addresses, deadline);
        let response: AncestorsResponse = call.await.ok()?;
        unpack_addresses(&response.addresses).ok()
    }
}

/// A named block of a domain and its nearest ancestors on this node, the block first, and no more than fit in a frame.
pub(super) async fn ancestors_here(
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
