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

/// The keys that go, one after the other, until none can.
fn order(walk: &mut Walk, numbers: std::ops::RangeInclusive<usize>) -> Vec<usize> {
    let mut left: Vec<usize> = numbers.collect();
    let mut gone = Vec::new();
    while let [Effect::Evicted { blocks: 1, .. }, ..] = walk.event(evict_one())[..] {
        let is_here = |number: &usize| walk.shard.explain(&key(*number)).is_some();
        let went: Vec<usize> = left
            .iter()
            .copied()
            .filter(|number| !is_here(number))
            .collect();
        left.retain(|number| !went.contains(number));
        gone.extend(went);
    }
    gone
}

#[test]
fn a_new_order_goes_on_from_the_old_one() {
    let scene = || {
        let mut walk = Walk::pages(32);
        (1..=8).for_each(|number| assert_eq!(walk.put(Walk::block(number, 1)), STORED));
        // From here on 3 and 1 were used last.
        for number in [3, 1] {
            let lease = walk.get(number, Term::Held).unwrap().lease;
            walk.release(lease);
        }
        walk
    };
    let expected = order(&mut scene(), 1..=8);
    assert_eq!(expected, [2, 4, 5, 6, 7, 8, 3, 1]);
    for name in ["lru", "lfuda", "arc", "mq", "sieve", "s3-fifo"] {
        let mut walk = scene();
        let told = Effect::Adopted {
            ticket: TICKET,
            blocks: 8,
        };
        let policy = PolicyKind::named(name).unwrap();
        assert_eq!(walk.event(adopt(policy)), [told], "{name}");
        assert_eq!(order(&mut walk, 1..=8), expected, "{name}");
    }
}

#[test]
fn what_a_pin_or_a_reader_keeps_is_kept_under_every_order() {
    for (from, to) in PolicyKind::all().flat_map(|from| PolicyKind::all().map(move |to| (from, to)))
    {
        let mut walk = Walk::new(ShardConfig {
            policy: from,
            ..config(32)
        });
        for number in 1..=6 {
            let parent = (number % 2 == 0).then(|| key(number - 1));
            let block = ReserveBlock {
                parent,
                ..Walk::block(number, 1)
            };
            assert_eq!(walk.put(block), STORED);
        }
        assert_eq!(walk.pin(2, Pin::Hard), PinOutcome::Done);
        assert_eq!(walk.pin(4, Pin::Soft), PinOutcome::Done);
        let lease = walk.get(6, Term::Held).unwrap().lease;
        walk.event(adopt(to));
        // The soft pin goes, last, and what leads to it after it; the others stay, and so does what leads to them.
        assert_eq!(order(&mut walk, 1..=6), [4, 3], "{from} to {to}");
        walk.release(lease);
        assert_eq!(order(&mut walk, 5..=6), [6, 5], "{from} to {to}");
        assert!(walk.holds(1) && walk.holds(2));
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
        let mut walk = Walk::new(config);
        for (number, size) in sizes.iter().enumerate() {
            let parent = (number % 3 > 0).then(|| key(number - 1));
            let block = ReserveBlock { parent, ..Walk::block(number, *size) };
            let stored = matches!(walk.put(block), Effect::Appeared { .. });
            prop_assert!(stored);
        }
        let before = walk.shard.stats().usage.bytes;
        let budget = super::config(pages).budget;
        let effects = walk.event(Event::Resize { ticket: TICKET, budget });
        let gone: Vec<BlockKey> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Vanished { key, .. } => Some(*key),
                _ => None,
            })
            .collect();
        let used = walk.shard.stats().usage.bytes;
        prop_assert!(used <= budget.bytes_max);
        let Some(last) = gone.last() else {
            prop_assert_eq!(used, before);
            return Ok(());
        };
        // Had the last one stayed, it would have been too much.
        let last = (0..sizes.len()).find(|number| key(*number) == *last).unwrap();
        let last_bytes = u64::try_from(sizes[last]).unwrap() * u64::from(PAGE_BYTES);
        prop_assert!(used + last_bytes > budget.bytes_max);
        let ids = (0..walk.shard.forest.slots()).map(BlockId);
        let left = ids.filter(|id| walk.shard.table.records[id.0].is_stored()).count();
        prop_assert_eq!(left + gone.len(), sizes.len());
    }
}
