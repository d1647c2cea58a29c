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
#![expect(
    clippy::indexing_slicing,
    reason = "every id is reached when it is admitted; lists of leaves are two"
)]

use std::collections::VecDeque;
use std::fmt;

use crate::forest::{BlockId, Forest};
use crate::key::begins_run;
use crate::policy::adaptive::curve::{ClassSeen, Curves};
use crate::policy::adaptive::hints::Hints;
use crate::policy::adaptive::leaves::Leaves;
use crate::policy::adaptive::pool::{Candidate, Pool};
use crate::policy::adaptive::record::{
    CLASSES, EXPECTED, LAST, LEAF, Life, NOWHERE, POOLED, PRESENT, QUEUED, Record, SPREAD,
    SUSPENDED,
};
use crate::policy::chance::Chance;
use crate::policy::explain::{self, LOOK_MAX};
use crate::policy::ghosts::{Ghosts, hash_of};
use crate::policy::price::as_f32;
use crate::policy::{
    ClassFigures, Explanation, Facts, Figures, Newcomer, Policy, Rank, Recipe, Setup, as_f64,
    count, path,
};
use crate::slab::Slab;
use crate::time::Now;

mod curve;
mod hints;
mod leaves;
mod pool;
mod record;

pub(super) static RECIPE: Recipe = Recipe {
    name: "adaptive",
    summary: "Evicts the lowest expected saving per byte first, as learned from the traffic.",
    source: "prefix Gittins: original, based on Gittins 1979, LHD 2018 and miniature simulations 2017",
    make: |setup| Box::new(Adaptive::new(setup)),
};

/// Leaves of one draw, beside those that earlier draws left.
const DRAWN: u32 = 16;

/// Records read together, so that the lines they miss in the processor's cache arrive together.
const BATCH: usize = 16;

/// Blocks of a path that are on their way from memory while one is counted.
const PATH_AHEAD: usize = 8;

/// Leaves drawn when none are left.
const DRAWN_FIRST: u32 = 64;

/// Ghosts kept for each block present.
const GHOSTS_A_BLOCK: usize = 5;

/// Ghosts kept however few blocks are present.
const GHOSTS_MIN: usize = 1_024;

/// Requests between two estimates, at least.
const ESTIMATE_REQUESTS: u32 = 128;

/// Blocks used and stored between two estimates, at least: short requests must not pay for an estimate each few blocks.
const ESTIMATE_BLOCKS: u32 = 2_048;

/// And at least this part of the blocks present: what a large cache learned does not change sooner.
const ESTIMATE_SHARE: u32 = 8;

/// Lives that go on are counted from samples of this many at each estimate: of blocks, and of ghosts.
const ALIVE_SAMPLE: u32 = 1_000;

/// Classes that its figures show: what an operator reads.
const CLASSES_SHOWN: usize = 32;

/// What an observation still counts after an estimate.
const FADE: f32 = 0.99;

/// Blocks that count as spread after a run came whose parent is elsewhere. Of two shards, one gets so many without another such run once
/// in 65 536 times at most.
const SPREAD_BLOCKS: u32 = 256;

/// See the module.
pub struct Adaptive {
    records: Slab<Record>,
    /// Numbers ever used.
    slots: u32,
    present: u32,
    leaves: [Leaves; 2],
    pools: [Pool; 2],
    ghosts: Ghosts<Life>,
    curves: Curves,
    chance: Chance,
    /// Number of the request that is being served.
    request: u32,
    /// Request of the last estimate, and blocks used and stored since.
    estimated: u32,
    work: u32,
    newest: Option<BlockId>,
    /// Blocks to come that still count as spread.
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
    /// A policy that knows no block yet.
    pub fn new(setup: &Setup) -> Self {
        Self {
            records: Slab::new(),
            slots: 0,
            present: 0,
            leaves: [Leaves::default(), Leaves::default()],
            pools: [Pool::default(), Pool::default()],
            ghosts: Ghosts::new(),
            curves: Curves::new(),
            chance: Chance::new(setup.seed),
            request: 1,
            estimated: 0,
            work: 0,
            newest: None,
            spread_left: 0,
            hints: Hints::default(),
            now: Now(0),
        }
    }

