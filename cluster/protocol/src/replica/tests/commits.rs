//! Commits of several keys are applied as a whole or not at all.

use ultrakv_cache::EntryClass;

use super::fixture::{TestCluster, key, put};
use crate::replica::*;

/// Asks node 0 to commit steps of a key, its condition, and a value to put.
fn commit(bench: &mut TestCluster, steps: &[(u8, OnlyIf, Option<u8>)]) -> u64 {
    let step = |&(number, only_if, value): &(u8, OnlyIf, Option<u8>)| Step {
        key: key(number),
        only_if,
        change: value.map(|value| Change::Put {
            value: [value].as_slice().into(),
            class: EntryClass::Kept,
            ttl_ms: None,
        }),
    };
    let steps: Vec<Step> = steps.iter().map(step).collect();
    bench.ask(0, steps[0].key.group(), Op::commit(&steps))
}

fn values(bench: &TestCluster, at: usize) -> Vec<u8> {
    let stored = bench.nodes[at].store.entries.values();
    stored.map(|stored| stored.value[0]).collect()
}

#[test]
fn checks_see_earlier_writes_and_a_failed_one_changes_nothing() {
    let mut bench = TestCluster::new(2, 2);
    bench.calm(100);
    let (absent, present) = (OnlyIf::Absent, OnlyIf::Present);
    let first = commit(&mut bench, &[(1, absent, Some(1)), (2, absent, Some(2))]);
    let second = commit(&mut bench, &[(3, absent, Some(3)), (2, absent, Some(4))]);
    let check = commit(&mut bench, &[(3, absent, None), (2, present, None)]);
    assert!(bench.answers.is_empty(), "all rest on the first");
    bench.calm(100);
    let Answer::Done { version, .. } = bench.answers[&first] else {
        panic!("{:?}", bench.answers);
    };
    let version = Some(version);
    let refused = Answer::Refused(Refusal::Condition { version });
    assert_eq!(bench.answers[&second], refused);
    assert!(matches!(bench.answers[&check], Answer::Done { .. }));
    assert_eq!(values(&bench, 1), [1, 2]);
    bench.check_agreement();

    bench.nodes[0].is_held = false;
    let check = commit(&mut bench, &[(1, present, None), (2, present, None)]);
    assert_eq!(bench.answers[&check], Answer::Retry(Delay::NoTenure));
}

#[test]
fn a_promoted_follower_has_all_of_a_commit_or_nothing() {
    for (has_arrived, expected) in [(false, vec![]), (true, vec![1, 2])] {
        let mut bench = TestCluster::new(2, 2);
        bench.calm(100);
        let always = OnlyIf::Always;
        commit(&mut bench, &[(1, always, Some(1)), (2, always, Some(2))]);
        if has_arrived {
            bench.deliver(0, false);
        }
        bench.wire.clear();
        bench.restart(0);
        bench.calm(100);
        assert_eq!(values(&bench, 1), expected);
    }
}

#[test]
fn a_joiner_gets_all_of_a_commit_that_overlaps_its_copy() {
    for ms in [0, 5, 10, 15, 20] {
        let mut bench = TestCluster::new(2, 1);
        bench.calm(100);
        let always = OnlyIf::Always;
        for number in 1..=3 {
            bench.ask(0, key(number), put(0, always, None));
        }
        bench.handle(1, Event::Join);
        bench.calm(ms);
        commit(&mut bench, &[(1, always, Some(7)), (3, always, Some(8))]);
        bench.calm(500);
        assert_eq!(values(&bench, 1), [7, 0, 8]);
        bench.check_agreement();
    }
}
