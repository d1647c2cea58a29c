//! Tests of per-path statistics and client hints, with the policy driven as a shard drives it.

use super::*;
use crate::forest::Inserted;
use crate::key::BlockKey;
use crate::policy::Lru;

const FACTS: Facts = Facts {
    bytes: 1,
    depth: 0,
    cost: 1.0,
};

struct Scene {
    forest: Forest,
    policy: Adaptive,
    now: Now,
    ids: Vec<BlockId>,
}

impl Scene {
    /// Standalone blocks that are all alike, after requests ten milliseconds apart.
    fn new(blocks: u8) -> Self {
        Self::at_depth(blocks, 0)
    }

    fn at_depth(blocks: u8, depth: u32) -> Self {
        let mut scene = Self {
            forest: Forest::new(),
            policy: Adaptive::new(&Setup::default()),
            now: Now(0),
            ids: Vec::new(),
        };
        for number in 0..blocks {
            let Inserted::New(id) = scene
                .forest
                .insert(&BlockKey::from_bytes([number; 32]), None)
            else {
                panic!("keys are new")
            };
            scene
                .policy
                .admit(&scene.forest, id, &Facts { depth, ..FACTS });
            scene.ids.push(id);
        }
        scene.pass(1_000);
        scene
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

    /// Evicts all but one, and answers which is left.
    fn last_to_go(&mut self) -> BlockId {
        for _ in 1..self.ids.len() {
            let victim = self.policy.victim(&self.forest, None).expect("all may go");
            self.policy.evict(&self.forest, victim, None);
            self.forest.remove(victim);
        }
        self.policy.victim(&self.forest, None).expect("one is left")
    }
}

#[test]
fn a_block_that_a_client_expects_outlives_its_like() {
    for (hinted, depth) in (0..8).flat_map(|hinted| [(hinted, 0), (hinted, 3)]) {
        let mut scene = Scene::at_depth(8, depth);
        let id = scene.ids[hinted];
        scene.policy.expect_use(id, scene.now, 500);
        assert_eq!(scene.policy.outlook(&scene.forest, 8).last(), Some(&id));
        assert_eq!(scene.last_to_go(), id);
    }
}

#[test]
fn a_hint_never_makes_a_standalone_block_go_sooner() {
    let mut scene = Scene::new(8);
    let newest = scene.ids[7];
    scene.policy.revise(newest, &Facts { cost: 0.0, ..FACTS });
    scene.policy.expect_use(newest, scene.now, 500);
    assert_eq!(scene.policy.outlook(&scene.forest, 8), scene.ids);
    assert_eq!(scene.last_to_go(), newest);
}

#[test]
fn a_hint_weighs_more_as_its_time_nears_then_lapses() {
    let mut scene = Scene::new(2);
    let [like, id] = [scene.ids[0], scene.ids[1]];
    scene.policy.expect_use(id, scene.now, 2_000);
    let early = scene.score(id);
    assert!(scene.score(like) < early);
    scene.pass(150);
    assert!(early * 2.0 < scene.score(id));
    // Due after 200 requests; a quarter of that and a second later nobody believes it any longer.
    scene.pass(199);
    assert!(scene.is_expected(id) && scene.score(like) < scene.score(id));
    scene.pass(1);
    assert!(!scene.is_expected(id));
    assert!((scene.score(id) - scene.score(like)).abs() <= f64::EPSILON);
}

#[test]
fn a_hint_ends_with_the_use_that_it_promised_or_with_its_block() {
    let mut scene = Scene::new(2);
    let [used, gone] = [scene.ids[0], scene.ids[1]];
    for id in [used, gone] {
        scene.policy.expect_use(id, scene.now, 2_000);
    }
    scene.pass(1);
    scene.policy.touch(&scene.forest, used);
    assert!(!scene.is_expected(used) && scene.is_expected(gone));
    scene.policy.forget(&scene.forest, gone, None);
    assert!(scene.policy.hints.index(gone.0, scene.now) <= 0.0);
    // Nothing of it comes back with the next block of its number, and nothing lapses twice.
    scene.policy.admit(&scene.forest, gone, &FACTS);
    scene.pass(1_000);
    assert!(!scene.is_expected(gone));
}

#[test]
fn a_hint_on_a_block_in_use_holds_once_it_is_released() {
    let mut scene = Scene::new(3);
    let id = scene.ids[1];
    scene.policy.suspend(id);
    scene.policy.expect_use(id, scene.now, 100);
    scene.policy.resume(id, Rank::Normal);
    assert_eq!(scene.last_to_go(), id);
}

#[test]
fn a_block_whose_child_was_here_before_it_cannot_go() {
    let mut scene = Scene::new(2);
    let [child, parent] = [scene.ids[0], scene.ids[1]];
    let can_go = |scene: &Scene| scene.policy.explain(&scene.forest, parent).can_go;
    assert!(can_go(&scene));
    let keys = [child, parent].map(|id| *scene.forest.key(id));
    let linked = scene.forest.insert(&keys[0], Some(&keys[1]));
    assert_eq!(linked, Inserted::Known(child));
    assert!(!can_go(&scene));
}

#[test]
fn a_path_of_any_length_is_counted_once_a_request() {
    let mut scene = Scene::new(0);
    for number in 0..40 {
        let parent = scene.ids.last().map(|id| *scene.forest.key(*id));
        let key = BlockKey::from_bytes([number; 32]);
        let Inserted::New(id) = scene.forest.insert(&key, parent.as_ref()) else {
            panic!("keys are new")
        };
        scene.policy.admit(&scene.forest, id, &FACTS);
        scene.ids.push(id);
    }
    let hits = |scene: &Scene| -> Vec<u32> {
        let lives = scene.ids.iter().map(|id| scene.policy.records[id.0].life());
        lives.map(|life| life.hits()).collect()
    };
    scene.pass(1);
    for deepest in [20, 39, 39] {
        scene.policy.touch(&scene.forest, scene.ids[deepest]);
    }
    assert_eq!(hits(&scene), [1; 40]);
    scene.pass(1);
    scene.policy.touch(&scene.forest, scene.ids[4]);
    assert_eq!(hits(&scene)[..6], [2, 2, 2, 2, 2, 1]);
}

#[test]
fn finds_the_one_leaf_among_blocks_that_were_linked_to_children_afterwards() {
    let mut scene = Scene::new(200);
    let key = |number| BlockKey::from_bytes([number; 32]);
    for number in (0..199).rev() {
        scene.forest.insert(&key(number), Some(&key(number + 1)));
    }
    assert_eq!(scene.policy.victim(&scene.forest, None), Some(scene.ids[0]));
}

#[test]
fn nothing_is_drawn_while_a_candidate_is_as_low_as_the_last_draw_found() {
    let mut scene = Scene::at_depth(200, 3);
    let dice = |scene: &Scene| scene.policy.chance.clone().next();
    let mut draws = 0;
    for _ in 0..64 {
        let before = dice(&scene);
        let victim = scene.policy.victim(&scene.forest, None).expect("a leaf");
        scene.policy.evict(&scene.forest, victim, None);
        scene.forest.remove(victim);
        draws += u32::from(dice(&scene) != before);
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
    fn access(&mut self, number: u32, parent: Option<u32>, facts: Facts) -> bool {
        let Self { forest, policy } = self;
        let (key, parent) = (key(number), parent.map(key));
        if let Some(id) = forest.find(&key) {
            policy.touch(forest, id);
            return true;
        }
        let newcomer = Newcomer {
            key: &key,
            parent: parent.and_then(|parent| forest.find(&parent)),
            is_orphan: false,
            facts,
        };
        if forest.len() == 64 {
            let victim = policy.victim(forest, Some(&newcomer)).expect("a leaf");
            if !policy.admits(forest, &newcomer, victim) {
                return false;
            }
            policy.evict(forest, victim, forest.parent(victim));
            forest.remove(victim);
        }
        let (Inserted::New(id) | Inserted::Known(id)) = forest.insert(&key, parent.as_ref());
        policy.admit(forest, id, &facts);
        false
    }

    /// One request for the chain of blocks 0 to 31. Returns its hits.
    fn chain(&mut self) -> usize {
        self.policy.begin(Now(0));
        let mut access =
            |depth: u32| self.access(depth, depth.checked_sub(1), Facts { depth, ..FACTS });
        (0..32).filter(|depth| access(*depth)).count()
    }

    /// One request for a standalone block.
    fn standalone(&mut self, number: u32) -> bool {
        self.policy.begin(Now(0));
        self.access(100 + number, None, FACTS)
    }

    /// Seeded accesses, leases and soft pins on standalone blocks of several sizes. Returns the eviction order after each.
    fn orders(mut self) -> Vec<Vec<BlockId>> {
        let mut chance = Chance::new(1);
        let step = |_| {
            let (popular, action) = (chance.below(200), chance.below(32));
            let number = chance.below(popular + 1);
            match (action, self.forest.find(&key(number))) {
                (0, Some(id)) => self.policy.suspend(id),
                (1, Some(id)) => self.policy.resume(id, Rank::Last),
                (2..8, Some(id)) => self.policy.resume(id, Rank::Normal),
                (8..16, _) => self.policy.begin(Now(0)),
                _ => {
                    let bytes = u64::from(number % 7 + 1);
                    self.access(number, None, Facts { bytes, ..FACTS });
                }
            }
            self.policy.outlook(&self.forest, 64)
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
