//! Scenario tests of purges, limits and memory use.

use std::assert_matches;

use super::*;

#[test]
fn a_purge_hides_all_at_once_and_closes_the_arena_after_the_last_reader() {
    let mut fixture = Fixture::pages(8);
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    assert_eq!(
        fixture.put(ReserveBlock {
            parent: Some(key(1)),
            ..Fixture::block(2, 1)
        }),
        STORED
    );
    assert_eq!(
        fixture.put(ReserveBlock {
            arena: ArenaId(7),
            ..Fixture::block(3, 1)
        }),
        STORED
    );
    let lent = fixture.get(1, Term::Held).unwrap();
    let Some(Effect::Reserved { reservation, .. }) = fixture.reserve(Fixture::block(4, 1)).pop()
    else {
        panic!("there is room")
    };
    let purged = fixture.event(Event::Purge {
        ticket: TICKET,
        arena: ARENA,
    });
    assert_eq!(
        purged,
        [Effect::Purged {
            ticket: TICKET,
            blocks: 2
        }]
    );
    assert!(!fixture.holds(1) && !fixture.holds(2) && fixture.holds(3));
    assert_eq!(
        fixture.commit(reservation),
        refused(PutRefusal::Gone),
        "late writes are harmless"
    );
    assert_eq!(
        fixture.release(lent.lease),
        [Effect::ArenaClosed { arena: ARENA }]
    );
    assert_eq!(fixture.shard.stats().usage.blocks, 1);
    assert_eq!(
        fixture.put(Fixture::block(1, 1)),
        STORED,
        "a new life of the same arena"
    );
}

#[test]
fn a_purge_of_more_than_one_step_hides_all_and_goes_on_with_ticks() {
    let blocks: usize = 70_000;
    let mut config = config(u64::try_from(blocks).unwrap());
    config.budget.watermark_high = 1_000;
    let mut shard = Shard::new(config);
    let mut effects = Vec::new();
    for number in 0..blocks {
        effects.clear();
        let block = Box::new(Fixture::block(number, 1));
        shard.handle(
            Event::Reserve {
                ticket: TICKET,
                block,
            },
            Now(0),
            &mut effects,
        );
        let Some(Effect::Reserved { reservation, .. }) = effects.pop() else {
            panic!("room")
        };
        shard.handle(
            Event::Commit {
                ticket: TICKET,
                reservation,
            },
            Now(0),
            &mut effects,
        );
    }
    let mut fixture = Fixture {
        shard,
        now: Now(1),
        effects,
    };
    let purged = fixture.event(Event::Purge {
        ticket: TICKET,
        arena: ARENA,
    });
    assert_eq!(
        purged,
        [Effect::Purged {
            ticket: TICKET,
            blocks: 70_000
        }]
    );
    assert!(fixture.shard.stats().usage.blocks > 0);
    assert!(
        (0..blocks)
            .step_by(997)
            .all(|number| !fixture.holds(number))
    );
    assert_eq!(
        fixture.put(Fixture::block(1, 1)),
        Effect::NotAdmitted { ticket: TICKET }
    );
    let mut closed = Vec::new();
    for _ in 0..5 {
        closed.extend(fixture.event(Event::Tick));
    }
    assert_eq!(closed, [Effect::ArenaClosed { arena: ARENA }]);
    assert_eq!(fixture.shard.stats().usage, Usage::default());
}

#[test]
fn gives_memory_back_before_another_domain_needs_it() {
    let mut fixture = Fixture::pages(4);
    assert_eq!(fixture.put(Fixture::block(1, 4)), STORED);
    let effects = fixture.reserve(ReserveBlock {
        arena: ArenaId(1),
        ..Fixture::block(2, 3)
    });
    let [
        Effect::Discard {
            arena: ARENA,
            pages,
        },
        Effect::Reserved {
            arena: ArenaId(1), ..
        },
    ] = &effects[..]
    else {
        panic!("{effects:?}")
    };
    assert_eq!(pages.pages, 3, "and no more than it needs");
    assert_eq!(
        fixture.shard.stats().resident_bytes,
        4 * u64::from(PAGE_BYTES)
    );
}

