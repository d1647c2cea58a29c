//! The adaptive eviction policy, "prefix Gittins": it ranks blocks by the recompute cost that they are expected to save, per byte
//! and per request.
//!
//! # Source
//! Our own combination of published parts. See `curve` for the index and the estimates. Candidate sampling follows Psounis,
//! Prabhakar, "A randomized web-cache replacement scheme", 2001, and Waldspurger, Saemundsson, Ahmad, Park, "Cache modeling and
//! optimization using miniature simulations", ATC 2017.
//!
//! # Algorithm
//! 1. A block's *class* consists of features that are cheap to track: its hits, its depth, the number of children it ever had,
//!    and the conversation turn (visit to its path) that stored it.
//! 2. For each class, the policy counts reuse intervals in requests: from one use to the next, or until the block is no longer
//!    tracked. Evicted blocks are tracked as ghosts, so that eviction does not bias the estimates.
//! 3. The *index* of a class at a given age is the best ratio of reuse probability to waiting time, plus a small prior for hits.
//!    If a client has announced a use, the index is the greater of this and the value from `hints`.
//! 4. Score = index × recompute cost ÷ stored bytes.
//! 5. The victim has the lowest score among randomly sampled leaves, the leaves that earlier evictions exposed, and the newest;
//!    ties go to the deepest. Chains are usually evicted whole, so no new sample is taken while a candidate scores as low as the
//!    last sample's victim. A new block that scores lower still is not admitted.
//! 6. When a chain is on several nodes, a local leaf may have descendants elsewhere, and each node evicts
//!    independently. To make all nodes evict the same chains, and from the end, such blocks are marked *spread*: depth and turn
//!    do not affect the class, the last block of a run counts as having a child, and blocks nearer the root are worth more.
//! 7. A *standalone* block has depth 0 and never had a child. It may be any part of a prefix that the client tracks itself, and
//!    evicting such blocks by score leaves gaps in every prefix. They are therefore evicted in exact LRU order, and only the
//!    oldest competes with the chains. They share one class, so that its score reflects the end of the queue and not one block's
//!    history.
//! 8. *Attachments* join that queue, since a chain is of no use without its last ones. One that was evicted never returns, so nothing is
//!    learned from them: each is scored as the end of a chain of its age.
// Indices are in range: every id is reached when it is admitted; lists of leaves are two.

use std::fmt;

use ultrakv_base::to_usize;

use crate::forest::{BlockId, Forest};
use crate::key::begins_run;
use crate::policy::adaptive::curve::Curves;
use crate::policy::adaptive::hints::Hints;
use crate::policy::adaptive::leaves::Leaves;
use crate::policy::adaptive::pool::{Candidate, Pool};
use crate::policy::adaptive::record::{
    EXPECTED, History, LAST, LEAF, POOLED, PRESENT, QUEUED, Record, SPREAD, SUSPENDED,
};
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::rng::SplitMix64;
use crate::policy::{
    AbsentBlocks, BlockInfo, BlockUses, Explanation, IncomingBlock, Policy, PolicyDescriptor,
    PolicyStats, Rank, Setup, path,
};
use crate::slab::Slab;
use crate::time::Now;

mod absent;
mod curve;
mod estimate;
mod hints;
mod leaves;
mod pool;
mod record;
mod report;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "adaptive",
    summary: "Evicts the lowest expected saving per byte first, as learned from the traffic.",
    source: "prefix Gittins: original, based on Gittins 1979, LHD 2018 and miniature simulations 2017",
    make: |setup| Box::new(Adaptive::new(setup)),
};

/// Leaves sampled in each random draw of eviction candidates, in addition to the pooled candidates.
const SAMPLE_SIZE: u32 = 16;

/// Records read per batch, so that their cache misses overlap.
const BATCH: usize = 16;

/// Blocks of a path that are prefetched ahead of the one being updated.
const PATH_AHEAD: usize = 8;

