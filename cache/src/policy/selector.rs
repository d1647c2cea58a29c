//! The policy selector: simulates each candidate policy in a small shadow cache on a sample of the shard's requests, and evicts
//! with the one that saves most.
//!
//! # Source
//! Waldspurger, Saemundsson, Ahmad, Park, "Cache modeling and optimization using miniature simulations", ATC 2017. See `sample`
//! for how blocks are sampled, and `contest` for when the selector switches. Sampling chains as shorter chains is our addition.
//!
//! # Design
//! ```text
//!                        ┌▶ order of adaptive ──┐
//! the shard's events ────┼▶ order of lru        ├── the leader's victim ──▶ shard
//!          │             └▶ order of lirs       ┘             ▲
//!          ▼                                                  │
//!       sample ──▶ a cache for each candidate ──▶ contest ────┘
//! ```
//!
//! Every candidate tracks every block, so another can take over between two requests without warming up. This costs the memory
//! and time of all candidates together. The shadow caches take a few MiB, whatever the shard's size.
//!
//! # Limits
//! The shadow caches see only uses. They ignore leases, pins and client hints.
#![expect(
    clippy::indexing_slicing,
    reason = "the leader is a place that the contest took from the array of candidates"
)]

use std::fmt;

use crate::forest::{BlockId, Forest};
use crate::policy::selector::contest::{Contest, ENOUGH};
use crate::policy::selector::sample::Sample;
use crate::policy::selector::shadow::Shadow;
use crate::policy::{
    ClassFigures, Explanation, Facts, Figures, Newcomer, Policy, Rank, Recipe, Setup, adaptive,
    as_f64, count, lirs, lru,
};
use crate::time::Now;

mod contest;
mod sample;
mod shadow;

pub(super) static RECIPE: Recipe = Recipe {
    name: "selector",
    summary: "Uses adaptive, lru or lirs, whichever saves most on a sample of the same requests.",
    source: "miniature simulations: Waldspurger, Saemundsson, Ahmad, Park, ATC 2017",
    make: |setup| Box::new(Selector::new(setup)),
};

/// How many candidates there are.
const MANY: usize = 3;

/// Who is chosen among, the one to begin with first. Beside the best on the mean: the one that has nothing to learn when the traffic
/// changes, and the one that keeps most of what comes in loops or in rooms for a few requests.
static CANDIDATES: [&Recipe; MANY] = [&adaptive::RECIPE, &lru::RECIPE, &lirs::RECIPE];

/// A policy that may order.
struct Candidate {
    recipe: &'static Recipe,
    /// Knows every block of the shard.
    order: Box<dyn Policy>,
    shadow: Shadow,
}

/// See the module.
pub struct Selector {
    candidates: [Candidate; MANY],
    /// Place of the one that orders.
    leader: usize,
    sample: Sample,
    contest: Contest,
    setup: Setup,
    now: Now,
}

impl fmt::Debug for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Candidate { recipe, order, .. } = self.leading();
        write!(f, "Selector({}: {order:?})", recipe.name)
    }
}

impl Selector {
    /// A policy that knows no block yet.
    pub fn new(setup: &Setup) -> Self {
        Self::among(CANDIDATES, setup)
    }

    /// One that chooses among these, and begins with the first.
    fn among(recipes: [&'static Recipe; MANY], setup: &Setup) -> Self {
        let candidate = |recipe: &'static Recipe| Candidate {
            recipe,
            order: (recipe.make)(setup),
            shadow: Shadow::new((recipe.make)(setup)),
        };
        Self {
            candidates: recipes.map(candidate),
            leader: 0,
            sample: Sample::new(setup.seed),
            contest: Contest::default(),
            setup: *setup,
            now: Now(0),
        }
    }

    fn leading(&self) -> &Candidate {
        &self.candidates[self.leader]
    }

    /// Has every candidate serve what was asked for, and lets the best of them order from now on.
    fn judge(&mut self) {
        let mut asked = std::mem::take(&mut self.sample.asked);
        if !asked.is_empty() {
            let (room, now) = (self.sample.bytes(), self.now);
            let candidates = self.candidates.each_mut();
            let saved = candidates.map(|candidate| candidate.shadow.serve(&asked, room, now));
            let cost = asked.iter().map(|asked| f64::from(asked.facts.cost)).sum();
            self.leader = self.contest.judge(cost, &saved, self.leader);
            asked.clear();
        }
        self.sample.asked = asked;
    }

