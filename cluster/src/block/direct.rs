//! The block path for clients that connect directly to the holders: block locations, and writes into reserved pages.
//!
//! Blocks that are on another node, or that need a codec, take the normal relayed path.

use serde::Serialize;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Admission, BlockPut, Domain, Encoding, PutError, RequestError, Stored};
use ultrakv_cache::BlockAddress;
use ultrakv_wire::NodeId;

use super::router::{Blocks, has_runs};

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

impl Blocks {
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
        let router = &self.inner;
        let me = router.parts.me;
        let is_here = router.parts.cache.contains(addresses, deadline).await?;
        let is_alone = router.is_alone();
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
            let router = &self.inner;
            let survey = router.survey_attachments(domain, chain, attachments, deadline);
            let survey = survey.await;
            for (index, is_cached) in found.iter_mut().enumerate() {
                *is_cached |= survey.holders(index).next().is_some();
            }
        }
        Ok(found)
    }

    /// Reserves pages for a block that is stored only on this node and without encoding. Returns `None` for any other block:
    /// collect the payload and call [`Self::store`].
    ///
    /// # Errors
    /// As [`Self::store`].
    pub async fn reserve(
        &self,
        domain: &Domain,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Option<Admission>, PutError> {
        let router = &self.inner;
        if !matches!(domain.encoding(), Encoding::Raw | Encoding::Late(_))
            || has_runs(&[put.address]) && !router.is_alone()
            || router.writer.targets(put.address.slot()) != [router.parts.me]
        {
            return Ok(None);
        }
        let admission = router.parts.cache.reserve(domain, put, deadline).await?;
        if !matches!(admission, Admission::Settled(Stored::Known)) {
            router.traffic.count_write();
        }
        Ok(Some(admission))
    }
}
