//! Tests of leader changes during jobs: each new leader continues from the metadata.

use std::assert_matches;

use super::*;

/// The final state of the scenario.
#[derive(Debug, PartialEq)]
struct End {
    /// The slots that each member owns and follows.
    counts: Vec<(u32, u32)>,
    /// Every job, in creation order.
    jobs: Vec<(JobKind, JobState)>,
}

/// A member joins, one is drained and leaves, another's drain is cancelled, and the slots are rebalanced.
fn scenario(decisions_max: u32) -> End {
    let mut rig = Rig::new();
    rig.decisions_max = decisions_max;
    (1..=3).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    rig.join(4);
    rig.step();
    rig.settle_some(0..8_000);
    rig.step();
    rig.settle();
    rig.run_until_idle();
    let drain = rig.request_job(JobKind::Drain {
        node: node(2),
        then_leave: true,
    });
    rig.step();
    rig.settle_some(5_000..9_000);
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    rig.finish_drain(drain);
    rig.run_until_idle();
    let cancelled = rig.request_job(JobKind::Drain {
        node: node(3),
        then_leave: false,
    });
    rig.step();
    rig.settle_some(0..3_000);
    rig.assert_applied(Command::JobCancel { id: cancelled });
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    rig.request_job(JobKind::Rebalance);
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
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
fn jobs_end_the_same_across_leader_changes() {
    let end = scenario(0);
    assert_eq!(end.counts[1], (0, 0), "it left");
    let owned = end.counts.iter().map(|(owned, _)| owned);
    assert_eq!(owned.sum::<u32>(), 16_384);
    assert!(end.jobs.iter().all(|(kind, state)| match kind {
        JobKind::Drain { node: drained, .. } if *drained == node(3) =>
            *state == JobState::Cancelled,
        _ => *state == JobState::Done,
    }));
    for decisions_max in 1..=3 {
        assert_eq!(scenario(decisions_max), end, "{decisions_max}");
    }
}

#[test]
fn late_commands_of_a_former_leader_are_harmless() {
    let mut rig = Rig::new();
    (1..=3).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    rig.join(4);
    rig.request_job(JobKind::Drain {
        node: node(1),
        then_leave: false,
    });
    // Both leaders see the same state, and the later leader's commands commit first.
    let former = rig.decide();
    rig.rebalancer = Rebalancer::new(RebalancerRules::default());
    assert!(!former.is_empty() && rig.step() > 0);
    let plan = rig.state.view().slots().plan();
    for command in &former {
        let outcome = rig.apply(command);
        assert_matches!(
            outcome,
            Outcome::Stale(_) | Outcome::Refused(_) | Outcome::Applied(Done::Already),
            "{command:?}: {outcome:?}"
        );
    }
    assert_eq!(rig.state.view().slots().plan(), plan);
    rig.run_until_idle();
    let view = rig.state.view();
    let joins = view
        .jobs()
        .iter()
        .filter(|job| job.kind == JobKind::Join { node: node(4) });
    assert_eq!(joins.count(), 1);
}

#[test]
fn new_leader_restarts_the_grace_period() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let plan = rig.state.view().slots().plan();
    rig.mark_down(4, 4);
    rig.step();
    rig.advance_time(29_000);
    rig.rebalancer = Rebalancer::new(RebalancerRules::default());
    rig.step();
    rig.advance_time(29_000);
    rig.step();
    assert_eq!(rig.state.view().slots().plan(), plan);
    rig.advance_time(1_000);
    rig.step();
    assert!(rig.state.view().slots().plan() > plan);
}
