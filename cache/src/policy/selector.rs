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
use crate::policy::selector::contest::{Contest, EVIDENCE_THRESHOLD};
use crate::policy::selector::sample::Sample;
use crate::policy::selector::shadow::Shadow;
use crate::policy::{
    BlockInfo, ClassStats, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank,
    Setup, adaptive, as_f64, count, lirs, lru,
};
use crate::time::Now;

mod contest;
mod sample;
mod shadow;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "selector",
    summary: "Uses adaptive, lru or lirs, whichever saves most on a sample of the same requests.",
    source: "miniature simulations: Waldspurger, Saemundsson, Ahmad, Park, ATC 2017",
    make: |setup| Box::new(Selector::new(setup)),
};

/// How many candidates there are.
const CANDIDATE_COUNT: usize = 3;

/// The candidate policies; the first is the initial leader. Adaptive is best on average, LRU needs no relearning when traffic
/// changes, and LIRS does best on loops and in caches that hold only a few requests.
static CANDIDATES: [&PolicyDescriptor; CANDIDATE_COUNT] =
    [&adaptive::DESCRIPTOR, &lru::DESCRIPTOR, &lirs::DESCRIPTOR];

/// A candidate policy, with its shadow cache.
struct Candidate {
    descriptor: &'static PolicyDescriptor,
    /// The instance that tracks every block of the shard.
    policy: Box<dyn Policy>,
    shadow: Shadow,
}

/// A policy that evicts with whichever candidate policy saves most on a sample of the requests.
pub struct Selector {
    candidates: [Candidate; CANDIDATE_COUNT],
    /// Index of the candidate that currently chooses victims.
    leader: usize,
    sample: Sample,
    contest: Contest,
    setup: Setup,
    now: Now,
}

impl fmt::Debug for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Candidate {
            descriptor, policy, ..
        } = self.leading();
        write!(f, "Selector({}: {policy:?})", descriptor.name)
    }
}

impl Selector {
    /// Creates an empty policy.
    pub fn new(setup: &Setup) -> Self {
        Self::among(CANDIDATES, setup)
    }

