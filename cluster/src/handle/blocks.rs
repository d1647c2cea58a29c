//! The cluster handle's methods for blocks. They add the codecs and the members' names to what [`crate::block::BlockRouter`] does.

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{
    Admission, BlockLease, BlockPut, Domain, LeasedBlock, PutError, RequestError, Stored,
};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;

use super::ClusterHandle;
use crate::block::traffic::BlockTraffic;
use crate::block::{
    Ack, BlockReader, ChainLocation, ChainPart, ChainWriter, Endpoint, Exists, Location,
    NamedChain, ReadRequest,
};

impl ClusterHandle {
    /// Returns how many leading blocks of a chain are cached on any node.
    ///
    /// # Errors
    /// If no response arrived; the caller proceeds as if none were cached.
    pub async fn match_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.inner
            .blocks
            .match_prefix(domain, chain, deadline)
            .await
    }

    /// Reads each of these blocks from any node that has it.
    ///
    /// # Errors
    /// If no response arrived; the caller treats all blocks as missing.
    pub async fn get(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let blocks = self.inner.blocks.get(domain, addresses, deadline).await?;
        self.count_reads(addresses.len(), blocks.iter().flatten().count());
        let coder = self.cache().coder();
        Ok(coder.decode(domain, addresses, blocks, deadline).await)
    }

    /// Reads the leading blocks of a chain that are cached.
    ///
    /// # Errors
    /// If no response arrived; the caller proceeds as if none were cached.
    pub async fn get_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<LeasedBlock>, RequestError> {
        let blocks = self
            .inner
            .blocks
            .get_prefix(domain, chain, deadline)
            .await?;
        self.count_reads(chain.len(), blocks.len());
        let blocks = blocks.into_iter().map(Some).collect();
        let blocks = self.cache().coder().decode(domain, chain, blocks, deadline);
        Ok(blocks.await.into_iter().map_while(|block| block).collect())
    }

    /// Returns which of these blocks are cached, without transferring any. With a lease, they are kept for that long.
    ///
    /// # Errors
    /// If no response arrived; the caller treats all blocks as missing.
    pub async fn exists(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        lease_ms: Option<u32>,
        deadline: Deadline,
    ) -> Result<Exists, RequestError> {
        let blocks = &self.inner.blocks;
        blocks.exists(domain, addresses, lease_ms, deadline).await
    }

    /// Stores a block on its slot's target nodes. When this returns, it can be read at least through this node.
    ///
    /// # Errors
    /// If the block cannot fit, all capacity is in use, or no response arrived.
    pub async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        self.put_with(domain, put, Ack::default(), deadline).await
    }

    /// As [`ClusterHandle::put`], but returns when `ack` is satisfied.
    ///
    /// # Errors
    /// As [`ClusterHandle::put`].
    pub async fn put_with(
        &self,
        domain: &Domain,
        put: BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        // A standalone node has no peers to inform, so every client finds the block as soon as it is stored.
        let is_alone = self.inner.local.transports.is_none();
        let ack = match ack {
            Ack::Committed if is_alone => Ack::One,
            ack => ack,
        };
        let put = self.cache().coder().encode(domain, put, deadline).await;
        let stored = self
            .inner
            .blocks
            .put_with(domain, put, ack, deadline)
            .await?;
        if !matches!(stored, Stored::Known) {
            self.inner.blocks.traffic().count_write();
        }
        Ok(stored)
    }

    /// Hints to a chain's holders that it will be used in about `ms` milliseconds. Look-ahead policies prefer it to blocks without
    /// a hint.
    ///
    /// # Errors
    /// If no response arrived, which can be ignored.
    pub async fn expect(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        ms: u64,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        self.inner
            .blocks
            .expect(domain, addresses, ms, deadline)
            .await
    }

    /// How clients reach a member.
    #[must_use]
    pub fn endpoint(&self, id: NodeId) -> Endpoint {
        let view = self.inner.local.consensus.view();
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
        let view = self.inner.local.consensus.view();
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
        let router = &self.inner.blocks;
        router.locate(addresses, deadline).await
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
        let router = &self.inner.blocks;
        router
            .find_attachments(domain, chain, attachments, deadline)
            .await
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
        let router = &self.inner.blocks;
        router
            .lend_or_fetch(domain, chain, addresses, is_use, deadline)
            .await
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
        let cache = &self.inner.local.cache;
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
        let router = &self.inner.blocks;
        router.reserve(domain, put, deadline).await
    }

    /// This node's cache, for its limits.
    #[must_use]
    pub fn cache(&self) -> &ultrakv_actors::CacheHandle {
        &self.inner.local.cache
    }

    /// Counts a read's use, and returns its reader.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn read<'a>(
        &'a self,
        request: ReadRequest<'a>,
    ) -> Result<BlockReader<'a>, RequestError> {
        let router = &self.inner.blocks;
        router.read(request).await
    }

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
        let router = &self.inner.blocks;
        router.count_engine_hit(domain, chain, used, deadline).await
    }

    /// Locates the blocks of a chain from depth `start` on, and chooses a node for the missing ones. It sees every completed store,
    /// and does not count as an access. `affinity` is that of this node to the client.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn locate_chain(
        &self,
        domain: &Domain,
        (chain, start): (&[BlockAddress], usize),
        affinity: Affinity,
        deadline: Deadline,
    ) -> Result<ChainLocation, RequestError> {
        let router = &self.inner.blocks;
        router
            .locate_chain_from(domain, chain, start, affinity, deadline)
            .await
    }

    /// Has placement prefer this node for the blocks of a chain from `first` on.
    pub async fn expect_branch_here(&self, domain: &Domain, first: BlockAddress) {
        let router = &self.inner.blocks;
        router.expect_branch_here(domain, first).await
    }

    /// Returns the nodes that hold a local block or its local ancestors, this node first. Meant for operators: it probes every node
    /// that lists one of them.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn chain_parts(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Vec<ChainPart>, RequestError> {
        let name_of = |node| {
            let view = self.inner.local.consensus.view();
            let member = view.members().get(node);
            member.map(|member| member.name.clone()).unwrap_or_default()
        };
        self.inner.blocks.chain_parts(key, name_of, deadline).await
    }

    /// Prepares to store the blocks of a chain from depth `first` on, which have about `block_bytes` each. `chain` reaches at least
    /// to that block, and `affinity` is that of this node to the writer.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn write_chain(
        &self,
        domain: &Domain,
        (chain, first): (&[BlockAddress], usize),
        (block_bytes, affinity): (u64, Affinity),
        deadline: Deadline,
    ) -> Result<ChainWriter, RequestError> {
        let router = &self.inner.blocks;
        router
            .write_chain(domain, chain, first, block_bytes, affinity, deadline)
            .await
    }

    /// Prepares to store a named block and its successors with the chain of its parent, or where it is already. Returns `None` if the
    /// block belongs on its slot's targets.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn write_named(
        &self,
        domain: &Domain,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Option<NamedChain>, RequestError> {
        let router = &self.inner.blocks;
        router.write_named(domain, put, deadline).await
    }

    /// Counts a client's read of `requested` blocks. The handle's own read methods call this.
    pub fn count_reads(&self, requested: usize, found: usize) {
        self.inner.blocks.traffic().count_reads(requested, found);
    }

    /// Returns the block reads and writes of this node's clients.
    #[must_use]
    pub fn block_traffic(&self) -> BlockTraffic {
        self.inner.blocks.traffic().totals()
    }
}
