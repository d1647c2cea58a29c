//! Scenario tests of chains that have checkpoints.

use std::ops::Range;

use super::*;

/// A checkpoint has a page for each of so many ranks.
const RANKS: usize = 2;

/// The numbers of the attachments of a block's checkpoint.
fn checkpoint(block: usize) -> Range<usize> {
    let first = 1_000 + block * RANKS;
    first..first + RANKS
}

fn keys(numbers: impl IntoIterator<Item = usize>) -> Vec<BlockKey> {
    numbers.into_iter().map(key).collect()
}

fn adaptive() -> PolicyKind {
    PolicyKind::named("adaptive").unwrap()
}

impl Fixture {
    fn with_policy(policy: PolicyKind, pages: u64) -> Self {
        Self::new(ShardConfig {
            policy,
            ..config(pages)
        })
    }

    fn put_child(&mut self, number: usize, parent: Option<usize>, tokens: u32) {
        let block = ReserveBlock {
            parent: parent.map(key),
            run: key(0),
            header: header(&key(number), tokens, 1),
            ..Self::block(number, 1)
        };
        assert_eq!(self.put(block), STORED, "block {number}");
    }

    /// A turn resumes at the end of `history`, adds blocks, and leaves a checkpoint at the last.
    fn turn(&mut self, history: &[usize], added: Range<usize>) {
        let mut parent = history.last().copied();
        let used = history.iter().copied();
        let used = used.chain(parent.into_iter().flat_map(checkpoint));
        self.shard.touch_blocks(&keys(used), self.now);
        if let Some((resumed, before)) = history.split_last() {
            let earlier = keys(before.iter().copied().flat_map(checkpoint));
            self.shard.replace_checkpoints(&key(*resumed), &earlier);
        }
        for number in added {
            self.put_child(number, parent, 16);
            parent = Some(number);
        }
        for number in checkpoint(parent.unwrap()) {
            self.put_child(number, parent, 0);
        }
    }

    /// A conversation whose turns add one block each.
    fn converse(&mut self, shared: &[usize], blocks: Range<usize>) {
        let mut history = shared.to_vec();
        for block in blocks {
            self.turn(&history, block..block + 1);
            history.push(block);
        }
    }

    /// Those of these blocks that have a whole checkpoint.
    fn checkpoints(&self, blocks: Range<usize>) -> Vec<usize> {
        let is_present = |number| self.shard.contains(&key(number), self.now);
        Vec::from_iter(blocks.filter(|block| checkpoint(*block).all(is_present)))
    }

    fn evict(&mut self, pages: u64) {
        self.shard.newest = None;
        self.event(Event::Evict {
            ticket: TICKET,
            bytes_goal: pages * u64::from(PAGE_BYTES),
            tokens_goal: 0,
            batch_max: 100,
            shrink: Shrink::default(),
        });
    }
}

#[test]
fn every_policy_evicts_replaced_checkpoints_before_an_older_conversation() {
    for policy in PolicyKind::all() {
        let mut it = Fixture::with_policy(policy, 100);
        it.converse(&[], 0..1);
        it.converse(&[], 10..15);
        it.evict(6);
        assert_eq!(it.checkpoints(0..20), [0, 13, 14], "{policy:?}");
    }
}

#[test]
fn a_shared_prefix_keeps_its_checkpoint() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.converse(&[], 30..31);
    it.converse(&[], 0..4);
    it.converse(&[0], 10..14);
    it.evict(8);
    assert_eq!(it.checkpoints(0..40), [0, 2, 3, 12, 13]);
}

#[test]
fn a_shared_prefix_keeps_its_checkpoint_after_the_other_conversation_has_left() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.converse(&[], 0..2);
    it.converse(&[0], 10..11);
    it.event(Event::Remove {
        ticket: TICKET,
        keys: keys(checkpoint(1).chain([1])),
    });
    it.converse(&[0, 10], 11..13);
    it.evict(2);
    assert_eq!(it.checkpoints(0..20), [0, 11, 12]);
}

#[test]
fn a_prefix_that_is_used_without_the_evicted_checkpoint_stays() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.turn(&[], 0..4);
    it.turn(&[], 10..12);
    it.shard.touch_blocks(&keys(0..2), it.now);
    it.evict(4);
    let is_present = |block: &usize| it.shard.contains(&key(*block), it.now);
    assert_eq!(Vec::from_iter((0..20).filter(is_present)), [0, 1, 10, 11]);
    assert!(it.shard.marked_victim(None, None).is_none());
}

#[test]
fn placement_does_not_take_a_checkpoint_for_a_fork() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.converse(&[], 0..2);
    assert_eq!([0, 1].map(|block| it.shard.children(&key(block))), [1, 0]);
}

#[test]
fn a_pin_keeps_a_replaced_checkpoint() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.converse(&[], 0..4);
    for number in checkpoint(0) {
        assert_eq!(it.pin(number, Pin::Soft), PinOutcome::Done);
    }
    assert_eq!(it.shard.chains_by_value().concat().len(), 4 + 3 * RANKS);
    it.evict(4);
    assert_eq!(it.checkpoints(0..4), [0, 3]);
}

#[test]
fn a_replaced_checkpoint_reaches_no_disk() {
    let mut it = Fixture::with_policy(adaptive(), 100);
    it.shard.set_demotion(Demotion::Background);
    it.converse(&[], 0..4);
    let needed = (0..4).chain(checkpoint(2)).chain(checkpoint(3));
    let mut needed = keys(needed);
    needed.sort();
    let flushed = it.shard.chains_by_value().into_iter().flatten();
    let mut flushed = Vec::from_iter(flushed.map(|block| block.key));
    flushed.sort();
    assert_eq!(flushed, needed);

    it.evict(100);
    let (demoted, dropped) = it.shard.take_demoted();
    let mut demoted = Vec::from_iter(demoted.iter().map(|it| it.block.key));
    demoted.sort();
    assert_eq!((demoted, dropped), (needed, 0));
    assert_eq!(it.shard.stats().replaced_bytes, 4);
}

#[test]
fn the_default_policy_evicts_whole_conversations_in_lru_order() {
    let mut it = Fixture::with_policy(adaptive(), 30);
    for first in [0, 10, 20] {
        it.turn(&[], first..first + 8);
    }
    let renewed = (0..8).chain(checkpoint(7));
    it.shard.touch_blocks(&keys(renewed), it.now);
    it.turn(&[], 30..38);
    assert_eq!(it.checkpoints(0..40), [7, 27, 37]);
    assert!((10..18).all(|block| !it.shard.contains(&key(block), it.now)));
}