/// Leaves sampled when the pool of eviction candidates is empty.
const FIRST_SAMPLE_SIZE: u32 = 64;

/// Ghosts (histories of evicted blocks) kept for each block present.
const GHOSTS_PER_BLOCK: usize = 5;

/// Ghosts (histories of evicted blocks) kept however few blocks are present.
const GHOSTS_MIN: usize = 1_024;

/// Minimum requests between two estimates of the reuse statistics.
const ESTIMATE_REQUESTS: u32 = 128;

/// Minimum blocks used and stored between two estimates of the reuse statistics, so that short requests do not pay for an estimate every
/// few blocks.
const ESTIMATE_BLOCKS: u32 = 2_048;

/// Between two reuse estimates, at least one in this many present blocks must also be used or stored: a large cache's statistics change no
/// faster.
const ESTIMATE_SHARE: u32 = 8;

/// After a run arrives whose parent is on another shard, this many blocks count as part of chains spread over shards. With two shards, the
/// probability that one gets this many without another such run is at most 1 in 65 536.
const SPREAD_BLOCKS: u32 = 256;

/// The adaptive (prefix Gittins) eviction policy. The module documentation describes the algorithm.
pub struct Adaptive {
    records: Slab<Record>,
    /// One more than the largest block id seen.
    slots: u32,
    present: u32,
    leaves: [Leaves; 2],
    pools: [Pool; 2],
    ghosts: Ghosts<History>,
    curves: Curves,
    rng: SplitMix64,
    /// Number of the request that is being served.
    request: u32,
    /// Number of the request at which the reuse statistics were last estimated. `work` counts blocks used and stored since.
    estimated: u32,
    work: u32,
    newest: Option<BlockId>,
    /// Number of upcoming blocks that still count as part of chains spread over several shards.
    spread_left: u32,
    hints: Hints,
    now: Now,
}

impl fmt::Debug for Adaptive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Adaptive({} blocks, {} ghosts)",
            self.present,
            self.ghosts.len()
        )
    }
}

impl Adaptive {
    /// Creates an empty policy.
    pub fn new(setup: &Setup) -> Self {
        Self {
            records: Slab::new(),
            slots: 0,
            present: 0,
            leaves: [Leaves::default(), Leaves::default()],
            pools: [Pool::default(), Pool::default()],
            ghosts: Ghosts::new(),
            curves: Curves::new(),
            rng: SplitMix64::new(setup.seed),
            request: 1,
            estimated: 0,
            work: 0,
            newest: None,
            spread_left: 0,
            hints: Hints::default(),
            now: Now(0),
        }
    }

    fn age(&self, history: &History) -> u32 {
        self.request.wrapping_sub(history.used)
    }

    /// Scores a block from its history alone, without client hints.
    fn score(&self, history: &History, value: f32) -> f32 {
        self.curves.index(history.class(), self.age(history)) * value
    }

    /// Scores a present block, including its client hint.
    fn score_of(&self, id: u32, record: &Record) -> f32 {
        let learned = self.score(&record.history(), record.value);
        if record.has(EXPECTED) {
            return learned.max(self.hints.index(id, self.now) * record.value);
        }
        learned
    }

    /// Removes a block's client hint.
    fn clear_hint(&mut self, id: u32) {
        if self.records[id].has(EXPECTED) {
            self.records[id].set(EXPECTED, false);
            self.hints.remove(id);
        }
    }

    /// Sets or clears a state flag of a block, and moves it between the leaf lists accordingly.
    fn set_state(&mut self, id: u32, state: u32, on: bool) {
        let before = self.records[id].list();
        self.records[id].set(state, on);
        let after = self.records[id].list();
        if before != after {
            if let Some(list) = before {
                self.leaves[list].remove(&mut self.records, id);
                // A stale pool entry is dropped when it is next inspected.
                self.records[id].set(POOLED, false);
            }
            if let Some(list) = after {
                self.leaves[list].add(&mut self.records, id);
            }
        }
    }

