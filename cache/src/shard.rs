//! The shard state machine, driven by a device's actor: events in, effects out. Time is an argument, and memory is only page
//! numbers.
//!
//! The lifecycle of a block:
//!
//! ```text
//! Reserve ──▶ pages taken, invisible ──Commit──▶ visible: forest, policy, block table
//!    │               │ Abort, or timeout            │ evicted, demoted, removed, expired, purged
//!    │               ▼                              ▼
//!    └─ NoRoom      free  ◀──────────── no lease ── gone from every table
//!                    ▲                              │ leases open
//!                    └───── last Release ───── remains: pages only, invisible to lookups
//! ```

use std::collections::BTreeMap;

use ultrakv_base::to_u64;

use crate::arena::Extents;
use crate::budget::{Budget, Usage};
use crate::effect::Effect;
use crate::entry::{Entries, SharedBudget};
use crate::event::{ContractId, Event, Pin, Term};
use crate::forest::{BlockId, Forest};
use crate::key::BlockKey;
use crate::lease::{AllocationId, Leases};
use crate::policy::{Policy, PolicyKind, Rank, Setup};
use crate::quota::Quotas;
use crate::record::BlockTable;
use crate::region::Regions;
use crate::reservation::Reservations;
use crate::shard::capacity::Goal;
use crate::time::Now;

mod adopt;
mod capacity;
mod checkpoints;
pub(crate) mod chunks;
mod demote;
mod entries;
mod files;
pub(crate) mod holds;
mod limits;
mod listing;
mod lookup;
mod orders;
mod paging;
mod quota;
mod ranking;
mod recast;
mod restart;
mod samples;
mod sharing;
mod status;
mod store;
mod upkeep;

pub use demote::{Demoted, Demotion};
pub use entries::EntryTable;
pub use paging::Paging;
pub use ranking::RankedBlock;
pub use restart::SavedBlock;
pub use status::BlockStatus;

/// Maximum blocks of a shard. Ghosts can double the vertices, whose ids have 31 bits.
pub const BLOCKS_MAX: u32 = 1 << 30;

/// Maximum expired leases and reservations that are ended before one event.
const EXPIRE_STEP: u32 = 4_096;

/// Blocks checked for expiry per tick: 16 384 records are 700 KiB, well under a millisecond.
const SWEEP_STEP: u32 = 16_384;

/// How a shard is set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardConfig {
    /// The shard's initial budget.
    pub budget: Budget,
    /// The size of a page, the shard's allocation unit, in bytes.
    pub page_bytes: u32,
    /// Virtual size of each arena's region. Blocks of one domain never exceed it, whatever the budget grows to.
    pub arena_bytes: u64,
    /// The most arenas that the shard may have open.
    pub arenas_max: u16,
    /// The initial eviction policy.
    pub policy: PolicyKind,
    /// Parameters for creating the policy.
    pub policy_setup: Setup,
    /// Longest `Timed` term of a lease or reservation.
    pub lease_ms_max: u32,
    /// Maximum leased blocks, counted once per lease.
    pub leases_max: u32,
    /// Maximum open reservations.
    pub reservations_max: u32,
    /// Whether to emit an effect for every block that is added or removed, for a directory that many nodes share.
    pub tells_changes: bool,
}

impl ShardConfig {
    /// The defaults for a budget: 64 KiB pages, regions as large as the budget, LRU, terms up to a minute.
    pub const fn new(budget: Budget) -> Self {
        Self {
            budget,
            page_bytes: 64 << 10,
            arena_bytes: budget.bytes_max,
            arenas_max: 4_096,
            policy: PolicyKind::LRU,
            policy_setup: Setup { seed: 0 },
            lease_ms_max: 60_000,
            leases_max: 1 << 20,
            reservations_max: 4_096,
            tells_changes: false,
        }
    }
}

