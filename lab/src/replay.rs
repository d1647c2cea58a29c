//! Replays one trace with every policy at every capacity.

use std::str::FromStr;

use serde::Serialize;
use thiserror::Error;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::{PolicyKind, Setup};

use crate::cache::{Cache, Cost, SavingStats};
use crate::core_time::thread_cpu_seconds;
use crate::optimum;
use crate::trace::Trace;

/// The parameters of a replay.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The policies or strategies to compare.
    pub contenders: Vec<Contender>,
    /// Cache capacities to replay at.
    pub capacities: Vec<Capacity>,
    /// Number of shards that share the capacity, each with its own policy.
    pub shards: u16,
    /// The cost model of blocks.
    pub cost: Cost,
    /// Parameters for creating policies.
    pub setup: Setup,
    /// Unencoded bytes of one token's keys and values.
    pub token_bytes: u64,
}

/// An eviction policy combined with a storage ratio.
#[derive(Clone, Debug, PartialEq)]
pub struct Contender {
    /// Name in the results.
    pub name: String,
    /// The eviction policy.
    pub kind: PolicyKind,
    /// The ratio of stored bytes to original bytes, by which the capacity in blocks is divided.
    pub stored: f64,
}

impl From<PolicyKind> for Contender {
    fn from(kind: PolicyKind) -> Self {
        Self {
            name: kind.descriptor().name.to_owned(),
            kind,
            stored: 1.0,
        }
    }
}

impl Contender {
    /// Returns the documented strategies, each with its storage ratio. The ratios are from the codec table (`docs/reference/performance.md`), for
    /// blocks of 64 tokens in bf16. `paged` is omitted: the simulation has no pages, so it would equal `adaptive`.
    pub fn strategies() -> Vec<Self> {
        let strategies = [
            ("lru", "lru", 1.0),
            ("lfu", "lfuda", 1.0),
            ("adaptive", "adaptive", 1.0),
            ("compressed", "adaptive", 1.0 / 1.442),
            ("quantized, int8", "adaptive", 1.0 / 1.906),
            ("quantized, int4", "adaptive", 1.0 / 3.633),
        ];
        let named = strategies.into_iter().filter_map(|(name, policy, stored)| {
            Some(Self {
                name: name.to_owned(),
                kind: PolicyKind::named(policy)?,
                stored,
            })
        });
        named.collect()
    }

    /// Returns how many stored blocks fit in the space of `raw_blocks` unencoded ones.
    fn capacity(&self, raw_blocks: usize) -> usize {
        #[expect(
            clippy::as_conversions,
            clippy::cast_possible_truncation,
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            reason = "numbers of blocks are far below 2^53, and ratios positive"
        )]
        let blocks = (raw_blocks as f64 / self.stored) as usize;
        blocks.max(1)
    }
}

/// A cache capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Capacity {
    /// A fraction of the trace's distinct blocks.
    Share(f64),
    /// A number of blocks.
    Blocks(usize),
}

impl Capacity {
    /// Returns the capacity in blocks for a trace.
    fn blocks(self, trace: &Trace) -> usize {
        match self {
            Self::Share(share) => trace.capacity(share),
            Self::Blocks(blocks) => blocks,
        }
    }

    /// Returns the capacity as a fraction of a trace's distinct blocks.
    fn share(self, trace: &Trace) -> f64 {
        match self {
            Self::Share(share) => share,
            Self::Blocks(blocks) => ratio(blocks, trace.unique_blocks()),
        }
    }
}

impl FromStr for Capacity {
    type Err = BadCapacity;

    fn from_str(text: &str) -> Result<Self, BadCapacity> {
        let text = text.trim();
        let capacity = match text.strip_suffix('%') {
            Some(percent) => percent.trim().parse().ok().and_then(|percent: f64| {
                let is_share = percent > 0.0 && percent <= 100.0;
                is_share.then_some(Self::Share(percent / 100.0))
            }),
            None => {
                let blocks = text.parse::<usize>().ok().filter(|blocks| *blocks > 0);
                blocks.map(Self::Blocks)
            }
        };
        capacity.ok_or(BadCapacity)
    }
}

/// Error from parsing a [`Capacity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "expected a percentage of the distinct blocks, above 0 and at most 100, such as 2.5%, or a number of blocks, such as 1000"
)]
pub struct BadCapacity;

/// The replay result of one policy at one cache capacity.
#[derive(Clone, Debug, Serialize)]
pub struct Cell {
    /// The policy's name, or `opt` for the offline optimum.
    pub policy: String,
    /// Capacity as a fraction of the distinct blocks.
    pub share: f64,
    /// Capacity in blocks.
    pub capacity: usize,
    /// Contiguous hits per requested block.
    pub hit_ratio: f64,
    /// Fraction of the prefill's operations saved; `None` for the optimum, which maximises only hits.
    pub cost_ratio: Option<f64>,
    /// The number of requested blocks that were cache hits.
    pub hits: u64,
    /// Unencoded bytes of the hits, which need no recomputation.
    pub hit_bytes: u64,
    /// Blocks evicted.
    pub evictions: u64,
    /// Blocks not admitted.
    pub bypassed: u64,
}

