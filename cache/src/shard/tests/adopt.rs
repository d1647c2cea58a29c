//! Tests of changing the policy and lowering the limits of a populated shard.

use proptest::prelude::*;

use super::*;
use crate::forest::BlockId;

fn adopt(policy: PolicyKind) -> Event {
    Event::Adopt {
        ticket: TICKET,
        policy,
    }
}

fn evict_one() -> Event {
    Event::Evict {
        ticket: TICKET,
        bytes_goal: 1,
        tokens_goal: 0,
        batch_max: 1,
        shrink: Shrink::default(),
    }
}

/// Evicts until nothing is evictable, and returns the blocks in eviction order.
pub(super) fn order(fixture: &mut Fixture, numbers: std::ops::RangeInclusive<usize>) -> Vec<usize> {
    let mut left: Vec<usize> = numbers.collect();
    let mut evicted = Vec::new();
    while let [Effect::Evicted { blocks: 1, .. }, ..] = fixture.event(evict_one())[..] {
        let is_present = |number: &usize| fixture.shard.explain(&key(*number)).is_some();
        let just_evicted: Vec<usize> = left
            .iter()
            .copied()
            .filter(|number| !is_present(number))
            .collect();
        left.retain(|number| !just_evicted.contains(number));
        evicted.extend(just_evicted);
    }
    evicted
}

#[test]
fn new_policy_continues_the_old_eviction_order() {
    let setup = || {
        let mut fixture = Fixture::pages(32);
        (1..=8).for_each(|number| assert_eq!(fixture.put(Fixture::block(number, 1)), STORED));
        // From here on 3 and 1 were used last.
        for number in [3, 1] {
            let lease = fixture.get(number, Term::Held).unwrap().lease;
            fixture.release(lease);
        }
        fixture
    };
    let expected = order(&mut setup(), 1..=8);
    assert_eq!(expected, [2, 4, 5, 6, 7, 8, 3, 1]);
    for name in ["lru", "lfuda", "arc", "mq", "sieve", "s3-fifo"] {
        let mut fixture = setup();
        let adopted = Effect::Adopted {
            ticket: TICKET,
            blocks: 8,
        };
        let policy = PolicyKind::named(name).unwrap();
        assert_eq!(fixture.event(adopt(policy)), [adopted], "{name}");
        assert_eq!(order(&mut fixture, 1..=8), expected, "{name}");
    }
}

#[test]
fn pins_and_leases_survive_every_policy_change() {
    for (from, to) in PolicyKind::all().flat_map(|from| PolicyKind::all().map(move |to| (from, to)))
    {
        let mut fixture = Fixture::new(ShardConfig {
            policy: from,
            ..config(32)
        });
        for number in 1..=6 {
            let parent = (number % 2 == 0).then(|| key(number - 1));
            let block = ReserveBlock {
                parent,
                ..Fixture::block(number, 1)
            };
            assert_eq!(fixture.put(block), STORED);
        }
        assert_eq!(fixture.pin(2, Pin::Hard), PinOutcome::Done);
        assert_eq!(fixture.pin(4, Pin::Soft), PinOutcome::Done);
        let lease = fixture.get(6, Term::Held).unwrap().lease;
        fixture.event(adopt(to));
        // The soft-pinned block is evicted, then its parent. The hard-pinned and the leased block stay, with their parents.
        assert_eq!(order(&mut fixture, 1..=6), [4, 3], "{from} to {to}");
        fixture.release(lease);
        assert_eq!(order(&mut fixture, 5..=6), [6, 5], "{from} to {to}");
        assert!(fixture.holds(1) && fixture.holds(2));
    }
}

proptest! {
    #[test]
    fn a_smaller_budget_costs_no_block_more_than_it_must(
        sizes in prop::collection::vec(1_usize..6, 1..30),
        policy in 0..PolicyKind::all().count(),
        pages in 0_u64..120,
    ) {
        let config = ShardConfig {
            policy: PolicyKind::all().nth(policy).unwrap(),
            tells_changes: true,
            ..config(180)
        };
        let mut fixture = Fixture::new(config);
        for (number, size) in sizes.iter().enumerate() {
            let parent = (number % 3 > 0).then(|| key(number - 1));
            let block = ReserveBlock { parent, ..Fixture::block(number, *size) };
            let stored = matches!(fixture.put(block), Effect::Appeared { .. });
            prop_assert!(stored);
        }
        let before = fixture.shard.stats().usage.bytes;
        let budget = super::config(pages).budget;
        let effects = fixture.event(Event::Resize { ticket: TICKET, budget });
        let evicted: Vec<BlockKey> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Vanished { key, .. } => Some(*key),
                _ => None,
            })
            .collect();
        let used = fixture.shard.stats().usage.bytes;
        prop_assert!(used <= budget.bytes_max);
        let Some(last) = evicted.last() else {
            prop_assert_eq!(used, before);
            return Ok(());
        };
        // Without the last eviction, usage would exceed the budget.
        let last = (0..sizes.len()).find(|number| key(*number) == *last).unwrap();
        let last_bytes = u64::try_from(sizes[last]).unwrap() * u64::from(PAGE_BYTES);
        prop_assert!(used + last_bytes > budget.bytes_max);
        let ids = (0..fixture.shard.forest.slots()).map(BlockId);
        let left = ids.filter(|id| fixture.shard.table.records[id.0].is_stored()).count();
        prop_assert_eq!(left + evicted.len(), sizes.len());
    }
}