    /// Returns the conversation turn for a new child of `parent`.
    fn turn_after(&self, parent: Option<BlockId>) -> u32 {
        if self.spread_left > 0 {
            return SPREAD;
        }
        let Some(BlockId(parent)) = parent else {
            return 1;
        };
        self.turn_of_child(self.records[parent].history())
    }

    /// A parent that this same request stored belongs to the same turn.
    fn turn_of_child(&self, parent: History) -> u32 {
        parent.turn() + u32::from(parent.hits() > 0 || parent.used != self.request)
    }

    /// Returns an admitted block's history: that of its ghost if there is one, else a new one.
    fn history_on_admit(&mut self, hash: u64, parent: Option<BlockId>, depth: u32) -> History {
        let Some(mut history) = self.ghosts.remove(hash) else {
            return History::new(self.request, depth, self.turn_after(parent));
        };
        if !history.is_released() {
            self.curves.record_use(history.class(), self.age(&history));
            history.hit(self.request);
        }
        history
    }

    fn add_ghost(&mut self, hash: u64, history: History) {
        self.ghosts.insert(hash, history);
        let ghosts_max = GHOSTS_MIN.max(to_usize(self.present) * GHOSTS_PER_BLOCK);
        while self.ghosts.len() > ghosts_max {
            if let Some((_, history)) = self.ghosts.pop_oldest() {
                self.curves
                    .record_censored(history.class(), self.age(&history));
            }
        }
    }

    fn end_history(&mut self, hash: u64, history: History, keep_ghost: bool) {
        if keep_ghost {
            self.add_ghost(hash, history);
        } else {
            self.curves
                .record_censored(history.class(), self.age(&history));
        }
    }

    fn add_record(&mut self, forest: &Forest, id: BlockId, history: History, info: &BlockInfo) {
        self.records.grow_to(id.0);
        self.slots = self.slots.max(id.0 + 1);
        self.present += 1;
        self.records[id.0] = Record::new(history, history.weigh(info.value()));
        self.set_state(id.0, PRESENT, true);
        self.set_state(id.0, LEAF, forest.is_leaf(id));
        if let Some(BlockId(parent)) = forest.parent(id) {
            self.set_state(parent, LEAF, false);
        }
    }

    fn remove_block(
        &mut self,
        forest: &Forest,
        id: BlockId,
        parent: Option<BlockId>,
        keep_ghost: bool,
    ) {
        let history = self.records[id.0].history();
        self.set_state(id.0, PRESENT, false);
        self.clear_hint(id.0);
        self.records[id.0] = Record::default();
        self.present -= 1;
        if !history.is_attachment() {
            self.end_history(hash_of(forest.key(id)), history, keep_ghost);
        }
        if let Some(BlockId(parent)) = parent
            && forest.children(BlockId(parent)) == 1
        {
            // A child that was linked late has not been counted.
            if self.records[parent].history().is_standalone() {
                self.set_state(parent, LEAF, false);
                self.records[parent].history_mut().gain_child();
            }
            self.set_state(parent, LEAF, true);
            if let Some(list) = self.records[parent].list() {
                self.offer(list, parent, self.records[parent]);
            }
        }
        if self.newest == Some(id) {
            self.newest = parent;
        }
    }

    /// Returns a victim from one list of leaves (normal or soft-pinned), if that has a leaf. The loop terminates: a draw fails only if all
    /// candidates have gained children, and it removes those from the list.
    fn lowest(&mut self, forest: &Forest, list: usize) -> Option<BlockId> {
        let oldest = self.oldest_queued(forest, list);
        let mut drawn = None;
        while drawn.is_none() && self.leaves[list].len() > 0 {
            drawn = self.lowest_drawn(forest, list);
        }
        let drawn = drawn.filter(|drawn| oldest.is_none_or(|oldest| drawn.evicts_before(&oldest)));
        drawn.or(oldest).map(|candidate| BlockId(candidate.id))
    }