#[test]
fn refuses_what_no_empty_shard_could_hold() {
    let mut config = config(4);
    config.budget.tokens_max = Some(20);
    let mut fixture = Fixture::new(config);
    assert_eq!(
        fixture.put(Fixture::block(1, 5)),
        refused(PutRefusal::TooLarge)
    );
    let mut wordy = Fixture::block(1, 1);
    wordy.header.tokens = 21;
    assert_eq!(fixture.put(wordy), refused(PutRefusal::TooLarge));
    let mut hollow = Fixture::block(1, 1);
    hollow.header.payload_bytes = 0;
    assert_eq!(fixture.put(hollow), refused(PutRefusal::Malformed));
    let mut endless = Fixture::block(1, 1);
    endless.header.payload_bytes = u64::MAX;
    assert_eq!(fixture.put(endless), refused(PutRefusal::TooLarge));
    let mut nothing = Fixture::pages(0);
    assert_eq!(
        nothing.put(Fixture::block(1, 1)),
        refused(PutRefusal::TooLarge)
    );
}

#[test]
fn tokens_and_blocks_are_limits_too() {
    let mut config = config(100);
    config.budget.tokens_max = Some(32);
    let mut fixture = Fixture::new(config);
    (1..=3).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    assert!(!fixture.holds(1) && fixture.holds(2) && fixture.holds(3));
    config.budget.tokens_max = None;
    config.budget.blocks_max = 2;
    let mut fixture = Fixture::new(config);
    (1..=3).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    assert!(!fixture.holds(1) && fixture.holds(2) && fixture.holds(3));
}

#[test]
fn pressure_is_reported_once_per_crossing_and_on_each_tick() {
    let mut config = config(10);
    (config.budget.watermark_high, config.budget.watermark_low) = (800, 500);
    let mut fixture = Fixture::new(config);
    let pressure = |fixture: &Fixture| {
        let is_pressure = |effect: &&Effect| matches!(effect, Effect::Pressure { .. });
        fixture.effects.iter().find(is_pressure).cloned()
    };
    (1..=8).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    assert_eq!(pressure(&fixture), None);
    fixture.reserve(Fixture::block(9, 1));
    let expected = Effect::Pressure {
        bytes_over: 4 * u64::from(PAGE_BYTES),
        tokens_over: 0,
    };
    assert_eq!(pressure(&fixture), Some(expected.clone()));
    fixture.reserve(Fixture::block(10, 1));
    assert_eq!(pressure(&fixture), None);
    fixture.event(Event::Tick);
    assert!(pressure(&fixture).is_some());
    let evict = |batch_max| Event::Evict {
        ticket: TICKET,
        bytes_goal: 5 * u64::from(PAGE_BYTES),
        tokens_goal: 0,
        batch_max,
        shrink: Shrink::default(),
    };
    let evicted = |blocks: u32, more| Effect::Evicted {
        ticket: TICKET,
        blocks,
        bytes: u64::from(blocks) * u64::from(PAGE_BYTES),
        tokens: u64::from(blocks) * 16,
        more,
        shrinkable: Vec::new(),
    };
    assert_eq!(fixture.event(evict(2)), [evicted(2, true)]);
    assert_eq!(fixture.event(evict(100)), [evicted(5, false)]);
    assert_eq!(
        fixture.event(evict(100)),
        [evicted(1, false)],
        "reservations stay"
    );
    fixture.event(Event::Tick);
    assert_eq!(pressure(&fixture), None);
}

#[test]
fn takes_new_limits_when_what_must_stay_fits_them() {
    let mut fixture = Fixture::pages(8);
    (1..=8).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    let lease = fixture.get(8, Term::Held).unwrap().lease;
    let resize = |pages| Event::Resize {
        ticket: TICKET,
        budget: config(pages).budget,
    };
    let resized = |fit| Effect::Resized {
        ticket: TICKET,
        fit,
    };
    let effects = fixture.event(resize(3));
    assert_eq!(effects[0], resized(Fit::Whole));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Discard { .. }))
    );
    assert_eq!(fixture.shard.stats().usage.blocks, 3);
    assert_eq!(fixture.event(resize(0))[0], resized(Fit::Nearing));
    assert!(fixture.holds(8), "what is lent stays");
    let budget = fixture.shard.stats().budget;
    assert_eq!(
        budget.bytes_max,
        u64::from(PAGE_BYTES),
        "and is the limit until it is given back"
    );
    fixture.release(lease);
    assert_eq!(fixture.event(resize(0))[0], resized(Fit::Whole));
    assert_eq!(fixture.shard.stats().resident_bytes, 0);
    assert_eq!(fixture.event(resize(8)), [resized(Fit::Whole)]);
    assert_eq!(fixture.put(Fixture::block(1, 8)), STORED);
}