    /// Creates a selector with these candidates, starting with the first.
    fn among(descriptors: [&'static PolicyDescriptor; CANDIDATE_COUNT], setup: &Setup) -> Self {
        let candidate = |descriptor: &'static PolicyDescriptor| Candidate {
            descriptor,
            policy: (descriptor.make)(setup),
            shadow: Shadow::new((descriptor.make)(setup)),
        };
        Self {
            candidates: descriptors.map(candidate),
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

    /// Replays the pending sampled accesses on every shadow cache, and switches the leader if another candidate proves better.
    fn evaluate(&mut self) {
        let mut accesses = std::mem::take(&mut self.sample.accesses);
        if !accesses.is_empty() {
            let (capacity, now) = (self.sample.bytes(), self.now);
            let candidates = self.candidates.each_mut();
            let saved =
                candidates.map(|candidate| candidate.shadow.serve(&accesses, capacity, now));
            let cost = accesses
                .iter()
                .map(|accesses| f64::from(accesses.info.cost))
                .sum();
            self.leader = self.contest.record(cost, &saved, self.leader);
            accesses.clear();
        }
        self.sample.accesses = accesses;
    }

    /// Keeps the sample within its bounds after it changed.
    fn rebalance_sample(&mut self, forest: &Forest) {
        if self.sample.adjust_rate(forest) {
            for candidate in &mut self.candidates {
                candidate.shadow = Shadow::new((candidate.descriptor.make)(&self.setup));
            }
            self.contest.restart();
        } else if self.sample.is_full() {
            self.evaluate();
        }
    }
}

impl Policy for Selector {
    super::earlier_names!(expected_value, update_info, next_victims, stats);

    fn begin(&mut self, now: Now) {
        self.evaluate();
        self.now = now;
        self.sample.begin();
        for candidate in &mut self.candidates {
            candidate.policy.begin(now);
        }
    }

    fn admit(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        for candidate in &mut self.candidates {
            candidate.policy.admit(forest, id, info);
        }
        self.sample.admit(forest, id, info);
        self.rebalance_sample(forest);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        for candidate in &mut self.candidates {
            candidate.policy.touch(forest, id);
        }
        self.sample.touch(forest, id);
        self.rebalance_sample(forest);
    }

    fn suspend(&mut self, id: BlockId) {
        for candidate in &mut self.candidates {
            candidate.policy.suspend(id);
        }
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        for candidate in &mut self.candidates {
            candidate.policy.resume(id, rank);
        }
    }

    fn forget(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        let key = forest.key(id);
        let is_sampled = self.sample.includes(key);
        for candidate in &mut self.candidates {
            candidate.policy.forget(forest, id, parent);
            if is_sampled {
                candidate.shadow.forget(key);
            }
        }
        self.sample.remove(id);
        self.rebalance_sample(forest);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        for candidate in &mut self.candidates {
            candidate.policy.evict(forest, id, parent);
        }
        self.sample.remove(id);
        self.rebalance_sample(forest);
    }

    fn victim(&mut self, forest: &Forest, incoming: Option<&IncomingBlock<'_>>) -> Option<BlockId> {
        let leader = &mut self.candidates[self.leader];
        leader.policy.victim(forest, incoming)
    }

    fn admits(&mut self, forest: &Forest, incoming: &IncomingBlock<'_>, victim: BlockId) -> bool {
        let leader = &mut self.candidates[self.leader];
        let is_admitted = leader.policy.admits(forest, incoming, victim);
        if !is_admitted {
            self.sample.refuse(forest, incoming);
            self.rebalance_sample(forest);
        }
        is_admitted
    }

    fn expected_value(&self, id: BlockId) -> Option<f64> {
        self.leading().policy.expected_value(id)
    }

    fn update_info(&mut self, id: BlockId, info: &BlockInfo) {
        for candidate in &mut self.candidates {
            candidate.policy.update_info(id, info);
        }
        self.sample.revise(id, info);
    }

    fn expect_use(&mut self, id: BlockId, now: Now, ms: u64) {
        for candidate in &mut self.candidates {
            candidate.policy.expect_use(id, now, ms);
        }
    }

    /// The leader's explanation, with its name as a prefix of the class.
    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let Candidate {
            descriptor, policy, ..
        } = self.leading();
        let explanation = policy.explain(forest, id);
        Explanation {
            class: format!("{}: {}", descriptor.name, explanation.class),
            ..explanation
        }
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        self.leading().policy.next_victims(forest, limit)
    }

    /// Each candidate's results, followed by the leader's own statistics.
    fn stats(&self) -> PolicyStats {
        let results = self.candidates.iter().zip(self.contest.results());
        let class_stats =
            |(at, (candidate, (saved, evidence))): (usize, (&Candidate, (f64, f64)))| {
                let is_leader = at == self.leader;
                ClassStats {
                    name: format!("candidate {}", candidate.descriptor.name),
                    numbers: vec![
                        ("orders", f64::from(u8::from(is_leader))),
                        ("part of the cost saved in the sample", saved),
                        ("evidence that it is better", evidence),
                        ("evidence that is enough", EVIDENCE_THRESHOLD),
                    ],
                }
            };
        let mut classes: Vec<ClassStats> = results.enumerate().map(class_stats).collect();
        let mut numbers = vec![
            ("one block sampled in", f64::from(self.sample.one_in())),
            ("blocks sampled", as_f64(count(self.sample.len()))),
            ("requests judged", f64::from(self.contest.evaluated())),
            ("changes of the order", f64::from(self.contest.changes())),
        ];
        let of_leader = self.leading().policy.stats();
        numbers.extend(of_leader.numbers);
        classes.extend(of_leader.classes);
        PolicyStats { numbers, classes }
    }
}

#[cfg(test)]
mod tests;
