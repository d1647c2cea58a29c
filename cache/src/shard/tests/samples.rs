//! Samples, and the queue of blocks that await a full hash.

use super::*;
use crate::Sample;

fn put_sampled(fixture: &mut Fixture, number: usize) -> (u64, Sample) {
    let block = Fixture::block(number, 1);
    let Some(Effect::Reserved { reservation, .. }) = fixture.reserve(block).pop() else {
        panic!("there is space")
    };
    let sample = Sample::of(block.header.checksum, []);
    fixture.shard.seal_sample(reservation, Some(sample));
    assert_eq!(fixture.commit(reservation), STORED);
    (block.header.checksum, sample)
}

fn due(fixture: &mut Fixture) -> Vec<BlockKey> {
    let lent = fixture.shard.lend_due(u64::MAX, usize::MAX);
    lent.iter()
        .for_each(|(_, lent)| _ = fixture.release(lent.lease));
    lent.into_iter().map(|(key, _)| key).collect()
}

#[test]
fn a_sample_belongs_to_one_block_and_its_use_queues_a_full_hash_once() {
    let mut fixture = Fixture::pages(8);
    let sampled = [0, 1, 2].map(|number| put_sampled(&mut fixture, number));
    assert_eq!(fixture.shard.take_sample(&key(0), sampled[1].0), None);
    assert_eq!(due(&mut fixture), []);
    for number in [2, 0, 2, 1] {
        let (checksum, sample) = sampled[number];
        assert_eq!(
            fixture.shard.take_sample(&key(number), checksum),
            Some(sample)
        );
    }
    // Its successor has its id and its checksum, but was never sampled.
    fixture.event(Event::Remove {
        ticket: TICKET,
        keys: vec![key(1)],
    });
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    assert_eq!(due(&mut fixture), [key(2), key(0)]);
    assert_eq!(due(&mut fixture), []);
    assert_eq!(fixture.shard.take_sample(&key(1), sampled[1].0), None);
}

#[test]
fn a_late_save_cannot_change_a_block_that_left_before_its_full_hash() {
    let mut fixture = Fixture::pages(8);
    let save = |fixture: &mut Fixture, checksum, is_late| {
        let Some(Effect::Reserved { reservation, .. }) =
            fixture.reserve(Fixture::block(0, 1)).pop()
        else {
            panic!("there is space")
        };
        fixture.shard.seal(reservation, checksum);
        if is_late {
            fixture.shard.mark_late_save(reservation);
        }
        fixture.commit(reservation) == STORED
    };
    let load_and_remove = |fixture: &mut Fixture, checksum, is_hashed| {
        fixture.shard.take_sample(&key(0), checksum);
        if is_hashed {
            assert_eq!(due(fixture), [key(0)]);
        }
        fixture.event(Event::Remove {
            ticket: TICKET,
            keys: vec![key(0)],
        });
    };
    assert!(save(&mut fixture, 1, false));
    load_and_remove(&mut fixture, 1, false);
    assert_eq!(
        [2, 2, 1].map(|checksum| save(&mut fixture, checksum, true)),
        [false, false, true]
    );
    load_and_remove(&mut fixture, 1, false);
    // An engine that computes a block again may get other bits.
    assert!(save(&mut fixture, 2, false));
    load_and_remove(&mut fixture, 2, true);
    assert!(save(&mut fixture, 3, true));
}