    fn age(&self, life: &Life) -> u32 {
        self.request.wrapping_sub(life.used)
    }

    /// What a block is worth of which no client said anything.
    fn score(&self, life: &Life, value: f32) -> f32 {
        self.curves.index(life.class(), self.age(life)) * value
    }

    /// What a block that is present is worth.
    fn score_of(&self, id: u32, record: &Record) -> f32 {
        let learned = self.score(&record.life(), record.value);
        if record.has(EXPECTED) {
            return learned.max(self.hints.index(id, self.now) * record.value);
        }
        learned
    }

    /// Forgets what was said of a block.
    fn unexpect(&mut self, id: u32) {
        if self.records[id].has(EXPECTED) {
            self.records[id].set(EXPECTED, false);
            self.hints.remove(id);
        }
    }

    /// Changes the state of a block, and its list with it.
    fn change(&mut self, id: u32, state: u32, on: bool) {
        let before = self.records[id].list();
        self.records[id].set(state, on);
        let after = self.records[id].list();
        if before != after {
            if let Some(list) = before {
                self.leaves[list].remove(&mut self.records, id);
                // What the pool still holds of it is found out when it is looked at.
                self.records[id].set(POOLED, false);
            }
            if let Some(list) = after {
                self.leaves[list].add(&mut self.records, id);
            }
        }
    }

    /// Which visit the next block of a path belongs to.
    fn turn_after(&self, parent: Option<BlockId>) -> u32 {
        if self.spread_left > 0 {
            return SPREAD;
        }
        let Some(BlockId(parent)) = parent else {
            return 1;
        };
        let parent = self.records[parent].life();
        // A parent that this same request stored belongs to the same visit.
        parent.turn() + u32::from(parent.hits() > 0 || parent.used != self.request)
    }

    /// The life that a block enters with: its old one if it is remembered.
    fn enter(&mut self, hash: u64, parent: Option<BlockId>, depth: u32) -> Life {
        let turn = self.turn_after(parent);
        match self.ghosts.remove(hash) {
            Some(mut life) => {
                self.curves.saw_use(life.class(), self.age(&life));
                life.hit(self.request);
                life
            }
            None => Life::new(self.request, depth, turn),
        }
    }

    fn remember(&mut self, hash: u64, life: Life) {
        self.ghosts.insert(hash, life);
        let ghosts_max =
            GHOSTS_MIN.max(usize::try_from(self.present).unwrap_or(usize::MAX) * GHOSTS_A_BLOCK);
        while self.ghosts.len() > ghosts_max {
            if let Some((_, life)) = self.ghosts.pop_oldest() {
                self.curves.lost_sight(life.class(), self.age(&life));
            }
        }
    }

    fn leave(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>, is_remembered: bool) {
        let life = self.records[id.0].life();
        self.change(id.0, PRESENT, false);
        self.unexpect(id.0);
        self.records[id.0] = Record::default();
        self.present -= 1;
        if is_remembered {
            self.remember(hash_of(forest.key(id)), life);
        } else {
            self.curves.lost_sight(life.class(), self.age(&life));
        }
        if let Some(BlockId(heir)) = heir
            && forest.children(BlockId(heir)) == 1
        {
            // A child that was linked late has not been counted.
            if self.records[heir].life().is_standalone() {
                self.change(heir, LEAF, false);
                self.records[heir].life_mut().gain_child();
            }
            self.change(heir, LEAF, true);
            if let Some(list) = self.records[heir].list() {
                self.offer(list, heir, self.records[heir]);
            }
        }
        if self.newest == Some(id) {
            self.newest = heir;
        }
    }

