//! A simulated cache: prefix forests and policies with a capacity limit, driven as nodes drive them.

use std::collections::BTreeMap;

use clap::ValueEnum;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::placement::{self, Candidate, SHARED_CHILDREN_MIN};
use ultrakv_cache::policy::price;
use ultrakv_cache::{
    BlockAddress, BlockId, BlockInfo, BlockKey, NotStored, Now, PolicyKind, Setup, Simulation,
};

use crate::trace::{Request, Trace};

/// What a block is taken to cost and to weigh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Cost {
    /// Every block costs the same, so only the number of hits counts.
    #[default]
    Blocks,
    /// The prefill operations that a hit saves.
    Flops,
}

/// Cumulative hit and cost statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SavingStats {
    /// Requests served.
    pub requests: u64,
    /// Blocks requested.
    pub blocks: u64,
    /// Blocks found, without a gap from the root.
    pub hits: u64,
    /// Cost of computing all requested blocks, in units of one token at the start of a text.
    pub cost: f64,
    /// The part of `cost` that hits saved.
    pub saved_cost: f64,
    /// Blocks evicted.
    pub evictions: u64,
    /// Blocks not admitted.
    pub bypassed: u64,
}

impl SavingStats {
    /// Returns the contiguous hits per requested block.
    pub fn hit_ratio(&self) -> f64 {
        crate::replay::ratio(self.hits, self.blocks)
    }

    /// Share of the cost that was saved.
    pub(crate) fn cost_ratio(&self) -> f64 {
        if self.cost > 0.0 {
            self.saved_cost / self.cost
        } else {
            0.0
        }
    }
}

/// A simulated block cache that stores no payloads.
#[derive(Debug)]
pub struct Cache {
    nodes: Vec<Node>,
    /// The node that received each request's new blocks, by the key of the first new block.
    placements: BTreeMap<BlockKey, usize>,
    cost: Cost,
    saved: SavingStats,
}

/// A simulated node with its own eviction policy.
#[derive(Debug)]
struct Node {
    shard: Simulation,
    capacity: usize,
    /// Number of blocks offered to this node.
    offered: u64,
}

impl Cache {
    /// Creates an empty cache of at most `capacity` blocks, divided equally among `nodes` nodes.
    pub fn new(kind: PolicyKind, setup: &Setup, capacity: usize, nodes: u16, cost: Cost) -> Self {
        let count = usize::from(nodes.max(1));
        let node = |number: u16| {
            let seed = setup.seed.wrapping_add(number.into());
            let capacity = capacity.max(1).saturating_add(number.into()) / count;
            Node {
                shard: Simulation::new(kind, &Setup { seed }, to_u64(capacity)),
                capacity,
                offered: 0,
            }
        };
        Self {
            nodes: (0..nodes.max(1)).map(node).collect(),
            placements: BTreeMap::new(),
            cost,
            saved: SavingStats::default(),
        }
    }