    /// Returns the least recently used queued leaf without a hint. A hinted block leaves the queue only on reaching its end,
    /// and competes by score from then on, so a hint never causes an earlier eviction.
    fn oldest_queued(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        loop {
            let BlockId(id) = self.leaves[list].queued().next()?;
            if !forest.is_leaf(BlockId(id)) {
                self.set_state(id, LEAF, false);
            } else if self.records[id].has(EXPECTED) {
                self.leaves[list].remove(&mut self.records, id);
                self.leaves[list].add_sampled(&mut self.records, id);
            } else {
                return Some(self.scored(id, &self.records[id]));
            }
        }
    }

    /// Returns the lowest-scoring leaf of one list, among the pooled candidates, a new sample if needed, and the newest block.
    fn lowest_drawn(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        let mut pool = std::mem::take(&mut self.pools[list]);
        pool.refresh(self.request, |id| {
            self.candidate(id, list).map(|candidate| candidate.score)
        });
        self.pools[list] = pool;
        let mut lowest = self.lowest_pooled(forest, list);
        // With few leaves, all are scored every time, because the choice matters most then.
        let are_few = self.leaves[list].len() <= SAMPLE_SIZE;
        if are_few || !lowest.is_some_and(|lowest| self.pools[list].try_skip_draw(&lowest)) {
            self.draw(forest, list);
            lowest = self.lowest_pooled(forest, list);
            self.pools[list].record_draw(lowest);
        }
        // The end of the newest path is checked separately. In the pool, each new block of its chain would invalidate it.
        let newest = self.newest.and_then(|BlockId(id)| self.candidate(id, list));
        let newest = newest.filter(|newest| {
            lowest.is_none_or(|lowest| newest.evicts_before(&lowest))
                && forest.is_leaf(BlockId(newest.id))
        });
        newest.or(lowest)
    }

    /// Returns the lowest pooled candidate of a list, after revalidating its score.
    fn lowest_pooled(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        loop {
            let (position, found) = self.pools[list].lowest()?;
            match self.candidate(found.id, list) {
                None => self.pools[list].remove(position),
                Some(_) if !forest.is_leaf(BlockId(found.id)) => {
                    // It was linked to a child that had been here before.
                    self.set_state(found.id, LEAF, false);
                    self.pools[list].remove(position);
                }
                Some(now) if found.score < now.score => {
                    self.pools[list].rescore(position, now.score)
                }
                Some(now) => return Some(now),
            }
        }
    }

    /// Returns the block as a scored eviction candidate, if it is among the sampled leaves of this list.
    fn candidate(&self, id: u32, list: usize) -> Option<Candidate> {
        let record = &self.records[id];
        (record.list() == Some(list) && record.position != QUEUED).then(|| self.scored(id, record))
    }

    fn scored(&self, id: u32, record: &Record) -> Candidate {
        let score = self.score_of(id, record);
        let depth = record.history().depth();
        Candidate { score, depth, id }
    }

    /// Offers a random sample of leaves to the pool, or all if there are few. Reads them in batches of independent loads.
    fn draw(&mut self, forest: &Forest, list: usize) {
        let len = self.leaves[list].len();
        let is_first = self.pools[list].is_empty();
        let draws = if is_first {
            FIRST_SAMPLE_SIZE
        } else {
            SAMPLE_SIZE
        };
        for from in (0..draws.min(len)).step_by(BATCH) {
            let mut positions = [0; BATCH];
            for (position, next) in positions.iter_mut().zip(from..) {
                *position = if len <= draws {
                    next
                } else {
                    self.rng.below(len)
                };
            }
            let ids = positions.map(|position| self.leaves[list].get(position));
            let found = ids.map(|id| id.map(|id| (id, self.records[id])));
            for (id, record) in found.into_iter().flatten() {
                // The batch may have drawn it twice, so the copied record may be stale.
                if !self.records[id].has(POOLED) && self.offer(list, id, record) {
                    forest.prefetch(BlockId(id));
                }
            }
        }
    }

