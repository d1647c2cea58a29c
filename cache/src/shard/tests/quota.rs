//! Scenario tests of quotas: what is evicted, and which writes are refused.

use super::*;
use crate::entry::{Entry, EntryBox, EntryClass};

const OTHER: ArenaId = ArenaId(7);
const OWN: DomainLocation = DomainLocation {
    arena: ARENA,
    owner: EntryOwner([1; 16]),
};

fn quota(pages: u64, tokens_max: Option<u64>) -> Event {
    let quota = Quota {
        bytes_max: pages * u64::from(PAGE_BYTES),
        tokens_max,
        policy: None,
    };
    Event::Quotas {
        quotas: vec![(OWN, quota)],
    }
}

fn others(number: usize) -> ReserveBlock {
    ReserveBlock {
        arena: OTHER,
        ..Fixture::block(number, 1)
    }
}

fn entry(bytes: usize, class: EntryClass) -> Entry {
    Entry {
        value: vec![0; bytes].into(),
        version: 1,
        class,
        expires: None,
    }
}

#[test]
fn a_domain_at_its_quota_evicts_its_own_and_never_anothers() {
    let mut fixture = Fixture::pages(64);
    for number in 100..110 {
        assert_eq!(fixture.put(others(number)), STORED);
    }
    fixture.event(quota(4, None));
    for number in 0..20 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
        assert!(fixture.shard.use_of(&OWN).blocks <= 4);
    }
    assert!(
        (16..20).all(|number| fixture.holds(number)),
        "the latest stay"
    );
    assert!((100..110).all(|number| fixture.holds(number)));
    fixture.get(16, Term::Timed { ms: 1 });
    fixture.later(2);
    assert_eq!(fixture.put(Fixture::block(20, 1)), STORED);
    assert!(
        fixture.holds(16) && !fixture.holds(17),
        "least recently used first"
    );
}

#[test]
fn block_larger_than_the_quota_evicts_nothing_and_leased_blocks_stay() {
    let mut fixture = Fixture::pages(64);
    fixture.event(quota(4, Some(48)));
    for number in 0..3 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    assert_eq!(
        fixture.put(Fixture::block(3, 5)),
        refused(PutRefusal::Quota)
    );
    assert!((0..3).all(|number| fixture.holds(number)));
    let leases = [0, 1, 2].map(|number| fixture.get(number, Term::Held).unwrap().lease);
    let full = fixture.put(Fixture::block(4, 1));
    assert_eq!(
        full,
        refused(PutRefusal::Quota),
        "48 tokens are all it may have"
    );
    fixture.release(leases[1]);
    assert_eq!(fixture.put(Fixture::block(4, 1)), STORED);
    assert!(fixture.holds(0) && !fixture.holds(1));
}

#[test]
fn a_quota_that_comes_late_or_is_lowered_is_met_as_far_as_may_be() {
    let mut fixture = Fixture::pages(64);
    for number in 0..8 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    let lent = fixture.get(0, Term::Held).unwrap();
    fixture.event(quota(3, None));
    assert_eq!(fixture.shard.use_of(&OWN).blocks, 3);
    assert!(fixture.holds(0));
    fixture.event(quota(0, None));
    assert_eq!(fixture.shard.use_of(&OWN).blocks, 1, "somebody reads it");
    fixture.release(lent.lease);
    assert_eq!(
        fixture.put(Fixture::block(9, 1)),
        refused(PutRefusal::Quota)
    );
    fixture.event(Event::Quotas { quotas: Vec::new() });
    assert_eq!(
        fixture.put(Fixture::block(9, 1)),
        STORED,
        "no quota, no limit"
    );
}

#[test]
fn entries_count_and_kept_ones_are_refused_when_nothing_of_the_domain_may_go() {
    let mut fixture = Fixture::pages(64);
    fixture.event(quota(8, None));
    for number in 0..8 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    assert_eq!(fixture.put(others(100)), STORED);
    let mut effects = Vec::new();
    let mut entries = fixture.shard.entries(&mut effects);
    let mut keep = |name: u8, class| {
        let key = [&[1; 16][..], &[name]].concat();
        let has_capacity = entries.has_room(EntryBox(0), &key, 596, 0);
        if has_capacity {
            let put = entries.put(EntryBox(0), &key, entry(596, class));
            put.expect("there was room");
        }
        has_capacity
    };
    // 773 bytes each, of 2 048.
    assert!(keep(0, EntryClass::Cached));
    assert!(keep(1, EntryClass::Kept));
    assert!(keep(2, EntryClass::Kept), "the cached one goes");
    assert!(!keep(3, EntryClass::Kept));
    let own = fixture.shard.use_of(&OWN);
    assert_eq!((own.blocks, own.entry_bytes), (0, 2 * 773));
    assert!(fixture.holds(100), "nobody else paid");
}

fn own_order(policy: Option<PolicyKind>) -> Event {
    let quota = Quota {
        policy,
        ..Quota::NONE
    };
    Event::Quotas {
        quotas: vec![(OWN, quota)],
    }
}

#[test]
fn a_domain_loses_blocks_in_an_order_of_its_own_until_that_is_taken_back() {
    let mut fixture = Fixture::pages(8);
    assert_eq!(fixture.put(Fixture::block(0, 1)), STORED);
    fixture.event(own_order(Some(PolicyKind::LFUDA)));
    for _ in 0..20 {
        let lease = fixture.get(0, Term::Held).unwrap().lease;
        fixture.release(lease);
    }
    let outlasts = |fixture: &mut Fixture, numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
        fixture.holds(0)
    };
    assert!(outlasts(&mut fixture, 1..20), "it was used most");
    fixture.event(own_order(None));
    assert!(!outlasts(&mut fixture, 20..40), "it was used longest ago");
}

#[test]
fn policies_share_capacity_by_working_set_and_an_idle_one_loses_it() {
    let mut fixture = Fixture::pages(40);
    fixture.event(own_order(Some(PolicyKind::LFUDA)));
    let mut numbers = 0..;
    for (own_of_four, held) in [(4, 40), (1, 10), (3, 30), (0, 0)] {
        for number in numbers.by_ref().take(1_000) {
            let is_own = number % 4 < own_of_four;
            let block = if is_own {
                Fixture::block(number, 1)
            } else {
                others(number)
            };
            assert_eq!(fixture.put(block), STORED);
        }
        let blocks = fixture.shard.use_of(&OWN).blocks;
        assert!(
            blocks.abs_diff(held) <= 2,
            "{blocks} for {own_of_four} of 4"
        );
    }
}

#[test]
fn new_policy_keeps_its_first_blocks_but_gains_no_space_by_rereading_them() {
    let mut fixture = Fixture::pages(100);
    fixture.event(own_order(Some(PolicyKind::LFUDA)));
    let blocks = (100..380)
        .map(others)
        .chain((0..10).map(|number| Fixture::block(number, 1)));
    blocks.for_each(|block| assert_eq!(fixture.put(block), STORED));
    assert!((0..10).all(|number| fixture.holds(number)));
    for number in 1_000..1_600 {
        for _ in 0..10 {
            fixture.event(Event::Touch { keys: vec![key(0)] });
        }
        let block = if number % 5 == 0 {
            Fixture::block(number, 1)
        } else {
            others(number)
        };
        assert_eq!(fixture.put(block), STORED);
    }
    let blocks = fixture.shard.use_of(&OWN).blocks;
    assert!(fixture.holds(0) && (15..30).contains(&blocks), "{blocks}");
}
