//! Tests of switching policies, using a deliberately bad candidate.

use super::*;
use crate::key::BlockKey;
use crate::policy::Lru;
use crate::policy::selector::sample::Access;

/// Evicts the most recently used leaf: the worst policy for blocks that are reused soon.
#[derive(Debug)]
struct Latest(Lru);

impl Policy for Latest {
    fn admit(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        self.0.admit(forest, id, info);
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

    fn forget(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.0.forget(forest, id, parent);
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.0.evict(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        self.0.next_victims(forest, usize::MAX).pop()
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        self.0.explain(forest, id)
    }
}

static LATEST: PolicyDescriptor = PolicyDescriptor {
    name: "latest",
    summary: "Latest used leaf first.",
    source: "nobody's",
    make: |_| Box::new(Latest(Lru::new())),
};

const CAPACITY: u64 = 32;

fn access(number: u64) -> Access {
    Access {
        key: BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes()),
        parent: None,
        info: BlockInfo {
            bytes: 1,
            depth: 0,
            cost: 1.0,
        },
    }
}

fn stat(cache: &Shadow, name: &str) -> f64 {
    let PolicyStats { numbers, .. } = cache.policy.stats();
    let found = numbers.iter().find(|(other, _)| *other == name);
    found.expect("it is told").1
}

#[test]
fn the_candidate_that_saves_most_takes_over_and_keeps_the_order() {
    let selector = Selector::among(
        [&LATEST, &lru::DESCRIPTOR, &lru::DESCRIPTOR],
        &Setup::default(),
    );
    let mut cache = Shadow::new(Box::new(selector));
    // Each block is accessed by four requests in a row, and never again.
    let mut serve = |requests: std::ops::Range<u64>| -> f64 {
        let serve = |request: u64| {
            let access: Vec<Access> = (request..request + 4).map(access).collect();
            cache.serve(&access, CAPACITY, Now(request))
        };
        requests.map(serve).sum()
    };
    let (before, after) = (serve(0..2_000), serve(2_000..4_000));
    // Three of four accesses can hit, and do once the leader has changed.
    assert!(
        before < after && (after - 6_000.0).abs() < 0.5,
        "{before} {after}"
    );
    let latest = cache.forest.find(&access(4_000).key);
    let latest = latest.expect("it was asked for just now");
    let explanation = cache.policy.explain(&cache.forest, latest);
    assert!(explanation.class.starts_with("lru: "), "{explanation}");
    assert!((stat(&cache, "changes of the order") - 1.0).abs() < 0.1);
    assert!(stat(&cache, "requests judged") > 3_000.0);
}
