//! A shadow cache: the sampled blocks that one policy would hold if it had always been in charge.
//!
//! # Source
//! Waldspurger, Saemundsson, Ahmad, Park, "Cache modeling and optimization using miniature simulations", ATC 2017.

use crate::forest::{BlockId, Forest, Inserted};
use crate::key::BlockKey;
use crate::policy::selector::sample::{Asked, SAMPLED_MAX};
use crate::policy::{Newcomer, Policy, Rank, victim_sparing};
use crate::slab::Slab;
use crate::time::Now;

/// Blocks kept at most, however small they are: twice as many as are sampled.
const KEPT_MAX: u32 = 2 * SAMPLED_MAX;

/// A small cache without bytes.
pub(super) struct Shadow {
    pub(super) forest: Forest,
    pub(super) policy: Box<dyn Policy>,
    /// Bytes of each block.
    sizes: Slab<u64>,
    /// Blocks kept, and their bytes together.
    kept: u32,
    bytes: u64,
}

impl Shadow {
    /// An empty one, whose policy knows no block yet.
    pub(super) fn new(policy: Box<dyn Policy>) -> Self {
        Self {
            forest: Forest::new(),
            policy,
            sizes: Slab::new(),
            kept: 0,
            bytes: 0,
        }
    }

    /// Serves a request in so many bytes of room: uses what is kept, stores what is not. Answers the cost that this saves.
    pub(super) fn serve(&mut self, asked: &[Asked], room: u64, now: Now) -> f64 {
        self.policy.begin(now);
        let mut saved = 0.0;
        let mut latest = None;
        for block in asked {
            let Some(id) = self.forest.find(&block.key) else {
                self.touch(latest.take());
                self.store(block, room);
                continue;
            };
            saved += f64::from(block.facts.cost);
            self.weigh(id, block);
            // Its ancestors are touched with it.
            if latest.is_some() && self.forest.parent(id) != latest {
                self.touch(latest);
            }
            latest = Some(id);
        }
        self.touch(latest);
        saved
    }

    /// Drops a block that nobody can have any longer.
    pub(super) fn forget(&mut self, key: &BlockKey) {
        if let Some(id) = self.forest.find(key) {
            let heir = self.forest.parent(id);
            self.policy.forget(&self.forest, id, heir);
            self.drop_block(id);
        }
    }

    fn touch(&mut self, id: Option<BlockId>) {
        if let Some(id) = id {
            self.policy.touch(&self.forest, id);
        }
    }

    /// Takes note of the bytes that a block takes by now.
    fn weigh(&mut self, id: BlockId, block: &Asked) {
        let before = std::mem::replace(&mut self.sizes[id.0], block.facts.bytes);
        if before != block.facts.bytes {
            self.bytes = self.bytes - before + block.facts.bytes;
            self.policy.revise(id, &block.facts);
        }
    }

    fn store(&mut self, block: &Asked, room: u64) {
        let parent = block.parent.and_then(|key| self.forest.find(&key));
        if parent.is_none() && block.parent.is_some() {
            return; // What leads to it was not admitted, so nothing would find it.
        }
        let newcomer = Newcomer {
            key: &block.key,
            parent,
            is_orphan: false,
            facts: block.facts,
        };
        if !self.make_room(&newcomer, room) {
            return;
        }
        if let Inserted::New(id) = self.forest.insert(&block.key, block.parent.as_ref()) {
            self.sizes.reach(id.0);
            self.sizes[id.0] = block.facts.bytes;
            self.kept += 1;
            self.bytes += block.facts.bytes;
            self.policy.admit(&self.forest, id, &block.facts);
        }
    }

    /// Whether there is room for a newcomer, made by evicting what is worth less.
    fn make_room(&mut self, newcomer: &Newcomer<'_>, room: u64) -> bool {
        while self.kept >= KEPT_MAX || self.bytes.saturating_add(newcomer.facts.bytes) > room {
            let policy = self.policy.as_mut();
            let spared = newcomer.parent;
            let rank = || Rank::Normal;
            let victim = victim_sparing(policy, &self.forest, Some(newcomer), spared, rank);
            let Some(victim) = victim else { return false };
            if !self.policy.admits(&self.forest, newcomer, victim) {
                return false;
            }
            let heir = self.forest.parent(victim);
            self.policy.evict(&self.forest, victim, heir);
            self.drop_block(victim);
        }
        true
    }

    fn drop_block(&mut self, id: BlockId) {
        self.forest.remove(id);
        self.kept -= 1;
        self.bytes -= self.sizes[id.0];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Facts, PolicyKind, Setup};

    fn key(number: u8) -> BlockKey {
        BlockKey::from_bytes([number; 32])
    }

    /// A chain of blocks of a byte.
    fn chain(numbers: &[u8]) -> Vec<Asked> {
        let parents = std::iter::once(None).chain(numbers.iter().copied().map(Some));
        let asked = |(number, parent): (&u8, Option<u8>)| Asked {
            key: key(*number),
            parent: parent.map(key),
            facts: Facts {
                bytes: 1,
                depth: 0,
                cost: 2.0,
            },
        };
        numbers.iter().zip(parents).map(asked).collect()
    }

    #[test]
    fn keeps_what_its_policy_would_keep_in_the_room_that_there_is() {
        let mut shadow = Shadow::new(PolicyKind::LRU.make(&Setup::default()));
        let mut serve = |numbers: &[u8], room| {
            let saved = shadow.serve(&chain(numbers), room, Now(0));
            assert!(shadow.bytes <= room && u64::from(shadow.kept) == shadow.bytes);
            assert_eq!(u64::try_from(shadow.forest.len()).unwrap(), shadow.bytes);
            saved
        };
        let costs = [
            serve(&[1, 2, 3], 4),
            serve(&[1, 2, 3], 4),
            serve(&[4, 5], 4), // The end of the first chain goes.
            serve(&[1, 2, 3], 4),
            serve(&[9], 1),
            serve(&[1], 1),
        ];
        let expected = [0.0, 6.0, 0.0, 4.0, 0.0, 0.0];
        assert!(
            costs
                .iter()
                .zip(expected)
                .all(|(cost, expected)| (cost - expected).abs() < 0.1),
            "{costs:?}"
        );
    }

    #[test]
    fn weighs_blocks_as_they_are_stored_by_now_and_forgets_what_is_gone() {
        let mut shadow = Shadow::new(PolicyKind::LRU.make(&Setup::default()));
        let mut asked = chain(&[1, 2]);
        shadow.serve(&asked, 9, Now(0));
        asked.iter_mut().for_each(|asked| asked.facts.bytes = 3);
        shadow.serve(&asked, 9, Now(0));
        assert_eq!((shadow.kept, shadow.bytes), (2, 6));
        shadow.forget(&key(1));
        shadow.forget(&key(7));
        assert_eq!((shadow.kept, shadow.bytes), (1, 3));
    }
}
