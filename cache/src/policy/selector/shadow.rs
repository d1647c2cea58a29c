//! A shadow cache: the sampled blocks that one policy would hold if it had always been in charge.
//!
//! # Source
//! Waldspurger, Saemundsson, Ahmad, Park, "Cache modeling and optimization using miniature simulations", ATC 2017.

use crate::forest::{BlockId, Forest, Inserted};
use crate::key::BlockKey;
use crate::policy::selector::sample::{Access, SAMPLED_MAX};
use crate::policy::{IncomingBlock, Policy, Rank, victim_excluding};
use crate::slab::Slab;
use crate::time::Now;

/// Blocks kept at most, however small they are: twice as many as are sampled.
const KEPT_MAX: u32 = 2 * SAMPLED_MAX;

/// A small simulated cache that holds no payloads.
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
    /// Creates an empty cache. `policy` must be empty too.
    pub(super) fn new(policy: Box<dyn Policy>) -> Self {
        Self {
            forest: Forest::new(),
            policy,
            sizes: Slab::new(),
            kept: 0,
            bytes: 0,
        }
    }

    /// Replays a request with a capacity of `capacity` bytes: touches hits and stores misses. Returns the cost that the hits save.
    pub(super) fn serve(&mut self, accesses: &[Access], capacity: u64, now: Now) -> f64 {
        self.policy.begin(now);
        let mut saved = 0.0;
        let mut latest = None;
        for block in accesses {
            let Some(id) = self.forest.find(&block.key) else {
                self.touch(latest.take());
                self.store(block, capacity);
                continue;
            };
            saved += f64::from(block.info.cost);
            self.update_size(id, block);
            // Its ancestors are touched with it.
            if latest.is_some() && self.forest.parent(id) != latest {
                self.touch(latest);
            }
            latest = Some(id);
        }
        self.touch(latest);
        saved
    }

    /// Drops a block that was removed from the shard for a reason other than eviction.
    pub(super) fn forget(&mut self, key: &BlockKey) {
        if let Some(id) = self.forest.find(key) {
            let parent = self.forest.parent(id);
            self.policy.forget(&self.forest, id, parent);
            self.drop_block(id);
        }
    }

    fn touch(&mut self, id: Option<BlockId>) {
        if let Some(id) = id {
            self.policy.touch(&self.forest, id);
        }
    }

    /// Updates a block's size if it has changed.
    fn update_size(&mut self, id: BlockId, block: &Access) {
        let before = std::mem::replace(&mut self.sizes[id.0], block.info.bytes);
        if before != block.info.bytes {
            self.bytes = self.bytes - before + block.info.bytes;
            self.policy.update_info(id, &block.info);
        }
    }

    fn store(&mut self, block: &Access, capacity: u64) {
        let parent = block.parent.and_then(|key| self.forest.find(&key));
        if parent.is_none() && block.parent.is_some() {
            return; // Its parent was not admitted, so no match could reach it.
        }
        let incoming = IncomingBlock {
            key: &block.key,
            parent,
            is_orphan: false,
            facts: block.info,
        };
        if !self.make_space(&incoming, capacity) {
            return;
        }
        if let Inserted::New(id) = self.forest.insert(&block.key, block.parent.as_ref()) {
            self.sizes.grow_to(id.0);
            self.sizes[id.0] = block.info.bytes;
            self.kept += 1;
            self.bytes += block.info.bytes;
            self.policy.admit(&self.forest, id, &block.info);
        }
    }

    /// Evicts until the incoming block fits. Returns false if there is no victim or the policy does not admit the block.
    fn make_space(&mut self, incoming: &IncomingBlock<'_>, capacity: u64) -> bool {
        while self.kept >= KEPT_MAX || self.bytes.saturating_add(incoming.facts.bytes) > capacity {
            let policy = self.policy.as_mut();
            let excluded = incoming.parent;
            let rank = || Rank::Normal;
            let victim = victim_excluding(policy, &self.forest, Some(incoming), excluded, rank);
            let Some(victim) = victim else { return false };
            if !self.policy.admits(&self.forest, incoming, victim) {
                return false;
            }
            let parent = self.forest.parent(victim);
            self.policy.evict(&self.forest, victim, parent);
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
    use crate::policy::{BlockInfo, PolicyKind, Setup};

    fn key(number: u8) -> BlockKey {
        BlockKey::from_bytes([number; 32])
    }

    /// A chain of blocks of a byte.
    fn chain(numbers: &[u8]) -> Vec<Access> {
        let parents = std::iter::once(None).chain(numbers.iter().copied().map(Some));
        let access = |(number, parent): (&u8, Option<u8>)| Access {
            key: key(*number),
            parent: parent.map(key),
            info: BlockInfo {
                bytes: 1,
                depth: 0,
                cost: 2.0,
            },
        };
        numbers.iter().zip(parents).map(access).collect()
    }

    #[test]
    fn shadow_follows_its_policy_within_the_capacity() {
        let mut shadow = Shadow::new(PolicyKind::LRU.make(&Setup::default()));
        let mut serve = |numbers: &[u8], capacity| {
            let saved = shadow.serve(&chain(numbers), capacity, Now(0));
            assert!(shadow.bytes <= capacity && u64::from(shadow.kept) == shadow.bytes);
            assert_eq!(u64::try_from(shadow.forest.len()).unwrap(), shadow.bytes);
            saved
        };
        let costs = [
            serve(&[1, 2, 3], 4),
            serve(&[1, 2, 3], 4),
            serve(&[4, 5], 4), // Evicts the end of the first chain.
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
    fn shadow_tracks_size_changes_and_removals() {
        let mut shadow = Shadow::new(PolicyKind::LRU.make(&Setup::default()));
        let mut accesses = chain(&[1, 2]);
        shadow.serve(&accesses, 9, Now(0));
        accesses
            .iter_mut()
            .for_each(|accesses| accesses.info.bytes = 3);
        shadow.serve(&accesses, 9, Now(0));
        assert_eq!((shadow.kept, shadow.bytes), (2, 6));
        shadow.forget(&key(1));
        shadow.forget(&key(7));
        assert_eq!((shadow.kept, shadow.bytes), (1, 3));
    }
}