    /// Adds a leaf to its list's pool if it is among the lowest. Returns whether it was added.
    fn offer(&mut self, list: usize, id: u32, record: Record) -> bool {
        let candidate = self.scored(id, &record);
        let displaced = self.pools[list].add(candidate);
        if displaced == Some(id) {
            return false; // The common case, which writes no record.
        }
        self.records[id].set(POOLED, true);
        if let Some(displaced) = displaced {
            self.records[displaced].set(POOLED, false);
        }
        true
    }

    /// Returns the next block of a path and prefetches its record.
    fn prefetch_next(&self, path: &mut impl Iterator<Item = BlockId>) -> Option<BlockId> {
        let next = path.next();
        if let Some(BlockId(id)) = next {
            self.records.prefetch(id);
        }
        next
    }
}

impl Policy for Adaptive {
    fn begin(&mut self, now: Now) {
        self.now = now;
        self.request = self.request.wrapping_add(1);
        self.hints.begin(now);
        while let Some(id) = self.hints.pop_expired(now) {
            self.records[id].set(EXPECTED, false);
        }
        let requests = self.request.wrapping_sub(self.estimated);
        let work = ESTIMATE_BLOCKS.max(self.present / ESTIMATE_SHARE);
        if requests >= ESTIMATE_REQUESTS && self.work >= work {
            self.estimated = self.request;
            self.work = 0;
            self.estimate();
        }
    }

    fn admit(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        let parent = forest.parent(id);
        let depth = to_usize(info.depth);
        let next_depth = |BlockId(id)| usize::from(self.records[id].history().depth()) + 1;
        self.spread_left = if parent.map_or(0, next_depth) < depth && begins_run(depth) {
            SPREAD_BLOCKS
        } else {
            self.spread_left.saturating_sub(1)
        };
        let mut history = self.history_on_admit(hash_of(forest.key(id)), parent, info.depth);
        let is_late_save = history.is_released();
        history.set_released(false);
        if history.is_spread() && history.children() == 0 && begins_run(depth + 1) {
            history.gain_child();
        }
        self.work += 1;
        self.add_record(forest, id, history, info);
        if let Some(BlockId(parent)) = parent {
            let above = self.records[parent].history_mut();
            // The end of a spread run has its child counted already, as has the parent of a block that is saved late.
            let is_counted = is_late_save || above.is_spread() && begins_run(depth);
            if !is_counted {
                above.gain_child();
            }
        }
        self.newest = Some(id);
    }

    fn admit_attachment(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        let block = forest.parent(id).map(|it| self.records[it.0].history());
        let history = History::of_attachment(self.request, block.unwrap_or_default());
        self.add_record(forest, id, history, info);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        let mut path = path(forest, id);
        let mut ahead: [Option<BlockId>; PATH_AHEAD] =
            std::array::from_fn(|_| self.prefetch_next(&mut path));
        let record = self.records[id.0];
        if record.history().is_queued() && !record.has(SUSPENDED) {
            // Moves it to the recent end of the queue.
            self.set_state(id.0, SUSPENDED, true);
            self.set_state(id.0, SUSPENDED, false);
        }
        for at in (0..PATH_AHEAD).cycle() {
            let next = self.prefetch_next(&mut path);
            let Some(BlockId(id)) = std::mem::replace(&mut ahead[at], next) else {
                return;
            };
            if self.records[id].has(EXPECTED) {
                self.clear_hint(id); // The predicted use happened.
            }
            let history = self.records[id].history();
            if history.used == self.request {
                return; // This request has already counted all its ancestors too.
            }
            if !history.is_attachment() {
                self.work += 1;
                self.curves.record_use(history.class(), self.age(&history));
            }
            self.records[id].history_mut().hit(self.request);
        }
    }

    fn suspend(&mut self, id: BlockId) {
        self.set_state(id.0, SUSPENDED, true);
    }

