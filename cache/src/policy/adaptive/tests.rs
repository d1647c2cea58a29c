//! Tests of per-path statistics and client hints, with the policy driven as a shard drives it.

use super::*;
use crate::forest::Inserted;
use crate::key::BlockKey;
use crate::policy::Lru;

const INFO: BlockInfo = BlockInfo {
    bytes: 1,
    depth: 0,
    cost: 1.0,
};

struct Fixture {
    forest: Forest,
    policy: Adaptive,
    now: Now,
    ids: Vec<BlockId>,
}

impl Fixture {
    /// Creates a policy with `blocks` equivalent standalone blocks, after requests ten milliseconds apart.
    fn new(blocks: u8) -> Self {
        Self::at_depth(blocks, 0)
    }

    fn at_depth(blocks: u8, depth: u32) -> Self {
        let mut fixture = Self {
            forest: Forest::new(),
            policy: Adaptive::new(&Setup::default()),
            now: Now(0),
            ids: Vec::new(),
        };
        for number in 0..blocks {
            let Inserted::New(id) = fixture
                .forest
                .insert(&BlockKey::from_bytes([number; 32]), None)
            else {
                panic!("keys are new")
            };
            fixture
                .policy
                .admit(&fixture.forest, id, &BlockInfo { depth, ..INFO });
            fixture.ids.push(id);
        }
        fixture.pass(1_000);
        fixture
    }

    fn pass(&mut self, requests: u64) {
        for _ in 0..requests {
            self.now = self.now.add_ms(10);
            self.policy.begin(self.now);
        }
    }

    fn is_expected(&self, id: BlockId) -> bool {
        self.policy.records[id.0].has(EXPECTED)
    }

    fn score(&self, id: BlockId) -> f64 {
        self.policy.explain(&self.forest, id).score
    }

    /// Evicts all blocks but one, and returns the survivor.
    fn last_survivor(&mut self) -> BlockId {
        for _ in 1..self.ids.len() {
            let victim = self.policy.victim(&self.forest, None).expect("all may go");
            self.policy.evict(&self.forest, victim, None);
            self.forest.remove(victim);
        }
        self.policy.victim(&self.forest, None).expect("one is left")
    }
}

#[test]
fn hinted_block_outlives_equal_unhinted_blocks() {
    for (hinted, depth) in (0..8).flat_map(|hinted| [(hinted, 0), (hinted, 3)]) {
        let mut fixture = Fixture::at_depth(8, depth);
        let id = fixture.ids[hinted];
        fixture.policy.expect_use(id, fixture.now, 500);
        assert_eq!(
            fixture.policy.next_victims(&fixture.forest, 8).last(),
            Some(&id)
        );
        assert_eq!(fixture.last_survivor(), id);
    }
}

#[test]
fn a_hint_never_makes_a_standalone_block_go_sooner() {
    let mut fixture = Fixture::new(8);
    let newest = fixture.ids[7];
    fixture
        .policy
        .update_info(newest, &BlockInfo { cost: 0.0, ..INFO });
    fixture.policy.expect_use(newest, fixture.now, 500);
    assert_eq!(fixture.policy.next_victims(&fixture.forest, 8), fixture.ids);
    assert_eq!(fixture.last_survivor(), newest);
}

#[test]
fn a_hint_weighs_more_as_its_time_nears_then_lapses() {
    let mut fixture = Fixture::new(2);
    let [unhinted, id] = [fixture.ids[0], fixture.ids[1]];
    fixture.policy.expect_use(id, fixture.now, 2_000);
    let early = fixture.score(id);
    assert!(fixture.score(unhinted) < early);
    fixture.pass(150);
    assert!(early * 2.0 < fixture.score(id));
    // Due after 200 requests. The hint expires a quarter of that plus one second later.
    fixture.pass(199);
    assert!(fixture.is_expected(id) && fixture.score(unhinted) < fixture.score(id));
    fixture.pass(1);
    assert!(!fixture.is_expected(id));
    assert!((fixture.score(id) - fixture.score(unhinted)).abs() <= f64::EPSILON);
}