    /// A victim of one list, as long as that has a leaf. A draw finds none only where all candidates have got children meanwhile, and
    /// takes those off the list, so this ends.
    fn lowest(&mut self, forest: &Forest, list: usize) -> Option<BlockId> {
        let oldest = self.oldest_queued(forest, list);
        let mut drawn = None;
        while drawn.is_none() && self.leaves[list].len() > 0 {
            drawn = self.lowest_drawn(forest, list);
        }
        let drawn = drawn.filter(|drawn| oldest.is_none_or(|oldest| drawn.goes_before(&oldest)));
        drawn.or(oldest).map(|candidate| BlockId(candidate.id))
    }

    /// The least recently used standalone leaf without a hint. A block with a hint leaves the queue only at its end, and competes by its
    /// score from then on, so a hint never makes a block go sooner.
    fn oldest_queued(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        loop {
            let BlockId(id) = self.leaves[list].queued().next()?;
            if !forest.is_leaf(BlockId(id)) {
                self.change(id, LEAF, false);
            } else if self.records[id].has(EXPECTED) {
                self.leaves[list].remove(&mut self.records, id);
                self.leaves[list].add_sampled(&mut self.records, id);
            } else {
                return Some(self.scored(id, &self.records[id]));
            }
        }
    }

    /// The lowest score among leaves of one list: the candidates, new ones where those do not suffice, and the newest.
    fn lowest_drawn(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        let mut pool = std::mem::take(&mut self.pools[list]);
        pool.refresh(self.request, |id| {
            self.candidate(id, list).map(|candidate| candidate.score)
        });
        self.pools[list] = pool;
        let mut lowest = self.lowest_known(forest, list);
        // Few leaves are all looked at every time: which of them goes matters most there.
        let are_few = self.leaves[list].len() <= DRAWN;
        if are_few || !lowest.is_some_and(|lowest| self.pools[list].spares_a_draw(&lowest)) {
            self.draw(forest, list);
            lowest = self.lowest_known(forest, list);
            self.pools[list].drew(lowest);
        }
        // Of the newest path the end only: were it kept among the candidates, each next block of its chain would make it void.
        let newest = self.newest.and_then(|BlockId(id)| self.candidate(id, list));
        let newest = newest.filter(|newest| {
            lowest.is_none_or(|lowest| newest.goes_before(&lowest))
                && forest.is_leaf(BlockId(newest.id))
        });
        newest.or(lowest)
    }

    /// The lowest of a list's candidates, as it stands now.
    fn lowest_known(&mut self, forest: &Forest, list: usize) -> Option<Candidate> {
        loop {
            let (place, found) = self.pools[list].lowest()?;
            match self.candidate(found.id, list) {
                None => self.pools[list].remove(place),
                Some(_) if !forest.is_leaf(BlockId(found.id)) => {
                    // It was linked to a child that had been here before.
                    self.change(found.id, LEAF, false);
                    self.pools[list].remove(place);
                }
                Some(now) if found.score < now.score => self.pools[list].rescore(place, now.score),
                Some(now) => return Some(now),
            }
        }
    }

    /// The block as a candidate of a list, if it is among its sampled leaves.
    fn candidate(&self, id: u32, list: usize) -> Option<Candidate> {
        let record = &self.records[id];
        (record.list() == Some(list) && record.place != QUEUED).then(|| self.scored(id, record))
    }

    fn scored(&self, id: u32, record: &Record) -> Candidate {
        let (score, depth) = (self.score_of(id, record), record.life().depth());
        Candidate { score, depth, id }
    }

    /// Offers leaves that are drawn by chance, or all where there are few, in steps that do not depend on one another.
    fn draw(&mut self, forest: &Forest, list: usize) {
        let len = self.leaves[list].len();
        let is_first = self.pools[list].is_empty();
        let draws = if is_first { DRAWN_FIRST } else { DRAWN };
        for from in (0..draws.min(len)).step_by(BATCH) {
            let mut places = [0; BATCH];
            for (place, next) in places.iter_mut().zip(from..) {
                *place = if len <= draws {
                    next
                } else {
                    self.chance.below(len)
                };
            }
            let ids = places.map(|place| self.leaves[list].get(place));
            let found = ids.map(|id| id.map(|id| (id, self.records[id])));
            for (id, record) in found.into_iter().flatten() {
                // The batch may have drawn it twice, so the copy does not tell.
                if !self.records[id].has(POOLED) && self.offer(list, id, record) {
                    forest.ask(BlockId(id));
                }
            }
        }
    }

