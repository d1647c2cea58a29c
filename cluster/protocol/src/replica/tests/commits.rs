//! Commits of several keys are applied as a whole or not at all.

use std::assert_matches;

use ultrakv_cache::EntryClass;

use super::fixture::{TestCluster, key, put};
use crate::replica::*;

/// Sends node 0 a multi-key commit. Each step is a key, its condition, and an optional value to put.
fn commit(cluster: &mut TestCluster, steps: &[(u8, OnlyIf, Option<u8>)]) -> u64 {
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
    cluster.request(0, steps[0].key.group(), Op::commit(&steps))
}

fn values(cluster: &TestCluster, at: usize) -> Vec<u8> {
    let stored = cluster.nodes[at].store.entries.values();
    stored.map(|stored| stored.value[0]).collect()
}

#[test]
fn checks_see_earlier_writes_and_a_failed_one_changes_nothing() {
    let mut cluster = TestCluster::new(2, 2);
    cluster.run_fault_free(100);
    let (absent, present) = (OnlyIf::Absent, OnlyIf::Present);
    let first = commit(&mut cluster, &[(1, absent, Some(1)), (2, absent, Some(2))]);
    let second = commit(&mut cluster, &[(3, absent, Some(3)), (2, absent, Some(4))]);
    let check = commit(&mut cluster, &[(3, absent, None), (2, present, None)]);
    assert!(cluster.responses.is_empty(), "all rest on the first");
    cluster.run_fault_free(100);
    let SlotResponse::Done { version, .. } = cluster.responses[&first] else {
        panic!("{:?}", cluster.responses);
    };
    let version = Some(version);
    let refused = SlotResponse::Refused(Refusal::Condition { version });
    assert_eq!(cluster.responses[&second], refused);
    assert_matches!(cluster.responses[&check], SlotResponse::Done { .. });
    assert_eq!(values(&cluster, 1), [1, 2]);
    cluster.check_agreement();

    cluster.nodes[0].is_held = false;
    let check = commit(&mut cluster, &[(1, present, None), (2, present, None)]);
    assert_eq!(
        cluster.responses[&check],
        SlotResponse::Retry(Delay::NoTenure)
    );
}

#[test]
fn a_promoted_follower_has_all_of_a_commit_or_nothing() {
    for (has_arrived, expected) in [(false, vec![]), (true, vec![1, 2])] {
        let mut cluster = TestCluster::new(2, 2);
        cluster.run_fault_free(100);
        let always = OnlyIf::Always;
        commit(&mut cluster, &[(1, always, Some(1)), (2, always, Some(2))]);
        if has_arrived {
            cluster.deliver(0, false);
        }
        cluster.wire.clear();
        cluster.restart(0);
        cluster.run_fault_free(100);
        assert_eq!(values(&cluster, 1), expected);
    }
}

#[test]
fn a_joiner_gets_all_of_a_commit_that_overlaps_its_copy() {
    for ms in [0, 5, 10, 15, 20] {
        let mut cluster = TestCluster::new(2, 1);
        cluster.run_fault_free(100);
        let always = OnlyIf::Always;
        for number in 1..=3 {
            cluster.request(0, key(number), put(0, always, None));
        }
        cluster.handle(1, Event::Join);
        cluster.run_fault_free(ms);
        commit(&mut cluster, &[(1, always, Some(7)), (3, always, Some(8))]);
        cluster.run_fault_free(500);
        assert_eq!(values(&cluster, 1), [7, 0, 8]);
        cluster.check_agreement();
    }
}
