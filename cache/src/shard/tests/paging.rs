//! Tests of page usage: defragmenting blocks while they are read, and sharing between sequences.

use super::*;

fn gather(fixture: &mut Fixture) -> Vec<(BlockKey, Lent)> {
    let effects = fixture.event(Event::Gather {
        ticket: TICKET,
        blocks_max: 8,
    });
    match effects.into_iter().next() {
        Some(Effect::Scattered { blocks, .. }) => blocks,
        other => panic!("{other:?} does not answer a Gather"),
    }
}

/// A full arena of which every second page is free, and a block of two pages put into the gaps.
fn scattered() -> Fixture {
    let mut fixture = Fixture::pages(16);
    (1..=16).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    let keys = (1..=8).map(|half| key(2 * half)).collect();
    fixture.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    assert_eq!(fixture.put(Fixture::block(20, 2)), STORED);
    assert_eq!(fixture.shard.stats().scattered, 1);
    fixture
}

#[test]
fn a_block_in_pieces_is_put_into_one_as_soon_as_one_is_free() {
    let mut fixture = scattered();
    assert_eq!(gather(&mut fixture), [], "no two pages are free together");
    let keys = vec![key(1), key(3), key(5), key(7)];
    fixture.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let found = gather(&mut fixture);
    let [(found, lent)] = &found[..] else {
        panic!("{found:?}")
    };
    assert_eq!((*found, lent.extents.as_slice().len()), (key(20), 2));
    let recast = Recast {
        key: *found,
        header: lent.header,
        term: Term::Held,
    };
    let reserved = fixture.event(Event::Recast {
        ticket: TICKET,
        recast: Box::new(recast),
    });
    let Some(Effect::Reserved {
        reservation,
        extents,
        ..
    }) = reserved.last()
    else {
        panic!("{reserved:?}")
    };
    assert_eq!(extents.as_slice().len(), 1);
    let reader = fixture.get(20, Term::Held).unwrap();
    assert_eq!(fixture.commit(*reservation), STORED);
    assert_eq!(fixture.shard.stats().scattered, 0);
    // The current reader keeps the old pages; the next one gets the new pages.
    let next = fixture.get(20, Term::Held).unwrap();
    assert_eq!(reader.extents, lent.extents);
    assert_eq!(next.extents, *extents);
    assert_eq!(next.header, reader.header);
}

#[test]
fn a_block_that_is_read_is_left_where_it_is() {
    let mut fixture = scattered();
    let keys = vec![key(1), key(3), key(5), key(7)];
    fixture.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let reader = fixture.get(20, Term::Held).unwrap();
    assert_eq!(gather(&mut fixture), []);
    fixture.release(reader.lease);
    assert_eq!(gather(&mut fixture).len(), 1);
}

#[test]
fn block_stays_fragmented_while_its_quota_has_no_space_for_a_copy() {
    let mut fixture = scattered();
    let keys = vec![key(1), key(3), key(5), key(7)];
    fixture.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let location = DomainLocation {
        arena: ARENA,
        owner: EntryOwner::default(),
    };
    // Four one-page blocks and the two-page block are present.
    for (pages, found) in [(7, 0), (8, 1)] {
        let quota = Quota {
            bytes_max: pages * u64::from(PAGE_BYTES),
            tokens_max: None,
            policy: None,
        };
        fixture.event(Event::Quotas {
            quotas: vec![(location, quota)],
        });
        assert_eq!(fixture.shard.use_of(&location).blocks, 5);
        assert_eq!(gather(&mut fixture).len(), found, "{pages} pages");
    }
}

#[test]
fn shared_blocks_count_once_as_distinct_and_once_per_sequence() {
    let mut fixture = Fixture::pages(64);
    // A prefix of four blocks, and three sequences of two more each.
    for number in 1..=10 {
        let parent = match number {
            1 => None,
            5 | 7 | 9 => Some(4),
            _ => Some(number - 1),
        };
        let block = ReserveBlock {
            parent: parent.map(key),
            ..Fixture::block(number, 3)
        };
        assert_eq!(fixture.put(block), STORED);
    }
    let paging = fixture.shard.paging();
    assert_eq!((paging.sequences, paging.used_blocks), (3, 18));
    assert_eq!((paging.distinct_blocks, paging.used_pages), (10, 30));
    assert_eq!((paging.free_pages, paging.longest_free_pages), (34, 34));
    let payload_bytes = 10 * (3 * u64::from(PAGE_BYTES) - 1);
    assert_eq!(fixture.shard.stats().payload_bytes, payload_bytes);
}