    /// Returns whether any node holds the block.
    pub fn holds(&self, address: &BlockAddress) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| node.shard.forest().find(&address.key).is_some())
    }

    /// Stores one block on the first node, if the policy admits it over the eviction victims. Returns whether the block is now cached.
    pub fn bring(
        &mut self,
        trace: &Trace,
        address: &BlockAddress,
        parent: Option<&BlockKey>,
        depth: usize,
    ) -> bool {
        self.insert_at(0, trace, &address.key, parent, depth)
    }

    fn insert_at(
        &mut self,
        at: usize,
        trace: &Trace,
        key: &BlockKey,
        parent: Option<&BlockKey>,
        depth: usize,
    ) -> bool {
        let attributes = self.attributes(trace.block_tokens, depth);
        let Some(node) = self.nodes.get_mut(at) else {
            return false;
        };
        let on_evict = |_: &BlockKey, _| {
            self.saved.evictions += 1;
        };
        let stored = node.shard.store(key, parent, attributes, on_evict);
        self.saved.bypassed += u64::from(stored == Err(NotStored::Declined));
        stored.is_ok()
    }

    /// Returns the statistics so far.
    pub const fn saved(&self) -> &SavingStats {
        &self.saved
    }

    /// Serves a request: finds the longest prefix, uses it, stores what is missing.
    pub fn serve(&mut self, trace: &Trace, request: &Request) {
        let keys = request
            .blocks
            .iter()
            .filter_map(|block| trace.keys.get(usize::try_from(*block).ok()?));
        let chain: Vec<&BlockKey> = keys.collect();
        let prefix = |node: &Node| {
            chain
                .iter()
                .map_while(|key| node.shard.forest().find(key))
                .enumerate()
                .last()
        };
        let held: Vec<Option<(usize, BlockId)>> = self.nodes.iter().map(prefix).collect();
        let length = |at: usize| {
            held.get(at)
                .copied()
                .flatten()
                .map_or(0, |(depth, _)| depth + 1)
        };
        // Requests enter at the nodes round-robin, and each node prefers its own copy.
        let count = self.nodes.len();
        let entry = to_usize(self.saved.requests);
        let holder = (entry + 1..=entry + count)
            .map(|at| at % count)
            .max_by_key(|at| length(*at));
        let (holder, found) = holder.map_or((0, 0), |at| (at, length(at)));
        self.count(trace.block_tokens, chain.len(), found);
        if let Some((node, last)) = self.nodes.get_mut(holder).zip(held.get(holder)) {
            node.shard.begin(Now(request.at_ms), last.map(|(_, id)| id));
        }
        let Some(first) = chain.get(found) else {
            return;
        };
        let target = self.choose_node(&held, found, self.placements.get(first).copied());
        if count > 1 {
            self.placements.insert(**first, target);
        }
        if let Some(node) = self.nodes.get_mut(target) {
            node.offered += to_u64(chain.len() - length(target));
        }
        let parents = std::iter::once(None).chain(chain.iter().copied().map(Some));
        for (depth, (key, parent)) in chain.iter().zip(parents).enumerate().skip(length(target)) {
            self.insert_at(target, trace, key, parent, depth);
        }
    }

    /// Chooses the node for the blocks after the first `found`. `held` is the chain's last block on each node, with its depth, and
    /// `former` is the node that was chosen for them last time.
    fn choose_node(
        &self,
        held: &[Option<(usize, BlockId)>],
        found: usize,
        former: Option<usize>,
    ) -> usize {
        let mut children = 0;
        let candidates = self.nodes.iter().zip(held).map(|(node, last)| {
            let share = |blocks| crate::replay::ratio(blocks, to_u64(node.capacity));
            let lacking = found - last.map_or(0, |(depth, _)| depth + 1);
            let parent = last.filter(|_| lacking == 0);
            children = parent
                .map_or(0, |(_, id)| node.shard.forest().children(id))
                .max(children);
            Candidate {
                turnover: share(node.offered),
                is_full: node.shard.forest().len() >= node.capacity,
                holds_parent: parent.is_some(),
                head_share: share(to_u64(lacking)),
                ..Candidate::default()
            }
        });
        let mut candidates: Vec<_> = candidates.enumerate().collect();
        for (at, candidate) in &mut candidates {
            candidate.had_them = former == Some(*at);
        }
        placement::rank(&mut candidates, children >= SHARED_CHILDREN_MIN);
        candidates.first().map_or(0, |(at, _)| *at)
    }

    fn attributes(&self, block_tokens: u32, depth: usize) -> BlockInfo {
        let depth = u32::try_from(depth).unwrap_or(u32::MAX);
        BlockInfo {
            bytes: 1,
            depth,
            cost: match self.cost {
                Cost::Blocks => 1.0,
                Cost::Flops => flops(block_tokens, depth),
            },
        }
    }

    fn count(&mut self, block_tokens: u32, blocks: usize, matched: usize) {
        let saved = &mut self.saved;
        saved.requests += 1;
        saved.blocks += to_u64(blocks);
        saved.hits += to_u64(matched);
        // A chain of n blocks costs as one block of n times the tokens.
        let cost = |blocks: usize| {
            let tokens = block_tokens.saturating_mul(u32::try_from(blocks).unwrap_or(u32::MAX));
            f64::from(price::recompute_cost(tokens, 0))
        };
        saved.cost += cost(blocks);
        saved.saved_cost += cost(matched);
    }
}

fn flops(block_tokens: u32, depth: u32) -> f32 {
    price::recompute_cost(block_tokens, u64::from(block_tokens) * u64::from(depth))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(chains: &[&[u32]]) -> Trace {
        let mut trace = Trace::new("test", 16);
        (0..20).for_each(|_| {
            trace.add_block();
        });
        for (at, blocks) in chains.iter().enumerate() {
            let at_ms = to_u64(at);
            trace.requests.push(Request {
                at_ms,
                blocks: blocks.to_vec(),
            });
        }
        trace
    }

    fn serve(kind: PolicyKind, capacity: usize, chains: &[&[u32]]) -> SavingStats {
        let trace = trace(chains);
        let mut cache = Cache::new(kind, &Setup::default(), capacity, 1, Cost::Blocks);
        trace
            .requests
            .iter()
            .for_each(|request| cache.serve(&trace, request));
        assert!(cache.nodes[0].shard.forest().len() <= capacity);
        *cache.saved()
    }

    #[test]
    fn counts_hits_from_the_root_on_and_evicts_tails_first() {
        // With a capacity of three, the second chain evicts the first one's tail, so its first two blocks hit.
        let saved = serve(PolicyKind::LRU, 3, &[&[0, 1, 2], &[3], &[0, 1, 2]]);
        assert_eq!((saved.hits, saved.blocks), (2, 7));
        assert_eq!(
            serve(PolicyKind::LRU, 4, &[&[0, 1, 2], &[3], &[0, 1, 2]]).hits,
            3
        );
    }

    #[test]
    fn a_chain_longer_than_the_cache_keeps_its_beginning() {
        for kind in PolicyKind::all() {
            let saved = serve(kind, 4, &[&[0, 1, 2, 3, 4, 5], &[0, 1, 2, 3, 4, 5]]);
            assert!(saved.hits <= 4, "{kind}");
            assert!(saved.hits >= 3, "{kind}: {saved:?}");
        }
    }

    #[test]
    fn chains_behind_one_system_prompt_use_the_capacity_of_all_nodes() {
        let mut trace = Trace::new("test", 16);
        for _ in 0..=1_200 {
            trace.add_block();
        }
        let mut cache = Cache::new(PolicyKind::LRU, &Setup::default(), 2_400, 6, Cost::Blocks);
        for first in (1..1_200).step_by(12).cycle().take(200) {
            let blocks = std::iter::once(0).chain(first..first + 12).collect();
            cache.serve(&trace, &Request { at_ms: 0, blocks });
        }
        assert_eq!(cache.saved().hits, 199 + 1_200);
    }
}