    /// Makes a leaf a candidate of its list, if it is among the lowest; tells whether it is.
    fn offer(&mut self, list: usize, id: u32, record: Record) -> bool {
        let candidate = self.scored(id, &record);
        let left = self.pools[list].add(candidate);
        if left == Some(id) {
            return false; // Most are not written to.
        }
        self.records[id].set(POOLED, true);
        if let Some(left) = left {
            self.records[left].set(POOLED, false);
        }
        true
    }

    /// The next block of a path, asked for.
    fn ask_for_next(&self, path: &mut impl Iterator<Item = BlockId>) -> Option<BlockId> {
        let next = path.next();
        if let Some(BlockId(id)) = next {
            self.records.ask(id);
        }
        next
    }

    fn estimate(&mut self) {
        self.curves.fade(FADE);
        self.curves.forget_alive();
        let draws = ALIVE_SAMPLE.min(self.slots);
        let many = as_f32(u64::from(self.slots)) / as_f32(u64::from(draws));
        for left in batches(draws) {
            let ids = batch(left, || self.chance.below(self.slots));
            let records = ids.map(|id| id.map(|id| self.records[id]));
            for record in records.iter().flatten() {
                if record.has(PRESENT) {
                    let life = record.life();
                    self.curves.saw_alive(life.class(), self.age(&life), many);
                }
            }
        }
        let places = u32::try_from(self.ghosts.places()).unwrap_or(u32::MAX);
        let draws = places.min(ALIVE_SAMPLE);
        let many = as_f32(u64::from(places)) / as_f32(u64::from(draws));
        for left in batches(draws) {
            let picks = batch(left, || self.chance.next());
            let lives = picks.map(|pick| self.ghosts.pick(pick?).copied());
            for life in lives.iter().flatten() {
                self.curves.saw_alive(life.class(), self.age(life), many);
            }
        }
        self.curves.rebuild();
    }
}

/// How many are left before each batch of so many.
fn batches(many: u32) -> impl Iterator<Item = usize> {
    (0..usize::try_from(many).unwrap_or(usize::MAX))
        .rev()
        .step_by(BATCH)
        .map(|left| left + 1)
}

/// A batch, or the last part of one.
fn batch<T>(left: usize, mut draw: impl FnMut() -> T) -> [Option<T>; BATCH] {
    std::array::from_fn(|at| (at < left).then(&mut draw))
}

impl Policy for Adaptive {
    fn begin(&mut self, now: Now) {
        self.now = now;
        self.request = self.request.wrapping_add(1);
        self.hints.begin(now);
        while let Some(id) = self.hints.lapsed(now) {
            self.records[id].set(EXPECTED, false);
        }
        let requests = self.request.wrapping_sub(self.estimated);
        let work = ESTIMATE_BLOCKS.max(self.present / ESTIMATE_SHARE);
        if requests >= ESTIMATE_REQUESTS && self.work >= work {
            (self.estimated, self.work) = (self.request, 0);
            self.estimate();
        }
    }

