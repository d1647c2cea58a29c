//! Appends, and the versions of absent keys.

use std::assert_matches;

use ultrakv_cache::EntryClass;

use super::fixture::{TestCluster, key, put};
use crate::Epoch;
use crate::replica::*;

fn append(base: Version, offset: usize) -> Op {
    Op::Put {
        value: Append::encode(&key(2), base, offset, &[9]),
        class: EntryClass::Kept,
        ttl_ms: None,
        only_if: OnlyIf::Version(base.0),
    }
}

#[test]
fn a_joiner_gets_the_appends_that_overtake_its_copy() {
    let mut cluster = TestCluster::new(2, 1);
    cluster.run_fault_free(100);
    for number in [1, 2] {
        cluster.request(0, key(number), put(0, OnlyIf::Always, None));
    }
    cluster.handle(1, Event::Join);
    let has_second = |message: &Message| matches!(message, Message::Chunk { entries, .. } if entries[0].key == key(2));
    let late = loop {
        match cluster.wire.iter().position(|it| has_second(&it.2)) {
            Some(index) => break cluster.wire.remove(index),
            None => cluster.deliver(0, false),
        }
    };
    for offset in 1..=3 {
        let base = cluster.nodes[0].store.entries[&key(2)].version;
        cluster.request(0, key(2), append(base, offset));
        while !cluster.wire.is_empty() {
            cluster.deliver(0, false);
        }
    }
    assert!(cluster.nodes[1].replica.committed() > Seq(2));
    cluster.wire.push(late);
    cluster.run_fault_free(500);
    assert_eq!(*cluster.nodes[1].store.entries[&key(2)].value, [0, 9, 9, 9]);
    cluster.check_agreement();
}

#[test]
fn an_append_must_continue_what_is_prepared() {
    let mut cluster = TestCluster::new(2, 2);
    cluster.run_fault_free(100);
    let version = |seq| Version::new(Epoch(1), Seq(seq)).unwrap();
    cluster.request(0, key(2), put(0, OnlyIf::Always, None));
    cluster.request(0, key(2), append(version(1), 1));
    let misplaced = cluster.request(0, key(2), append(version(2), 1));
    cluster.request(0, key(2), append(version(2), 2));
    cluster.run_fault_free(100);
    assert_eq!(
        cluster.responses[&misplaced],
        SlotResponse::Refused(Refusal::TooLarge)
    );
    assert_eq!(*cluster.nodes[1].store.entries[&key(2)].value, [0, 9, 9]);
}

#[test]
fn the_version_of_an_absent_key_ends_with_a_write_and_a_delete_even_uncommitted() {
    let mut cluster = TestCluster::new(2, 2);
    cluster.run_fault_free(100);
    let read = |cluster: &mut TestCluster| {
        let ticket = cluster.request(0, key(1), Op::VERSION);
        cluster.run_fault_free(100);
        match cluster.responses[&ticket] {
            SlotResponse::Refused(Refusal::Condition { version: Some(it) }) if it.is_absent() => {
                it.0
            }
            ref other => panic!("{other:?}"),
        }
    };
    let (before, only_if) = (read(&mut cluster), OnlyIf::Always);
    cluster.request(0, key(1), put(1, only_if, None));
    cluster.request(0, key(1), Op::Delete { only_if });
    let stale = cluster.request(0, key(1), put(2, OnlyIf::Version(before), None));
    let after = read(&mut cluster);
    let current = cluster.request(0, key(1), put(3, OnlyIf::Version(after), None));
    cluster.run_fault_free(100);
    let refused = SlotResponse::Refused(Refusal::Condition { version: None });
    assert_eq!(cluster.responses[&stale], refused);
    assert_matches!(cluster.responses[&current], SlotResponse::Done { .. });
}
