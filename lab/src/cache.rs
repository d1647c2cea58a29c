//! A simulated cache: prefix forests and policies with a capacity limit, driven as shards drive them.

use clap::ValueEnum;
use ultrakv_cache::policy::{price, victim_sparing};
use ultrakv_cache::{
    BlockAddress, BlockId, BlockKey, Facts, Forest, Inserted, Newcomer, Now, Policy, PolicyKind,
    Rank, Setup, Tip, begins_run,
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
    shards: Vec<Shard>,
    cost: Cost,
    saved: Saved,
    /// What went, once somebody watches.
    evicted: Option<Vec<BlockKey>>,
}

/// A part of the cache that decides alone.
#[derive(Debug)]
struct Shard {
    forest: Forest,
    policy: Box<dyn Policy>,
    capacity: usize,
}

impl Cache {
    /// An empty cache for at most `capacity` blocks, in equal parts on so many shards.
    pub fn new(kind: PolicyKind, setup: &Setup, capacity: usize, shards: u16, cost: Cost) -> Self {
        let count = usize::from(shards.max(1));
        let shard = |number: u16| Shard {
            forest: Forest::new(),
            policy: kind.make(&Setup {
                seed: setup.seed.wrapping_add(number.into()),
            }),
            capacity: capacity.max(1).saturating_add(number.into()) / count,
        };
        Self {
            shards: (0..shards.max(1)).map(shard).collect(),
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
        self.find(address).is_some()
    }

    /// Stores one block, where it is worth what has to go for it. Answers whether it is there.
    pub fn bring(
        &mut self,
        trace: &Trace,
        address: &BlockAddress,
        parent: Option<&BlockKey>,
        depth: usize,
    ) -> bool {
        let (at, facts) = (self.place(address), self.facts(trace.block_tokens, depth));
        let may_follow_another = self.shards.len() > 1 && begins_run(depth);
        let Some(shard) = self.shards.get_mut(at) else {
            return false;
        };
        let parent = parent.and_then(|parent| shard.forest.find(parent));
        let newcomer = Newcomer {
            key: &address.key,
            parent,
            is_orphan: depth > 0 && parent.is_none() && !may_follow_another,
            facts,
        };
        let has_room = shard.forest.find(&address.key).is_some()
            || shard.make_room(&newcomer, &mut self.saved, &mut self.evicted);
        if has_room {
            shard.store(&newcomer);
        }
        has_room
    }

    /// What requests found so far.
    pub const fn saved(&self) -> &Saved {
        &self.saved
    }

    /// Serves a request: finds the longest prefix, uses it, stores what is missing.
    pub fn serve(&mut self, trace: &Trace, request: &Request) {
        let mut chain = Vec::with_capacity(request.blocks.len());
        let keys = request.blocks.iter();
        for key in keys.filter_map(|block| trace.keys.get(usize::try_from(*block).ok()?)) {
            chain.push(BlockAddress::after(&chain, *key));
        }
        let found: Vec<_> = chain.iter().map_while(|block| self.find(block)).collect();
        self.count(trace.block_tokens, chain.len(), found.len());
        // Requests come in at the shards in turn. Others hear of one only when they have something for it.
        let door = usize::try_from(self.saved.requests).unwrap_or(0) % self.shards.len();
        for (at, shard) in self.shards.iter_mut().enumerate() {
            let mut own = found.iter().filter(|(holder, _)| *holder == at).peekable();
            if at == door || own.peek().is_some() {
                shard.policy.begin(Now(request.at_ms));
            }
            while let Some((_, id)) = own.next() {
                if own
                    .peek()
                    .is_none_or(|(_, next)| shard.forest.parent(*next) != Some(*id))
                {
                    shard.policy.touch(&shard.forest, *id);
                }
            }
        }
        let mut tip = Tip::default();
        for (depth, address) in chain.iter().enumerate() {
            let at = self.place(address);
            let is_there = depth < found.len()
                || self.bring(trace, address, tip.ancestor(&at).as_ref(), depth);
            tip.push(address.key, Some(at));
            // One shard knows by itself that nothing leads to the rest; of several, the writer has to.
            if !is_there && self.shards.len() > 1 {
                break;
            }
        }
    }

    fn place(&self, address: &BlockAddress) -> usize {
        usize::from(address.slot()) % self.shards.len()
    }

    fn find(&self, address: &BlockAddress) -> Option<(usize, BlockId)> {
        let at = self.place(address);
        Some((at, self.shards.get(at)?.forest.find(&address.key)?))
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

impl Shard {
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
        assert!(cache.shards[0].forest.len() <= capacity);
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
    fn chains_behind_one_system_prompt_use_the_room_of_all_shards() {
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