#[test]
fn a_limit_that_pins_exceed_costs_nothing() {
    let mut fixture = Fixture::pages(8);
    let chain = |number: usize, parent: Option<usize>| ReserveBlock {
        parent: parent.map(key),
        ..Fixture::block(number, 1)
    };
    (1..=3).for_each(|number| {
        let parent = (number > 1).then(|| number - 1);
        assert_eq!(fixture.put(chain(number, parent)), STORED);
    });
    (4..=8).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    assert_eq!(fixture.pin(3, Pin::Hard), PinOutcome::Done);
    let resize = |pages| Event::Resize {
        ticket: TICKET,
        budget: Budget {
            pin_bytes_max: u64::MAX,
            ..config(pages).budget
        },
    };
    // One block is pinned, and it has two ancestors.
    let pinned = Effect::Resized {
        ticket: TICKET,
        fit: Fit::Pinned,
    };
    assert_eq!(fixture.event(resize(2)), [pinned]);
    assert_eq!(fixture.shard.stats().usage.blocks, 8);
    assert_eq!(fixture.shard.stats().budget, config(8).budget);
    fixture.event(resize(3));
    assert!((1..=8).all(|number| fixture.holds(number) == (number <= 3)));
}

#[test]
fn closes_an_idle_arena_or_empties_one_when_a_new_domain_comes() {
    let mut config = config(8);
    config.arenas_max = 2;
    let mut fixture = Fixture::new(config);
    for arena in 0..4_u32 {
        let number = usize::try_from(arena).unwrap();
        assert_eq!(
            fixture.put(ReserveBlock {
                arena: ArenaId(arena),
                ..Fixture::block(number, 1)
            }),
            STORED
        );
    }
    assert_eq!(fixture.shard.stats().arenas, 2);
    assert!(fixture.holds(2) && fixture.holds(3) && !fixture.holds(0) && !fixture.holds(1));
    for number in [2, 3] {
        fixture.get(number, Term::Held).unwrap();
    }
    let fifth = ReserveBlock {
        arena: ArenaId(9),
        ..Fixture::block(9, 1)
    };
    assert_eq!(fixture.put(fifth), refused(PutRefusal::NoRoom));
}

#[test]
fn opens_no_more_leases_and_reservations_than_it_may() {
    let mut config = config(8);
    (config.leases_max, config.reservations_max) = (2, 1);
    let mut fixture = Fixture::new(config);
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    assert_eq!(
        fixture.put(ReserveBlock {
            parent: Some(key(1)),
            ..Fixture::block(2, 1)
        }),
        STORED
    );
    fixture.get(1, Term::Held).unwrap();
    let matched = fixture.event(Event::Match {
        ticket: TICKET,
        chain: vec![key(1), key(2)],
        lease: Some(Term::Held),
    });
    assert_eq!(
        matched,
        [Effect::Matched {
            ticket: TICKET,
            blocks: 2,
            lease: None
        }]
    );
    fixture.get(1, Term::Held).unwrap();
    assert!(fixture.get(1, Term::Held).is_none(), "doubt is a miss");
    assert_matches!(
        fixture.reserve(Fixture::block(3, 1))[..],
        [Effect::Reserved { .. }]
    );
    assert_eq!(
        fixture.put(Fixture::block(4, 1)),
        refused(PutRefusal::NoRoom)
    );
}

#[test]
fn time_never_goes_back() {
    let mut fixture = Fixture::pages(4);
    let brief = Retain {
        pin: Pin::None,
        ttl_ms: Some(10),
        leeway: ContractId::NONE,
    };
    assert_eq!(
        fixture.put(ReserveBlock {
            retain: brief,
            ..Fixture::block(1, 1)
        }),
        STORED
    );
    fixture.later(10);
    assert!(!fixture.holds(1));
    fixture.now = Now(0);
    assert!(!fixture.holds(1));
}

