//! Replays one trace with every policy at every capacity.

use std::str::FromStr;

use serde::Serialize;
use thiserror::Error;
use ultrakv_cache::{PolicyKind, Setup};

use crate::cache::{Cache, Cost, Saved};
use crate::core_time::spent;
use crate::optimum;
use crate::trace::Trace;

/// What to replay.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Who is compared.
    pub contenders: Vec<Contender>,
    /// Room for blocks.
    pub capacities: Vec<Capacity>,
    /// Shards that share the room, each with a policy of its own.
    pub shards: u16,
    /// What blocks are taken to cost.
    pub cost: Cost,
    /// What policies are made with.
    pub setup: Setup,
    /// Bytes of a token's keys and values as they come.
    pub token_bytes: u64,
}

/// A policy, over blocks that are stored in some form.
#[derive(Clone, Debug, PartialEq)]
pub struct Contender {
    /// As the figures name it.
    pub name: String,
    /// The order of eviction.
    pub kind: PolicyKind,
    /// Stored bytes over original bytes: in the same room there are more blocks by that.
    pub stored: f64,
}

impl From<PolicyKind> for Contender {
    fn from(kind: PolicyKind) -> Self {
        Self {
            name: kind.recipe().name.to_owned(),
            kind,
            stored: 1.0,
        }
    }
}

impl Contender {
    /// The documented strategies, each with what its blocks take: the ratios are those of the codec table (`docs/codecs.md`), for blocks
    /// of 64 tokens in bf16. `paged` keeps what `adaptive` does: here a block has no pages that it could leave half empty.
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

    /// Blocks that it can keep where so many would fit as they came.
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

/// Room for blocks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Capacity {
    /// A share of the trace's different blocks.
    Share(f64),
    /// So many blocks.
    Blocks(usize),
}

impl Capacity {
    /// Blocks of room on a trace.
    fn blocks(self, trace: &Trace) -> usize {
        match self {
            Self::Share(share) => trace.capacity(share),
            Self::Blocks(blocks) => blocks,
        }
    }

    /// Share of a trace's different blocks.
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

/// A text is no capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "expected a percentage of the distinct blocks, above 0 and at most 100, such as 2.5%, or a number of blocks, such as 1000"
)]
pub struct BadCapacity;

/// One policy at one capacity.
#[derive(Clone, Debug, Serialize)]
pub struct Cell {
    /// The policy, or `opt`.
    pub policy: String,
    /// Share of the different blocks.
    pub share: f64,
    /// Blocks of room.
    pub capacity: usize,
    /// Contiguous hits a block asked for.
    pub hit_ratio: f64,
    /// Share of the prefill's operations saved; not computed for the optimum, which is one of hits.
    pub cost_ratio: Option<f64>,
    /// Blocks hit.
    pub hits: u64,
    /// Their keys and values as they come, which nobody has to compute again.
    pub hit_bytes: u64,
    /// Blocks evicted.
    pub evictions: u64,
    /// Blocks not admitted.
    pub bypassed: u64,
}

/// How fast a policy was replayed.
#[derive(Clone, Debug, Serialize)]
pub struct Pace {
    /// The policy.
    pub policy: String,
    /// Blocks asked for in a second of one core, over all capacities: found and used, or made room for and stored.
    pub touches_per_second: f64,
}

/// All cells of a trace.
#[derive(Clone, Debug, Serialize)]
pub struct Table {
    /// The trace.
    pub trace: String,
    /// Its requests.
    pub requests: usize,
    /// Blocks asked for.
    pub touches: usize,
    /// Different blocks.
    pub unique_blocks: usize,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// Bytes of a block as it comes.
    pub block_bytes: u64,
    /// Policies in the plan's order, each at every capacity, then the optimum.
    pub cells: Vec<Cell>,
    /// Policies in the plan's order. These figures are the machine's; all others are the same everywhere.
    pub paces: Vec<Pace>,
}

impl Table {
    /// Hit ratio of a policy at a share.
    pub fn hit_ratio(&self, policy: &str, share: f64) -> Option<f64> {
        self.cells
            .iter()
            .find(|cell| cell.policy == policy && (cell.share - share).abs() < 1e-12)
            .map(|cell| cell.hit_ratio)
    }
}

/// Replays a trace; `progress` is told of the touches done so far, of how many.
pub fn replay(trace: &Trace, plan: &Plan, mut progress: impl FnMut(u64, u64)) -> Table {
    let touches = count(trace.touches());
    let block_bytes = u64::from(trace.block_tokens).saturating_mul(plan.token_bytes);
    let total = touches * count(plan.capacities.len()) * (count(plan.contenders.len()) + 1);
    let mut done = 0;
    let (mut cells, mut paces) = (Vec::new(), Vec::new());
    for contender in &plan.contenders {
        let mut seconds = 0.0_f64;
        for room in &plan.capacities {
            let capacity = contender.capacity(room.blocks(trace));
            let mut cache = Cache::new(
                contender.kind,
                &plan.setup,
                capacity,
                plan.shards,
                plan.cost,
            );
            let began = spent();
            for (number, request) in trace.requests.iter().enumerate() {
                cache.serve(trace, request);
                if number % 1_024 == 0 {
                    progress(done + cache.saved().blocks, total);
                }
            }
            seconds += spent() - began;
            done += touches;
            let place = (room.share(trace), capacity);
            cells.push(cell(&contender.name, place, cache.saved(), block_bytes));
        }
        let replayed = ratio(touches * count(plan.capacities.len()), 1);
        paces.push(Pace {
            policy: contender.name.clone(),
            // A clock may not have moved over a few requests.
            touches_per_second: replayed / seconds.max(1e-9),
        });
    }
    for room in &plan.capacities {
        let capacity = room.blocks(trace);
        let hits = optimum::hits(trace, capacity);
        done += touches;
        progress(done, total);
        let saved = Saved {
            hits,
            blocks: touches,
            ..Saved::default()
        };
        let place = (room.share(trace), capacity);
        let optimum = cell("opt", place, &saved, block_bytes);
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

fn cell(policy: &str, (share, capacity): (f64, usize), saved: &Saved, block_bytes: u64) -> Cell {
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

/// A length as a count.
pub(crate) fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// `a` for each `b`; 0 of nothing.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "counts of a trace are far below 2^53"
)]
pub(crate) fn ratio<N: TryInto<u64>>(a: N, b: N) -> f64 {
    let (a, b) = (a.try_into().unwrap_or(0), b.try_into().unwrap_or(0));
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