    fn admit(&mut self, forest: &Forest, id: BlockId, facts: &Facts) {
        let parent = forest.parent(id);
        let depth = usize::try_from(facts.depth).unwrap_or(0);
        let next_depth = |BlockId(id)| usize::from(self.records[id].life().depth()) + 1;
        self.spread_left = if parent.map_or(0, next_depth) < depth && begins_run(depth) {
            SPREAD_BLOCKS
        } else {
            self.spread_left.saturating_sub(1)
        };
        let mut life = self.enter(hash_of(forest.key(id)), parent, facts.depth);
        if life.is_spread() && life.children() == 0 && begins_run(depth + 1) {
            life.gain_child();
        }
        self.records.reach(id.0);
        self.slots = self.slots.max(id.0 + 1);
        self.present += 1;
        self.work += 1;
        self.records[id.0] = Record::new(life, life.weigh(facts.value()));
        self.change(id.0, PRESENT, true);
        self.change(id.0, LEAF, forest.is_leaf(id));
        if let Some(BlockId(parent)) = parent {
            self.change(parent, LEAF, false);
            let above = self.records[parent].life_mut();
            // The end of a spread run has its child counted already.
            if !(above.is_spread() && begins_run(depth)) {
                above.gain_child();
            }
        }
        self.newest = Some(id);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        let mut path = path(forest, id);
        let mut ahead: [Option<BlockId>; PATH_AHEAD] =
            std::array::from_fn(|_| self.ask_for_next(&mut path));
        let record = self.records[id.0];
        if record.life().is_standalone() && !record.has(SUSPENDED) {
            // Moves it to the recent end of the queue.
            self.change(id.0, SUSPENDED, true);
            self.change(id.0, SUSPENDED, false);
        }
        for at in (0..PATH_AHEAD).cycle() {
            let next = self.ask_for_next(&mut path);
            let Some(BlockId(id)) = std::mem::replace(&mut ahead[at], next) else {
                return;
            };
            if self.records[id].has(EXPECTED) {
                self.unexpect(id); // It came true.
            }
            let life = self.records[id].life();
            if life.used == self.request {
                return; // And so are all above it.
            }
            self.work += 1;
            self.curves.saw_use(life.class(), self.age(&life));
            self.records[id].life_mut().hit(self.request);
        }
    }

    fn suspend(&mut self, id: BlockId) {
        self.change(id.0, SUSPENDED, true);
    }

