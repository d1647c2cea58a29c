//! Tests of page usage: defragmenting blocks while they are read, and sharing between sequences.

use super::*;

fn gather(walk: &mut Walk) -> Vec<(BlockKey, Lent)> {
    let effects = walk.event(Event::Gather {
        ticket: TICKET,
        blocks_max: 8,
    });
    match effects.into_iter().next() {
        Some(Effect::Scattered { blocks, .. }) => blocks,
        other => panic!("{other:?} does not answer a Gather"),
    }
}

/// A full arena of which every second page is free, and a block of two pages put into the gaps.
fn scattered() -> Walk {
    let mut walk = Walk::pages(16);
    (1..=16).for_each(|number| assert_eq!(walk.put(Walk::block(number, 1)), STORED));
    let keys = (1..=8).map(|half| key(2 * half)).collect();
    walk.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    assert_eq!(walk.put(Walk::block(20, 2)), STORED);
    assert_eq!(walk.shard.stats().scattered, 1);
    walk
}

#[test]
fn a_block_in_pieces_is_put_into_one_as_soon_as_one_is_free() {
    let mut walk = scattered();
    assert_eq!(gather(&mut walk), [], "no two pages are free together");
    let keys = vec![key(1), key(3), key(5), key(7)];
    walk.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let found = gather(&mut walk);
    let [(found, lent)] = &found[..] else {
        panic!("{found:?}")
    };
    assert_eq!((*found, lent.extents.as_slice().len()), (key(20), 2));
    let recast = Recast {
        key: *found,
        header: lent.header,
        term: Term::Held,
    };
    let reserved = walk.event(Event::Recast {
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
    let reader = walk.get(20, Term::Held).unwrap();
    assert_eq!(walk.commit(*reservation), STORED);
    assert_eq!(walk.shard.stats().scattered, 0);
    // The reader's pages are still its own; the next one reads the others.
    let next = walk.get(20, Term::Held).unwrap();
    assert_eq!(reader.extents, lent.extents);
    assert_eq!(next.extents, *extents);
    assert_eq!(next.header, reader.header);
}

#[test]
fn a_block_that_is_read_is_left_where_it_is() {
    let mut walk = scattered();
    let keys = vec![key(1), key(3), key(5), key(7)];
    walk.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let reader = walk.get(20, Term::Held).unwrap();
    assert_eq!(gather(&mut walk), []);
    walk.release(reader.lease);
    assert_eq!(gather(&mut walk).len(), 1);
}

#[test]
fn a_block_is_left_in_its_pieces_while_its_domain_has_no_room_for_two_of_it() {
    let mut walk = scattered();
    let keys = vec![key(1), key(3), key(5), key(7)];
    walk.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    let place = DomainPlace {
        arena: ARENA,
        owner: EntryOwner::default(),
    };
    // Four blocks of a page and the one of two are there.
    for (pages, found) in [(7, 0), (8, 1)] {
        let quota = Quota {
            bytes_max: pages * u64::from(PAGE_BYTES),
            tokens_max: None,
            policy: None,
        };
        walk.event(Event::Quotas {
            quotas: vec![(place, quota)],
        });
        assert_eq!(walk.shard.use_of(&place).blocks, 5);
        assert_eq!(gather(&mut walk).len(), found, "{pages} pages");
    }
}

#[test]
fn what_sequences_share_is_counted_once_and_once_each() {
    let mut walk = Walk::pages(64);
    // A prefix of four blocks, and three sequences of two more each.
    for number in 1..=10 {
        let parent = match number {
            1 => None,
            5 | 7 | 9 => Some(4),
            _ => Some(number - 1),
        };
        let block = ReserveBlock {
            parent: parent.map(key),
            ..Walk::block(number, 3)
        };
        assert_eq!(walk.put(block), STORED);
    }
    let paging = walk.shard.paging();
    assert_eq!((paging.sequences, paging.used_blocks), (3, 18));
    assert_eq!((paging.distinct_blocks, paging.used_pages), (10, 30));
    assert_eq!((paging.free_pages, paging.longest_free_pages), (34, 34));
    let payload_bytes = 10 * (3 * u64::from(PAGE_BYTES) - 1);
    assert_eq!(walk.shard.stats().payload_bytes, payload_bytes);
}
