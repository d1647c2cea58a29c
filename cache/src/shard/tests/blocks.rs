//! Scenario tests of blocks: storing, leasing, pinning and expiry.

use std::assert_matches;

use super::*;

#[test]
fn lends_what_was_committed_and_nothing_before() {
    let mut fixture = Fixture::pages(8);
    let block = Fixture::block(1, 2);
    let reserved = fixture.reserve(block);
    let [
        Effect::Reserved {
            reservation,
            arena: ARENA,
            extents,
            ..
        },
    ] = &reserved[..]
    else {
        panic!("{reserved:?}")
    };
    assert_eq!(extents.pages(), 2);
    assert!(!fixture.holds(1), "a reservation is invisible");
    assert_eq!(fixture.commit(*reservation), STORED);
    let lent = fixture.get(1, Term::Held).unwrap();
    assert_eq!(
        (lent.header, lent.arena, &lent.extents),
        (block.header, ARENA, extents)
    );
    assert_eq!(fixture.commit(*reservation), refused(PutRefusal::Gone));
    assert_eq!(fixture.put(block), Effect::Known { ticket: TICKET });
}

#[test]
fn keeps_the_first_of_two_commits() {
    let mut fixture = Fixture::pages(8);
    let block = Fixture::block(1, 2);
    let mut reservations = Vec::new();
    for _ in 0..2 {
        match fixture.reserve(block).pop() {
            Some(Effect::Reserved { reservation, .. }) => reservations.push(reservation),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(fixture.commit(reservations[1]), STORED);
    assert_eq!(
        fixture.commit(reservations[0]),
        Effect::Known { ticket: TICKET }
    );
    assert_eq!(fixture.shard.stats().usage.blocks, 1);
}

#[test]
fn never_evicts_leased_blocks_or_the_incoming_blocks_parent() {
    let mut fixture = Fixture::pages(4);
    assert_eq!(fixture.put(Fixture::block(1, 2)), STORED);
    assert_eq!(fixture.put(Fixture::block(2, 2)), STORED);
    let leases = [
        fixture.get(1, Term::Held).unwrap().lease,
        fixture.get(2, Term::Held).unwrap().lease,
    ];
    assert_eq!(
        fixture.put(Fixture::block(3, 2)),
        refused(PutRefusal::NoRoom)
    );
    fixture.release(leases[0]);
    let child = ReserveBlock {
        parent: Some(key(1)),
        ..Fixture::block(3, 2)
    };
    assert_eq!(fixture.put(child), refused(PutRefusal::NoRoom));
    assert_eq!(fixture.put(Fixture::block(3, 2)), STORED);
    assert!(!fixture.holds(1) && fixture.holds(2) && fixture.holds(3));
}

#[test]
fn frees_what_was_removed_while_lent_only_with_the_last_release() {
    let mut fixture = Fixture::pages(4);
    assert_eq!(fixture.put(Fixture::block(1, 4)), STORED);
    let first = fixture.get(1, Term::Held).unwrap();
    let second = fixture.get(1, Term::Timed { ms: 10 }).unwrap();
    let removed = fixture.event(Event::Remove {
        ticket: TICKET,
        keys: vec![key(1), key(2)],
    });
    assert_eq!(
        removed,
        [Effect::Removed {
            ticket: TICKET,
            blocks: 1
        }]
    );
    assert!(fixture.get(1, Term::Held).is_none(), "unreachable at once");
    assert_eq!(
        fixture.put(Fixture::block(1, 4)),
        refused(PutRefusal::NoRoom)
    );
    fixture.later(10);
    assert_eq!(
        fixture.put(Fixture::block(1, 4)),
        refused(PutRefusal::NoRoom),
        "the other lease holds on"
    );
    fixture.release(second.lease);
    fixture.release(first.lease);
    assert_eq!(fixture.put(Fixture::block(1, 4)), STORED);
    fixture.release(first.lease);
    assert!(
        fixture.holds(1),
        "a second release of the same lease is nothing"
    );
}

#[test]
fn only_timed_leases_expire() {
    let mut fixture = Fixture::pages(2);
    assert_eq!(fixture.put(Fixture::block(1, 2)), STORED);
    fixture.get(1, Term::Timed { ms: 50 }).unwrap();
    fixture.later(49);
    assert_eq!(
        fixture.put(Fixture::block(2, 2)),
        refused(PutRefusal::NoRoom)
    );
    fixture.later(1);
    assert_eq!(fixture.put(Fixture::block(2, 2)), STORED);
    fixture.get(2, Term::Held).unwrap();
    fixture.later(u64::MAX);
    assert_eq!(
        fixture.put(Fixture::block(3, 2)),
        refused(PutRefusal::NoRoom)
    );
}

#[test]
fn a_match_leases_its_whole_run() {
    let mut fixture = Fixture::pages(4);
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    assert_eq!(
        fixture.put(ReserveBlock {
            parent: Some(key(1)),
            ..Fixture::block(2, 1)
        }),
        STORED
    );
    let chain = vec![key(1), key(2), key(3)];
    let lease = Some(Term::Timed { ms: 1_000 });
    let matched = fixture
        .event(Event::Match {
            ticket: TICKET,
            chain,
            lease,
        })
        .pop();
    let Some(Effect::Matched {
        blocks: 2,
        lease: Some(lease),
        ..
    }) = matched
    else {
        panic!("{matched:?}")
    };
    assert_eq!(
        fixture.put(Fixture::block(9, 3)),
        refused(PutRefusal::NoRoom)
    );
    fixture.release(lease);
    assert_eq!(fixture.put(Fixture::block(9, 3)), STORED);
    assert!(fixture.holds(1) && !fixture.holds(2), "the leaf goes first");
}

#[test]
fn only_reading_a_block_is_a_use_of_it() {
    for is_use in [false, true] {
        let mut fixture = Fixture::pages(2);
        assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
        assert_eq!(fixture.put(Fixture::block(2, 1)), STORED);
        assert!(fixture.holds(1));
        let lent = fixture.event(Event::Get {
            ticket: TICKET,
            keys: vec![key(7), key(1)],
            is_use,
            term: Term::Held,
        });
        let [Effect::Lent { blocks, .. }] = &lent[..] else {
            panic!("{lent:?}")
        };
        assert_matches!(blocks[..], [None, Some(_)]);
        assert_eq!(fixture.shard.counters.hits, u64::from(is_use));
    }
}

#[test]
fn storing_a_block_again_can_pin_it() {
    let mut fixture = Fixture::pages(2);
    let mut block = Fixture::block(1, 1);
    assert_eq!(fixture.put(block), STORED);
    block.retain.pin = Pin::Soft;
    assert_eq!(fixture.put(block), Effect::Known { ticket: TICKET });
    for number in 2..6 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    assert!(fixture.holds(1));
}

#[test]
fn hard_pins_stay_and_soft_pins_go_last() {
    let mut config = config(6);
    config.budget.pin_bytes_max = 2 * u64::from(PAGE_BYTES);
    let mut fixture = Fixture::new(config);
    for number in [1, 2, 3] {
        assert_eq!(fixture.put(Fixture::block(number, 2)), STORED);
    }
    assert_eq!(fixture.pin(1, Pin::Hard), PinOutcome::Done);
    assert_eq!(fixture.pin(2, Pin::Hard), PinOutcome::QuotaFull);
    assert_eq!(fixture.pin(2, Pin::Soft), PinOutcome::Done);
    assert_eq!(fixture.pin(9, Pin::Soft), PinOutcome::Absent);
    let hard = |number| {
        let retain = Retain {
            pin: Pin::Hard,
            ttl_ms: None,
            leeway: ContractId::NONE,
        };
        ReserveBlock {
            retain,
            ..Fixture::block(number, 2)
        }
    };
    assert_eq!(fixture.put(hard(4)), refused(PutRefusal::PinQuota));
    assert_eq!(fixture.put(Fixture::block(4, 2)), STORED);
    assert!(fixture.holds(1) && fixture.holds(2) && !fixture.holds(3));
    assert_eq!(fixture.put(Fixture::block(5, 4)), STORED);
    assert!(fixture.holds(1) && !fixture.holds(2) && !fixture.holds(4));
    assert_eq!(
        fixture.put(Fixture::block(6, 6)),
        refused(PutRefusal::NoRoom)
    );
    assert_eq!(fixture.pin(1, Pin::None), PinOutcome::Done);
    assert_eq!(fixture.put(hard(6)), STORED);
}

#[test]
fn expired_block_misses_at_once_and_is_freed_by_a_tick() {
    let mut fixture = Fixture::pages(4);
    let brief = |number, ttl_ms, parent| ReserveBlock {
        retain: Retain {
            pin: Pin::Hard,
            ttl_ms,
            leeway: ContractId::NONE,
        },
        parent,
        ..Fixture::block(number, 1)
    };
    assert_eq!(fixture.put(brief(1, Some(100), None)), STORED);
    assert_eq!(fixture.put(brief(2, Some(500), Some(key(1)))), STORED);
    fixture.later(99);
    assert!(fixture.holds(1) && fixture.holds(2));
    fixture.later(1);
    assert!(
        !fixture.holds(1) && !fixture.holds(2),
        "a child does not outlive its parent"
    );
    assert_eq!(fixture.shard.stats().usage.blocks, 2);
    fixture.event(Event::Tick);
    assert_eq!(fixture.shard.stats().usage, Usage::default());
    assert_eq!(fixture.shard.stats().expired, 2);
}

#[test]
fn a_reservation_in_time_can_be_committed_and_one_too_late_cannot() {
    let mut fixture = Fixture::pages(2);
    let timed = ReserveBlock {
        term: Term::Timed { ms: 100 },
        ..Fixture::block(1, 2)
    };
    for (wait, expected) in [(100, refused(PutRefusal::Gone)), (99, STORED)] {
        let Some(Effect::Reserved { reservation, .. }) = fixture.reserve(timed).pop() else {
            panic!("an empty shard has room")
        };
        fixture.later(wait);
        assert_eq!(fixture.commit(reservation), expected);
    }
    let mut fixture = Fixture::pages(2);
    let Some(Effect::Reserved { reservation, .. }) = fixture.reserve(Fixture::block(1, 2)).pop()
    else {
        panic!("an empty shard has room")
    };
    assert_eq!(
        fixture.put(Fixture::block(2, 1)),
        refused(PutRefusal::NoRoom)
    );
    fixture.later(1 << 40);
    assert_eq!(fixture.commit(reservation), STORED);
}
