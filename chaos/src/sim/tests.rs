//! Short simulator runs: invariants hold, a seed is reproducible, and each planted bug is caught by its known seed.

use super::*;

const PLAN: Plan = Plan {
    voters: None,
    seconds: 8,
    bug: None,
};

/// A seed that catches each bug. After a change to the random sequence, `ultrakv-sim bugs --seconds-simulated 30` finds new ones.
const CAUGHT_BY: [(Bug, u64); 10] = [
    (Bug::EpochUnchecked, 16),
    (Bug::AnswerEarly, 1),
    (Bug::TenureFirst, 1),
    (Bug::BootForgotten, 1),
    (Bug::GrantUnconfirmed, 4),
    (Bug::GrantUnheard, 74),
    (Bug::PromiseForgotten, 10),
    (Bug::DownEarly, 1),
    (Bug::SoleClaimed, 4),
    (Bug::SyncSkipped, 1),
];

#[test]
fn a_few_seeds_have_no_violation() {
    let mut coverage = Coverage::default();
    for seed in 1..=4 {
        let report = run(seed, &PLAN);
        assert!(
            report.violation.is_none(),
            "seed {seed}: {:#?}",
            replay(seed, &PLAN).violation
        );
        assert!(report.calls > 100, "seed {seed}: {} calls", report.calls);
        coverage.merge(&report.coverage);
    }
    assert!(coverage.faults() >= 10, "{coverage:?}");
}

#[test]
fn no_write_that_was_acknowledged_on_disk_is_lost_in_power_cuts() {
    check_runs_with_restores([5, 10, 15, 20]);
}

#[test]
fn no_acknowledged_write_is_lost_when_all_nodes_are_killed() {
    check_runs_with_restores([7, 12, 17, 22]);
}

fn check_runs_with_restores(seeds: [u64; 4]) {
    let plan = Plan {
        seconds: 30,
        ..PLAN
    };
    let mut coverage = Coverage::default();
    for seed in seeds {
        let report = replay(seed, &plan);
        assert!(report.violation.is_none(), "{report:#?}");
        coverage.merge(&report.coverage);
    }
    assert!(coverage.count(CoverageEvent::Restore) > 0, "{coverage:?}");
}

#[test]
fn no_replica_holds_a_part_of_a_commit() {
    // The second has entry logs and power cuts.
    for (seed, seconds) in [(11, 8), (55, 20)] {
        let report = replay(seed, &Plan { seconds, ..PLAN });
        assert!(report.violation.is_none(), "{report:#?}");
        assert!(report.calls > 0, "seed {seed}");
    }
}

#[test]
fn seed_determines_the_run() {
    let [first, second] = [run(7, &PLAN), run(7, &PLAN)];
    assert_eq!(first.digest, second.digest);
    assert_eq!(first.coverage, second.coverage);
    assert_eq!(first.steps, second.steps);
    assert_ne!(first.digest, run(8, &PLAN).digest);
}

#[test]
fn each_planted_bug_is_caught() {
    for (bug, seed) in CAUGHT_BY {
        let plan = Plan {
            bug: Some(bug),
            seconds: 30,
            ..PLAN
        };
        let report = replay(seed, &plan);
        let violation = report
            .violation
            .unwrap_or_else(|| panic!("{bug:?} is not seen"));
        assert!(!violation.is_missing, "{bug:?}: {}", violation.what);
        assert!(!violation.trace.is_empty(), "{bug:?} has no story");
    }
    let bugs: std::collections::BTreeSet<Bug> = CAUGHT_BY.into_iter().map(|(bug, _)| bug).collect();
    assert_eq!(bugs.len(), Bug::ALL.len());
}