/// A shard's counters since its creation, and its current usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// The shard's current usage.
    pub usage: Usage,
    /// The shard's budget limits that are in force now.
    pub budget: Budget,
    /// Bytes of physical memory that arenas hold, free pages that are still resident included.
    pub resident_bytes: u64,
    /// Used bytes that payloads fill. The rest is padding in their last pages.
    pub payload_bytes: u64,
    /// Blocks stored in several extents, which readers have to copy together.
    pub scattered: u64,
    /// Blocks that a lookup can find, including expired ones that have not been removed yet.
    pub blocks_visible: u64,
    /// The number of entries that the shard holds.
    pub entries: u64,
    /// The number of open leases.
    pub leases: u64,
    /// The number of open reservations of pages.
    pub reservations: u64,
    /// The number of arenas that the shard has open.
    pub arenas: u32,
    /// Block lookups (one per key of `Match` and `Get`) since the start.
    pub lookups: u64,
    /// The number of block lookups that found their block.
    pub hits: u64,
    /// The number of blocks committed since the shard's creation.
    pub stored: u64,
    /// Blocks evicted to free space.
    pub evicted: u64,
    /// The bytes of the replaced checkpoints that were evicted, which no lower tier gets.
    pub replaced_bytes: u64,
    /// Blocks that were re-encoded in fewer bytes instead of being evicted.
    pub shrunk: u64,
    /// The bytes freed by re-encoding blocks.
    pub shrunk_bytes: u64,
    /// The number of blocks that were removed because their TTL ran out.
    pub expired: u64,
    /// The number of entry lookups by clients.
    pub entry_lookups: u64,
    /// Entry lookups that found an entry.
    pub entry_hits: u64,
    /// Cached entries evicted to free space.
    pub entries_evicted: u64,
    /// Requests refused for lack of space, leases or reservations.
    pub refused: u64,
}

/// One device's single-writer partition of a node's cache.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    budget: Budget,
    usage: Usage,
    /// The latest instant seen. An earlier input never moves it back.
    now: Now,
    forest: Forest,
    policy: Box<dyn Policy>,
    table: BlockTable,
    regions: Regions,
    /// The number of parts of each new arena.
    arena_parts: u8,
    /// The part of its arena in which a new block should lie.
    preferred_part: Option<u8>,
    backing: Backing,
    chunks: chunks::Chunks,
    files: Option<files::Files>,
    unverified: restart::Unverified,
    samples: samples::Samples,
    leases: Leases,
    /// Pages of blocks that were removed while leased; freed by the last release.
    remains: BTreeMap<AllocationId, Remains>,
    demoting: demote::Demoting,
    marks: holds::Marks,
    checkpoints: checkpoints::Checkpoints,
    reservations: Reservations,
    entries: Entries,
    shared: SharedBudget,
    quotas: Quotas,
    working: orders::WorkingSet,
    /// The number of blocks that have a time to live.
    timed_blocks: u64,
    /// The last stored block, if it continues a chain and is still present.
    newest: Option<BlockId>,
    /// The end of the chain that lower limits have begun to evict, until the next request.
    cut_next: Option<BlockId>,
    /// Number of regions with a purge in progress.
    purging: u32,
    /// The table indices of retired arenas, to be closed once they are empty.
    retired: Vec<u16>,
    /// The next block id that the sweep for expired and purged blocks checks.
    sweep_at: u32,
    /// Change notifications of the current event that are not emitted yet.
    changes: Vec<Effect>,
    is_under_pressure: bool,
    /// Cost of reading one byte of a re-encoded block, as last configured; `None` while re-encoding is off.
    shrink_cost: Option<f32>,
    /// The quality contract whose blocks are not shrunk.
    suspended_contract: ContractId,
    /// The block id last considered for re-encoding.
    shrink_at: u32,
    /// Bytes of the payloads of all blocks in the table.
    payload_bytes: u64,
    counters: ShardStats,
}

/// What lies behind the pages of the shared pool, which decides when free ones are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Backing {
    /// Memory that is taken and returned by the page.
    Sparse,
    /// Memory that a device pins, and that is taken and returned by the [chunk](chunks). Other pages are discarded only on request.
    Pinned,
    /// Memory that is allocated before its use, as [files](files) are. Pages are discarded only on request.
    Fixed,
}

/// The pages of a block that was removed while leased.
#[derive(Debug)]
struct Remains {
    extents: Extents,
    tokens: u32,
    leases: u32,
}

impl Shard {
    /// Creates an empty shard. Inconsistent limits are clamped: entries and pins to the total bytes, blocks to [`BLOCKS_MAX`], and
    /// a page to at least one byte.
    pub fn new(config: ShardConfig) -> Self {
        let config = ShardConfig {
            page_bytes: config.page_bytes.max(1),
            ..config
        };
        Self {
            config,
            budget: clamp_budget(config.budget),
            usage: Usage::default(),
            now: Now::default(),
            forest: Forest::new(),
            policy: config.policy.make(&config.policy_setup),
            table: BlockTable::default(),
            regions: Regions::default(),
            arena_parts: 1,
            preferred_part: None,
            backing: Backing::Sparse,
            chunks: chunks::Chunks::default(),
            files: None,
            unverified: restart::Unverified::default(),
            samples: samples::Samples::default(),
            leases: Leases::default(),
            remains: BTreeMap::new(),
            demoting: demote::Demoting::default(),
            marks: holds::Marks::default(),
            checkpoints: checkpoints::Checkpoints::default(),
            reservations: Reservations::default(),
            entries: Entries::default(),
            shared: SharedBudget::default(),
            quotas: Quotas::default(),
            working: orders::WorkingSet::default(),
            timed_blocks: 0,
            newest: None,
            cut_next: None,
            purging: 0,
            retired: Vec::new(),
            sweep_at: 0,
            changes: Vec::new(),
            is_under_pressure: false,
            shrink_cost: None,
            suspended_contract: ContractId::NONE,
            shrink_at: 0,
            payload_bytes: 0,
            counters: ShardStats::default(),
        }
    }

