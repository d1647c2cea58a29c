//! Tests that compare the selector with the policy that it has selected.

use super::*;

/// Two policies that receive the same calls.
struct Both([Box<dyn Policy>; 2]);

impl Both {
    fn apply(&mut self, apply: impl Fn(&mut dyn Policy)) {
        self.0.iter_mut().for_each(|policy| apply(policy.as_mut()));
    }
}

/// Applies the steps to the selector and to its initial leader. They must choose the same victims until the leader changes.
fn play(steps: &[Step]) {
    let make = |name: &str| PolicyKind::named(name).unwrap().make(&Setup { seed: 5 });
    let mut both = Both([make("selector"), make("adaptive")]);
    let mut forest = Forest::new();
    let mut present: Vec<BlockId> = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        let now = Now(u64::try_from(number).unwrap());
        both.apply(|policy| policy.begin(now));
        let ids = present.clone();
        let pick = |pick: usize| (!ids.is_empty()).then(|| ids[pick % ids.len()]);
        let mut removed = None;
        match *step {
            Step::Admit { under } => {
                let parent = under.and_then(pick).map(|id| *forest.key(id));
                if let Inserted::New(id) = forest.insert(&key(number), parent.as_ref()) {
                    both.apply(|policy| policy.admit(&forest, id, &INFO));
                    present.push(id);
                }
            }
            Step::Touch(at) => {
                if let Some(id) = pick(at) {
                    both.apply(|policy| policy.touch(&forest, id));
                }
            }
            Step::Suspend(at) => {
                if let Some(id) = pick(at) {
                    both.apply(|policy| policy.suspend(id));
                }
            }
            Step::Resume(at, last) => {
                let rank = if last { Rank::Last } else { Rank::Normal };
                if let Some(id) = pick(at) {
                    both.apply(|policy| policy.resume(id, rank));
                }
            }
            Step::ForgetLeaf(at) => {
                removed = pick(at).filter(|id| forest.is_leaf(*id));
                if let Some(id) = removed {
                    both.apply(|policy| policy.forget(&forest, id, forest.parent(id)));
                }
            }
            Step::Evict => {
                let victims = both.0.each_mut().map(|policy| policy.victim(&forest, None));
                removed = victims[1];
                let class = removed.map(|id| both.0[0].explain(&forest, id).class);
                if class.is_some_and(|class| !class.starts_with("adaptive: ")) {
                    return;
                }
                assert_eq!(victims[0], removed, "step {number}");
                if let Some(id) = removed {
                    both.apply(|policy| policy.evict(&forest, id, forest.parent(id)));
                }
            }
        }
        if let Some(id) = removed {
            forest.remove(id);
            present.retain(|other| *other != id);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn selector_picks_the_same_victims_as_its_leader(steps in steps(true)) {
        play(&steps);
    }
}
