//! Tests of switching policies, using a deliberately bad candidate.

use super::*;
use crate::key::BlockKey;
use crate::policy::Lru;
use crate::policy::selector::sample::Asked;

/// Lets go what was used last: the worst there is for blocks that are used again soon.
#[derive(Debug)]
struct Latest(Lru);

impl Policy for Latest {
    fn admit(&mut self, forest: &Forest, id: BlockId, facts: &Facts) {
        self.0.admit(forest, id, facts);
    }

    fn touch(&mut self, forest: &Forest, id: BlockId) {
        self.0.touch(forest, id);
    }

    fn suspend(&mut self, id: BlockId) {
        self.0.suspend(id);
    }

    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.0.resume(id, rank);
    }

    fn forget(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        self.0.forget(forest, id, heir);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, heir: Option<BlockId>) {
        self.0.evict(forest, id, heir);
    }

    fn victim(&mut self, forest: &Forest, _newcomer: Option<&Newcomer<'_>>) -> Option<BlockId> {
        self.0.outlook(forest, usize::MAX).pop()
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        self.0.explain(forest, id)
    }
}

static LATEST: Recipe = Recipe {
    name: "latest",
    summary: "Latest used leaf first.",
    source: "nobody's",
    make: |_| Box::new(Latest(Lru::new())),
};

const ROOM: u64 = 32;

fn asked(number: u64) -> Asked {
    Asked {
        key: BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes()),
        parent: None,
        facts: Facts {
            bytes: 1,
            depth: 0,
            cost: 1.0,
        },
    }
}

fn figure(cache: &Shadow, name: &str) -> f64 {
    let Figures { numbers, .. } = cache.policy.figures();
    let found = numbers.iter().find(|(other, _)| *other == name);
    found.expect("it is told").1
}

#[test]
fn the_candidate_that_saves_most_takes_over_and_keeps_the_order() {
    let selector = Selector::among([&LATEST, &lru::RECIPE, &lru::RECIPE], &Setup::default());
    let mut cache = Shadow::new(Box::new(selector));
    // Each block is asked for by four requests in a row, and never again.
    let mut serve = |requests: std::ops::Range<u64>| -> f64 {
        let serve = |request: u64| {
            let asked: Vec<Asked> = (request..request + 4).map(asked).collect();
            cache.serve(&asked, ROOM, Now(request))
        };
        requests.map(serve).sum()
    };
    let (before, after) = (serve(0..2_000), serve(2_000..4_000));
    // Three of four can be saved, and are, once the order has changed.
    assert!(
        before < after && (after - 6_000.0).abs() < 0.5,
        "{before} {after}"
    );
    let latest = cache.forest.find(&asked(4_000).key);
    let latest = latest.expect("it was asked for just now");
    let told = cache.policy.explain(&cache.forest, latest);
    assert!(told.class.starts_with("lru: "), "{told}");
    assert!((figure(&cache, "changes of the order") - 1.0).abs() < 0.1);
    assert!(figure(&cache, "requests judged") > 3_000.0);
}
