//! Tests that compare a policy's predicted victims with those that it then evicts.

use super::*;

/// Adaptive's minimum sample size. With no more leaves than this, it scores all of them.
const LEAVES_MAX: usize = 16;

/// Every present block, and whether it is suspended.
type Present = BTreeMap<BlockId, bool>;

/// Applies the test steps, and checks the policy's preview of its victims before each eviction.
fn play(kind: PolicyKind, steps: &[Step]) {
    let mut policy = kind.make(&Setup { seed: 5 });
    let mut forest = Forest::new();
    let mut present = Present::new();
    for (number, step) in steps.iter().enumerate() {
        policy.begin(Now(u64::try_from(number).unwrap()));
        let ids: Vec<BlockId> = present.keys().copied().collect();
        let pick = |pick: usize| (!ids.is_empty()).then(|| ids[pick % ids.len()]);
        match *step {
            Step::Admit { .. } if present.len() == LEAVES_MAX => {}
            Step::Admit { under } => {
                let parent = under.and_then(pick).map(|id| *forest.key(id));
                if let Inserted::New(id) = forest.insert(&key(number), parent.as_ref()) {
                    policy.admit(&forest, id, &INFO);
                    present.insert(id, false);
                }
            }
            Step::Touch(at) => {
                if let Some(id) = pick(at) {
                    policy.touch(&forest, id);
                }
            }
            Step::Suspend(at) => {
                if let Some(id) = pick(at) {
                    policy.suspend(id);
                    present.insert(id, true);
                }
            }
            Step::Resume(at, last) => {
                if let Some(id) = pick(at) {
                    let rank = if last { Rank::Last } else { Rank::Normal };
                    policy.resume(id, rank);
                    present.insert(id, false);
                }
            }
            Step::ForgetLeaf(at) => {
                if let Some(id) = pick(at).filter(|id| forest.is_leaf(*id)) {
                    policy.forget(&forest, id, forest.parent(id));
                    forest.remove(id);
                    present.remove(&id);
                }
            }
            Step::Evict => {
                check_preview(kind, policy.as_ref(), &forest, &present);
                let preview = policy.next_victims(&forest, 1);
                let score = |id: BlockId| policy.explain(&forest, id).score;
                let preview_score = preview.first().map(|id| score(*id));
                let victim = policy.victim(&forest, None);
                if kind.descriptor().name == "adaptive" {
                    // A sampling policy may pick any of the blocks with equal scores.
                    let score = victim.map(|id| policy.explain(&forest, id).score);
                    assert_eq!(preview_score, score, "{kind} at {number}");
                } else {
                    assert_eq!(preview.first().copied(), victim, "{kind} at {number}");
                }
                if let Some(victim) = victim {
                    policy.evict(&forest, victim, forest.parent(victim));
                    forest.remove(victim);
                    present.remove(&victim);
                }
            }
        }
    }
}

/// Checks that a preview lists exactly the evictable leaves, each once, respects its limit, and agrees with the explanations.
fn check_preview(kind: PolicyKind, policy: &dyn Policy, forest: &Forest, present: &Present) {
    let evictable =
        |(id, suspended): (&BlockId, &bool)| (!suspended && forest.is_leaf(*id)).then_some(*id);
    let evictable: Vec<BlockId> = present.iter().filter_map(evictable).collect();
    let mut preview = policy.next_victims(forest, usize::MAX);
    for limit in 0..3 {
        let first = preview.get(..limit.min(preview.len()));
        assert_eq!(Some(&*policy.next_victims(forest, limit)), first, "{kind}");
    }
    for id in present.keys() {
        let explanation = policy.explain(forest, *id);
        assert_eq!(
            explanation.can_go,
            preview.contains(id),
            "{kind}: {explanation}"
        );
    }
    preview.sort_unstable();
    assert_eq!(preview, evictable, "{kind}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn every_policy_previews_its_victims_without_side_effects(steps in steps(true)) {
        for kind in PolicyKind::all() {
            play(kind, &steps);
        }
    }
}

#[test]
fn every_policy_reports_stats() {
    for kind in PolicyKind::all() {
        let mut policy = kind.make(&Setup::default());
        let mut forest = Forest::new();
        for number in 0..100 {
            policy.begin(Now(number));
            let number = usize::try_from(number).unwrap();
            if let Inserted::New(id) = forest.insert(&key(number), None) {
                policy.admit(&forest, id, &INFO);
                policy.touch(&forest, id);
            }
        }
        let PolicyStats { numbers, classes } = policy.stats();
        assert!(!numbers.is_empty() || !classes.is_empty(), "{kind}");
        let of_classes = classes.iter().flat_map(|class| &class.numbers);
        for (name, number) in numbers.iter().chain(of_classes) {
            assert!(number.is_finite(), "{kind}: {name}");
        }
        let members = classes.iter().flat_map(|class| &class.numbers);
        let members: f64 = members
            .filter(|(name, _)| *name == "blocks")
            .map(|(_, count)| count)
            .sum();
        assert!(classes.iter().all(|class| !class.name.is_empty()));
        assert!(members == 0.0 || members == 100.0, "{kind}: {members}");
    }
}
