//! Predicts the hit rate at a capacity that the cache does not have, by running its policy on a sample of the blocks.
//!
//! A sampled block follows the nearest sampled block before it. Hot prefixes make a sample's size vary far more than its misses, so the
//! misses are divided by the size that the sample should have.
//!
//! # Source
//! Waldspurger, Saemundsson, Ahmad, Park, "Cache modeling and optimization using miniature simulations", ATC 2017; the correction is from
//! Waldspurger, Park, Garthwaite, Ahmad, "Efficient MRC construction with SHARDS", FAST 2015.

use ultrakv_base::to_u64;

use crate::key::{BlockKey, begins_run};
use crate::policy::{BlockInfo, PolicyKind, Setup, as_f64, price};
use crate::simulation::Simulation;
use crate::time::Now;

/// A simulation of a large cache holds this many blocks, or up to twice as many.
const SAMPLE_BLOCKS: u64 = 4_096;
/// Neighbours in a prompt hit and miss together, so one block in this many tokens is enough, down to [`SAMPLE_BLOCKS_MIN`].
const SAMPLE_TOKENS: u32 = 256;
const SAMPLE_BLOCKS_MIN: u64 = 256;
/// The counts are halved at this interval, so that they follow the traffic.
const HALVING_MS: u64 = 3_600_000;

/// A chain of blocks, each known by a hash of its whole prefix.
#[derive(Clone, Copy, Debug)]
pub struct HashedChain<'a> {
    /// The hashes, from depth `first` on.
    pub hashes: &'a [u64],
    /// The depth of the first hash.
    pub first: usize,
    /// The tokens of one block.
    pub block_tokens: u32,
    /// The bytes that one block takes.
    pub block_bytes: u64,
}

/// The predicted behaviour of a cache of one capacity.
#[derive(Debug)]
pub struct Prediction {
    simulation: Simulation,
    /// One block in this many is sampled.
    one_in: u64,
    tokens: u64,
    missed_tokens: u64,
    evicted: u64,
    evicted_age_ms: u64,
    halved: Option<Now>,
    /// The sampled blocks of the current chain, with their depths.
    sampled: Vec<(BlockKey, usize)>,
}

impl Prediction {
    /// An empty cache of `bytes`, whose blocks have about `block_bytes` and `block_tokens`.
    pub fn new(policy: PolicyKind, bytes: u64, block_bytes: u64, block_tokens: u32) -> Self {
        let blocks = bytes / block_bytes.max(1);
        let by_tokens =
            u64::from(SAMPLE_TOKENS / block_tokens.max(1)).min(blocks / SAMPLE_BLOCKS_MIN);
        let one_in = (blocks / SAMPLE_BLOCKS).max(by_tokens).max(1);
        Self {
            simulation: Simulation::new(policy, &Setup::default(), bytes / one_in),
            one_in,
            tokens: 0,
            missed_tokens: 0,
            evicted: 0,
            evicted_age_ms: 0,
            halved: None,
            sampled: Vec::new(),
        }
    }

    /// Serves a prompt: finds its cached prefix, and stores the rest.
    pub fn look_up(&mut self, chain: &HashedChain<'_>, now: Now) {
        self.look_up_after(chain, 0, now);
    }

    /// As [`Self::look_up`], for an engine whose own cache has the first `local` blocks. Those hit at any capacity.
    pub fn look_up_after(&mut self, chain: &HashedChain<'_>, local: usize, now: Now) {
        if now.since_ms(*self.halved.get_or_insert(now)) >= HALVING_MS {
            self.halved = Some(now);
            self.tokens /= 2;
            self.missed_tokens /= 2;
            self.evicted /= 2;
            self.evicted_age_ms /= 2;
        }
        self.sample(chain);
        let forest = self.simulation.forest();
        let found = self.sampled.iter().map_while(|(key, _)| forest.find(key));
        let (hits, last) = found.fold((0, None), |(hits, _), id| (hits + 1, Some(id)));
        self.simulation.begin(now, last);
        let tokens = u64::from(chain.block_tokens);
        self.tokens += to_u64(chain.hashes.len()) * tokens;
        let served = hits.max(self.sampled.partition_point(|(_, depth)| *depth < local));
        self.missed_tokens += to_u64(self.sampled.len() - served) * self.one_in * tokens;
        self.store_from(hits, chain);
    }

    /// Stores blocks that no prompt has asked for, such as generated ones.
    pub fn store(&mut self, chain: &HashedChain<'_>) {
        self.sample(chain);
        self.store_from(0, chain);
    }

    fn sample(&mut self, chain: &HashedChain<'_>) {
        let limit = u64::MAX / self.one_in;
        let blocks = chain.hashes.iter().zip(chain.first..);
        let sampled = blocks.filter(|(hash, _)| **hash <= limit);
        self.sampled.clear();
        self.sampled.extend(sampled.map(|(hash, depth)| {
            // The leading bits of sampled hashes are alike, and tables need them to differ.
            let word = hash.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes();
            (BlockKey::from_bytes(bytemuck::cast([word; 4])), depth)
        }));
    }

    fn store_from(&mut self, start: usize, chain: &HashedChain<'_>) {
        let (before, rest) = self.sampled.split_at(start);
        let mut parent = before.last().map(|(key, _)| key);
        let tokens = chain.block_tokens;
        for (key, depth) in rest {
            let info = BlockInfo {
                bytes: chain.block_bytes,
                // A gap before the first block of a run would mean that the chain is spread over nodes.
                depth: u32::try_from(
                    depth + usize::from(self.one_in > 1 && *depth > 0 && begins_run(*depth)),
                )
                .unwrap_or(u32::MAX),
                cost: price::recompute_cost(tokens, to_u64(*depth) * u64::from(tokens)),
            };
            let on_evict = |_: &BlockKey, age_ms| {
                self.evicted += 1;
                self.evicted_age_ms += age_ms;
            };
            if self.simulation.store(key, parent, info, on_evict).is_err() {
                return;
            }
            parent = Some(key);
        }
    }

    /// The share of the looked-up tokens that would have been cached.
    pub fn hit_rate(&self) -> f64 {
        as_f64(self.tokens.saturating_sub(self.missed_tokens)) / as_f64(self.tokens.max(1))
    }

    /// The mean time from a block's last use to its eviction; `None` if none was evicted.
    pub fn eviction_age_ms(&self) -> Option<u64> {
        self.evicted_age_ms.checked_div(self.evicted)
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn a_sampled_loop_hits_only_if_it_fits() {
        let run = |blocks: u64| {
            let mut cache =
                Prediction::new(PolicyKind::named("lru").unwrap(), blocks * 100, 100, 16);
            for second in 0..4_000_u64 {
                let hash = |depth: u64| xxh3_64(&(second % 1_000 * 100 + depth).to_le_bytes());
                let chain = HashedChain {
                    hashes: &Vec::from_iter((0..100_u64).map(hash)),
                    first: 0,
                    block_tokens: 16,
                    block_bytes: 100,
                };
                cache.look_up(&chain, Now(second * 100));
            }
            assert!(cache.one_in > 10);
            (cache.hit_rate(), cache.eviction_age_ms())
        };
        let ((small, age), (large, no_age)) = (run(50_000), run(120_000));
        assert!(
            small < 0.03 && (large - 0.75).abs() < 0.02,
            "{small} {large}"
        );
        assert!((45_000..55_000).contains(&age.unwrap()), "{age:?}");
        assert_eq!(no_age, None);
    }
}
