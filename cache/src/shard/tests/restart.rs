//! Tests of saving a shard's blocks, and of restoring them in another.

use proptest::prelude::*;
use ultrakv_base::to_u64;

use super::adopt::order;
use super::*;

/// A shard in fixed memory of two parts.
fn fixed(policy: PolicyKind, pages: u64) -> Fixture {
    let config = config(pages);
    let mut fixture = Fixture::new(ShardConfig {
        policy,
        arena_bytes: config.arena_bytes / 2,
        ..config
    });
    fixture.shard.share_pool(ArenaId(9));
    fixture.shard.set_arena_parts(2);
    fixture.shard.set_memory_fixed();
    fixture
}

fn save(fixture: &mut Fixture, blocks_max: usize) -> Vec<SavedBlock> {
    let mut blocks = Vec::new();
    let push = |block| {
        blocks.push(block);
        Ok::<_, ()>(())
    };
    fixture.shard.save(blocks_max, fixture.now, push).unwrap();
    blocks
}

fn restored(mut fixture: Fixture, blocks: &[SavedBlock]) -> Fixture {
    fixture
        .shard
        .restore(blocks, fixture.now, &mut fixture.effects);
    check::assert_consistent(&fixture.shard);
    fixture
}

/// Chains 0 to 2, 3 to 5 and 6 to 8. The second is used, and then the first twice.
fn three_chains(policy: PolicyKind) -> Fixture {
    let mut fixture = fixed(policy, 32);
    for number in 0..9 {
        let parent = (number % 3 > 0).then(|| key(number - 1));
        assert_eq!(
            fixture.put(ReserveBlock {
                parent,
                ..Fixture::block(number, 1)
            }),
            STORED
        );
    }
    for last in [5, 2, 2] {
        fixture.event(Event::Touch {
            keys: vec![key(last)],
        });
    }
    fixture
}

#[test]
fn the_order_of_eviction_outlasts_a_restart() {
    for policy in [PolicyKind::LRU, PolicyKind::named("adaptive").unwrap()] {
        let mut before = three_chains(policy);
        let mut after = restored(fixed(policy, 32), &save(&mut before, usize::MAX));
        // Eviction spares the chain that was written last.
        before.shard.newest = None;
        assert_eq!(order(&mut after, 0..=8), order(&mut before, 0..=8));
    }
}

#[test]
fn the_most_valuable_chains_are_saved_whole() {
    let mut fixture = three_chains(PolicyKind::LRU);
    let ranked = fixture.shard.chains_by_value().concat();
    assert!(ranked.iter().map(|it| it.key).eq((0..9).map(key)));
    assert!(
        save(&mut fixture, 8)
            .iter()
            .map(|it| it.listed.key)
            .eq([3, 4, 5, 0, 1, 2].map(key))
    );
}

#[test]
fn a_restored_block_is_verified_once_and_never_shares_pages() {
    let mut blocks = save(&mut three_chains(PolicyKind::LRU), 3);
    blocks[2].part = blocks[0].part;
    blocks[2].extents = blocks[0].extents.clone();
    let mut fixture = restored(fixed(PolicyKind::LRU, 32), &blocks);
    let keys = [0, 1, 2].map(key);
    assert_eq!(fixture.shard.unverified_among(&keys), [0, 1]);
    fixture
        .shard
        .record_verified(&[(key(0), true), (key(1), false)], &mut fixture.effects);
    assert_eq!(
        [0, 1, 2].map(|number| fixture.holds(number)),
        [true, false, false]
    );
    assert_eq!(fixture.put(Fixture::block(1, 1)), STORED);
    assert!(fixture.shard.unverified_among(&keys).is_empty());
}

#[test]
fn files_are_cut_only_behind_the_last_block_and_used_only_once_they_have_grown() {
    let bytes = |pages: u64| pages * u64::from(PAGE_BYTES);
    let resize = |fixture: &mut Fixture, pages| {
        fixture.event(Event::Resize {
            ticket: TICKET,
            budget: config(pages).budget,
        });
    };
    let mut fixture = fixed(PolicyKind::LRU, 32);
    fixture.shard.set_file_bytes(bytes(16), bytes(2));
    for number in 0..32 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    resize(&mut fixture, 16);
    assert_eq!(fixture.shard.pinned_part_bytes(), Some(bytes(8)));
    assert_eq!(fixture.shard.wanted_file_bytes(), Some(bytes(16)));

    fixture.event(Event::Remove {
        ticket: TICKET,
        keys: (0..32).map(key).collect(),
    });
    assert_eq!(fixture.shard.wanted_file_bytes(), Some(bytes(8)));
    fixture.shard.set_file_bytes(bytes(8), bytes(2));
    assert_eq!(fixture.shard.stats().resident_bytes, bytes(16));

    resize(&mut fixture, 32);
    assert_eq!(fixture.shard.pinned_part_bytes(), Some(bytes(8)));
    assert_eq!(fixture.shard.wanted_file_bytes(), Some(bytes(16)));
    fixture.shard.set_file_bytes(bytes(16), bytes(2));
    assert_eq!(fixture.shard.pinned_part_bytes(), Some(bytes(16)));
}

#[test]
fn a_lower_budget_takes_whole_conversations_but_no_prefix_that_is_used_alone() {
    let mut fixture = fixed(PolicyKind::named("adaptive").unwrap(), 64);
    for turn in 0..4 {
        for number in (0..16).map(|conversation| conversation * 4 + turn) {
            let parent = (turn > 0).then(|| key(number - 1));
            fixture.event(Event::Touch {
                keys: Vec::from_iter(parent),
            });
            let block = Fixture::block(number, 1);
            assert_eq!(fixture.put(ReserveBlock { parent, ..block }), STORED);
        }
    }
    fixture.event(Event::Touch { keys: vec![key(1)] });
    fixture.event(Event::Resize {
        ticket: TICKET,
        budget: config(34).budget,
    });
    assert!(fixture.holds(1));
    let whole = (0..16).filter(|conversation| fixture.holds(conversation * 4 + 3));
    assert_eq!(whole.count(), 8);
}

proptest! {
    #[test]
    fn a_full_shard_is_restored_in_a_larger_one_and_only_its_free_pages_are_cleared(
        puts in prop::collection::vec((0..40_usize, 1..6_usize, prop::option::of(1..99_u64)), 1..60),
    ) {
        let mut before = fixed(PolicyKind::LRU, 64);
        for (number, (parent, pages, ttl_ms)) in puts.into_iter().enumerate() {
            let retain = Retain { ttl_ms, ..Retain::default() };
            let parent = (parent < number).then(|| key(parent));
            before.put(ReserveBlock { parent, retain, ..Fixture::block(number, pages) });
        }
        let blocks = save(&mut before, usize::MAX);
        prop_assert_eq!(to_u64(blocks.len()), before.shard.stats().blocks_visible);
        let mut after = fixed(PolicyKind::LRU, 100);
        after.shard.assume_written(&[32, 32]);
        let mut after = restored(after, &blocks);
        prop_assert_eq!(&save(&mut after, usize::MAX), &blocks);

        after.shard.discard_free_pages(&mut after.effects);
        let mut pages = Vec::new();
        for effect in &after.effects {
            if let Effect::Discard { pages: range, .. } = effect {
                pages.extend(range.first..range.end());
            }
        }
        for block in &blocks {
            let within_part = block.extents.as_slice().iter().flat_map(|it| it.first..it.end());
            pages.extend(within_part.map(|page| page + 50 * u32::from(block.part)));
        }
        pages.sort_unstable();
        prop_assert_eq!(pages, Vec::from_iter((0..32).chain(50..82)));
    }
}
