//! Measures the CPU time of eviction policies, in nanoseconds per block of a hit and per insertion into a full cache (victim
//! search, admission decision, eviction and insertion). The insertion cost is reported as the excess over LRU, whose victim is
//! the head of a list, which cancels out the forest's own work. `tests/show/benchmarks/policy-cost` evaluates the results.
//!
//! Eight requests at a time interleave their blocks, so that a chain is not contiguous in memory. The cache is warmed up until
//! the policy's history is full or a tenth of the blocks has been replaced. Policy names as arguments limit the run to those
//! and LRU.
#![expect(
    clippy::as_conversions,
    reason = "the counts of this measuring program are small"
)]

use rustix::time::{ClockId, clock_gettime};
use ultrakv_cache::policy::victim_excluding;
use ultrakv_cache::{
    BlockId, BlockInfo, BlockKey, Forest, IncomingBlock, Inserted, Now, Policy, PolicyKind, Rank,
    Setup,
};

/// The blocks per benchmark chain: a system prompt of `SHARED` blocks that all chains share, followed by a conversation's turns.
const CHAIN: usize = 24;
const SHARED: usize = 4;

/// The number of interleaved requests.
const CONCURRENT_REQUESTS: usize = 8;

/// The number of measured groups of interleaved requests that store new blocks.
const GROUPS: usize = 1_250;
const USES_MAX: usize = 20_000;

/// The number of chains that are looked up before they are touched: their forest nodes fit in the L2 cache.
const FOUND: usize = 64;

/// Each second chain is used again this many groups after it was stored.
const AGAIN_AFTER: usize = 8;

/// How often each measurement is repeated; the median is reported.
const RUNS: usize = 3;

/// The key of a block of a chain.
fn key_of(chain: u64, depth: usize) -> BlockKey {
    let number = if depth < SHARED {
        u64::MAX
    } else {
        chain * CHAIN as u64
    };
    BlockKey::pseudorandom(number.wrapping_add(depth as u64))
}

struct FullCache {
    forest: Forest,
    policy: Box<dyn Policy>,
    capacity: usize,
    /// The number of chains that have been started so far.
    chains: u64,
    /// The number of blocks that arrived while the cache was full.
    decided: u64,
    now: Now,
}

impl FullCache {
    fn begin(&mut self) {
        self.now = self.now.add_ms(10);
        self.policy.begin(self.now);
    }

    /// Serves a group of new conversations, with their blocks interleaved.
    fn group(&mut self) {
        let mut is_over = [false; CONCURRENT_REQUESTS];
        let first = self.chains;
        self.chains += CONCURRENT_REQUESTS as u64;
        for depth in 0..CHAIN {
            for (chain, is_over) in (first..).zip(&mut is_over) {
                if depth == 0 || depth == SHARED {
                    self.begin();
                }
                *is_over = *is_over || self.block(chain, depth).is_none();
            }
        }
        if let Some(chain) = first.checked_sub((AGAIN_AFTER * CONCURRENT_REQUESTS) as u64) {
            (0..CONCURRENT_REQUESTS as u64)
                .step_by(2)
                .for_each(|at| self.again(chain + at));
        }
    }

    /// Touches the cached prefix of a chain.
    fn again(&mut self, chain: u64) {
        self.begin();
        let found = (0..CHAIN).map_while(|depth| self.forest.find(&key_of(chain, depth)));
        if let Some(last) = found.last() {
            self.policy.touch(&self.forest, last);
        }
    }