#[test]
fn a_hint_ends_with_the_use_that_it_promised_or_with_its_block() {
    let mut fixture = Fixture::new(2);
    let [used, removed] = [fixture.ids[0], fixture.ids[1]];
    for id in [used, removed] {
        fixture.policy.expect_use(id, fixture.now, 2_000);
    }
    fixture.pass(1);
    fixture.policy.touch(&fixture.forest, used);
    assert!(!fixture.is_expected(used) && fixture.is_expected(removed));
    fixture.policy.forget(&fixture.forest, removed, None);
    assert!(fixture.policy.hints.index(removed.0, fixture.now) <= 0.0);
    // The next block with this id does not inherit the hint, and nothing expires twice.
    fixture.policy.admit(&fixture.forest, removed, &INFO);
    fixture.pass(1_000);
    assert!(!fixture.is_expected(removed));
}

#[test]
fn a_hint_on_a_block_in_use_holds_once_it_is_released() {
    let mut fixture = Fixture::new(3);
    let id = fixture.ids[1];
    fixture.policy.suspend(id);
    fixture.policy.expect_use(id, fixture.now, 100);
    fixture.policy.resume(id, Rank::Normal);
    assert_eq!(fixture.last_survivor(), id);
}

#[test]
fn a_block_whose_child_was_here_before_it_cannot_go() {
    let mut fixture = Fixture::new(2);
    let [child, parent] = [fixture.ids[0], fixture.ids[1]];
    let can_go = |fixture: &Fixture| fixture.policy.explain(&fixture.forest, parent).can_go;
    assert!(can_go(&fixture));
    let keys = [child, parent].map(|id| *fixture.forest.key(id));
    let linked = fixture.forest.insert(&keys[0], Some(&keys[1]));
    assert_eq!(linked, Inserted::Known(child));
    assert!(!can_go(&fixture));
}

#[test]
fn a_path_of_any_length_is_counted_once_a_request() {
    let mut fixture = Fixture::new(0);
    for number in 0..40 {
        let parent = fixture.ids.last().map(|id| *fixture.forest.key(*id));
        let key = BlockKey::from_bytes([number; 32]);
        let Inserted::New(id) = fixture.forest.insert(&key, parent.as_ref()) else {
            panic!("keys are new")
        };
        fixture.policy.admit(&fixture.forest, id, &INFO);
        fixture.ids.push(id);
    }
    let hits = |fixture: &Fixture| -> Vec<u32> {
        let histories = fixture
            .ids
            .iter()
            .map(|id| fixture.policy.records[id.0].history());
        histories.map(|history| history.hits()).collect()
    };
    fixture.pass(1);
    for deepest in [20, 39, 39] {
        fixture.policy.touch(&fixture.forest, fixture.ids[deepest]);
    }
    assert_eq!(hits(&fixture), [1; 40]);
    fixture.pass(1);
    fixture.policy.touch(&fixture.forest, fixture.ids[4]);
    assert_eq!(hits(&fixture)[..6], [2, 2, 2, 2, 2, 1]);
}

#[test]
fn finds_the_one_leaf_among_blocks_that_were_linked_to_children_afterwards() {
    let mut fixture = Fixture::new(200);
    let key = |number| BlockKey::from_bytes([number; 32]);
    for number in (0..199).rev() {
        fixture.forest.insert(&key(number), Some(&key(number + 1)));
    }
    assert_eq!(
        fixture.policy.victim(&fixture.forest, None),
        Some(fixture.ids[0])
    );
}

#[test]
fn nothing_is_drawn_while_a_candidate_is_as_low_as_the_last_draw_found() {
    let mut fixture = Fixture::at_depth(200, 3);
    let peek_rng = |fixture: &Fixture| fixture.policy.rng.clone().next();
    let mut draws = 0;
    for _ in 0..64 {
        let before = peek_rng(&fixture);
        let victim = fixture
            .policy
            .victim(&fixture.forest, None)
            .expect("a leaf");
        fixture.policy.evict(&fixture.forest, victim, None);
        fixture.forest.remove(victim);
        draws += u32::from(peek_rng(&fixture) != before);
    }
    assert!((4..=8).contains(&draws), "{draws}");
}