/// The replay throughput of a policy.
#[derive(Clone, Debug, Serialize)]
pub struct Throughput {
    /// The name of the eviction policy.
    pub policy: String,
    /// Requested blocks handled per second of CPU time, over all capacities, including eviction and insertion on misses.
    pub touches_per_second: f64,
}

/// The replay results of one trace, for every policy and capacity.
#[derive(Clone, Debug, Serialize)]
pub struct Table {
    /// The trace's name.
    pub trace: String,
    /// The number of requests in the trace.
    pub requests: usize,
    /// The number of block accesses in the trace.
    pub touches: usize,
    /// Distinct blocks.
    pub unique_blocks: usize,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// Bytes of an unencoded block.
    pub block_bytes: u64,
    /// The results: policies in the plan's order, each at every capacity, then the offline optimum.
    pub cells: Vec<Cell>,
    /// Throughput of each policy, in the plan's order. It depends on the machine; all other results are deterministic.
    pub paces: Vec<Throughput>,
}

impl Table {
    /// Returns a policy's hit ratio at the capacity that is the fraction `share` of the trace's distinct blocks.
    pub fn hit_ratio(&self, policy: &str, share: f64) -> Option<f64> {
        self.cells
            .iter()
            .find(|cell| cell.policy == policy && (cell.share - share).abs() < 1e-12)
            .map(|cell| cell.hit_ratio)
    }
}

/// Replays a trace. `progress` receives the number of block accesses done so far and the total.
pub fn replay(trace: &Trace, plan: &Plan, mut progress: impl FnMut(u64, u64)) -> Table {
    let touches = to_u64(trace.touches());
    let block_bytes = u64::from(trace.block_tokens).saturating_mul(plan.token_bytes);
    let total = touches * to_u64(plan.capacities.len()) * (to_u64(plan.contenders.len()) + 1);
    let mut done = 0;
    let mut cells = Vec::new();
    let mut paces = Vec::new();
    for contender in &plan.contenders {
        let mut seconds = 0.0_f64;
        for limit in &plan.capacities {
            let capacity = contender.capacity(limit.blocks(trace));
            let mut cache = Cache::new(
                contender.kind,
                &plan.setup,
                capacity,
                plan.shards,
                plan.cost,
            );
            let began = thread_cpu_seconds();
            for (number, request) in trace.requests.iter().enumerate() {
                cache.serve(trace, request);
                if number % 1_024 == 0 {
                    progress(done + cache.saved().blocks, total);
                }
            }
            seconds += thread_cpu_seconds() - began;
            done += touches;
            let share = limit.share(trace);
            cells.push(cell(
                &contender.name,
                share,
                capacity,
                cache.saved(),
                block_bytes,
            ));
        }
        let replayed = ratio(touches * to_u64(plan.capacities.len()), 1);
        paces.push(Throughput {
            policy: contender.name.clone(),
            // A clock may not have moved over a few requests.
            touches_per_second: replayed / seconds.max(1e-9),
        });
    }
    for limit in &plan.capacities {
        let capacity = limit.blocks(trace);
        let hits = optimum::hits(trace, capacity);
        done += touches;
        progress(done, total);
        let saved = SavingStats {
            hits,
            blocks: touches,
            ..SavingStats::default()
        };
        let share = limit.share(trace);
        let optimum = cell("opt", share, capacity, &saved, block_bytes);
        cells.push(Cell {
            cost_ratio: None,
            ..optimum
        });
    }
    Table {
        trace: trace.name.clone(),
        requests: trace.requests.len(),
        touches: trace.touches(),
        unique_blocks: trace.unique_blocks(),
        block_tokens: trace.block_tokens,
        block_bytes,
        cells,
        paces,
    }
}

fn cell(policy: &str, share: f64, capacity: usize, saved: &SavingStats, block_bytes: u64) -> Cell {
    Cell {
        policy: policy.to_owned(),
        share,
        capacity,
        hit_ratio: saved.hit_ratio(),
        cost_ratio: Some(saved.cost_ratio()),
        hits: saved.hits,
        hit_bytes: saved.hits.saturating_mul(block_bytes),
        evictions: saved.evictions,
        bypassed: saved.bypassed,
    }
}

/// Returns `a / b`, or 0 if `b` is 0.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "counts of a trace are far below 2^53"
)]
pub(crate) fn ratio<N: TryInto<u64>>(a: N, b: N) -> f64 {
    let a = a.try_into().debug_unwrap_or(0);
    let b = b.try_into().debug_unwrap_or(0);
    if b == 0 { 0.0 } else { a as f64 / b as f64 }
}

/// The nearest whole number.
#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a float becomes the nearest number that fits"
)]
pub(crate) fn whole(value: f64) -> usize {
    value.round().max(0.0) as usize
}
