//! The block path for clients that connect directly to the holders: block locations, reads from leased pages and writes into
//! reserved pages.
//!
//! Blocks that are on another node, or that need a codec, take the normal relayed path.

use serde::Serialize;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{
    Admission, BlockLease, BlockPut, Domain, Encoding, PutError, RequestError, Stored,
};
use ultrakv_cache::BlockAddress;
use ultrakv_wire::NodeId;

use super::reader::{CountedBy, Destination, Selection, Window};
use super::router::has_runs;
use crate::handle::ClusterHandle;

/// Where a block is, or where it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// A holder of the block if it is cached, else the node that should store it.
    pub node: NodeId,
    /// Whether the block is cached.
    pub is_cached: bool,
}

/// How clients reach a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Endpoint {
    /// The member's node id.
    pub id: NodeId,
    /// `host:port` of the member's HTTP listener; empty if the member advertises none.
    pub address: String,
}

impl ClusterHandle {
    /// How clients reach a member.
    #[must_use]
    pub fn endpoint(&self, id: NodeId) -> Endpoint {
        let view = self.inner.reconciler.consensus.view();
        let member = view.members().get(id);
        let address = member.map(|member| member.addresses.door.clone());
        Endpoint {
            id,
            address: address.unwrap_or_default(),
        }
    }

    /// This node, then the other members that are alive.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let view = self.inner.reconciler.consensus.view();
        let me = self.node_id();
        let members = view.members().iter();
        let others = members.filter(|(id, member)| *id != me && member.state.is_alive());
        let ids = std::iter::once(me).chain(others.map(|(id, _)| id));
        ids.map(|id| self.endpoint(id)).collect()
    }

    /// Locates each block from this node's cache and directory. It makes no network request and does not count as an access. The
    /// directory lists few blocks of a chain: see [`Self::locate_chain`].
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn locate(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Location>, RequestError> {
        let router = &self.inner.blocks.inner;
        let me = self.node_id();
        let is_here = router.parts.cache.contains(addresses, deadline).await?;
        let is_alone = self.inner.reconciler.transports.is_none();
        let locate = |(address, is_cached): (&BlockAddress, bool)| {
            if is_cached || is_alone {
                return Location {
                    node: me,
                    is_cached,
                };
            }
            let holders = router
                .other_holders(address)
                .into_iter()
                .map(|holder| holder.node());
            let holder = holders
                .filter(|node| router.is_available(*node))
                .min_by_key(|node| router.parts.layout.standing(*node));
            let target = || router.writer.targets(address.slot()).first().copied();
            Location {
                node: holder.or_else(target).unwrap_or(me),
                is_cached: holder.is_some(),
            }
        };
        Ok(addresses.iter().zip(is_here).map(locate).collect())
    }

    /// Returns which of these attachments of a chain's blocks are cached. It does not count as an access.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn find_attachments(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        attachments: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let found = self.locate(attachments, deadline).await?;
        let mut found: Vec<bool> = found.into_iter().map(|it| it.is_cached).collect();
        if found.contains(&false) {
            let router = &self.inner.blocks.inner;
            let survey = router.survey_attachments(domain, chain, attachments, deadline);
            let survey = survey.await;
            for (index, is_cached) in found.iter_mut().enumerate() {
                *is_cached |= survey.holders(index).next().is_some();
            }
        }
        Ok(found)
    }

    /// As [`ClusterHandle::get`], without copying local raw blocks. This node's eviction policy records an access only if `is_use`
    /// is set.
    ///
    /// # Errors
    /// If no response arrived; the caller treats all blocks as missing.
    pub async fn lend(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        self.lend_from_chain(domain, &[], addresses, is_use, deadline)
            .await
    }

    /// As [`Self::lend`], for blocks of a chain or their attachments. `chain` reaches from the root to the last of them, and leads to
    /// their holder.
    ///
    /// # Errors
    /// As [`Self::lend`].
    pub async fn lend_from_chain(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let lent = self.lend_or_fetch(domain, chain, addresses, is_use, deadline);
        Ok(lent.await?.0)
    }

    /// As [`Self::lend_from_chain`], with the indices of the blocks that came from other nodes. Those are verified already.
    ///
    /// # Errors
    /// As [`Self::lend`].
    pub async fn lend_or_fetch(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        addresses: &[BlockAddress],
        is_use: bool,
        deadline: Deadline,
    ) -> Result<(Vec<Option<BlockLease>>, Vec<usize>), RequestError> {
        let window = Window {
            domain,
            addresses,
            selection: match chain {
                [] => Selection::Loose,
                chain => Selection::OfChain(chain),
            },
            counted_by: match is_use {
                true => CountedBy::Window,
                false => CountedBy::Peers,
            },
            deadline,
        };
        let mut leases = Vec::with_capacity(addresses.len());
        let mut fetched = Vec::new();
        for block in self.read_decoded(&window, Destination::Memory).await? {
            if block.as_ref().is_some_and(|block| block.is_fetched) {
                fetched.push(leases.len());
            }
            leases.push(block.map(|block| block.lease));
        }
        Ok((leases, fetched))
    }

    /// Records one access to those of the blocks that are on this node, and returns for each whether it is in memory. For readers
    /// that lease a long chain in parts, which would otherwise count as many requests.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn touch(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<bool>, RequestError> {
        let cache = &self.inner.reconciler.cache;
        cache.touch(domain, addresses, deadline).await
    }

    /// Reserves pages for a block that is stored only on this node and without encoding. Returns `None` for any other block:
    /// collect the payload and call [`ClusterHandle::put`].
    ///
    /// # Errors
    /// As [`ClusterHandle::put`].
    pub async fn reserve(
        &self,
        domain: &Domain,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Option<Admission>, PutError> {
        let router = &self.inner.blocks.inner;
        if !matches!(domain.encoding(), Encoding::Raw | Encoding::Late(_))
            || has_runs(&[put.address]) && !router.is_alone()
            || router.writer.targets(put.address.slot()) != [self.node_id()]
        {
            return Ok(None);
        }
        let admission = router.parts.cache.reserve(domain, put, deadline).await?;
        if !matches!(admission, Admission::Settled(Stored::Known)) {
            self.count_write();
        }
        Ok(Some(admission))
    }

    /// This node's cache, for its limits.
    #[must_use]
    pub fn cache(&self) -> &ultrakv_actors::CacheHandle {
        &self.inner.reconciler.cache
    }
}