/// A policy with a capacity of 64 blocks.
struct Cache<P> {
    forest: Forest,
    policy: P,
}

fn key(number: u32) -> BlockKey {
    BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

impl<P: Policy> Cache<P> {
    fn new(policy: P) -> Self {
        let forest = Forest::new();
        Self { forest, policy }
    }

    /// Uses a block, or stores it if the policy admits it. Returns whether it was a hit.
    fn access(&mut self, number: u32, parent: Option<u32>, info: BlockInfo) -> bool {
        let Self { forest, policy } = self;
        let (key, parent) = (key(number), parent.map(key));
        if let Some(id) = forest.find(&key) {
            policy.touch(forest, id);
            return true;
        }
        let incoming = IncomingBlock {
            key: &key,
            parent: parent.and_then(|parent| forest.find(&parent)),
            is_orphan: false,
            facts: info,
        };
        if forest.len() == 64 {
            let victim = policy.victim(forest, Some(&incoming)).expect("a leaf");
            if !policy.admits(forest, &incoming, victim) {
                return false;
            }
            policy.evict(forest, victim, forest.parent(victim));
            forest.remove(victim);
        }
        let (Inserted::New(id) | Inserted::Known(id)) = forest.insert(&key, parent.as_ref());
        policy.admit(forest, id, &info);
        false
    }

    /// One request for the chain of blocks 0 to 31. Returns its hits.
    fn chain(&mut self) -> usize {
        self.policy.begin(Now(0));
        let mut access =
            |depth: u32| self.access(depth, depth.checked_sub(1), BlockInfo { depth, ..INFO });
        (0..32).filter(|depth| access(*depth)).count()
    }

    /// One request for a standalone block.
    fn standalone(&mut self, number: u32) -> bool {
        self.policy.begin(Now(0));
        self.access(100 + number, None, INFO)
    }

    /// Seeded accesses, leases and soft pins on standalone blocks of several sizes. Returns the eviction order after each.
    fn orders(mut self) -> Vec<Vec<BlockId>> {
        let mut rng = SplitMix64::new(1);
        let step = |_| {
            let (popular, action) = (rng.below(200), rng.below(32));
            let number = rng.below(popular + 1);
            match (action, self.forest.find(&key(number))) {
                (0, Some(id)) => self.policy.suspend(id),
                (1, Some(id)) => self.policy.resume(id, Rank::Last),
                (2..8, Some(id)) => self.policy.resume(id, Rank::Normal),
                (8..16, _) => self.policy.begin(Now(0)),
                _ => {
                    let bytes = u64::from(number % 7 + 1);
                    self.access(number, None, BlockInfo { bytes, ..INFO });
                }
            }
            self.policy.next_victims(&self.forest, 64)
        };
        (0..6_000).map(step).collect()
    }
}

#[test]
fn standalone_blocks_are_evicted_exactly_as_by_lru() {
    let adaptive = Cache::new(Adaptive::new(&Setup::default())).orders();
    let lru = Cache::new(Lru::new()).orders();
    assert_eq!(adaptive.iter().zip(&lru).position(|(a, b)| a != b), None);
}

#[test]
fn chains_and_standalone_blocks_take_capacity_from_each_other_by_their_use() {
    let mut cache = Cache::new(Adaptive::new(&Setup::default()));
    // A scan twice as long as the cache between two uses of the chain: LRU would never hit.
    let mut hits = 0;
    for round in 0..60 {
        for number in round * 128..(round + 1) * 128 {
            cache.standalone(number);
        }
        hits = cache.chain();
    }
    assert_eq!(hits, 32);
    // Then the chain is idle, and a loop needs most of the cache.
    for _ in 0..200 {
        hits = (0..56).filter(|number| cache.standalone(*number)).count();
    }
    assert_eq!(hits, 56);
}
