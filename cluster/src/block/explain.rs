//! Tells an operator which nodes hold a chain.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_wire::NodeId;

use super::router::Blocks;
use super::serve::domain_of;
use super::survey::{Probe, Survey};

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

impl Blocks {
    /// Probes every node that lists a local block or one of its local ancestors.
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
}
