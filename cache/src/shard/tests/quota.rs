//! Scenario tests of quotas: what is evicted, and which writes are refused.

use super::*;
use crate::entry::{Entry, EntryBox, EntryClass};

const OTHER: ArenaId = ArenaId(7);
const OWN: DomainPlace = DomainPlace {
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
        ..Walk::block(number, 1)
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
    let mut walk = Walk::pages(64);
    for number in 100..110 {
        assert_eq!(walk.put(others(number)), STORED);
    }
    walk.event(quota(4, None));
    for number in 0..20 {
        assert_eq!(walk.put(Walk::block(number, 1)), STORED);
        assert!(walk.shard.use_of(&OWN).blocks <= 4);
    }
    assert!((16..20).all(|number| walk.holds(number)), "the latest stay");
    assert!((100..110).all(|number| walk.holds(number)));
    walk.get(16, Term::Timed { ms: 1 });
    walk.later(2);
    assert_eq!(walk.put(Walk::block(20, 1)), STORED);
    assert!(
        walk.holds(16) && !walk.holds(17),
        "least recently used first"
    );
}

#[test]
fn what_can_not_fit_a_quota_evicts_nothing_and_leased_blocks_are_not_touched() {
    let mut walk = Walk::pages(64);
    walk.event(quota(4, Some(48)));
    for number in 0..3 {
        assert_eq!(walk.put(Walk::block(number, 1)), STORED);
    }
    assert_eq!(walk.put(Walk::block(3, 5)), refused(PutRefusal::Quota));
    assert!((0..3).all(|number| walk.holds(number)));
    let leases = [0, 1, 2].map(|number| walk.get(number, Term::Held).unwrap().lease);
    let full = walk.put(Walk::block(4, 1));
    assert_eq!(
        full,
        refused(PutRefusal::Quota),
        "48 tokens are all it may have"
    );
    walk.release(leases[1]);
    assert_eq!(walk.put(Walk::block(4, 1)), STORED);
    assert!(walk.holds(0) && !walk.holds(1));
}

#[test]
fn a_quota_that_comes_late_or_is_lowered_is_met_as_far_as_may_be() {
    let mut walk = Walk::pages(64);
    for number in 0..8 {
        assert_eq!(walk.put(Walk::block(number, 1)), STORED);
    }
    let lent = walk.get(0, Term::Held).unwrap();
    walk.event(quota(3, None));
    assert_eq!(walk.shard.use_of(&OWN).blocks, 3);
    assert!(walk.holds(0));
    walk.event(quota(0, None));
    assert_eq!(walk.shard.use_of(&OWN).blocks, 1, "somebody reads it");
    walk.release(lent.lease);
    assert_eq!(walk.put(Walk::block(9, 1)), refused(PutRefusal::Quota));
    walk.event(Event::Quotas { quotas: Vec::new() });
    assert_eq!(walk.put(Walk::block(9, 1)), STORED, "no quota, no limit");
}

#[test]
fn entries_count_and_kept_ones_are_refused_when_nothing_of_the_domain_may_go() {
    let mut walk = Walk::pages(64);
    walk.event(quota(8, None));
    for number in 0..8 {
        assert_eq!(walk.put(Walk::block(number, 1)), STORED);
    }
    assert_eq!(walk.put(others(100)), STORED);
    let mut effects = Vec::new();
    let mut entries = walk.shard.entries(&mut effects);
    let mut keep = |name: u8, class| {
        let key = [&[1; 16][..], &[name]].concat();
        let has_room = entries.has_room(EntryBox(0), &key, 500, 0);
        if has_room {
            let put = entries.put(EntryBox(0), &key, entry(500, class));
            put.expect("there was room");
        }
        has_room
    };
    // 773 bytes each, of 2 048.
    assert!(keep(0, EntryClass::Cached));
    assert!(keep(1, EntryClass::Kept));
    assert!(keep(2, EntryClass::Kept), "the cached one goes");
    assert!(!keep(3, EntryClass::Kept));
    let own = walk.shard.use_of(&OWN);
    assert_eq!((own.blocks, own.entry_bytes), (0, 2 * 773));
    assert!(walk.holds(100), "nobody else paid");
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
    let mut walk = Walk::pages(8);
    assert_eq!(walk.put(Walk::block(0, 1)), STORED);
    walk.event(own_order(Some(PolicyKind::LFUDA)));
    for _ in 0..20 {
        let lease = walk.get(0, Term::Held).unwrap().lease;
        walk.release(lease);
    }
    let outlasts = |walk: &mut Walk, numbers: std::ops::Range<usize>| {
        numbers.for_each(|number| assert_eq!(walk.put(Walk::block(number, 1)), STORED));
        walk.holds(0)
    };
    assert!(outlasts(&mut walk, 1..20), "it was used most");
    walk.event(own_order(None));
    assert!(!outlasts(&mut walk, 20..40), "it was used longest ago");
}

#[test]
fn orders_share_the_room_by_their_working_sets_and_an_idle_one_gives_it_up() {
    let mut walk = Walk::pages(40);
    walk.event(own_order(Some(PolicyKind::LFUDA)));
    let mut numbers = 0..;
    for (own_of_four, held) in [(4, 40), (1, 10), (3, 30), (0, 0)] {
        for number in numbers.by_ref().take(1_000) {
            let is_own = number % 4 < own_of_four;
            let block = if is_own {
                Walk::block(number, 1)
            } else {
                others(number)
            };
            assert_eq!(walk.put(block), STORED);
        }
        let blocks = walk.shard.use_of(&OWN).blocks;
        assert!(
            blocks.abs_diff(held) <= 2,
            "{blocks} for {own_of_four} of 4"
        );
    }
}

#[test]
fn a_new_order_keeps_its_first_blocks_and_reading_them_all_the_time_earns_it_no_more_room() {
    let mut walk = Walk::pages(100);
    walk.event(own_order(Some(PolicyKind::LFUDA)));
    let blocks = (100..380)
        .map(others)
        .chain((0..10).map(|number| Walk::block(number, 1)));
    blocks.for_each(|block| assert_eq!(walk.put(block), STORED));
    assert!((0..10).all(|number| walk.holds(number)));
    for number in 1_000..1_600 {
        for _ in 0..10 {
            walk.event(Event::Touch { keys: vec![key(0)] });
        }
        let block = if number % 5 == 0 {
            Walk::block(number, 1)
        } else {
            others(number)
        };
        assert_eq!(walk.put(block), STORED);
    }
    let blocks = walk.shard.use_of(&OWN).blocks;
    assert!(walk.holds(0) && (15..30).contains(&blocks), "{blocks}");
}
