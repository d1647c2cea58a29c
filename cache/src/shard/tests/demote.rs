//! Tests of demotion to a lower tier.

use super::*;

fn demoting(pages: u64) -> Fixture {
    let mut fixture = Fixture::pages(pages);
    fixture.shard.set_demotion(Demotion::Always);
    fixture
}

/// Stores a block, releasing demoted ones until it fits, and returns those.
fn put_with_retries(fixture: &mut Fixture, block: ReserveBlock) -> Vec<Demoted> {
    let mut all = Vec::new();
    while fixture.put(block) != STORED {
        let (demoted, dropped) = fixture.shard.take_demoted();
        assert_eq!((demoted.is_empty(), dropped), (false, 0));
        for victim in &demoted {
            fixture.release(victim.lent.lease);
        }
        all.extend(demoted);
    }
    all
}

#[test]
fn a_writer_waits_for_its_victims_and_demotes_no_more_meanwhile() {
    let mut fixture = demoting(4);
    (0..4).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
    for _ in 0..3 {
        assert_eq!(
            fixture.put(Fixture::block(4, 2)),
            refused(PutRefusal::NoRoom)
        );
    }
    let (demoted, _) = fixture.shard.take_demoted();
    let keys: Vec<_> = demoted.iter().map(|victim| victim.block.key).collect();
    assert_eq!(keys, [key(0), key(1)]);
    assert!(!fixture.holds(0) && fixture.holds(2));
    assert_eq!(
        fixture.shard.usage_after_demotion().bytes,
        2 * u64::from(PAGE_BYTES)
    );

    fixture.shard.set_demotion(Demotion::Background);
    assert_eq!(fixture.put(Fixture::block(5, 1)), STORED);
    assert_eq!(fixture.shard.take_demoted(), (vec![], 1));
    for victim in demoted {
        fixture.release(victim.lent.lease);
    }
    assert_eq!(fixture.shard.demoting_bytes(), 0);
    assert_eq!(fixture.put(Fixture::block(4, 2)), STORED);
}

#[test]
fn a_chain_longer_than_the_shard_is_demoted_with_its_run() {
    let (mut fixture, mut demoted) = (demoting(3), Vec::new());
    for number in 0..12_usize {
        let block = ReserveBlock {
            run: key(0),
            parent: number.checked_sub(1).map(key),
            ..Fixture::block(number, 1)
        };
        demoted.extend(put_with_retries(&mut fixture, block));
    }
    assert_eq!(demoted.len(), 9);
    assert!(
        demoted
            .iter()
            .all(|victim| victim.block.run == Some(key(0)))
    );
}

#[test]
fn a_domain_at_its_quota_demotes_its_own_blocks() {
    let mut fixture = demoting(8);
    let location = DomainLocation {
        arena: ARENA,
        owner: EntryOwner::of(&[1; 16]),
    };
    let quota = Quota {
        bytes_max: 2 * u64::from(PAGE_BYTES),
        tokens_max: None,
        policy: None,
    };
    fixture.event(Event::Quotas {
        quotas: vec![(location, quota)],
    });
    let other = ReserveBlock {
        arena: ArenaId(9),
        ..Fixture::block(9, 1)
    };
    assert_eq!(fixture.put(other), STORED);
    let demoted =
        (0..3).flat_map(|number| put_with_retries(&mut fixture, Fixture::block(number, 1)));
    let keys: Vec<_> = demoted.map(|victim| victim.block.key).collect();
    assert_eq!(keys, [key(0)]);
    assert_eq!(
        fixture.put(Fixture::block(3, 3)),
        refused(PutRefusal::Quota)
    );
    assert!(fixture.holds(1) && fixture.holds(2) && fixture.holds(9));
}
