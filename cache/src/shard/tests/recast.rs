//! Scenario tests of shrinking blocks to avoid evictions.

use super::*;
use crate::codec::Codec;
use crate::effect::Shrinkable;

/// A shard with sixteen two-page blocks, space for one more, and a size-aware policy.
fn full(contract_id: u8) -> Fixture {
    let mut fixture = Fixture::new(ShardConfig {
        policy: PolicyKind::named("gdsf").unwrap(),
        ..config(34)
    });
    for number in 1..=16 {
        let retain = Retain {
            leeway: ContractId::numbered(contract_id),
            ..Retain::default()
        };
        let block = ReserveBlock {
            retain,
            ..Fixture::block(number, 2)
        };
        assert_eq!(fixture.put(block), STORED);
    }
    fixture
}

fn evict(fixture: &mut Fixture, blocks_max: u32, cost_per_byte: f32) -> (u32, Vec<Shrinkable>) {
    let effects = fixture.event(Event::Evict {
        ticket: TICKET,
        bytes_goal: u64::from(PAGE_BYTES),
        tokens_goal: 0,
        batch_max: 8,
        shrink: Shrink {
            blocks_max,
            cost_a_byte: cost_per_byte,
        },
    });
    match effects.into_iter().next() {
        Some(Effect::Evicted {
            blocks, shrinkable, ..
        }) => (blocks, shrinkable),
        other => panic!("{other:?} does not answer an Evict"),
    }
}

/// The header of a block in half its bytes.
fn smaller(block: &Shrinkable) -> BlockHeader {
    BlockHeader {
        codec: Codec::Planes,
        payload_bytes: block.lent.header.payload_bytes / 2,
        ..block.lent.header
    }
}

fn recast(fixture: &mut Fixture, key: BlockKey, header: BlockHeader) -> Option<ReservationId> {
    let recast = Box::new(Recast {
        key,
        header,
        term: Term::Held,
    });
    let effects = fixture.event(Event::Recast {
        ticket: TICKET,
        recast,
    });
    match effects.last() {
        Some(Effect::Reserved { reservation, .. }) => Some(*reservation),
        Some(Effect::NotAdmitted { .. }) => None,
        other => panic!("{other:?} does not answer a Recast"),
    }
}

#[test]
fn a_victim_takes_fewer_bytes_and_its_readers_keep_the_former_ones() {
    let mut fixture = full(3);
    let (evicted, shrinkable) = evict(&mut fixture, 1, 0.0);
    assert_eq!((evicted, shrinkable.len()), (0, 1));
    let victim = &shrinkable[0];
    assert_eq!(
        (victim.leeway, victim.is_first),
        (ContractId::numbered(3), true)
    );
    let number = (1..=16).find(|number| key(*number) == victim.key).unwrap();
    let reader = fixture.get(number, Term::Held).unwrap();

    let header = smaller(victim);
    let reservation = recast(&mut fixture, victim.key, header).expect("a page is free");
    assert_eq!(
        fixture.get(number, Term::Held).unwrap().header,
        reader.header
    );
    assert_eq!(fixture.commit(reservation), STORED);
    let found = fixture.get(number, Term::Held).unwrap();
    assert_eq!(found.header, header);
    assert_ne!(found.extents, reader.extents);
    let used = |fixture: &Fixture| fixture.shard.stats().usage.bytes / u64::from(PAGE_BYTES);
    assert_eq!(used(&fixture), 33, "what is read stays");
    let stats = fixture.shard.stats();
    assert_eq!(
        (stats.shrunk, stats.shrunk_bytes),
        (1, u64::from(PAGE_BYTES))
    );
    assert_eq!(stats.evicted, 0);
}

#[test]
fn a_block_that_does_not_shrink_is_tried_once() {
    let mut fixture = full(1);
    let (evicted, shrinkable) = evict(&mut fixture, 99, 0.0);
    assert_eq!((evicted, shrinkable.len()), (0, 16));
    for block in &shrinkable {
        fixture.release(block.lent.lease);
        fixture.event(Event::KeepRaw { key: block.key });
    }
    assert_eq!(evict(&mut fixture, 99, 0.0), (1, Vec::new()));
}

#[test]
fn blocks_that_are_far_from_going_shrink_too_but_not_those_that_are_read_all_the_time() {
    let mut fixture = full(1);
    for (number, uses) in [(3, 2), (4, 40)] {
        for _ in 0..uses {
            let lease = fixture.get(number, Term::Held).unwrap().lease;
            fixture.release(lease);
        }
    }
    // Per byte, decoding costs an eighth of what eviction does.
    let (evicted, shrinkable) = evict(&mut fixture, 99, 0.001);
    let shrinks = |number| shrinkable.iter().any(|block| block.key == key(number));
    assert_eq!((evicted, shrinks(3), shrinks(4)), (0, true, false));
}

#[test]
fn victims_go_where_shrinking_is_not_allowed_or_not_worth_it() {
    let is_evicted = |fixture: &mut Fixture, blocks_max, cost| {
        evict(fixture, blocks_max, cost) == (1, Vec::new())
    };
    assert!(is_evicted(&mut full(0), 1, 0.0), "it is to stay as it is");
    assert!(is_evicted(&mut full(1), 0, 0.0), "there is no time for it");
    // 16 tokens cost 16 units, and 511 bytes save a quarter of themselves.
    assert!(
        is_evicted(&mut full(1), 1, 0.01),
        "computing it again is cheaper"
    );
    assert!(!is_evicted(&mut full(1), 1, 0.007));
    let mut fixture = full(1);
    let policy = PolicyKind::LRU;
    fixture.event(Event::Adopt {
        ticket: TICKET,
        policy,
    });
    assert!(
        is_evicted(&mut fixture, 1, 0.0),
        "the policy knows no worth"
    );
}

#[test]
fn recast_is_refused_without_space_or_if_it_undoes_a_loss() {
    let mut fixture = full(1);
    let here = fixture.get(1, Term::Held).unwrap().header;
    assert!(
        recast(&mut fixture, key(1), here).is_some(),
        "moved as it is"
    );
    assert!(recast(&mut fixture, key(2), here).is_none(), "full again");
    assert!(recast(&mut fixture, key(99), here).is_none(), "not here");

    let mut fixture = Fixture::pages(16);
    let lossy = BlockHeader {
        layout: BlockLayout {
            kind: crate::BlockKind::Kv,
            dtype: crate::Dtype::Bf16,
            layers: 1,
            kv_heads: 1,
            head_size: 64,
        },
        codec: Codec::Int4,
        error_max: 0.5,
        ..Fixture::block(1, 1).header
    };
    let block = ReserveBlock {
        header: lossy,
        ..Fixture::block(1, 1)
    };
    assert_eq!(fixture.put(block), STORED);
    let form = |codec, error_max| BlockHeader {
        codec,
        error_max,
        ..lossy
    };
    for finer in [form(Codec::Int8, 0.5), form(Codec::Entropy, 0.1)] {
        assert!(recast(&mut fixture, key(1), finer).is_none(), "{finer:?}");
    }
    assert!(recast(&mut fixture, key(1), form(Codec::Entropy, 0.6)).is_some());
}