#[test]
fn a_resize_that_tokens_refuse_evicts_no_entries() {
    let mut fixture = Fixture::pages(32);
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    let _reader = fixture.get(1, Term::Held).unwrap();
    fixture
        .entry(7, 10, crate::entry::EntryClass::Cached)
        .unwrap();
    let budget = Budget {
        tokens_max: Some(15),
        ..fixture.shard.stats().budget
    };
    let resized = fixture.event(Event::Resize {
        ticket: TICKET,
        budget,
    });
    assert_matches!(
        resized[..],
        [Effect::Resized {
            fit: Fit::Nearing,
            ..
        }]
    );
    assert_eq!(fixture.shard.stats().entries, 1);
}

#[test]
fn times_that_no_record_can_hold_are_never() {
    let mut fixture = Fixture::pages(8);
    for (number, ttl_ms) in [(1, u64::MAX), (2, 1 << 50), (3, (1 << 48) - 1 - 1_000)] {
        let retain = Retain {
            pin: Pin::None,
            ttl_ms: Some(ttl_ms),
            leeway: ContractId::NONE,
        };
        assert_eq!(
            fixture.put(ReserveBlock {
                retain,
                ..Fixture::block(number, 1)
            }),
            STORED
        );
    }
    assert_eq!(fixture.shard.timed_blocks, 0, "nothing to sweep for");
    fixture.later(1 << 40);
    fixture.event(Event::Tick);
    assert!((1..=3).all(|number| fixture.holds(number)));
}

#[test]
fn parts_of_any_limit_are_exact() {
    for max in [0, 1, 999, 1_000, 1_001, 123_456_789, u64::MAX - 1, u64::MAX] {
        for per_mille in [0, 1, 499, 900, 999, 1_000] {
            let exact = u128::from(max) * u128::from(per_mille) / 1_000;
            assert_eq!(
                u128::from(part(max, per_mille)),
                exact,
                "{per_mille} of {max}"
            );
        }
    }
}

#[test]
fn removed_parents_take_no_memory_beyond_the_limit_of_blocks() {
    let mut config = config(64);
    config.budget.blocks_max = 16;
    let mut fixture = Fixture::new(config);
    for pair in 0..100 {
        let (parent, child) = (2 * pair, 2 * pair + 1);
        assert_eq!(fixture.put(Fixture::block(parent, 1)), STORED);
        let child = ReserveBlock {
            parent: Some(key(parent)),
            ..Fixture::block(child, 1)
        };
        assert_eq!(fixture.put(child), STORED);
        let keys = vec![key(parent)];
        fixture.event(Event::Remove {
            ticket: TICKET,
            keys,
        });
        assert!(fixture.shard.forest.slots() <= 16);
    }
    assert_eq!(fixture.shard.forest.ghosts(), 8);
}

#[test]
fn a_pinned_pool_keeps_its_memory_while_domains_of_different_block_sizes_take_turns() {
    let mut fixture = Fixture::pages(64);
    fixture.shard.share_pool(ArenaId(9));
    fixture.shard.set_memory_pinned(true);
    for (number, (arena, pages)) in (1..200).zip([(0, 3), (1, 7), (2, 2)].into_iter().cycle()) {
        let effects = fixture.reserve(ReserveBlock {
            arena: ArenaId(arena),
            ..Fixture::block(number, pages)
        });
        let [Effect::Reserved { reservation, .. }] = effects[..] else {
            panic!("{effects:?}")
        };
        assert_eq!(fixture.commit(reservation), STORED);
        let keys = vec![key(number - number % 5)];
        fixture.event(Event::Touch { keys });
    }
    for arena in (0..3).map(ArenaId) {
        let effects = fixture.event(Event::Purge {
            ticket: TICKET,
            arena,
        });
        assert_matches!(effects[..], [Effect::Purged { .. }], "{effects:?}");
    }
    assert_eq!(
        fixture.shard.stats().resident_bytes,
        64 * u64::from(PAGE_BYTES)
    );
}