    /// Finds or stores a block of a chain. Returns `None` if it is not admitted or its parent was evicted.
    fn block(&mut self, chain: u64, depth: usize) -> Option<BlockId> {
        let key = &key_of(chain, depth);
        if let Some(known) = self.forest.find(key) {
            return Some(known);
        }
        let parent = match depth.checked_sub(1) {
            Some(before) => Some(self.forest.find(&key_of(chain, before))?),
            None => None,
        };
        let attributes = BlockInfo {
            bytes: 2 << 20,
            depth: depth as u32,
            cost: 512.0,
        };
        if self.forest.len() >= self.capacity {
            self.decided += 1;
            let candidate = IncomingBlock {
                key,
                parent,
                is_orphan: false,
                facts: attributes,
            };
            let policy = self.policy.as_mut();
            let victim = victim_excluding(policy, &self.forest, Some(&candidate), parent, || {
                Rank::Normal
            })?;
            if !self.policy.admits(&self.forest, &candidate, victim) {
                return None;
            }
            let victim_parent = self.forest.parent(victim);
            self.policy.evict(&self.forest, victim, victim_parent);
            self.forest.remove(victim);
        }
        let parent = parent.map(|id| *self.forest.key(id));
        match self.forest.insert(key, parent.as_ref()) {
            Inserted::New(id) => {
                self.policy.admit(&self.forest, id, &attributes);
                Some(id)
            }
            Inserted::Known(id) => Some(id),
        }
    }
}

/// The CPU time of this thread, which excludes other load on the machine.
fn cpu_ns() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

fn measure(kind: PolicyKind, blocks: usize) -> (f64, f64) {
    let mut full = FullCache {
        forest: Forest::new(),
        policy: kind.make(&Setup::default()),
        capacity: blocks,
        chains: 0,
        decided: 0,
        now: Now(0),
    };
    let warm_up_blocks = (blocks * 6).min(300_000.max(blocks / 10)) as u64;
    while full.decided < warm_up_blocks {
        full.group();
    }
    let ends: Vec<BlockId> = (0..full.chains)
        .filter_map(|chain| full.forest.find(&key_of(chain, CHAIN - 1)))
        .collect();
    let hit = hit_ns(&mut full, &ends);
    let (began, before) = (cpu_ns(), full.decided);
    (0..GROUPS).for_each(|_| full.group());
    let decided = (full.decided - before).max(1);
    (hit, (cpu_ns() - began) / decided as f64)
}

/// Measures hits on chains in scattered order, each used about twice. A request looks its blocks up before it touches them, so the
/// forest's data for each chain is in the CPU cache; the policy's is not.
fn hit_ns(full: &mut FullCache, ends: &[BlockId]) -> f64 {
    let uses = ends.len().min(USES_MAX);
    let order: Vec<BlockId> = (0..uses)
        .map(|number| ends[number * 7_919 % ends.len()])
        .collect();
    let mut spent = 0.0;
    for some in order.chunks(FOUND) {
        for end in some {
            let path = std::iter::successors(Some(*end), |id| full.forest.parent(*id));
            assert_eq!(path.count(), CHAIN, "expected a complete chain");
        }
        let began = cpu_ns();
        for end in some {
            full.begin();
            full.policy.touch(&full.forest, *end);
        }
        spent += cpu_ns() - began;
    }
    spent / (uses * CHAIN) as f64
}

/// Returns a policy's cost of a hit and of an eviction, each the median of `RUNS` measurements.
fn medians(kind: PolicyKind, blocks: usize) -> (f64, f64) {
    let (mut hits, mut evictions): (Vec<_>, Vec<_>) =
        (0..RUNS).map(|_| measure(kind, blocks)).unzip();
    hits.sort_by(f64::total_cmp);
    evictions.sort_by(f64::total_cmp);
    (hits[RUNS / 2], evictions[RUNS / 2])
}

fn main() {
    let names: Vec<String> = std::env::args().skip(1).collect();
    for blocks in [10_000, 100_000, 1_000_000] {
        let (_, base) = medians(PolicyKind::LRU, blocks);
        for kind in PolicyKind::all() {
            if names.is_empty() || names.iter().any(|name| name == kind.descriptor().name) {
                let (hit, eviction) = medians(kind, blocks);
                println!("{kind} {blocks} {hit:.1} {:.1}", eviction - base);
            }
        }
    }
}