    /// Keeps the sample within its bounds after it changed.
    fn settle(&mut self, forest: &Forest) {
        if self.sample.fit(forest) {
            for candidate in &mut self.candidates {
                candidate.shadow = Shadow::new((candidate.recipe.make)(&self.setup));
            }
            self.contest.restart();
        } else if self.sample.is_full() {
            self.judge();
        }
    }
}

impl Policy for Selector {
    fn begin(&mut self, now: Now) {
        self.judge();
        self.now = now;
        self.sample.begin();
        for candidate in &mut self.candidates {
            candidate.order.begin(now);
        }
    }

    fn admit(&mut self, forest: &Forest, id: BlockId, facts: &Facts) {
        for candidate in &mut self.candidates {
            candidate.order.admit(forest, id, facts);
        }
        self.sample.admit(forest, id, facts);
        self.settle(forest);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        for candidate in &mut self.candidates {
            candidate.order.touch(forest, id);
        }
        self.sample.touch(forest, id);
        self.settle(forest);
    }

    fn suspend(&mut self, id: BlockId) {
        for candidate in &mut self.candidates {
            candidate.order.suspend(id);
        }
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        for candidate in &mut self.candidates {
            candidate.order.resume(id, rank);
        }
    }

    fn forget(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        let key = forest.key(id);
        let is_sampled = self.sample.takes(key);
        for candidate in &mut self.candidates {
            candidate.order.forget(forest, id, heir);
            if is_sampled {
                candidate.shadow.forget(key);
            }
        }
        self.sample.leave(id);
        self.settle(forest);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        for candidate in &mut self.candidates {
            candidate.order.evict(forest, id, heir);
        }
        self.sample.leave(id);
        self.settle(forest);
    }

    fn victim(&mut self, forest: &Forest, newcomer: Option<&Newcomer<'_>>) -> Option<BlockId> {
        let leader = &mut self.candidates[self.leader];
        leader.order.victim(forest, newcomer)
    }

    fn admits(&mut self, forest: &Forest, newcomer: &Newcomer<'_>, victim: BlockId) -> bool {
        let leader = &mut self.candidates[self.leader];
        let is_admitted = leader.order.admits(forest, newcomer, victim);
        if !is_admitted {
            self.sample.refuse(forest, newcomer);
            self.settle(forest);
        }
        is_admitted
    }

    fn worth(&self, id: BlockId) -> Option<f64> {
        self.leading().order.worth(id)
    }

    fn revise(&mut self, id: BlockId, facts: &Facts) {
        for candidate in &mut self.candidates {
            candidate.order.revise(id, facts);
        }
        self.sample.revise(id, facts);
    }

    fn expect_use(&mut self, id: BlockId, now: Now, ms: u64) {
        for candidate in &mut self.candidates {
            candidate.order.expect_use(id, now, ms);
        }
    }

    /// As the leader explains it, whose name comes first.
    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let Candidate { recipe, order, .. } = self.leading();
        let explanation = order.explain(forest, id);
        Explanation {
            class: format!("{}: {}", recipe.name, explanation.class),
            ..explanation
        }
    }

    fn outlook(&self, forest: &Forest, many: usize) -> Vec<BlockId> {
        self.leading().order.outlook(forest, many)
    }

    /// How the candidates do, then what the leader tells of itself.
    fn figures(&self) -> Figures {
        let standings = self.candidates.iter().zip(self.contest.standings());
        let standing = |(at, (candidate, (saved, evidence))): (usize, (&Candidate, (f64, f64)))| {
            let is_leader = at == self.leader;
            ClassFigures {
                name: format!("candidate {}", candidate.recipe.name),
                numbers: vec![
                    ("orders", f64::from(u8::from(is_leader))),
                    ("part of the cost saved in the sample", saved),
                    ("evidence that it is better", evidence),
                    ("evidence that is enough", ENOUGH),
                ],
            }
        };
        let mut classes: Vec<ClassFigures> = standings.enumerate().map(standing).collect();
        let mut numbers = vec![
            ("one block sampled in", f64::from(self.sample.one_in())),
            ("blocks sampled", as_f64(count(self.sample.len()))),
            ("requests judged", f64::from(self.contest.judged())),
            ("changes of the order", f64::from(self.contest.changes())),
        ];
        let of_leader = self.leading().order.figures();
        numbers.extend(of_leader.numbers);
        classes.extend(of_leader.classes);
        Figures { numbers, classes }
    }
}

#[cfg(test)]
mod tests;