    /// Handles one event at the time `now` and appends its effects. Accepts any event, in any order, at any time.
    ///
    /// # Panics
    /// If an internal invariant is broken, such as used ≤ budget. The supervisor then restarts the shard empty.
    #[expect(clippy::too_many_lines, reason = "one arm a event, and nothing else")]
    pub fn handle(&mut self, event: Event, now: Now, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        self.expire();
        let is_tick = matches!(event, Event::Tick);
        match event {
            Event::Match {
                ticket,
                chain,
                lease,
            } => {
                effects.push(self.match_chain(ticket, &chain, lease));
            }
            Event::Get {
                ticket,
                keys,
                is_use,
                term,
            } => {
                let blocks = self.lend(&keys, is_use, term);
                effects.push(Effect::Lent { ticket, blocks });
            }
            Event::Reserve { ticket, block } => self.reserve(ticket, *block, effects),
            Event::Commit {
                ticket,
                reservation,
            } => effects.push(self.commit(ticket, reservation)),
            Event::Abort { reservation } => self.abort(reservation),
            Event::Release { lease } => self.release(lease),
            Event::Touch { keys } => {
                self.touch(&keys);
            }
            Event::Expect { keys, ms } => self.expect_use(&keys, ms),
            Event::Pin { ticket, keys, pin } => {
                let outcomes = keys.iter().map(|key| self.pin(key, pin)).collect();
                effects.push(Effect::Pinned { ticket, outcomes });
            }
            Event::Remove { ticket, keys } => {
                let blocks = self.remove(&keys);
                effects.push(Effect::Removed { ticket, blocks });
            }
            Event::Purge { ticket, arena } => effects.push(self.purge(ticket, arena)),
            Event::Evict {
                ticket,
                bytes_goal,
                tokens_goal,
                batch_max,
                shrink,
            } => {
                let goal = Goal {
                    bytes: bytes_goal,
                    tokens: tokens_goal,
                };
                effects.push(self.evict(ticket, goal, batch_max, shrink));
            }
            Event::Recast { ticket, recast } => self.recast(ticket, &recast, effects),
            Event::KeepRaw { key } => self.keep_raw(&key),
            Event::Gather { ticket, blocks_max } => {
                let blocks = self.gather(blocks_max);
                effects.push(Effect::Scattered { ticket, blocks });
            }
            Event::List { ticket, page } => effects.push(self.list(ticket, page)),
            Event::Tick => self.sweep(SWEEP_STEP),
            Event::Quotas { quotas } => self.set_quotas(&quotas),
            Event::Resize { ticket, budget } => {
                let fit = self.resize(budget);
                effects.push(Effect::Resized { ticket, fit });
            }
            Event::Adopt { ticket, policy } => {
                let blocks = self.adopt(policy);
                effects.push(Effect::Adopted { ticket, blocks });
            }
        }
        self.settle(is_tick, effects);
    }

    /// Returns the shard's counters and current usage.
    pub fn stats(&self) -> ShardStats {
        let resident_free = self.resident_free_bytes();
        let hidden: u64 = self
            .regions
            .iter()
            .filter(|region| region.is_purging)
            .map(|region| region.blocks)
            .sum();
        ShardStats {
            usage: self.usage,
            budget: self.budget,
            resident_bytes: self.usage.bytes - self.usage.entry_bytes + resident_free,
            payload_bytes: self.payload_bytes,
            scattered: to_u64(self.table.scattered_len()),
            blocks_visible: to_u64(self.forest.len()).saturating_sub(hidden),
            entries: to_u64(self.entries.len()),
            leases: to_u64(self.leases.len()),
            reservations: to_u64(self.reservations.len()),
            arenas: u32::try_from(self.regions.len()).unwrap_or(u32::MAX),
            ..self.counters
        }
    }

