//! Tests that compare the selector with the policy that it has selected.

use super::*;

/// Policies that are told the same.
struct Both([Box<dyn Policy>; 2]);

impl Both {
    fn tell(&mut self, tell: impl Fn(&mut dyn Policy)) {
        self.0.iter_mut().for_each(|policy| tell(policy.as_mut()));
    }
}

/// Plays the steps on the selector and on the policy that it begins with. They have to name the same victims, for as long as no
/// other took over.
fn play(steps: &[Step]) {
    let make = |name: &str| PolicyKind::named(name).unwrap().make(&Setup { seed: 5 });
    let mut both = Both([make("selector"), make("adaptive")]);
    let mut forest = Forest::new();
    let mut present: Vec<BlockId> = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        let now = Now(u64::try_from(number).unwrap());
        both.tell(|policy| policy.begin(now));
        let ids = present.clone();
        let pick = |pick: usize| (!ids.is_empty()).then(|| ids[pick % ids.len()]);
        let mut gone = None;
        match *step {
            Step::Admit { under } => {
                let parent = under.and_then(pick).map(|id| *forest.key(id));
                if let Inserted::New(id) = forest.insert(&key(number), parent.as_ref()) {
                    both.tell(|policy| policy.admit(&forest, id, &FACTS));
                    present.push(id);
                }
            }
            Step::Touch(at) => {
                if let Some(id) = pick(at) {
                    both.tell(|policy| policy.touch(&forest, id));
                }
            }
            Step::Suspend(at) => {
                if let Some(id) = pick(at) {
                    both.tell(|policy| policy.suspend(id));
                }
            }
            Step::Resume(at, last) => {
                let rank = if last { Rank::Last } else { Rank::Normal };
                if let Some(id) = pick(at) {
                    both.tell(|policy| policy.resume(id, rank));
                }
            }
            Step::ForgetLeaf(at) => {
                gone = pick(at).filter(|id| forest.is_leaf(*id));
                if let Some(id) = gone {
                    both.tell(|policy| policy.forget(&forest, id, forest.parent(id)));
                }
            }
            Step::Evict => {
                let victims = both.0.each_mut().map(|policy| policy.victim(&forest, None));
                gone = victims[1];
                let class = gone.map(|id| both.0[0].explain(&forest, id).class);
                if class.is_some_and(|class| !class.starts_with("adaptive: ")) {
                    return;
                }
                assert_eq!(victims[0], gone, "step {number}");
                if let Some(id) = gone {
                    both.tell(|policy| policy.evict(&forest, id, forest.parent(id)));
                }
            }
        }
        if let Some(id) = gone {
            forest.remove(id);
            present.retain(|other| *other != id);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn the_selector_names_the_victims_of_the_policy_that_it_goes_by(steps in steps(true)) {
        play(&steps);
    }
}