    /// Makes a block evictable again. A queued one becomes the most recently used, as under LRU, even if it was not suspended.
    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.set_state(id.0, SUSPENDED, true);
        self.set_state(id.0, LAST, rank == Rank::Last);
        self.set_state(id.0, SUSPENDED, false);
    }

    fn forget(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.remove_block(forest, id, parent, false);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.remove_block(forest, id, parent, true);
    }

    fn evict_held(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.evict(forest, id, parent);
    }

    fn remember(&mut self, absent: &AbsentBlocks<'_>) {
        self.update_ghosts(absent);
    }

    /// Returns the lowest-scoring leaf. Prefetches the data of the incoming block and of the victim as soon as each is known.
    fn victim(&mut self, forest: &Forest, incoming: Option<&IncomingBlock<'_>>) -> Option<BlockId> {
        if let Some(incoming) = incoming {
            self.ghosts.prefetch(hash_of(incoming.key));
        }
        let victim = (0..self.leaves.len()).find_map(|list| self.lowest(forest, list))?;
        self.ghosts.prefetch(hash_of(forest.key(victim)));
        if let Some(parent) = forest.prefetch_for_removal(victim) {
            self.records.prefetch(parent);
        }
        Some(victim)
    }

    fn admits(&mut self, _forest: &Forest, incoming: &IncomingBlock<'_>, victim: BlockId) -> bool {
        let is_root = incoming.info().depth == 0 && !incoming.is_orphan;
        let rival = self.records[victim.0];
        if is_root && rival.position == QUEUED {
            return true; // LRU admits every block.
        }
        if rival.history().is_attachment() {
            return !incoming.is_orphan;
        }
        let hash = hash_of(incoming.key);
        let turn = self.turn_after(incoming.parent);
        let mut history = match self.ghosts.get(hash).copied() {
            // A later block of the chain may be worth more than this one, and the engine has no second try.
            Some(history) if history.is_released() => return !incoming.is_orphan,
            Some(mut history) => {
                history.hit(self.request);
                history
            }
            None => History::new(self.request, incoming.info().depth, turn),
        };
        history.raise_turn_to(turn);
        if history.children() == 0 {
            history.gain_child();
        }
        let least = self.score_of(victim.0, &rival);
        let is_admitted = !incoming.is_orphan
            && self.score(&history, history.weigh(incoming.info().value())) >= least;
        if !is_admitted {
            if let Some(old) = self.ghosts.get(hash).copied() {
                self.curves.record_use(old.class(), self.age(&old));
            }
            self.add_ghost(hash, history);
        }
        is_admitted
    }

    fn expected_value(&self, id: BlockId) -> Option<f64> {
        Some(self.score_of(id.0, &self.records[id.0]).into())
    }

    fn update_info(&mut self, id: BlockId, info: &BlockInfo) {
        let record = &mut self.records[id.0];
        record.value = record.history().weigh(info.value());
    }

    fn expect_use(&mut self, id: BlockId, now: Now, ms: u64) {
        let is_stored = self.hints.add(id.0, now, ms);
        self.records[id.0].set(EXPECTED, is_stored);
    }

    fn uses(&self, id: BlockId) -> BlockUses {
        let history = self.records[id.0].history();
        BlockUses {
            hits: u8::try_from(history.hits()).unwrap_or(u8::MAX),
            age: self.age(&history),
            turn: u8::try_from(history.turn()).unwrap_or(u8::MAX),
        }
    }

    fn tracks_uses(&self) -> bool {
        true
    }

    fn restore_hits(&mut self, id: BlockId, hits: u8) {
        for _ in 0..hits {
            self.records[id.0].history_mut().hit(self.request);
        }
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        self.explanation(forest, id)
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        self.preview(forest, limit)
    }

    fn stats(&self) -> PolicyStats {
        self.statistics()
    }
}

#[cfg(test)]
mod tests;