    /// Ends expired leases and reservations, up to `EXPIRE_STEP`; the next event continues. Lookups check the time themselves, so
    /// they never find expired data.
    fn expire(&mut self) {
        for _ in 0..EXPIRE_STEP {
            if let Some(lease) = self.leases.due(self.now) {
                self.release(lease);
            } else if let Some(reservation) = self.reservations.due(self.now) {
                self.abort(reservation);
            } else {
                break;
            }
        }
    }

    /// Brings memory under the budget, closes empty retired arenas, and checks that every limit holds.
    fn settle(&mut self, is_tick: bool, effects: &mut Vec<Effect>) {
        effects.append(&mut self.changes);
        self.close_retired(effects);
        self.follow_budget_in_chunks();
        if is_tick {
            self.release_empty_chunks(effects);
        }
        self.discard_excess(effects);
        effects.append(&mut self.changes);
        let over = |used: u64, max: u64, watermark: u16| used.saturating_sub(part(max, watermark));
        let Budget {
            bytes_max,
            tokens_max,
            watermark_high,
            watermark_low,
            ..
        } = self.budget;
        let tokens_max = tokens_max.unwrap_or(u64::MAX);
        let usage = self.usage_after_demotion();
        let is_under_pressure = over(usage.bytes, bytes_max, watermark_high) > 0
            || over(usage.tokens, tokens_max, watermark_high) > 0;
        if is_under_pressure && (is_tick || !self.is_under_pressure) {
            effects.push(Effect::Pressure {
                bytes_over: over(usage.bytes, bytes_max, watermark_low),
                tokens_over: over(usage.tokens, tokens_max, watermark_low),
            });
        }
        self.is_under_pressure = is_under_pressure;
        assert!(
            self.usage.is_within(&self.budget),
            "{:?} exceeds {:?}",
            self.usage,
            self.budget
        );
        // Free pages that share a system page with a leased or pinned block have to wait for it.
        assert!(
            self.excess_bytes() == 0 || self.page_group() > 1,
            "used and resident pages exceed {bytes_max} bytes: {:?}",
            self.usage,
        );
    }

    /// Number of pages that share one 4 KiB page of the operating system. Only simulations, which have no real memory, use pages
    /// below 1 KiB.
    const fn page_group(&self) -> u32 {
        match self.config.page_bytes {
            1_024 => 4,
            2_048 => 2,
            _ => 1,
        }
    }

    fn resident_free_bytes(&self) -> u64 {
        self.regions.resident_free_pages() * u64::from(self.config.page_bytes)
    }

    /// Whether a block is visible: it has not expired, and its domain is not being purged.
    fn is_live(&self, id: BlockId) -> bool {
        let record = &self.table.records[id.0];
        self.now < record.expires() && !self.regions[record.arena].is_purging
    }

    fn find_live(&self, key: &BlockKey) -> Option<BlockId> {
        self.forest.find(key).filter(|id| self.is_live(*id))
    }

    fn until(&self, term: Term) -> Option<Now> {
        match term {
            Term::Held => None,
            Term::Timed { ms } => {
                Some(self.now.add_ms(u64::from(ms.min(self.config.lease_ms_max))))
            }
        }
    }

    fn pages(&self, payload_bytes: u64) -> u64 {
        payload_bytes.div_ceil(u64::from(self.config.page_bytes))
    }

    fn bytes_of(&self, extents: &Extents) -> u64 {
        u64::from(extents.pages()) * u64::from(self.config.page_bytes)
    }
}

/// Clamps a budget's limits so that they are consistent.
fn clamp_budget(budget: Budget) -> Budget {
    Budget {
        entry_bytes_max: budget.entry_bytes_max.min(budget.bytes_max),
        pin_bytes_max: budget.pin_bytes_max.min(budget.bytes_max),
        blocks_max: budget.blocks_max.min(BLOCKS_MAX),
        watermark_high: budget.watermark_high.min(1_000),
        watermark_low: budget.watermark_low.min(budget.watermark_high).min(1_000),
        ..budget
    }
}

/// Returns `per_mille` (at most 1 000) of `max`. Computed in two parts, to avoid both overflow and a slow 128-bit division.
fn part(max: u64, per_mille: u16) -> u64 {
    let per_mille = u64::from(per_mille);
    max / 1_000 * per_mille + max % 1_000 * per_mille / 1_000
}

/// Returns the eviction rank for a pin.
const fn rank_of(pin: Pin) -> Rank {
    match pin {
        Pin::None | Pin::Hard => Rank::Normal,
        Pin::Soft => Rank::Last,
    }
}

#[cfg(test)]
mod tests;