    /// A standalone block becomes the most recently used, as under LRU, also if it was not suspended.
    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.change(id.0, SUSPENDED, true);
        self.change(id.0, LAST, rank == Rank::Last);
        self.change(id.0, SUSPENDED, false);
    }

    fn forget(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        self.leave(forest, id, heir, false);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        self.leave(forest, id, heir, true);
    }

    /// What is read of the newcomer and of the victim once it is named is asked for as early as it is known.
    fn victim(&mut self, forest: &Forest, newcomer: Option<&Newcomer<'_>>) -> Option<BlockId> {
        if let Some(newcomer) = newcomer {
            self.ghosts.ask(hash_of(newcomer.key));
        }
        let victim = (0..self.leaves.len()).find_map(|list| self.lowest(forest, list))?;
        self.ghosts.ask(hash_of(forest.key(victim)));
        if let Some(heir) = forest.ask_around(victim) {
            self.records.ask(heir);
        }
        Some(victim)
    }

    fn admits(&mut self, _forest: &Forest, newcomer: &Newcomer<'_>, victim: BlockId) -> bool {
        let is_root = newcomer.facts.depth == 0 && !newcomer.is_orphan;
        if is_root && self.records[victim.0].place == QUEUED {
            return true; // LRU admits every block.
        }
        let hash = hash_of(newcomer.key);
        let turn = self.turn_after(newcomer.parent);
        let mut life = match self.ghosts.get(hash).copied() {
            Some(mut life) => {
                life.hit(self.request);
                life
            }
            None => Life::new(self.request, newcomer.facts.depth, turn),
        };
        life.not_before(turn);
        if life.children() == 0 {
            life.gain_child();
        }
        let least = self.score_of(victim.0, &self.records[victim.0]);
        let is_worth =
            !newcomer.is_orphan && self.score(&life, life.weigh(newcomer.facts.value())) >= least;
        if !is_worth {
            if let Some(old) = self.ghosts.get(hash).copied() {
                self.curves.saw_use(old.class(), self.age(&old));
            }
            self.remember(hash, life);
        }
        is_worth
    }

    fn worth(&self, id: BlockId) -> Option<f64> {
        Some(self.score_of(id.0, &self.records[id.0]).into())
    }

    fn revise(&mut self, id: BlockId, facts: &Facts) {
        let record = &mut self.records[id.0];
        record.value = record.life().weigh(facts.value());
    }

    fn expect_use(&mut self, id: BlockId, now: Now, ms: u64) {
        let is_remembered = self.hints.add(id.0, now, ms);
        self.records[id.0].set(EXPECTED, is_remembered);
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let record = &self.records[id.0];
        let (life, value) = (record.life(), record.value);
        Explanation {
            class: record::words(life.class()),
            score: f64::from(self.score_of(id.0, record)),
            because: vec![
                ("hits", f64::from(life.hits())),
                ("depth", f64::from(life.depth())),
                ("children ever", f64::from(life.children())),
                ("turn", f64::from(life.turn())),
                (
                    "requests since its last use",
                    as_f64(u64::from(self.age(&life))),
                ),
                ("value a byte", f64::from(value)),
                ("expected", f64::from(u8::from(record.has(EXPECTED)))),
            ],
            // What was linked to a child that had been here before still stands among the leaves.
            can_go: record.place != NOWHERE && forest.is_leaf(id),
        }
    }

    /// The lowest scores of the candidates that earlier draws left and of the first [`LOOK_MAX`] leaves: of those there are, not
    /// of those that the next draw will find. The queue is merged with them in its own order.
    fn outlook(&self, forest: &Forest, many: usize) -> Vec<BlockId> {
        let mut found = Vec::new();
        for (list, leaves) in self.leaves.iter().enumerate() {
            let queued = explain::leaves(forest, leaves.queued(), LOOK_MAX);
            let drawn = self.pools[list].ids();
            let leaves = (0..leaves.len()).map_while(|place| leaves.get(place));
            let looked = leaves.take(LOOK_MAX).chain(drawn);
            let newest = self.newest.map(|BlockId(id)| id);
            let mut candidates: Vec<Candidate> = looked
                .chain(newest)
                .filter(|id| forest.is_leaf(BlockId(*id)))
                .filter_map(|id| self.candidate(id, list))
                .collect();
            candidates.sort_by(Candidate::order);
            candidates.dedup_by_key(|candidate| candidate.id);
            let mut candidates = VecDeque::from(candidates);
            for BlockId(id) in queued {
                let oldest = self.scored(id, &self.records[id]);
                let before = candidates.partition_point(|it| it.goes_before(&oldest));
                if self.records[id].has(EXPECTED) {
                    candidates.insert(before, oldest);
                } else {
                    found.extend(candidates.drain(..before).chain([oldest]));
                }
            }
            found.extend(candidates);
        }
        found.iter().take(many).map(|it| BlockId(it.id)).collect()
    }

    /// The classes of which most blocks are known, with what they are worth right after a use.
    fn figures(&self) -> Figures {
        let mut classes: Vec<(usize, ClassSeen)> = (0..CLASSES)
            .filter_map(|class| Some((class, self.curves.seen(class)?)))
            .collect();
        classes.sort_by(|a, b| b.1.alive.total_cmp(&a.1.alive).then(a.0.cmp(&b.0)));
        classes.truncate(CLASSES_SHOWN);
        let shown = |(class, seen): (usize, ClassSeen)| ClassFigures {
            name: record::words(class),
            numbers: vec![
                ("blocks and ghosts, estimated", f64::from(seen.alive)),
                ("uses, faded", f64::from(seen.uses)),
                ("uses to come a request after a use", f64::from(seen.index)),
            ],
        };
        Figures {
            numbers: vec![
                ("blocks", f64::from(self.present)),
                ("ghosts", as_f64(count(self.ghosts.len()))),
                ("requests", f64::from(self.request)),
                (
                    "requests since the last estimate",
                    f64::from(self.request.wrapping_sub(self.estimated)),
                ),
                ("hints", as_f64(count(self.hints.len()))),
            ],
            classes: classes.into_iter().map(shown).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
