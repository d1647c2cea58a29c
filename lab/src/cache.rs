//! A simulated cache: prefix forests and policies with a capacity limit, driven as nodes drive them.

use std::collections::BTreeMap;

use clap::ValueEnum;
use ultrakv_cache::placement::{self, Candidate, SHARED_CHILDREN_MIN};
use ultrakv_cache::policy::{price, victim_sparing};
use ultrakv_cache::{
    BlockAddress, BlockId, BlockKey, Facts, Forest, Inserted, Newcomer, Now, Policy, PolicyKind,
    Rank, Setup,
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

/// What requests found, summed up.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Saved {
    /// Requests served.
    pub requests: u64,
    /// Blocks asked for.
    pub blocks: u64,
    /// Blocks found, without a gap from the root.
    pub hits: u64,
    /// What computing all asked for would cost, in tokens at the start of a text.
    pub cost: f64,
    /// What the hits saved of it.
    pub saved_cost: f64,
    /// Blocks evicted.
    pub evictions: u64,
    /// Blocks not admitted.
    pub bypassed: u64,
}

impl Saved {
    /// Contiguous hits for each block asked for.
    pub fn hit_ratio(&self) -> f64 {
        crate::replay::ratio(self.hits, self.blocks)
    }

    /// Share of the cost that was saved.
    pub fn cost_ratio(&self) -> f64 {
        if self.cost > 0.0 {
            self.saved_cost / self.cost
        } else {
            0.0
        }
    }
}

/// A cache of blocks that has no bytes.
#[derive(Debug)]
pub struct Cache {
    nodes: Vec<Node>,
    /// Where the new blocks of requests went, by the first of them.
    placed: BTreeMap<BlockKey, usize>,
    cost: Cost,
    saved: Saved,
    /// What went, once somebody watches.
    evicted: Option<Vec<BlockKey>>,
}

/// A part of the cache that decides alone.
#[derive(Debug)]
struct Node {
    forest: Forest,
    policy: Box<dyn Policy>,
    capacity: usize,
    /// Blocks that it was offered.
    offered: u64,
}

impl Cache {
    /// An empty cache for at most `capacity` blocks, in equal parts on so many nodes.
    pub fn new(kind: PolicyKind, setup: &Setup, capacity: usize, nodes: u16, cost: Cost) -> Self {
        let count = usize::from(nodes.max(1));
        let node = |number: u16| Node {
            forest: Forest::new(),
            policy: kind.make(&Setup {
                seed: setup.seed.wrapping_add(number.into()),
            }),
            capacity: capacity.max(1).saturating_add(number.into()) / count,
            offered: 0,
        };
        Self {
            nodes: (0..nodes.max(1)).map(node).collect(),
            placed: BTreeMap::new(),
            cost,
            saved: Saved::default(),
            evicted: None,
        }
    }

    /// Which blocks went to make room since the last call; none at the first, which begins to watch.
    pub fn take_evicted(&mut self) -> Vec<BlockKey> {
        self.evicted.replace(Vec::new()).unwrap_or_default()
    }

