//! Tests of leader changes during jobs: each new leader continues from the metadata.

use super::*;

/// How a story ends.
#[derive(Debug, PartialEq)]
struct End {
    /// What each member owns and follows.
    counts: Vec<(u32, u32)>,
    /// Every job, in the order in which they were asked for.
    jobs: Vec<(JobKind, JobState)>,
}

/// A member comes, one is drained and leaves, another is drained in vain, and slots are spread.
fn story(looks_max: u32) -> End {
    let mut rig = Rig::new();
    rig.looks_max = looks_max;
    (1..=3).for_each(|number| rig.join(number));
    rig.rest();
    rig.settle();
    rig.rest();
    rig.join(4);
    rig.look();
    rig.settle_some(0..8_000);
    rig.look();
    rig.settle();
    rig.rest();
    let drain = rig.ask(JobKind::Drain {
        node: node(2),
        then_leave: true,
    });
    rig.look();
    rig.settle_some(5_000..9_000);
    rig.rest();
    rig.settle();
    rig.rest();
    rig.emptied(drain);
    rig.rest();
    let vain = rig.ask(JobKind::Drain {
        node: node(3),
        then_leave: false,
    });
    rig.look();
    rig.settle_some(0..3_000);
    rig.done(Command::JobCancel { id: vain });
    rig.rest();
    rig.settle();
    rig.rest();
    rig.ask(JobKind::Rebalance);
    rig.rest();
    rig.settle();
    rig.rest();
    let view = rig.state.view();
    let mut jobs: Vec<_> = view.jobs().iter().collect();
    jobs.sort_by_key(|job| (job.created_unix_ms, job.id));
    let jobs = jobs.into_iter().map(|job| (job.kind, job.state));
    End {
        counts: (1..=4).map(|number| rig.counts(number)).collect(),
        jobs: jobs.collect(),
    }
}

#[test]
fn jobs_end_the_same_whoever_leads_and_for_how_long() {
    let end = story(0);
    assert_eq!(end.counts[1], (0, 0), "it left");
    let owned = end.counts.iter().map(|(owned, _)| owned);
    assert_eq!(owned.sum::<u32>(), 16_384);
    assert!(end.jobs.iter().all(|(kind, state)| match kind {
        JobKind::Drain { node: drained, .. } if *drained == node(3) =>
            *state == JobState::Cancelled,
        _ => *state == JobState::Done,
    }));
    for looks_max in 1..=3 {
        assert_eq!(story(looks_max), end, "{looks_max}");
    }
}

#[test]
fn what_a_former_leader_wanted_comes_too_late_and_harms_nothing() {
    let mut rig = Rig::new();
    (1..=3).for_each(|number| rig.join(number));
    rig.rest();
    rig.settle();
    rig.rest();
    rig.join(4);
    rig.ask(JobKind::Drain {
        node: node(1),
        then_leave: false,
    });
    // Both see the same; the later leader's commands are agreed on first.
    let former = rig.decide();
    rig.steward = Steward::new(StewardRules::default());
    assert!(!former.is_empty() && rig.look() > 0);
    let plan = rig.state.view().slots().plan();
    for command in &former {
        let outcome = rig.apply(command);
        assert!(
            matches!(
                outcome,
                Outcome::Stale(_) | Outcome::Refused(_) | Outcome::Applied(Done::Already)
            ),
            "{command:?}: {outcome:?}"
        );
    }
    assert_eq!(rig.state.view().slots().plan(), plan);
    rig.rest();
    let view = rig.state.view();
    let joins = view
        .jobs()
        .iter()
        .filter(|job| job.kind == JobKind::Join { node: node(4) });
    assert_eq!(joins.count(), 1);
}

#[test]
fn a_new_leader_gives_whoever_is_away_the_whole_grace_again() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.rest();
    rig.settle();
    rig.rest();
    let plan = rig.state.view().slots().plan();
    rig.fall(4, 4);
    rig.look();
    rig.pass(29_000);
    rig.steward = Steward::new(StewardRules::default());
    rig.look();
    rig.pass(29_000);
    rig.look();
    assert_eq!(rig.state.view().slots().plan(), plan);
    rig.pass(1_000);
    rig.look();
    assert!(rig.state.view().slots().plan() > plan);
}
