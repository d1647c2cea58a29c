//! Finds the nodes that hold blocks. It sees every completed store, and does not count as an access.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, LeasedBlock, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cache::BlockAddress;
use ultrakv_cache::placement::Affinity;
use ultrakv_wire::NodeId;

use super::message::{BlockAction, Code};
use super::router::{Blocks, Inner};
use super::serve::held_here;
use super::survey::{Probe, Survey};

/// The blocks to locate.
#[derive(Clone, Copy, Debug)]
pub enum Lookup<'a> {
    /// The blocks of a chain, up to the first missing one.
    Prefix {
        /// The chain from its root.
        chain: &'a [BlockAddress],
        /// The depth of the first block to locate.
        start: usize,
        /// To have a node chosen for the missing blocks: the affinity of this node to the client that will store them.
        place_for: Option<Affinity>,
    },
    /// Each of some blocks.
    Each {
        /// Named blocks, or attachments.
        blocks: &'a [BlockAddress],
        /// The chain of the attachments, whose holders are asked for those that the directory does not list.
        chain: &'a [BlockAddress],
        /// What the client will do with the blocks.
        intent: Intent,
    },
}

impl<'a> Lookup<'a> {
    /// The cached prefix of a chain.
    #[must_use]
    pub const fn prefix(chain: &'a [BlockAddress]) -> Self {
        Self::Prefix {
            chain,
            start: 0,
            place_for: None,
        }
    }

    /// Each of some named blocks.
    #[must_use]
    pub const fn named(blocks: &'a [BlockAddress], intent: Intent) -> Self {
        Self::Each {
            blocks,
            chain: &[],
            intent,
        }
    }
}

/// What a client will do with the blocks that it locates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It only wants to know.
    Look,
    /// It may read them, so they are read ahead.
    Read,
    /// It will read the leading ones within this many milliseconds. Their holders confirm and keep them, at one round trip each.
    Lease(u32),
}

/// Where blocks are. Without a lease, they may be evicted at once.
#[derive(Clone, Debug, Default)]
pub struct Locations {
    /// A holder of each block. Those of a prefix end before the first missing block, and are as few distinct nodes as possible.
    pub holders: Vec<Option<NodeId>>,
    /// The node that should store the rest of a prefix, if one was asked for and blocks are missing.
    pub target: Option<NodeId>,
    /// The nodes that may hold blocks of a prefix, and did not respond.
    pub silent: Vec<NodeId>,
    /// Leases on the leading blocks that are on this node. Hold them for the lease's duration.
    pub held: Vec<LeasedBlock>,
}

impl Locations {
    /// The holders of the consecutive cached blocks from the first on.
    pub fn leading(&self) -> impl Iterator<Item = NodeId> {
        self.holders.iter().map_while(|holder| *holder)
    }

    /// Whether each block is cached.
    #[must_use]
    pub fn are_cached(&self) -> Vec<bool> {
        self.holders.iter().map(Option::is_some).collect()
    }
}

impl Blocks {
    /// Finds the nodes that hold blocks.
    ///
    /// # Errors
    /// If this node's cache did not respond; the caller proceeds as if none were cached.
    pub async fn locate(
        &self,
        domain: &Domain,
        lookup: Lookup<'_>,
        deadline: Deadline,
    ) -> Result<Locations, RequestError> {
        let router = &self.inner;
        match lookup {
            Lookup::Prefix {
                chain,
                start,
                place_for,
            } => {
                let found = router.locate_prefix(domain, chain, start, place_for, deadline);
                found.await
            }
            Lookup::Each {
                blocks,
                chain,
                intent,
            } => Box::pin(router.locate_each(domain, blocks, chain, intent, deadline)).await,
        }
    }
}

