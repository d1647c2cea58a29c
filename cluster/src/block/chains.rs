//! Chains of blocks: where they are, and storing their new blocks by branch.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Admission, BlockPut, Domain, Encoding, PutError, RequestError, Stored};
use ultrakv_base::to_u64;
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;

use super::branch::Branch;
use super::router::{Blocks, Inner};
use super::serve::domain_of;
use super::survey::{Probe, Survey};

/// The nodes that hold a chain's blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainLocation {
    /// A holder of each block, up to the first missing one, using as few distinct nodes as possible.
    pub holders: Vec<NodeId>,
    /// The node that should store the missing blocks, if any are missing.
    pub target: Option<NodeId>,
    /// The nodes that may hold blocks of the chain, and did not respond.
    pub silent: Vec<NodeId>,
}

/// The part of a chain that one node holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainPart {
    /// The node that holds this part of the chain.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// How many of the chain's blocks the node holds.
    pub blocks: usize,
}

/// Stores consecutive blocks of one chain, so that the chain stays whole. See [`ultrakv_cache::placement`].
pub struct ChainWriter {
    pub(super) branch: Branch,
}

impl Inner {
    /// Chooses a holder for each block from `start` to the survey's end. Works backwards, and keeps the best holder for as long as
    /// it has the blocks.
    fn fewest_holders(&self, survey: &Survey, start: usize) -> Vec<NodeId> {
        let me = self.parts.me;
        // Each node breaks ties differently, so that reads of a hot chain are spread over its holders.
        let rank = |node: &NodeId| {
            (
                *node != me,
                self.parts.layout.standing(*node),
                self.is_slow(*node),
                node.to_u128().wrapping_sub(me.to_u128()),
            )
        };
        let mut holders: Vec<NodeId> = Vec::with_capacity(survey.end.saturating_sub(start));
        for depth in (start..survey.end).rev() {
            let same = holders
                .last()
                .copied()
                .filter(|node| survey.holds(*node, depth));
            holders.push(
                same.or_else(|| survey.holders(depth).min_by_key(rank))
                    .unwrap_or(me),
            );
        }
        holders.reverse();
        holders
    }
}

impl Blocks {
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
        let router = &self.inner;
        let mut survey = router.survey(domain, chain, start, deadline).await?;
        let mut location = ChainLocation {
            holders: router.fewest_holders(&survey, start),
            target: (survey.end < chain.len()).then_some(router.parts.me),
            silent: survey.silent(),
        };
        if location.target.is_some() && !router.is_alone() {
            let ranked = router
                .choose(domain, chain, survey.end, &mut survey, affinity, deadline)
                .await?;
            if let Some((node, load)) = ranked.first() {
                let blocks = to_u64(chain.len() - survey.end);
                router.parts.reports.loads.lock().expect(
                    *node,
                    domain,
                    blocks.saturating_mul(load.block_bytes),
                );
                location.target = Some(*node);
            }
        }
        Ok(location)
    }

    /// Stores `puts`, the last blocks of a chain, as a [`ChainWriter`] does but without encoding them.
    ///
    /// # Errors
    /// As [`ChainWriter::put`].
    pub async fn store_chain(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        mut puts: &[BlockPut],
        affinity: Affinity,
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let router = &self.inner;
        let mut outcomes = Vec::new();
        while let Some(put) = puts.first() {
            let first = chain.len().saturating_sub(puts.len());
            let bytes = put.header.payload_bytes;
            let branch = Branch::open(router, domain, chain, first, bytes, affinity, deadline);
            let mut branch = branch.await?;
            let part;
            (part, puts) = puts.split_at(puts.len().min(branch.end() - first));
            for run in part.chunks(router.parts.options.frame_blocks_max.max(1)) {
                outcomes.extend(branch.put(run, deadline).await?);
            }
            branch.publish().await;
        }
        Ok(outcomes)
    }

    /// Has placement prefer this node for the blocks of a chain from `first` on.
    pub async fn expect_branch_here(&self, domain: &Domain, first: BlockAddress) {
        let router = &self.inner;
        if !router.is_alone() {
            Branch::announce_here(router, domain, first).await;
        }
    }

    /// See [`crate::ClusterHandle::chain_parts`].
    pub(crate) async fn chain_parts(
        &self,
        key: BlockKey,
        name_of: impl Fn(NodeId) -> String,
        deadline: Deadline,
    ) -> Result<Vec<ChainPart>, RequestError> {
        let router = &self.inner;
        let me = router.parts.me;
        let mut chain = Vec::new();
        let mut seen = BTreeSet::new();
        let mut next = Some(key);
        let mut nodes = BTreeSet::new();
        let mut arena = None;
        while let Some(key) = next.filter(|key| seen.insert(*key))
            && let Some((block, _)) = router.parts.cache.describe(key, deadline).await?
        {
            let run = block.run.unwrap_or(key);
            let address = BlockAddress { key, run };
            nodes.extend(router.other_holders(&address).iter().map(|it| it.node()));
            chain.push(address);
            next = block.parent;
            arena = Some(block.arena);
        }
        let Some((arena, tag)) = arena.and_then(|it| Some((it, router.parts.arenas.tag(it)?)))
        else {
            return Ok(Vec::new());
        };
        nodes.retain(|node| router.is_available(*node));
        let mut survey = Survey::of(&chain);
        let probes = nodes.iter().map(|it| Probe::of_holder(*it, 0..chain.len()));
        let domain = domain_of(tag, arena);
        router
            .send_probes(&domain, &chain, &mut survey, probes.collect(), deadline)
            .await;
        let count = |node| {
            (0..chain.len())
                .filter(|at| survey.holds(node, *at))
                .count()
        };
        let counts = nodes.into_iter().map(|node| (node, count(node)));
        let held = counts
            .filter(|(_, blocks)| *blocks > 0)
            .chain([(me, chain.len())]);
        let held = held.map(|(node, blocks)| ChainPart {
            node,
            name: name_of(node),
            blocks,
        });
        let mut held: Vec<ChainPart> = held.collect();
        held.sort_by_key(|part| (part.node != me, Reverse(part.blocks)));
        Ok(held)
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
        let router = &self.inner;
        let branch = Branch::open(
            router,
            domain,
            chain,
            first,
            block_bytes,
            affinity,
            deadline,
        );
        Ok(ChainWriter {
            branch: branch.await?,
        })
    }
}