    /// Whether a block is there.
    pub fn holds(&self, address: &BlockAddress) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| node.forest.find(&address.key).is_some())
    }

    /// Stores one block on the first node, where it is worth what has to go for it. Answers whether it is there.
    pub fn bring(
        &mut self,
        trace: &Trace,
        address: &BlockAddress,
        parent: Option<&BlockKey>,
        depth: usize,
    ) -> bool {
        self.bring_to(0, trace, &address.key, parent, depth)
    }

    fn bring_to(
        &mut self,
        at: usize,
        trace: &Trace,
        key: &BlockKey,
        parent: Option<&BlockKey>,
        depth: usize,
    ) -> bool {
        let facts = self.facts(trace.block_tokens, depth);
        let Some(node) = self.nodes.get_mut(at) else {
            return false;
        };
        let parent = parent.and_then(|parent| node.forest.find(parent));
        let newcomer = Newcomer {
            key,
            parent,
            is_orphan: depth > 0 && parent.is_none(),
            facts,
        };
        let has_room = node.forest.find(key).is_some()
            || node.make_room(&newcomer, &mut self.saved, &mut self.evicted);
        if has_room {
            node.store(&newcomer);
        }
        has_room
    }

    /// What requests found so far.
    pub const fn saved(&self) -> &Saved {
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
                .map_while(|key| node.forest.find(key))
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
        // Requests come in at the nodes in turn, and each prefers its own copy.
        let (count, entry) = (
            self.nodes.len(),
            usize::try_from(self.saved.requests).unwrap_or(0),
        );
        let holder = (entry + 1..=entry + count)
            .map(|at| at % count)
            .max_by_key(|at| length(*at));
        let (holder, found) = holder.map_or((0, 0), |at| (at, length(at)));
        self.count(trace.block_tokens, chain.len(), found);
        if let Some((node, last)) = self.nodes.get_mut(holder).zip(held.get(holder)) {
            node.policy.begin(Now(request.at_ms));
            last.iter()
                .for_each(|(_, id)| node.policy.touch(&node.forest, *id));
        }
        let Some(first) = chain.get(found) else {
            return;
        };
        let target = self.place(&held, found, self.placed.get(first).copied());
        if count > 1 {
            self.placed.insert(**first, target);
        }
        if let Some(node) = self.nodes.get_mut(target) {
            node.offered += crate::replay::count(chain.len() - length(target));
        }
        let parents = std::iter::once(None).chain(chain.iter().copied().map(Some));
        for (depth, (key, parent)) in chain.iter().zip(parents).enumerate().skip(length(target)) {
            self.bring_to(target, trace, key, parent, depth);
        }
    }

    /// The node for the blocks behind the `found` ones. `held` is the last block of the chain on each node, with its depth, and
    /// `former` is where they went last time.
    fn place(
        &self,
        held: &[Option<(usize, BlockId)>],
        found: usize,
        former: Option<usize>,
    ) -> usize {
        let mut children = 0;
        let candidates = self.nodes.iter().zip(held).map(|(node, last)| {
            let share = |blocks| crate::replay::ratio(blocks, crate::replay::count(node.capacity));
            let lacking = found - last.map_or(0, |(depth, _)| depth + 1);
            let parent = last.filter(|_| lacking == 0);
            children = parent
                .map_or(0, |(_, id)| node.forest.children(id))
                .max(children);
            let mut candidate = Candidate::default();
            candidate.turnover = share(node.offered);
            candidate.is_full = node.forest.len() >= node.capacity;
            candidate.holds_parent = parent.is_some();
            candidate.head_share = share(crate::replay::count(lacking));
            candidate
        });
        let mut candidates: Vec<_> = candidates.enumerate().collect();
        for (at, candidate) in &mut candidates {
            candidate.had_them = former == Some(*at);
        }
        placement::rank(&mut candidates, children >= SHARED_CHILDREN_MIN);
        candidates.first().map_or(0, |(at, _)| *at)
    }

    fn facts(&self, block_tokens: u32, depth: usize) -> Facts {
        let depth = u32::try_from(depth).unwrap_or(u32::MAX);
        Facts {
            bytes: u64::from(block_tokens),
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
        saved.blocks += crate::replay::count(blocks);
        saved.hits += crate::replay::count(matched);
        // A chain of n blocks costs as one block of n times the tokens.
        let cost = |blocks: usize| {
            let tokens = block_tokens.saturating_mul(u32::try_from(blocks).unwrap_or(u32::MAX));
            f64::from(price::recompute_cost(tokens, 0))
        };
        saved.cost += cost(blocks);
        saved.saved_cost += cost(matched);
    }
}

impl Node {
    fn store(&mut self, newcomer: &Newcomer<'_>) {
        let parent = newcomer.parent.map(|id| *self.forest.key(id));
        match self.forest.insert(newcomer.key, parent.as_ref()) {
            Inserted::New(id) => self.policy.admit(&self.forest, id, &newcomer.facts),
            // Left over from when it had a parent: nothing reached it, now something does.
            Inserted::Known(id) => self.policy.touch(&self.forest, id),
        }
    }

    /// Whether there is room for the newcomer, made by evicting what is worth less.
    fn make_room(
        &mut self,
        newcomer: &Newcomer<'_>,
        saved: &mut Saved,
        evicted: &mut Option<Vec<BlockKey>>,
    ) -> bool {
        while self.forest.len() >= self.capacity {
            let spared = newcomer.parent;
            let victim = victim_sparing(
                self.policy.as_mut(),
                &self.forest,
                Some(newcomer),
                spared,
                || Rank::Normal,
            );
            let Some(victim) = victim else { return false };
            if !self.policy.admits(&self.forest, newcomer, victim) {
                saved.bypassed += 1;
                return false;
            }
            if let Some(evicted) = evicted {
                evicted.push(*self.forest.key(victim));
            }
            let heir = self.forest.parent(victim);
            self.policy.evict(&self.forest, victim, heir);
            self.forest.remove(victim);
            saved.evictions += 1;
        }
        true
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
            let at_ms = crate::replay::count(at);
            trace.requests.push(Request {
                at_ms,
                blocks: blocks.to_vec(),
            });
        }
        trace
    }

    fn serve(kind: PolicyKind, capacity: usize, chains: &[&[u32]]) -> Saved {
        let trace = trace(chains);
        let mut cache = Cache::new(kind, &Setup::default(), capacity, 1, Cost::Blocks);
        trace
            .requests
            .iter()
            .for_each(|request| cache.serve(&trace, request));
        assert!(cache.nodes[0].forest.len() <= capacity);
        *cache.saved()
    }

    #[test]
    fn counts_hits_from_the_root_on_and_evicts_tails_first() {
        // Room for three: the second chain pushes out the first one's tail, so its two first blocks are hit.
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
    fn chains_behind_one_system_prompt_use_the_room_of_all_nodes() {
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