impl Inner {
    async fn locate_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        start: usize,
        place_for: Option<Affinity>,
        deadline: Deadline,
    ) -> Result<Locations, RequestError> {
        let mut survey = self.survey(domain, chain, start, deadline).await?;
        let mut found = Locations {
            holders: self.fewest_holders(&survey, start),
            silent: survey.silent(),
            ..Locations::default()
        };
        let Some(affinity) = place_for else {
            return Ok(found);
        };
        let end = survey.end;
        if end == chain.len() {
            return Ok(found);
        }
        found.target = Some(self.parts.me);
        if self.is_alone() {
            return Ok(found);
        }
        let ranked = self.choose(domain, chain, end, &mut survey, affinity, deadline);
        if let Some((node, load)) = ranked.await?.first() {
            let bytes = to_u64(chain.len() - end).saturating_mul(load.block_bytes);
            self.parts.reports.loads.lock().expect(*node, domain, bytes);
            found.target = Some(*node);
        }
        Ok(found)
    }

    /// Chooses a holder for each block from `start` to the survey's end. Works backwards, and keeps the best holder for as long as
    /// it has the blocks.
    fn fewest_holders(&self, survey: &Survey, start: usize) -> Vec<Option<NodeId>> {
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
        let mut holders = Vec::with_capacity(survey.end.saturating_sub(start));
        let mut holder = None;
        for depth in (start..survey.end).rev() {
            if !holder.is_some_and(|node| survey.holds(node, depth)) {
                holder = Some(survey.holders(depth).min_by_key(rank).unwrap_or(me));
            }
            holders.push(holder);
        }
        holders.reverse();
        holders
    }

    async fn locate_each(
        &self,
        domain: &Domain,
        blocks: &[BlockAddress],
        chain: &[BlockAddress],
        intent: Intent,
        deadline: Deadline,
    ) -> Result<Locations, RequestError> {
        let cache = &self.parts.cache;
        let mut leases = Vec::new();
        let is_here = if intent == Intent::Look {
            cache.contains(blocks, deadline).await?
        } else {
            // If the prefetcher is busy, nothing is read ahead from other nodes.
            let _busy = cache.prefetch().listed(domain, blocks);
            leases = cache.hold(domain, blocks, deadline).await?;
            let absent = blocks.iter().zip(&leases).filter(|(_, it)| it.is_none());
            cache.read_ahead(domain, absent.map(|(address, _)| address));
            held_here(cache, domain, blocks, &leases, intent != Intent::Read)
        };
        let mut found = Locations::default();
        for (address, is_here) in blocks.iter().zip(is_here) {
            let here = is_here.then_some(self.parts.me);
            found
                .holders
                .push(here.or_else(|| self.listed_holder(address)));
        }
        if found.holders.contains(&None) && !self.is_alone() {
            let mut survey = self
                .survey_attachments(domain, chain, blocks, deadline)
                .await;
            if intent != Intent::Look {
                let probes = self.probes_of_last_holders(blocks, &found, &survey);
                self.send_probes(domain, blocks, &mut survey, probes, deadline)
                    .await;
            }
            for (index, holder) in found.holders.iter_mut().enumerate() {
                *holder = holder.or_else(|| survey.holders(index).find(|it| *it != self.parts.me));
            }
        }
        if let Intent::Lease(ms) = intent {
            self.lease_elsewhere(domain, blocks, &mut found, ms, deadline)
                .await;
            leases.truncate(found.leading().count());
            found.held.extend(leases.into_iter().flatten());
        }
        Ok(found)
    }

    /// The best other node that the directory lists for a block.
    fn listed_holder(&self, address: &BlockAddress) -> Option<NodeId> {
        if self.is_alone() {
            return None;
        }
        let mut holders = self.other_holders(address);
        holders.retain(|holder| self.is_available(holder.node()));
        let best = holders.into_iter().min_by_key(|holder| {
            let node = holder.node();
            (self.parts.layout.standing(node), holder.form.tier(), node)
        });
        Some(best?.node())
    }

    /// Probes of the nodes on which blocks without a record were last seen. The record may be late, or the block gone.
    fn probes_of_last_holders(
        &self,
        blocks: &[BlockAddress],
        found: &Locations,
        survey: &Survey,
    ) -> Vec<Probe> {
        let mut ranges = BTreeMap::new();
        for (index, (address, holder)) in blocks.iter().zip(&found.holders).enumerate() {
            if holder.is_none()
                && let Some(node) = self.sender.recent_writes(&address.key)
                && !survey.was_probed(node, index)
                && self.is_available(node)
            {
                ranges.entry(node).or_insert(index..index).end = index + 1;
            }
        }
        let probe = |(node, range)| Probe::of_holder(node, range);
        ranges.into_iter().map(probe).collect()
    }

    /// Has the other holders of the leading blocks keep them. A block whose holder does not confirm that counts as missing.
    async fn lease_elsewhere(
        &self,
        domain: &Domain,
        blocks: &[BlockAddress],
        found: &mut Locations,
        ms: u32,
        deadline: Deadline,
    ) {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, node) in found.leading().enumerate() {
            if node != self.parts.me {
                by_node.entry(node).or_default().push(index);
            }
        }
        let call = self.request_each(domain, BlockAction::Lease(ms), blocks, by_node, deadline);
        for (_, indices, codes) in call.await {
            let codes = codes.unwrap_or_else(|_| vec![Code::Unsure; indices.len()]);
            for (index, code) in indices.into_iter().zip(codes) {
                if code != Code::Done {
                    found.holders[index] = None;
                }
            }
        }
    }
}