impl ChainWriter {
    /// The depth from which blocks need another writer, because the chain would outgrow its node.
    #[must_use]
    pub const fn end(&self) -> usize {
        self.branch.end()
    }

    /// The node that gets the blocks.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.branch.node()
    }

    /// Says that the block to store is an attachment. It needs no directory record if it stays with its chain.
    pub const fn for_attachment(&mut self) {
        self.branch.ignore_fork();
    }

    /// Reserves pages for the leading blocks of a run, as [`ultrakv_actors::CacheHandle::reserve_run`] does. It returns none for
    /// blocks that need a codec or go to another node: collect their payloads and call [`Self::put`].
    ///
    /// # Errors
    /// As [`Blocks::store`].
    pub async fn reserve(
        &self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Option<Vec<Admission>>, PutError> {
        if !matches!(
            self.branch.domain().encoding(),
            Encoding::Raw | Encoding::Late(_)
        ) {
            return Ok(None);
        }
        self.branch.reserve(run, deadline).await
    }

    /// Commits the blocks of `run` with their filled pages, and makes their further copies.
    ///
    /// # Errors
    /// As [`Blocks::store`].
    pub async fn commit(
        &mut self,
        run: &[BlockPut],
        admissions: Vec<Admission>,
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let outcomes = self.branch.commit(run, admissions, deadline).await?;
        let new = run
            .iter()
            .zip(&outcomes)
            .filter(|(_, stored)| **stored != Stored::Known);
        self.branch
            .count_offered(new.map(|(put, _)| put.header.payload_bytes).sum(), deadline)
            .await;
        Ok(self.counted(outcomes))
    }

    /// Encodes and stores sealed blocks, which must fit one frame between nodes.
    ///
    /// # Errors
    /// As [`Blocks::store`], for the first block.
    pub async fn put(
        &mut self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let mut encoded = Vec::with_capacity(run.len());
        for put in run {
            let coder = self.branch.router.parts.cache.coder();
            encoded.push(
                coder
                    .encode(self.branch.domain(), put.clone(), deadline)
                    .await,
            );
        }
        let outcomes = self.put_encoded(&encoded, deadline).await?;
        Ok(self.counted(outcomes))
    }

    /// Stores blocks that are encoded already.
    pub(crate) async fn put_encoded(
        &mut self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        self.branch.put(run, deadline).await
    }

    /// Waits until a lookup on any node finds what was stored. `skipped_bytes` are those of later blocks that were not offered,
    /// because an earlier one was declined.
    pub async fn publish(&mut self, skipped_bytes: u64, deadline: Deadline) {
        if skipped_bytes > 0 {
            self.branch.count_offered(skipped_bytes, deadline).await;
        }
        self.branch.publish().await;
    }

    fn counted(&self, outcomes: Vec<Stored>) -> Vec<Stored> {
        // Blocks after a declined one were never tried.
        let tried = outcomes
            .split_inclusive(|stored| *stored == Stored::NotAdmitted)
            .next();
        let new = tried
            .into_iter()
            .flatten()
            .filter(|stored| **stored != Stored::Known);
        new.for_each(|_| self.branch.router.traffic.count_write());
        outcomes
    }
}

impl fmt::Debug for ChainWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChainWriter").finish_non_exhaustive()
    }
}
