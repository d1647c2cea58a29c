//! Scenario tests of the blocks that an engine holds: their place in the order of eviction, and their history.

use std::ops::Range;

use super::*;
use crate::policy::BlockUses;
use crate::{Hold, Holder};

const OLD: Range<usize> = 0..4;
const HELD: Range<usize> = 10..14;
const NEW: Range<usize> = 20..24;

impl Fixture {
    /// A shard that the chains `OLD` and `HELD` fill. Any policy would evict `OLD` first.
    fn with_two_chains(policy: PolicyKind) -> Self {
        let mut it = Self::new(ShardConfig {
            policy,
            ..config(8)
        });
        it.put_chain(OLD);
        it.put_chain(HELD);
        it.shard.touch_blocks(&keys(HELD), it.now);
        // Background eviction would spare the last block that was written.
        it.shard.newest = None;
        it
    }

    fn put_chain(&mut self, numbers: Range<usize>) {
        for number in numbers.clone() {
            let block = ReserveBlock {
                parent: (number > numbers.start).then(|| key(number - 1)),
                run: key(numbers.start),
                ..Self::block(number, 1)
            };
            assert_eq!(self.put(block), STORED);
        }
    }

    fn hold(&mut self, holder: &Holder, numbers: Range<usize>, held: usize, used: usize) -> usize {
        let hold = Hold {
            holder: holder.clone(),
            arena: ARENA,
            keys: keys(numbers),
            held,
            used,
        };
        self.shard.hold_chain(&hold, self.now)
    }

    fn present(&mut self, numbers: Range<usize>) -> usize {
        numbers.filter(|number| self.holds(*number)).count()
    }

    fn evict_pages(&mut self, pages: u64) {
        self.event(Event::Evict {
            ticket: TICKET,
            bytes_goal: pages * u64::from(PAGE_BYTES),
            tokens_goal: 0,
            batch_max: 100,
            shrink: Shrink::default(),
        });
    }

    fn uses(&self, number: usize) -> BlockUses {
        let id = self.shard.forest.find(&key(number)).unwrap();
        self.shard.policy.uses(id)
    }
}

fn keys(numbers: Range<usize>) -> Vec<BlockKey> {
    numbers.map(key).collect()
}

#[test]
fn every_policy_evicts_a_held_chain_first_and_from_its_end() {
    for policy in PolicyKind::all() {
        let mut it = Fixture::with_two_chains(policy);
        let holder = Holder::default();
        assert_eq!(it.hold(&holder, HELD, 4, 0), 4);
        it.put_chain(20..22);
        assert_eq!([it.present(OLD), it.present(10..12)], [4, 2], "{policy:?}");
        assert_eq!(it.hold(&holder, HELD, 4, 0), 2);
        it.put_chain(30..32);
        assert_eq!([it.present(OLD), it.present(HELD)], [4, 0], "{policy:?}");
    }
}

#[test]
fn a_release_a_use_a_pin_and_the_end_of_the_engine_each_end_a_mark() {
    let ends: [fn(&mut Fixture, &mut Holder); 4] = [
        |it, holder| assert_eq!(it.hold(holder, HELD, 0, 0), 4),
        |it, _| drop(it.shard.use_blocks(&keys(HELD), it.now)),
        |it, _| assert_eq!(it.pin(13, Pin::Soft), PinOutcome::Done),
        |_, holder| *holder = Holder::default(),
    ];
    for end in ends {
        let mut it = Fixture::with_two_chains(PolicyKind::LRU);
        let mut holder = Holder::default();
        it.hold(&holder, HELD, 4, 0);
        end(&mut it, &mut holder);
        it.put_chain(NEW);
        assert_eq!([it.present(OLD), it.present(HELD)], [0, 4]);
    }
}

#[test]
fn a_head_that_stays_held_goes_first_once_its_released_end_is_gone() {
    let mut it = Fixture::with_two_chains(PolicyKind::LRU);
    let holder = Holder::default();
    it.hold(&holder, HELD, 2, 0);
    it.evict_pages(1);
    assert_eq!([it.present(OLD), it.present(HELD)], [3, 4]);
    let keys = keys(12..14);
    it.event(Event::Remove {
        ticket: TICKET,
        keys,
    });
    it.evict_pages(2);
    assert_eq!([it.present(OLD), it.present(HELD)], [3, 0]);
}

#[test]
fn a_release_leaves_the_block_unmarked_that_its_late_save_continues_from() {
    let mut it = Fixture::with_two_chains(PolicyKind::default());
    let holder = Holder::default();
    it.hold(&holder, HELD, HELD.len(), 0);
    assert_eq!(it.hold(&holder, HELD.start..HELD.end + 2, 4, 0), 4);
    it.evict_pages(4);
    assert_eq!((it.present(OLD), it.present(HELD)), (0, 4));
}

#[test]
fn a_held_block_stays_while_it_is_read() {
    let mut it = Fixture::with_two_chains(PolicyKind::LRU);
    let holder = Holder::default();
    let lent = it.get(13, Term::Held).unwrap();
    it.hold(&holder, HELD, 4, 0);
    it.evict_pages(1);
    assert_eq!([it.present(OLD), it.present(HELD)], [3, 4]);
    it.release(lent.lease);
    it.evict_pages(1);
    assert_eq!([it.present(OLD), it.present(HELD)], [3, 3]);
}

#[test]
fn a_domain_at_its_quota_evicts_its_held_blocks_first() {
    let mut it = Fixture::pages(100);
    let location = DomainLocation {
        arena: ARENA,
        owner: EntryOwner([1; 16]),
    };
    let quota = Quota {
        bytes_max: 8 * u64::from(PAGE_BYTES),
        ..Quota::NONE
    };
    it.event(Event::Quotas {
        quotas: vec![(location, quota)],
    });
    it.put_chain(OLD);
    it.put_chain(HELD);
    let holder = Holder::default();
    it.hold(&holder, HELD, 4, 0);
    it.put_chain(NEW);
    assert_eq!([it.present(OLD), it.present(HELD)], [4, 0]);
}

#[test]
fn a_late_save_returns_with_the_hits_in_the_engine_and_is_none_itself() {
    let mut it = Fixture::with_two_chains(PolicyKind::named("adaptive").unwrap());
    let holder = Holder::default();
    it.hold(&holder, HELD, 4, 0);
    it.evict_pages(4);
    // Two more turns hit in the engine. The first adds two blocks, which the node never had.
    assert_eq!(it.hold(&holder, 10..16, 6, 4), 0);
    assert_eq!(it.hold(&holder, 10..16, 6, 6), 0);
    it.evict_pages(4);
    it.hold(&holder, 10..16, 0, 0);
    it.put_chain(10..16);
    assert_eq!([10, 13, 15].map(|number| it.uses(number).hits), [3, 3, 1]);
}
